//! `sealblk volume restore-view` and `salvage`: recover a volume whose stored view, or whose last copy in sync, is
//! lost.
//!
//! Both read the records of the members' copies, describe the result, ask for confirmation, and store a view. For a
//! clone they also register it with its parent again, as that may be lost with the views. They change nothing else.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use jiff::Timestamp;
use uuid::Uuid;

use crate::cli::confirm::confirm;
use crate::cli::disk_args::{self, DISK_HELP, disk_parser};
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::{CliError, TlsArgs, duration, output, size};
use disk_format::Superblock;
use manager::recovery::{
    ParentState, check_no_newer_former, orphans, parent_state, rejoin_parent, store, survey, view_to_recover,
};
use manager::{DiskRef, Handle, ViewPlace, Views, VolumeOptions};
use model::{Kinship, MemberState, NodeName, Parent, View, ViewNumber};
use replication::message::Examination;
use replication::region::Regions;
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport;
use tls::Reloading;

/// The arguments of both commands: which volume, and where to find its copies.
#[derive(Args)]
pub struct RecoverArgs {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = DISK_HELP, required_unless_present = "id")]
    disk: Option<DiskRef>,
    /// Id of the volume, in place of DISK: the name of its copies' directories
    #[arg(long, value_name = "UUID", conflicts_with = "disk")]
    id: Option<Uuid>,
    /// Where the list of copies is kept: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    view: Option<ViewPlace>,
    /// Node that keeps a copy, if the list of copies is lost; repeatable. One node is enough, because its copy lists
    /// the other nodes
    #[arg(long = "member", id = "members", value_name = MEMBER)]
    members: Vec<MemberArg>,
    /// Use the copy on this node instead of the newest one
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub const RESTORE_EXAMPLES: &str = "  \
  sealblk volume restore-view vm-7 --member node-a
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --member node-a=10.0.0.1:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view kubernetes:vms/disk-0 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub const SALVAGE_EXAMPLES: &str = "  \
  sealblk volume salvage vm-7
  sealblk volume salvage --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem \\
      --node node-b";

/// Runs `volume restore-view`, which stores the newest view that the copies know.
pub fn restore(args: &RecoverArgs) -> Result<(), CliError> {
    let known = Known::gather(args)?;
    let id = known.id;
    let Some(next) = recovery::restore(known.stored.as_ref(), &known.answers, args.node.as_ref())? else {
        if let Some(stored) = &known.stored {
            output::show(&about_origin(&known.views, stored)?)?;
            rejoin_parent(&known.views, stored)?;
        }
        return output::print(&format!(
            "volume {id}: nothing to restore, as no copy knows a later view than the stored one\n"
        ));
    };
    output::show(&known.describe_restore(&next)?)?;
    confirm(args.yes, "Store it?")?;
    store(&known.views, known.stored.as_ref(), &next)?;
    output::print(&format!("volume {id}: view {} is stored. Serve the volume as usual\n", next.number))
}

/// Runs `volume salvage`, which makes the volume continue from an outdated copy.
pub fn salvage(args: &RecoverArgs) -> Result<(), CliError> {
    let mut known = Known::gather(args)?;
    if let Some(stored) = &known.stored {
        recovery::discount_failing_drives(stored, &mut known.answers, &known.tls.current());
    }
    let (node, copy) = recovery::best(known.stored.as_ref(), &known.answers, args.node.as_ref())?;
    let view = recovery::newest_view(known.stored.as_ref(), &known.answers).unwrap_or(&copy.view);
    if args.node.is_none() {
        check_no_newer_former(&survey(view, &known.tls.current()), view, copy)?;
    }
    let next = recovery::salvage(known.stored.as_ref(), &known.answers, node, copy);
    let mut text = known.describe_copies();
    text += &known.describe_lost_writes(node, copy);
    text += &known.describe_lost_snapshots(&next)?;
    text += &known.describe_family(&next)?;
    text += &known.describe_newer_copies(copy, &next);
    text += &describe_removed_nodes(view, &next);
    output::show(&text)?;
    confirm(args.yes, "Continue without the lost writes?")?;
    store(&known.views, known.stored.as_ref(), &next)?;
    output::print(&format!(
        "volume {}: view {} is stored. Serve the volume, and have the guest check its file systems\n",
        known.id, next.number
    ))?;
    let wanted = known.stored.as_ref().unwrap_or(&copy.view).wanted_copies();
    if next.wanted_copies() < wanted {
        let left = next.wanted_copies();
        let remedy = format!("sealblk disk set {} --copies {wanted}", known.id);
        output::print(&format!(
            "It keeps only {left} of its {wanted} copies. To get the others back, run `{remedy}`\n"
        ))?;
    }
    Ok(())
}

