//! `sealblk volume add-member`, `remove-member` and `move`: add and remove copies, also while the guest runs.

use std::net::{SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::comparison::{self, Likeness};
use super::integrity;
use crate::cli::disk_args::{self, DiskArg};
use crate::cli::key_args::ClusterArgs;
use crate::cli::member_arg::{MEMBER, MemberArg};
use crate::cli::progress;
use crate::cli::{CliError, output, usage};
use admin::volume_status::{CopyState, LastTrouble, MemberStatus, ReplicationStatus, StatusSource, VolumeStatus};
use block_io::pass::{Countdown, JobKind, Watcher};
use manager::handle::object_or_pvc;
use manager::options::volume_name;
use manager::orders::{Order, Refusal, Terms, give};
use manager::{DiskRef, Handle, Kind, ManagerError, VolumeOptions};
use model::{NewMember, NodeName, Placement, Spread};
use view_store::ClusterVolume;
use view_store::kubernetes::VolumeName;

#[derive(Args)]
#[command(after_help = usage::examples(ADD_EXAMPLES))]
pub struct AddMemberArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// The node, with the address of its replica unless the site knows it. For a node with a copy, this changes address and
    /// zone
    #[arg(value_name = MEMBER)]
    member: MemberArg,
    /// Wait until the new copy is in sync
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    spec: SpecArgs,
}

const ADD_EXAMPLES: &str = "  \
  sealblk volume add-member vm-7 node-d --wait
  sealblk volume add-member disk.sock node-d=10.0.0.4:7420,zone=eu-1a";

#[derive(Args)]
#[command(after_help = usage::examples(REMOVE_EXAMPLES))]
pub struct RemoveMemberArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// The node whose copy to remove
    node: NodeName,
    #[command(flatten)]
    spec: SpecArgs,
}

const REMOVE_EXAMPLES: &str = "  \
  sealblk volume remove-member disk.sock node-b
  sealblk volume remove-member disk.sock node-b --volume kubernetes:vms/disk-0";

#[derive(Args)]
#[command(after_help = usage::examples(MOVE_EXAMPLES))]
pub struct MoveArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// The node that has the copy
    from: NodeName,
    /// The node that gets the copy, with the address of its replica unless the site knows it
    #[arg(value_name = MEMBER)]
    to: MemberArg,
    #[command(flatten)]
    spec: SpecArgs,
}

const MOVE_EXAMPLES: &str = "  \
  sealblk volume move vm-7 node-c node-e
  sealblk volume move disk.sock node-c node-e=10.0.0.5:7420 \\
      --volume kubernetes:vms/disk-0";

/// The options for a volume of a cluster, whose spec names its members, too.
#[derive(Args)]
pub struct SpecArgs {
    /// Make the change in the spec of this Volume object, or of this PVC's Volume object, too:
    /// kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name)]
    volume: Option<VolumeName>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl SpecArgs {
    /// Finds the volume of a disk.
    pub(super) fn resolve(&self, disk: &DiskRef) -> Result<Handle, CliError> {
        Ok(Handle::resolve_in_site(disk, self.options())?)
    }

    /// The `Volume` object, if one is named. Fails unless it belongs to the volume that is served.
    pub(super) fn object(
        &self,
        handle: &Handle,
        served: &ReplicationStatus,
    ) -> Result<Option<ClusterVolume>, CliError> {
        let options = self.options();
        options.warn_of_unused(self.volume.is_some())?;
        let Some(name) = &self.volume else { return Ok(None) };
        let volume = object_or_pvc(name, &options.cluster())?;
        let (_, view) = volume.read()?;
        match view {
            Some(view) if view.volume.to_string() == served.volume => Ok(Some(volume)),
            _ => Err(refused(handle, format!("it is not volume {name} of the cluster"))),
        }
    }

    pub(super) fn options(&self) -> VolumeOptions {
        VolumeOptions { cluster: self.cluster.options(), ..disk_args::options() }
    }
}

pub(super) fn refused(handle: &Handle, reason: impl ToString) -> CliError {
    CliError::Members { volume: handle.to_string(), reason: reason.to_string() }
}

/// Adds a new member to the spec before its copy is created, where the volume's rules require that.
fn declare(handle: &Handle, volume: Option<&ClusterVolume>, new: &NewMember) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    volume.declare_member(new).map_err(|error| refused(handle, error))
}

