//! `sealblk site recover` for a cluster: makes the objects of its volumes again, from the drives.

use super::wrapping_key::{WholeCluster, of_site};
use crate::cli::confirm::confirm;
use crate::cli::volume::recover::plan_text;
use crate::cli::{CliError, TlsArgs, one_line, output};
use backup::snapshot_name::is_of_backup;
use csi::controller::recovery::{LeftOut, RecoveredVolume, Recovery};
use manager::recovery::{Action, Plan};

impl WholeCluster {
    /// Prints the plan, asks, and carries it out.
    pub fn recover(&self, mut tls: TlsArgs, yes: bool) -> Result<(), CliError> {
        tls.fill_from_defaults()?;
        let recovery = Recovery::prepare(self.0.cluster.clone(), tls.open()?.current()).map_err(of_site)?;
        output::show(&describe(&recovery))?;
        let mut unrecovered = recovery.left_out.len();
        if !recovery.volumes.is_empty() {
            confirm(yes, "Go on?")?;
            unrecovered += carry_out(&recovery)?;
        }
        if unrecovered > 0 { Err(CliError::NotAllRecovered { disks: unrecovered }) } else { Ok(()) }
    }
}

/// Returns the number of volumes that have failed.
fn carry_out(recovery: &Recovery) -> Result<usize, CliError> {
    let mut begun = Vec::new();
    for volume in &recovery.volumes {
        match recovery.begin(volume) {
            Ok(()) => begun.push(volume),
            Err(error) => log::error!("{}", one_line(&format!("{}: {error}", volume.label()))),
        }
    }
    let unfinished = recovery.await_end(begun.clone()).map_err(of_site)?;
    for volume in &unfinished {
        log::error!("{} is not finished: see the log of sealblk-csi, and the events of the PVC", volume.label());
    }
    begun.retain(|volume| unfinished.iter().all(|other| other.id != volume.id));
    for volume in &begun {
        let lack = if recovery.lacks_parent(volume) {
            ", but its reads WAIT for its parent, which was left out"
        } else if recovery.has_lost_origin(volume) {
            ", but its parent LACKS its snapshot: see `sealblk status`"
        } else {
            ""
        };
        output::show(&format!("recovered {}{lack}\n", volume.label()))?;
    }
    Ok(recovery.volumes.len() - begun.len())
}

fn describe(recovery: &Recovery) -> String {
    let mut text: String = recovery.volumes.iter().map(describe_volume).collect();
    for LeftOut { label, obstacle, may_be_deleted, .. } in &recovery.left_out {
        text += &one_line(&format!("{label} is LEFT OUT: {obstacle}"));
        text.push('\n');
        if *may_be_deleted {
            text += "  Not all its nodes have a copy, so you may have deleted it. Then see `sealblk replica clean --help`.\n";
        }
    }
    if text.is_empty() {
        text += "no volume on the nodes that answer lacks an object\n";
    }
    for node in &recovery.silent_nodes {
        text += &format!("{node} does not show all its copies, and may have further volumes, or know of later PVCs.\n");
    }
    text
}

fn describe_volume(volume: &RecoveredVolume) -> String {
    let objects = [
        (volume.lacks_object, "Volume"),
        (volume.view.is_some(), "list of copies"),
        (volume.lacks_secret, "Secret"),
        (volume.lacks_persistent_volume, "PersistentVolume"),
        (volume.pvc.as_ref().is_some_and(|pvc| pvc.is_new), "PVC"),
    ];
    let names: Vec<&str> = objects.into_iter().filter_map(|(is_lacking, name)| is_lacking.then_some(name)).collect();
    let mut text = format!("{} gets its {}\n", volume.label(), names.join(", "));
    if let Some(name) = volume.pvc.as_ref().and_then(|pvc| pvc.taken_name.as_ref()) {
        text += &format!("  It was the PVC {name}, which has another volume now.\n");
    }
    if volume.is_shredded() {
        text += "  It was shredded, and gets no key.\n";
    }
    if volume.may_have_old_description() {
        text += "  Release 0.9.0 has written it last. If it got another PVC under that release, the PVC above gets THAT ONE'S DATA.\n";
    }
    if volume.has_no_key {
        text += "  It has neither a PVC nor a key, as after shredding. If you need it, restore its Secret.\n";
    }
    text + &volume.view.as_ref().map(|plan| describe_view(volume, plan)).unwrap_or_default()
}

/// Says what is special about the copies and the snapshots.
fn describe_view(volume: &RecoveredVolume, plan: &Plan) -> String {
    let mut text = String::new();
    let was_served = plan.before.in_sync().next().is_some();
    if plan.copies.len() < plan.before.present().count() || was_served && plan.action != Action::RestoreView {
        text += &plan_text::copies(plan);
        text += "  Not all its copies are there. Writes that only the others have are LOST, and the PVC may be one that you have deleted.\n";
    }
    let snapshots = plan.next.committed_snapshots().filter(|snapshot| !is_of_backup(&snapshot.name));
    for snapshot in snapshots {
        text += &format!("  It keeps the snapshot with the handle {}@{}.\n", volume.object, snapshot.name);
    }
    text
}
