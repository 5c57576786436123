//! `sealblk volume add-member`, `remove-member` and `move`: add and remove copies while the guest runs.
//!
//! These commands ask the process that serves the volume, so they have to run on its node.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::create::{MEMBER, member};
use super::named::or_path;
use super::sync_progress::{self, Bars, Pace};
use crate::cli::key_args::ClusterArgs;
use crate::cli::progress::{self, LineTimer};
use crate::cli::view_args::volume_name;
use crate::cli::{CliError, output, usage};
use admin::client::{self, volume_status};
use admin::messages::{AdminRequest, ChangeResult};
use admin::volume_status::{CopyState, LastTrouble, MemberStatus, ReplicationStatus};
use disk_format::{LockMode, Store};
use model::{NewMember, NodeName, Placement, Spread};
use view_store::ClusterVolume;
use view_store::kubernetes::VolumeName;

#[derive(Args)]
#[command(after_help = usage::examples(ADD_EXAMPLES))]
pub struct AddMemberArgs {
    /// The volume, on the node that serves it: the socket of `sealblk serve`, the folder of the copy, or the claim as NAMESPACE/NAME
    #[arg(value_name = "SOCKET|DIR|CLAIM", value_parser = or_path(super::of_claim::place))]
    place: PathBuf,
    /// The node, the address of its replica, and perhaps its zone. For a node with a copy, this changes address and zone
    #[arg(value_name = MEMBER, value_parser = member)]
    member: NewMember,
    /// Wait until the new copy is in sync
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    spec: SpecArgs,
}

const ADD_EXAMPLES: &str = "  \
  sealblk volume add-member disk.sock node-d=10.0.0.4:7420 --wait
  sealblk volume add-member disk.sock node-d=10.0.0.4:7420,zone=eu-1a";

#[derive(Args)]
#[command(after_help = usage::examples(REMOVE_EXAMPLES))]
pub struct RemoveMemberArgs {
    /// The volume, on the node that serves it: the socket of `sealblk serve`, the folder of the copy, or the claim as NAMESPACE/NAME
    #[arg(value_name = "SOCKET|DIR|CLAIM", value_parser = or_path(super::of_claim::place))]
    place: PathBuf,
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
    /// The volume, on the node that serves it: the socket of `sealblk serve`, the folder of the copy, or the claim as NAMESPACE/NAME
    #[arg(value_name = "SOCKET|DIR|CLAIM", value_parser = or_path(super::of_claim::place))]
    place: PathBuf,
    /// The node that has the copy
    from: NodeName,
    /// The node that gets it, the address of its replica, and perhaps its zone
    #[arg(value_name = MEMBER, value_parser = member)]
    to: NewMember,
    #[command(flatten)]
    spec: SpecArgs,
}

const MOVE_EXAMPLES: &str = "  \
  sealblk volume move disk.sock node-c node-e=10.0.0.5:7420
  sealblk volume move disk.sock node-c node-e=10.0.0.5:7420 \\
      --volume kubernetes:vms/disk-0";

/// For a volume of a cluster, whose spec names its members, too.
#[derive(Args)]
pub struct SpecArgs {
    /// Make the change in the spec of this Volume object, or of this claim's, too: kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name)]
    volume: Option<VolumeName>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl SpecArgs {
    /// The volume of the cluster, if one is named. It must be the one that is served.
    pub(super) fn volume(&self, place: &Path, served: &ReplicationStatus) -> Result<Option<ClusterVolume>, CliError> {
        self.cluster.check(self.volume.is_some(), None);
        let Some(name) = &self.volume else { return Ok(None) };
        let volume = super::of_claim::volume(name, &self.cluster.cluster())?;
        let (_, view) = volume.read()?;
        match view {
            Some(view) if view.volume.to_string() == served.volume => Ok(Some(volume)),
            _ => {
                let reason = format!("it is not volume {name} of the cluster");
                Err(CliError::Members { place: place.to_owned(), reason })
            }
        }
    }
}

/// Adds a new member to the spec before its copy is created, where the volume's rules require that.
fn declare(place: &Path, volume: Option<&ClusterVolume>, new: &NewMember) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    let failed = |source| CliError::Members { place: place.to_owned(), reason: format!("{source}") };
    volume.declare_member(new).map_err(failed)
}

/// Sets the members in the spec to those that the volume has now.
fn tell(volume: Option<&ClusterVolume>) -> Result<(), CliError> {
    let Some(volume) = volume else { return Ok(()) };
    volume.adopt_members().map_err(|source| CliError::SpecMembers { volume: volume.name.clone(), source })
}