/// Sets the members in the spec to those that the volume has now.
fn update_spec(volume: Option<&ClusterVolume>) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    volume.adopt_members().map_err(|source| CliError::SpecMembers { volume: volume.name.clone(), source })
}

/// Warns if a change spreads the copies over fewer zones than possible.
fn warn_of_zones(before: &ReplicationStatus, added: Option<&NewMember>, removed: Option<&NodeName>) {
    let mut after: Vec<Placement<'_>> = before.present().map(MemberStatus::placement).collect();
    if let Some(removed) = removed {
        after.retain(|copy| copy.node != removed.as_str());
    }
    if let Some(added) = added {
        after.retain(|copy| copy.node != added.node.as_str());
        after.push(Placement { node: added.node.as_str(), zone: added.zone.as_ref() });
    }
    if let Some(why) = Spread::worse(before.present().map(MemberStatus::placement), after.into_iter()) {
        log::warn!("the copies could be spread better over zones: {why}");
    }
}

/// Runs `volume add-member`.
pub fn add(args: &AddMemberArgs) -> Result<(), CliError> {
    let AddMemberArgs { disk, member, wait, spec } = args;
    let member = &member.resolve(&spec.options())?;
    let handle = &spec.resolve(&disk.disk)?;
    let before = status(handle)?;
    let volume = spec.object(handle, &before)?;
    let node = &member.node;
    let known = copy_on(&before, node);
    // Given again with --wait, the command only waits for the copy that is there.
    let is_repeated = *wait && matches!(known, Some(known) if is_unchanged(known, member));
    if !is_repeated {
        warn_of_zones(&before, Some(member), None);
        add_member(handle, volume.as_ref(), member)?;
    }
    let done = match known {
        _ if is_repeated => "has a copy".to_owned(),
        Some(known) if known.address != member.address => format!("now has the address {}", member.address),
        Some(_) => "has its zone set".to_owned(),
        None if *wait => "has a copy".to_owned(),
        None if before.source == StatusSource::Writer => "has a copy, which is syncing".to_owned(),
        None => "has an empty copy, which upkeep or the disk's next VM will sync".to_owned(),
    };
    if *wait {
        await_in_sync(handle, node)?;
        output::print(&format!("node {node} {done}, and is in sync\n"))?;
        return integrity::fail_if_lost(handle, integrity::lost_bytes(handle));
    }
    output::print(&format!("node {node} {done}\n"))
}

/// Whether adding a member again would change neither its address nor its zone.
fn is_unchanged(known: &MemberStatus, new: &NewMember) -> bool {
    known.address == new.address && (new.zone.is_none() || known.zone == new.zone)
}

/// Runs `volume remove-member`.
pub fn remove(args: &RemoveMemberArgs) -> Result<(), CliError> {
    let RemoveMemberArgs { disk, node, spec } = args;
    let handle = &spec.resolve(&disk.disk)?;
    let before = status(handle)?;
    let volume = spec.object(handle, &before)?;
    warn_of_zones(&before, None, Some(node));
    remove_member(handle, volume.as_ref(), node)?;
    output::print(&format!("removed node {node}: {}\n", fate_of_copy(&before, node, resolve)))
}

/// Says whether the copy of a removed node can be deleted. A node that was renamed, and added again under its new
/// name, still uses that copy.
fn fate_of_copy(
    before: &ReplicationStatus,
    node: &NodeName,
    resolve: impl Fn(&str) -> Option<Vec<SocketAddr>>,
) -> String {
    let deletable = format!("upkeep or `sealblk replica clean` deletes the copy on {node}");
    let Some(removed) = before.members.iter().find(|member| member.node == node.as_str()) else {
        return deletable;
    };
    let mut is_certain = true;
    for other in before.present().filter(|member| member.node != removed.node) {
        let is_same = match (resolve(&removed.address), resolve(&other.address)) {
            _ if removed.address == other.address => true,
            (Some(removed), Some(other)) => removed.iter().any(|address| other.contains(address)),
            _ => {
                is_certain = false;
                false
            }
        };
        if is_same {
            return format!("KEEP the directory of its copy, which node {} uses now, at the same address", other.node);
        }
    }
    if is_certain {
        return deletable;
    }
    format!("{deletable}, unless another member is the same host under a new name")
}

fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    address.to_socket_addrs().ok().map(Iterator::collect)
}

/// Runs `volume move`.
pub fn relocate(args: &MoveArgs) -> Result<(), CliError> {
    let MoveArgs { disk, from, to: new, spec } = args;
    let new = &new.resolve(&spec.options())?;
    let to = &new.node;
    if from == to {
        return Err(CliError::usage("name two different nodes"));
    }
    let handle = &spec.resolve(&disk.disk)?;
    let before = status(handle)?;
    if copy_on(&before, from).is_none() {
        return Err(refused(handle, format!("node {from} has no copy")));
    }
    // An interrupted move may have added the new copy.
    let new_copy = copy_on(&before, to);
    if let Some(MemberStatus { joining: false, .. }) = new_copy {
        let advice = format!("To have one copy fewer, use `sealblk disk remove-member {} {from}`", disk.disk);
        return Err(refused(handle, format!("node {to} has a copy already. {advice}")));
    }
    let volume = spec.object(handle, &before)?;
    let has_several_copies = before.present().filter(|member| !member.joining).count() > 1;
    // A process on standby has not asked the copies.
    let is_on_standby = before.source == StatusSource::Standby;
    let needs_comparison = has_several_copies && (is_on_standby || comparison::has_unchecked_bytes(handle));
    warn_of_zones(&before, Some(new), Some(from));
    if new_copy.is_none() {
        add_member(handle, volume.as_ref(), new)?;
    }
    await_in_sync(handle, to)?;
    if needs_comparison && let Some(doubt) = reason_to_keep(handle, from, to)? {
        return Err(CliError::HalfMoved { disk: disk.disk.to_string(), from: from.clone(), to: to.clone(), doubt });
    }
    let with_both = status(handle)?;
    remove_member(handle, volume.as_ref(), from)?;
    let fate = fate_of_copy(&with_both, from, resolve);
    output::print(&format!("moved the copy from node {from} to node {to}: {fate}\n"))?;
    integrity::fail_if_lost(handle, integrity::lost_bytes(handle))
}

/// Why the old copy has to stay after a move. `None` if the copies are equal, or if the old copy is not in sync.
fn reason_to_keep(handle: &Handle, from: &NodeName, to: &NodeName) -> Result<Option<String>, CliError> {
    let doubt = match comparison::likeness(handle, [from, to]) {
        Ok(Likeness::Equal) => return Ok(None),
        Ok(Likeness::Different) => return Ok(Some("the copies differ".to_owned())),
        Ok(Likeness::Unknown) => "the copies were not compared to their end".to_owned(),
        Err(error) => format!("the copies were not compared ({error})"),
    };
    if copy_on(&status(handle)?, from).is_some_and(|copy| copy.state == CopyState::InSync) {
        return Ok(Some(doubt));
    }
    log::warn!("{doubt}");
    Ok(None)
}

fn copy_on<'a>(status: &'a ReplicationStatus, node: &NodeName) -> Option<&'a MemberStatus> {
    status.present().find(|member| member.node == node.as_str())
}

/// Adds a member to the view and, if there is a `Volume` object, to its spec.
pub(super) fn add_member(handle: &Handle, volume: Option<&ClusterVolume>, new: &NewMember) -> Result<(), CliError> {
    declare(handle, volume, new)?;
    change(handle, &Order::AddMember(new.clone()))?;
    update_spec(volume)
}

/// Removes a member from the view and, if there is a `Volume` object, from its spec.
pub(super) fn remove_member(handle: &Handle, volume: Option<&ClusterVolume>, node: &NodeName) -> Result<(), CliError> {
    change(handle, &Order::RemoveMember(node.clone()))?;
    update_spec(volume)
}

fn change(handle: &Handle, order: &Order) -> Result<(), CliError> {
    Ok(give(handle, order, Terms::default())?)
}

/// The state of a volume's copies: as its process knows it, or else as it is stored.
pub(super) fn status(handle: &Handle) -> Result<ReplicationStatus, CliError> {
    match give(handle, &Order::Status, Terms::default()) {
        Ok(VolumeStatus { copies: Some(copies), .. }) => Ok(copies),
        Ok(_) => Err(ManagerError::NotReplicated { dir: handle.to_string().into() }.into()),
        Err(error) => match (error.refusal(), handle.kind()) {
            (Some(Refusal::NotServed), Ok(Kind::Copies(replicated))) => {
                Ok(ReplicationStatus::of_store(&replicated.view()?))
            }
            _ => Err(error.into()),
        },
    }
}