impl RecoverArgs {
    fn resolve(&self) -> Result<Handle, CliError> {
        let options = VolumeOptions {
            view: self.view.clone(),
            tls: self.tls.paths(),
            etcd: self.etcd.options(),
            cluster: self.cluster.options(),
            ..disk_args::options()
        };
        match (&self.disk, self.id) {
            (Some(disk), _) => Ok(Handle::resolve(disk, options)?),
            (None, Some(id)) => Ok(Handle::of_id(id, options)),
            (None, None) => Err(CliError::usage("name the disk, or give --id")),
        }
    }
}

/// All that is known of a volume before its recovery.
struct Known {
    id: Uuid,
    views: Views,
    tls: Reloading,
    /// The stored view. `None` if it is lost.
    stored: Option<View>,
    /// The record of each node's copy.
    answers: Vec<NodeAnswer>,
}

impl Known {
    /// Reads the stored view, and asks its members and the nodes of `--member` for their records.
    fn gather(args: &RecoverArgs) -> Result<Known, CliError> {
        let volume = args.resolve()?.locate_for_recovery()?;
        let tls = volume.options().certificate()?;
        let views = volume.views();
        let stored = view_to_recover(&views)?;

        let mut to_ask = Vec::new();
        for member in member_arg::resolve(&args.members, volume.options())? {
            to_ask.push((member.node, member.address));
        }
        for member in stored.iter().flat_map(|view| &view.members) {
            let is_wanted = member.state != MemberState::Retired || args.node.as_ref() == Some(&member.node);
            if is_wanted && !to_ask.iter().any(|(node, _)| *node == member.node) {
                to_ask.push((member.node.clone(), member.address.clone()));
            }
        }
        if to_ask.is_empty() {
            return Err(CliError::usage("the list of copies is lost: name a node that has one with --member"));
        }
        let answers = recovery::examine_copies(to_ask, volume.id, &tls.current(), TIME_EACH);
        Ok(Known { id: volume.id, views, tls, stored, answers })
    }

    /// Whether a copy has writes that the copies in sync lack.
    fn has_diverged(&self) -> bool {
        let Some(stored) = &self.stored else { return false };
        let mut copies = self.answers.iter().flat_map(|answer| &answer.result);
        stored.history.evidence.diverged.is_some() || copies.any(|copy| stored.has_bypassed(copy.position()))
    }

    /// Describes each copy in one line.
    fn describe_copies(&self) -> String {
        let mut text = format!("volume {}\n", self.id);
        for NodeAnswer { node, result } in &self.answers {
            let state = match result {
                Ok(copy) => describe_copy(copy),
                Err(error) => error.to_string(),
            };
            text += &format!("  {:<20} {state}\n", node.as_str());
        }
        text
    }

