//! `sealblk disk rekey`: gives a disk a new key under its old name.

use clap::Args;
use uuid::Uuid;

use super::add::{NOT_WRAPPED, wrapped_at};
use super::host::{Terminal, host_of, this_host};
use crate::cli::confirm::confirm;
use crate::cli::volume::integrity;
use crate::cli::volume::snapshots::named;
use crate::cli::{CliError, copy_wishes, output, usage};
use health::status::acceptance;
use host_disks::key_holders;
use host_disks::rekey::{self, Cancelled, OtherHosts, Rekeyed, Summary};
use host_disks::{Host, Root};
use manager::Handle;
use manager::site::wishes::CopyWish;
use model::{DiskName, SnapshotName};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RekeyArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Undo an unfinished key rotation, and keep the old key
    #[arg(long)]
    cancel: bool,
}

#[derive(Args)]
pub struct SwitchArgs {
    /// Name of the disk whose service is about to start
    #[arg(value_name = "DISK")]
    name: DiskName,
}

const EXAMPLES: &str = "  \
  sealblk disk rekey vm-7
  sealblk disk rekey vm-7 --cancel";

/// Does what `sealblk disk rekey` does.
pub fn give_new_key(name: &DiskName, yes: bool) -> Result<(), CliError> {
    run(&RekeyArgs { name: name.clone(), yes, cancel: false })
}

pub fn run(args: &RekeyArgs) -> Result<(), CliError> {
    let name = &args.name;
    let host = host_of(name);
    if args.cancel {
        return match rekey::cancel(&host, name)? {
            Cancelled::Change => output::print(&format!("disk {name} keeps its key\n")),
            Cancelled::WaitForRemains => output::print(&format!(
                "disk {name} keeps its new key, and the old key may still open the old volume\n"
            )),
        };
    }
    let rotation = rekey::prepare(&host, name)?;
    let is_resumed = rotation.summary.is_none();
    if let Some(summary) = &rotation.summary {
        output::show(&describe(name, summary))?;
        confirm(args.yes, if summary.is_in_use { QUESTION_IN_USE } else { QUESTION_UNUSED })?;
    }
    let old = volume_of(&host, name);
    let wish = host.read_disk(name).ok().and_then(|disk| disk.replicated_id()).and_then(copy_wishes::of);
    let rekeyed = rotation.carry_out(&Terminal)?;
    if let Some((old, new)) = old.zip(volume_of(&host, name)) {
        pass_choices_on(&host, old, new, wish);
    }
    let sharing = match key_holders::of_file(&host, name, rekeyed.keys.old.as_ref(), old) {
        Ok(holders) => holders.iter().map(ToString::to_string).collect(),
        Err(_) => vec!["any disk that was restored from its backups".to_owned()],
    };
    output::show(&report(name, &rekeyed, &host.root, &sharing))?;
    if is_resumed {
        output::show("An earlier command has made that key.\n")?;
    }
    rekeyed.started?;
    match rekeyed.remains {
        Some(remains) if rekeyed.awaits_remains => return Err(CliError::OldKeyOpens { name: name.clone(), remains }),
        Some(remains) => log::warn!("the old key of disk {name} still opens {remains}"),
        None => {}
    }
    let Ok(disk) = host.read_disk(name) else { return Ok(()) };
    let Ok(volume) = Handle::of_disk_by_id(disk, host.options.clone()) else { return Ok(()) };
    integrity::fail_if_lost(&volume, integrity::lost_bytes(&volume))
}

fn volume_of(host: &Host, name: &DiskName) -> Option<Uuid> {
    Handle::of_disk_by_id(host.read_disk(name).ok()?, host.options.clone()).and_then(|volume| volume.id()).ok()
}

/// Gives the new volume the number of copies and the accepted warnings of the old one. Without them, the status warns.
fn pass_choices_on(host: &Host, old: Uuid, new: Uuid, wish: Option<CopyWish>) {
    if let Some(wish) = wish {
        copy_wishes::note(new, wish);
    }
    if let Err(error) = acceptance::pass_on(old, new, host.options.clone()) {
        log::warn!("the disk's warnings have to be accepted again: {error}");
    }
}

/// Runs `sealblk switch-volume`, for the unit of a disk's service.
pub fn switch(args: &SwitchArgs) -> Result<(), CliError> {
    Ok(rekey::before_start(&this_host(), &args.name)?)
}

/// Says what becomes of the keys, the snapshots and the clones.
fn describe(name: &DiskName, summary: &Summary) -> String {
    let mut text = format!("disk       {name}: its data is copied, and takes its space twice until the end\n");
    text += &format!("new key    {}\n", summary.keys.new.display());
    if summary.is_in_use && !summary.is_key_wrapped {
        text +=
            "           ONLY that file opens the disk while the data is copied: run `sealblk key save FILE` first\n";
    }
    if summary.was_key_elsewhere {
        text += &format!(
            "           it is ON THIS HOST. To keep it off: move the file, set `key` in the settings, and run `sealblk key unwrap {name}`\n"
        );
    }
    text += &format!("old key    stays, as {}\n", summary.keys.old);
    for other in &summary.disks_with_old_key {
        text += &format!("           disk {other} has the old key, too, and keeps it\n");
    }
    if summary.snapshots.is_empty() {
        text += "snapshots  none\n";
    } else {
        let names: Vec<&str> = summary.snapshots.iter().map(SnapshotName::as_str).collect();
        text += &format!("snapshots  will be DELETED: {}\n", names.join(", "));
    }
    if summary.clones.is_empty() {
        text += "clones     none\n";
    } else {
        text += &format!("clones     go on working: {}\n", named(&summary.clones));
        text += "           until they are filled, the old volume stays for them, and the old key opens it\n";
    }
    if summary.is_replicated {
        text += "hosts      other hosts with settings for this disk will need the new settings and the new key\n";
    }
    text
}

/// `sharing` are the other volumes that have the old key.
fn report(name: &DiskName, rekeyed: &Rekeyed, root: &Root, sharing: &[String]) -> String {
    let mut text = format!("disk {name} has a new key\n");
    let is_replicated = !matches!(rekeyed.other_hosts, OtherHosts::None);
    let advice = if rekeyed.is_key_wrapped { wrapped_at(is_replicated) } else { NOT_WRAPPED };
    text += &format!("new key    {}{advice}\n", rekeyed.keys.new.display());
    let fate = if sharing.is_empty() {
        "Destroy it once no backup needs it".to_owned()
    } else {
        format!("It is ALSO THE KEY of {}: keep it until that has a new key, too", sharing.join(", "))
    };
    text += &format!("old key    {}. {fate}\n", rekeyed.keys.old);
    if rekeyed.remains.is_none() && sharing.is_empty() {
        text += "old data   is deleted, so the old key opens only earlier backups\n";
    }
    let advice = match rekeyed.other_hosts {
        OtherHosts::None => return text,
        OtherHosts::Attach => format!("run `sealblk disk attach {name}`"),
        OtherHosts::CopyFiles => {
            format!("copy {} and the new key there, and restart sealblk@{name}", root.disk_file(name).display())
        }
    };
    text += &format!("On other hosts with settings for this disk: {advice}\n");
    text
}

const QUESTION_UNUSED: &str = "The disk cannot be used until all its data is copied. Go on?";
const QUESTION_IN_USE: &str = "The disk stays in use. Its service restarts once, and its VM has to reconnect. Go on?";