/// Warns if the change spreads the copies over fewer zones than possible.
fn warn_of_zones(before: &ReplicationStatus, added: Option<&NewMember>, removed: Option<&NodeName>) {
    let placements = || before.present().map(MemberStatus::placement);
    let new = added.map(|new| Placement { node: new.node.as_str(), zone: new.zone.as_ref() });
    let is_kept = |copy: &Placement<'_>| {
        removed.is_none_or(|node| node.as_str() != copy.node) && new.is_none_or(|new| new.node != copy.node)
    };
    if let Some(why) = Spread::worse(placements(), placements().filter(is_kept).chain(new)) {
        log::warn!("the copies could be spread better over zones: {why}");
    }
}

pub fn add(args: &AddMemberArgs) -> Result<(), CliError> {
    let AddMemberArgs { place, member, wait, spec } = args;
    let before = status(place)?;
    let (volume, node) = (spec.volume(place, &before)?, &member.node);
    let known = before.present().find(|member| member.node == node.as_str());
    let is_same =
        |known: &MemberStatus| known.address == member.address && (member.zone.is_none() || known.zone == member.zone);
    // Given again with --wait, the command waits for the copy that is there.
    if !(*wait && known.is_some_and(is_same)) {
        warn_of_zones(&before, Some(member), None);
        declare(place, volume.as_ref(), member)?;
        add_member(place, member)?;
        tell(volume.as_ref())?;
    }
    let done = match known {
        Some(known) if *wait && is_same(known) => "has a copy".to_owned(),
        Some(known) if known.address != member.address => format!("now has the address {}", member.address),
        Some(_) => "has its zone set".to_owned(),
        None if *wait => "has a copy".to_owned(),
        None => "has a copy, which is syncing".to_owned(),
    };
    if *wait {
        await_in_sync(place, node)?;
        return output::print(&format!("node {node} {done}, and is in sync\n"));
    }
    output::print(&format!("node {node} {done}\n"))
}

pub fn remove(args: &RemoveMemberArgs) -> Result<(), CliError> {
    let RemoveMemberArgs { place, node, spec } = args;
    let before = status(place)?;
    let volume = spec.volume(place, &before)?;
    warn_of_zones(&before, None, Some(node));
    remove_member(place, node)?;
    tell(volume.as_ref())?;
    output::print(&format!("removed node {node}: {}\n", fate_of_copy(&before, node, resolve)))
}

/// Whether the copy of a removed node can be deleted. A renamed node, added again under its new name, still uses that
/// copy.
fn fate_of_copy(
    before: &ReplicationStatus,
    node: &NodeName,
    resolve: impl Fn(&str) -> Option<Vec<SocketAddr>>,
) -> String {
    let Some(removed) = before.members.iter().find(|member| member.node == node.as_str()) else {
        return "the folder of its copy can be deleted".to_owned();
    };
    let mut is_known = true;
    for other in before.present().filter(|member| member.node != removed.node) {
        let is_same = match (resolve(&removed.address), resolve(&other.address)) {
            _ if removed.address == other.address => true,
            (Some(removed), Some(other)) => removed.iter().any(|address| other.contains(address)),
            _ => {
                is_known = false;
                false
            }
        };
        if is_same {
            return format!("KEEP the folder of its copy, which node {} uses now, at the same address", other.node);
        }
    }
    match is_known {
        true => "the folder of its copy can be deleted".to_owned(),
        false => "the folder of its copy can be deleted, unless another member is the same machine under a new name"
            .to_owned(),
    }
}

fn resolve(address: &str) -> Option<Vec<SocketAddr>> {
    address.to_socket_addrs().ok().map(Iterator::collect)
}

pub fn relocate(args: &MoveArgs) -> Result<(), CliError> {
    let MoveArgs { place, from, to: new, spec } = args;
    let to = &new.node;
    if from == to {
        return Err(CliError::Usage("name two different nodes".to_owned()));
    }
    let status = status(place)?;
    let copy_on = |node: &NodeName| status.present().find(|member| member.node == node.as_str());
    let refused = |reason| Err(CliError::Members { place: place.clone(), reason });
    if copy_on(from).is_none() {
        return refused(format!("node {from} has no copy"));
    }
    // An interrupted move may have added it.
    let is_added = match copy_on(to) {
        Some(copy) if !copy.joining => {
            return refused(format!(
                "node {to} has a copy already. To have one copy fewer, use `sealblk volume remove-member {} {from}`",
                place.display()
            ));
        }
        copy => copy.is_some(),
    };
    let volume = spec.volume(place, &status)?;
    warn_of_zones(&status, Some(new), Some(from));
    if !is_added {
        declare(place, volume.as_ref(), new)?;
        add_member(place, new)?;
        tell(volume.as_ref())?;
    }
    await_in_sync(place, to)?;
    let after = self::status(place)?;
    remove_member(place, from)?;
    tell(volume.as_ref())?;
    let fate = fate_of_copy(&after, from, resolve);
    output::print(&format!("moved the copy from node {from} to node {to}: {fate}\n"))
}

