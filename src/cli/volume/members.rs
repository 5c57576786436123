//! `sealblk volume add-member` and `remove-member`: add and remove copies, also while the guest runs.

use std::net::{SocketAddr, ToSocketAddrs};

use clap::Args;

use super::copy_watch::{CopyWatch, status};
use super::integrity;
use crate::cli::disk_args::{self, DiskArg};
use crate::cli::key_args::ClusterArgs;
use crate::cli::member_arg::{MEMBER, MemberArg};
use crate::cli::{CliError, output, usage};
use admin::volume_status::{MemberStatus, ReplicationStatus, StatusSource};
use manager::handle::object_or_pvc;
use manager::options::volume_name;
use manager::orders::{Order, Terms, give};
use manager::{DiskRef, Handle, VolumeOptions};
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
  sealblk volume remove-member vm-7 node-b
  sealblk volume remove-member disk.sock node-b --volume kubernetes:vms/disk-0";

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
pub(super) fn declare(handle: &Handle, volume: Option<&ClusterVolume>, new: &NewMember) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    volume.declare_member(new).map_err(|error| refused(handle, error))
}

/// Sets the members in the spec to those that the volume has now.
pub(super) fn update_spec(volume: Option<&ClusterVolume>) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    volume.adopt_members().map_err(|source| CliError::SpecMembers { volume: volume.name.clone(), source })
}

/// Warns if a change spreads the copies over fewer zones than possible.
pub(super) fn warn_of_zones(before: &ReplicationStatus, added: Option<&NewMember>, removed: Option<&NodeName>) {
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
        None if status(handle).is_ok_and(|now| now.source == StatusSource::Writer) => {
            "has a copy, which is syncing".to_owned()
        }
        None => "has an empty copy, which upkeep or the disk's next VM will sync".to_owned(),
    };
    if *wait {
        CopyWatch::new(handle, node).until_in_sync()?;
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
pub(super) fn fate_of_copy(
    before: &ReplicationStatus,
    node: &NodeName,
    resolve: impl Fn(&str) -> Option<Vec<SocketAddr>>,
) -> String {
    let deletable = format!("upkeep or `sealblk replica clean` deletes the copy on {node} once that is safe");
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

pub(super) fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    address.to_socket_addrs().ok().map(Iterator::collect)
}

pub(super) fn copy_on<'a>(status: &'a ReplicationStatus, node: &NodeName) -> Option<&'a MemberStatus> {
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
    if let Ok(id) = handle.id() {
        crate::cli::copy_wishes::withdraw(id);
    }
    change(handle, &Order::RemoveMember(node.clone()))?;
    update_spec(volume)
}

pub(super) fn change(handle: &Handle, order: &Order) -> Result<(), CliError> {
    Ok(give(handle, order, Terms::default())?)
}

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
}