    /// Describes what `restore-view` is about to store, and what the user has to know of that.
    fn describe_restore(&self, next: &View) -> Result<String, CliError> {
        let mut text = self.describe_copies();
        match &self.stored {
            Some(stored) => text += &format!("now stored: view {}\n", stored.number),
            None => text += "now stored: none\n",
        }
        text += &format!("to store: view {}, with these copies in sync: {}\n", next.number, nodes_in_sync(next));
        if self.has_diverged() {
            text += "The copies have diverged. Writes that only the other copies have are LOST. To keep these writes, first save \
          the directory of such a copy.\n";
            text += &self.describe_lost_snapshots(next)?;
        }
        for NodeAnswer { node, result } in &self.answers {
            if result.as_ref().is_ok_and(|copy| next.history.kinship(copy.shown()) == Kinship::GivenUp) {
                text += &format!(
                    "The later writes on node {node} are given up. That copy is kept, and is not used until you replace it.\n"
                );
            }
        }
        if self.answers.iter().any(|answer| answer.result.is_err()) {
            text += "A node that does not answer may know a later view. If you can, start its replica first.\n";
        }
        if !next.snapshots.is_empty() {
            text += "If it has clones, it may not know them any more: give this command for each before you delete a \
                     snapshot or the volume. Snapshots that were deleted and stayed for clones are back, as restored-…\n";
        }
        text += &about_origin(&self.views, next)?;
        text += "If the volume is still served, that process will stop. Shut its virtual machine down first.\n";
        Ok(text)
    }

    /// Says which writes are lost if the volume continues from the copy on `node`.
    fn describe_lost_writes(&self, node: &NodeName, copy: &Examination) -> String {
        let until = complete_until(copy);
        let mut text =
            format!("The volume will continue from the copy on node {node}. Writes after {until} are LOST.\n");
        // This holds without open regions, too: the copy may have been resynced in part.
        text += "Some of them may have reached this copy, so it can mix old and new data";
        if copy.open_regions > 0 {
            let open = match self.region_bytes(node, copy) {
                Some(bytes) => size::rounded(bytes * u64::from(copy.open_regions)),
                None => format!("{} regions", copy.open_regions),
            };
            text += &format!("; {open} were being written at that time");
        }
        text + ".\n"
    }

    /// Warns of the members of `next` that are newer than the `chosen` copy.
    fn describe_newer_copies(&self, chosen: &Examination, next: &View) -> String {
        let mut text = String::new();
        for NodeAnswer { node, result } in &self.answers {
            let is_newer = result.as_ref().is_ok_and(|copy| copy.checkpoint > chosen.checkpoint);
            if is_newer && next.member_on(node).is_some() {
                text += &format!(
                    "The newer copy on node {node} will be OVERWRITTEN. To keep it, answer no, stop its replica, \
                     and run this command again.\n"
                );
            }
        }
        text
    }

    /// Asks a node for the size of the volume's regions. `None` if it does not answer.
    fn region_bytes(&self, node: &NodeName, copy: &Examination) -> Option<u64> {
        let member = copy.view.member_on(node)?;
        let address = &copy.view.members[usize::from(member.0)].address;
        let deadline = Instant::now() + TIME_EACH;
        let described = transport::describe(address, node, &self.tls.current(), self.id, deadline).ok()?;
        let superblock = Superblock::parse(&described).ok()?;
        Some(Regions::of(superblock.size_bytes).region_bytes())
    }

    /// Lists the snapshots that `next` lacks, and the clones that need them.
    fn describe_lost_snapshots(&self, next: &View) -> Result<String, CliError> {
        let Some(newest) = recovery::newest_view(self.stored.as_ref(), &self.answers) else { return Ok(String::new()) };
        let mut lost = Vec::new();
        for snapshot in newest.committed_snapshots() {
            if !next.snapshots.iter().any(|kept| kept.is(snapshot)) {
                lost.push(snapshot.name.as_str());
            }
        }
        if lost.is_empty() {
            return Ok(String::new());
        }
        let mut text = format!("These snapshots are LOST, too: {}.\n", lost.join(", "));
        // The clones are known only beside a stored view.
        let orphans = if self.stored.is_some() { orphans(&self.views, next)? } else { Vec::new() };
        if !orphans.is_empty() {
            text += &format!("These clones LOSE all that they have not written or filled: {}.\n", orphans.join(", "));
        }
        Ok(text)
    }