fn add_member(place: &Path, new: &NewMember) -> Result<(), CliError> {
    change(place, &AdminRequest::AddMember(new.clone()))
}

fn remove_member(place: &Path, node: &NodeName) -> Result<(), CliError> {
    change(place, &AdminRequest::RemoveMember { node: node.clone() })
}

fn change(place: &Path, request: &AdminRequest) -> Result<(), CliError> {
    check(place)?;
    let outcome =
        client::change(place, request).map_err(|source| CliError::Status { place: place.to_owned(), source })?;
    match outcome {
        Some(ChangeResult::Done) => Ok(()),
        Some(ChangeResult::Failed { reason }) => Err(CliError::Members { place: place.to_owned(), reason }),
        None => Err(not_served(place)),
    }
}

pub(super) fn status(place: &Path) -> Result<ReplicationStatus, CliError> {
    check(place)?;
    let status = volume_status(place).map_err(|source| CliError::Status { place: place.to_owned(), source })?;
    status.ok_or_else(|| not_served(place))?.copies.ok_or_else(|| CliError::NotReplicated { dir: place.to_owned() })
}

/// Checks that a folder is one of a copy.
fn check(place: &Path) -> Result<(), CliError> {
    if place.is_dir() {
        Store::open(place, LockMode::Inspect)?;
    }
    Ok(())
}

fn not_served(place: &Path) -> CliError {
    match place.is_dir() {
        true => CliError::NotServed { dir: place.to_owned() },
        false => CliError::not_served_at(place),
    }
}

/// Waits until a member is in sync. Shows its progress, and logs the reasons that keep it back.
///
/// # Errors
///
/// Also when waiting does not help, as with a full disk.
fn await_in_sync(place: &Path, node: &NodeName) -> Result<(), CliError> {
    let (mut pace, begun, mut said) = (Pace::default(), Instant::now(), None);
    let (bars, mut lines) = (progress::has_bars().then(Bars::default), LineTimer::start());
    loop {
        let status = status(place)?;
        pace.note(&status, Instant::now());
        if let Some(bars) = &bars {
            bars.show(&status, &pace);
        }
        match status.present().find(|member| member.node == node.as_str()) {
            Some(member) if member.state == CopyState::InSync => return Ok(()),
            Some(member) => {
                let trouble = member.trouble.as_ref().filter(|trouble| is_news(trouble, begun.elapsed()));
                match trouble {
                    Some(LastTrouble { reason, is_lasting: true, .. }) => {
                        let (place, node, reason) = (place.to_owned(), node.clone(), reason.clone());
                        return Err(CliError::NotSyncing { place, node, reason });
                    }
                    Some(LastTrouble { reason, .. }) if said.as_ref() != Some(reason) => {
                        let line = || log::warn!("node {node} is not in sync yet: {reason}");
                        bars.as_ref().map_or_else(line, |bars| bars.beside(line));
                        said = Some(reason.clone());
                    }
                    _ => {}
                }
                if bars.is_none() && lines.due(Instant::now()).is_some() {
                    log::info!("{}", sync_progress::line(member, &status, &pace));
                }
                thread::sleep(INTERVAL);
            }
            None => {
                let reason = format!("node {node} was removed before it was in sync");
                return Err(CliError::Members { place: place.to_owned(), reason });
            }
        }
    }
}

/// Whether it happened during the wait: this command may have removed an earlier cause.
fn is_news(trouble: &LastTrouble, waited: Duration) -> bool {
    trouble.seconds_ago < waited.as_secs()
}

/// How often the progress of a copy is checked.
const INTERVAL: Duration = Duration::from_millis(500);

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
            fate("old.example:7420", "new.example:7420").starts_with("KEEP the folder of its copy, which node node-a")
        );
        assert!(fate("gone.example:7420", "gone.example:7420").starts_with("KEEP"));
        assert!(fate("gone.example:7420", "new.example:7420").contains("unless another member"));
        assert_eq!(fate("old.example:7420", "else.example:7420"), "the folder of its copy can be deleted");
    }

    #[test]
    fn trouble_from_before_the_wait_is_ignored() {
        let trouble = |seconds_ago| LastTrouble { seconds_ago, reason: "no".to_owned(), is_lasting: true };
        assert!(!is_news(&trouble(0), Duration::from_millis(900)));
        assert!(is_news(&trouble(0), Duration::from_secs(1)));
        assert!(!is_news(&trouble(3), Duration::from_secs(3)));
    }
}