/// Waits until a member is in sync. Shows its progress, and logs the reasons that keep it back. Fails if waiting does
/// not help, as with a full disk.
fn await_in_sync(handle: &Handle, node: &NodeName) -> Result<(), CliError> {
    let begun = Instant::now();
    let mut meter = progress::Meter::of_copy(node.as_str());
    let mut countdown = Countdown::default();
    let mut last_reason = None;
    let mut behind_bytes = 0;
    let mut advanced = Instant::now();
    loop {
        let status = status(handle)?;
        let Some(member) = copy_on(&status, node) else {
            return Err(refused(handle, format!("node {node} was removed before it was in sync")));
        };
        if member.state == CopyState::InSync {
            return Ok(());
        }
        if status.source != StatusSource::Writer {
            change(handle, &Order::CatchUp(node.clone()))?;
        }
        if let Some(trouble) = &member.trouble
            && is_news(trouble, begun.elapsed())
        {
            let reason = trouble.reason.clone();
            if trouble.is_lasting {
                return Err(CliError::NotSyncing { volume: handle.to_string(), node: node.clone(), reason });
            }
            if last_reason.as_ref() != Some(&reason) {
                meter.trouble(&format!("node {node} is not in sync yet: {reason}"));
                last_reason = Some(reason);
            }
        }
        if std::mem::replace(&mut behind_bytes, member.behind_bytes) != member.behind_bytes || !member.connected {
            advanced = Instant::now();
        } else if advanced.elapsed() >= STALL_TIME {
            if integrity::lost_bytes(handle) > 0 {
                return Err(CliError::NotSyncing {
                    volume: handle.to_string(),
                    node: node.clone(),
                    reason: LOSS.into(),
                });
            }
            advanced = Instant::now();
        }
        meter.advanced(countdown.progress(JobKind::Resync, member.behind_bytes));
        thread::sleep(INTERVAL);
    }
}

/// Whether trouble has happened during the wait. This command may have removed the cause of earlier trouble.
fn is_news(trouble: &LastTrouble, waited: Duration) -> bool {
    trouble.seconds_ago < waited.as_secs()
}

/// How often the progress of a copy is checked.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long the resync of a disk with lost blocks may stand still.
const STALL_TIME: Duration = Duration::from_secs(60);
/// The reason that is given then.
const LOSS: &str = "it stands still, and the disk has lost blocks, which a new copy takes only with checksums and a later \
                    release than 0.8.0 (see `sealblk disk status`)";

#[cfg(test)]
mod tests {
    use super::super::status::tests::status;
    use super::*;

    #[test]
    fn copy_of_a_renamed_node_must_be_kept() {
        let resolve = |address: &str| match address {
            "old.example:7420" | "new.example:7420" => Some(vec!["10.0.0.2:7420".parse().unwrap()]),
            "gone.example:7420" => None,
            _ => Some(vec!["10.0.0.9:7420".parse().unwrap()]),
        };
        let fate = |removed: &str, other: &str| {
            let mut status = status(0);
            (status.members[0].address, status.members[1].address) = (other.to_owned(), removed.to_owned());
            fate_of_copy(&status, &"node-b".parse().unwrap(), resolve)
        };
        assert!(
            fate("old.example:7420", "new.example:7420")
                .starts_with("KEEP the directory of its copy, which node node-a")
        );
        assert!(fate("gone.example:7420", "gone.example:7420").starts_with("KEEP"));
        assert!(fate("gone.example:7420", "new.example:7420").contains("unless another member"));
        assert!(fate("old.example:7420", "else.example:7420").starts_with("upkeep or `sealblk replica clean` deletes"));
    }

    #[test]
    fn trouble_from_before_the_wait_is_ignored() {
        let trouble = |seconds_ago| LastTrouble { seconds_ago, reason: "no".to_owned(), is_lasting: true };
        assert!(!is_news(&trouble(0), Duration::from_millis(900)));
        assert!(is_news(&trouble(0), Duration::from_secs(1)));
        assert!(!is_news(&trouble(3), Duration::from_secs(3)));
    }
}