    /// Says what a salvage means for a volume that is a clone, or a deleted parent.
    fn describe_family(&self, next: &View) -> Result<String, CliError> {
        let mut text = about_origin(&self.views, next)?;
        let Some(stored) = &self.stored else { return Ok(text) };
        if next.origin.is_some() && stored.origin.is_none() {
            text += "The clone needs its origin again: restart its `sealblk serve`.\n";
        }
        if stored.is_kept {
            text += "The volume was deleted, and comes back for its clones. If they cannot read it yet, serve it once. \
                     Then delete it again.\n";
        }
        Ok(text)
    }
}

fn describe_copy(copy: &Examination) -> String {
    let mut text = format!("view {}", copy.view.number);
    if let Some(writer) = &copy.view.writer {
        text += &format!(", written by {}", writer.node);
    }
    text + &format!(", complete up to {}", complete_until(copy))
}

/// Names the nodes that a salvage removes from the view `before`.
fn describe_removed_nodes(before: &View, next: &View) -> String {
    let removed = before.present().map(|member| &member.node).filter(|node| next.member_on(node).is_none());
    let (in_sync, silent): (Vec<_>, Vec<_>) = removed.partition(|node| before.is_in_sync(node));
    let list = |nodes: &[&NodeName]| nodes.iter().map(|node| node.as_str()).collect::<Vec<_>>().join(", ");
    let mut text = String::new();
    if !in_sync.is_empty() {
        text += &format!(
            "Removed from the volume, as their copies were in sync: {}. If one of them comes back, it has the lost writes: \
             its copy is kept until the node is added again, or `sealblk replica clean --given-up` runs there.\n",
            list(&in_sync)
        );
    }
    if !silent.is_empty() {
        text += &format!(
            "Removed from the volume, as their copies cannot be examined and may be newer: {}. These copies are kept. \
             If you can bring one back, answer no, and then run this command again.\n",
            list(&silent)
        );
    }
    text
}

fn nodes_in_sync(view: &View) -> String {
    let nodes = view.in_sync().map(|member| view.members[usize::from(member.0)].node.as_str());
    nodes.collect::<Vec<_>>().join(", ")
}

/// The time up to which a copy contains every write.
fn complete_until(copy: &Examination) -> String {
    // The first release notes neither that time nor a history.
    let is_new = copy.view.writer.is_none() || copy.view.number == ViewNumber(1);
    let is_noted = copy.noted_s > 0 || is_new || !copy.view.history.is_empty();
    if is_noted { time(copy.noted_s) } else { "an unknown time".to_owned() }
}

/// Formats a time in seconds since 1970, and says how long ago it was.
pub(in crate::cli) fn time(second: u64) -> String {
    if second == 0 {
        return "its creation".to_owned();
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let ago = duration::rounded(now.saturating_sub(second));
    match Timestamp::from_second(second as i64) {
        Ok(time) => format!("{time} ({ago} ago)"),
        Err(_) => format!("{ago} ago"),
    }
}

/// A remark if the origin of a clone is missing. The recovery goes on, as the clone stores sectors of its own.
fn about_origin(views: &Views, view: &View) -> Result<String, CliError> {
    Ok(match parent_state(views, view)? {
        ParentState::NotNeeded | ParentState::Present(_) => String::new(),
        ParentState::WithoutSnapshot(Parent { name, .. }) => format!(
            "Its origin {name} is gone, so what this clone has not written is LOST: see `sealblk disk fill --without-origin`.\n"
        ),
        ParentState::WithoutView(Parent { name, volume, .. }) => {
            format!("It is a clone of {name}: restore the view of volume {volume}, and then this one again.\n")
        }
    })
}

/// How long a node may take to answer.
const TIME_EACH: Duration = Duration::from_secs(5);
