//! `sealblk volume restore-view` and `salvage`: recover a volume whose stored view, or whose last copy in sync, is lost.
//!
//! Both read the records of the members' copies, describe the result, ask for confirmation, and store a view. For a clone they
//! store its hold on the parent, too, which may be lost with the views. They change nothing else.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use jiff::Timestamp;
use uuid::Uuid;

use super::create::{MEMBER, member};
use crate::cli::confirm::confirm;
use crate::cli::key_args::ClusterArgs;
use crate::cli::view_args::EtcdArgs;
use crate::cli::view_args::OfPlace;
use crate::cli::{CliError, TlsArgs, ViewPlace, duration, output, size};
use disk_format::Superblock;
use manager::Views;
use manager::recovery_holds::{ParentState, hold_parent, orphans, parent_state, view_to_recover};
use model::{MemberState, NewMember, NodeName, Parent, View, ViewNumber};
use replication::message::Examination;
use replication::region::Regions;
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport;
use view_store::Swap;

/// Which volume, and where to find its copies.
#[derive(Args)]
pub struct RecoverArgs {
    /// Id of the volume: the name of its copies' folders
    #[arg(long, value_name = "UUID")]
    id: Uuid,
    /// Where the list of copies is kept: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", group = "view_place")]
    view: ViewPlace,
    /// Node that keeps a copy, if the list of copies is lost; repeatable. One is enough: it knows the others
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member)]
    members: Vec<NewMember>,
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
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --member node-a=10.0.0.1:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk volume restore-view --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view kubernetes:vms/disk-0 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub const SALVAGE_EXAMPLES: &str = "  \
  sealblk volume salvage --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk volume salvage --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem \\
      --node node-b";

/// Stores the newest view that the copies know.
pub fn restore(args: &RecoverArgs) -> Result<(), CliError> {
    let Known { views, stored, answers } = look(args)?;
    let Some(next) = recovery::restore(stored.as_ref(), &answers, args.node.as_ref())? else {
        if let Some(stored) = &stored {
            output::show(&about_origin(&views, stored)?)?;
            hold_parent(&views, stored)?;
        }
        return output::print(&format!(
            "volume {}: nothing to restore, as no copy knows a later view than the stored one\n",
            args.id
        ));
    };
    let from = stored.as_ref().map_or_else(|| "none".to_owned(), |stored| format!("view {}", stored.number));
    let mut text = tell(&answers, &next);
    text +=
        &format!("now stored: {from}\nto store: view {}, with these copies in sync: {}\n", next.number, in_sync(&next));
    if answers.iter().any(|answer| answer.result.is_err()) {
        text += "A node that does not answer may know a later view. If you can, start its replica first.\n";
    }
    if !next.snapshots.is_empty() {
        text += "If it has clones, it may not know them any more: give this command for each before you delete a snapshot or the \
                 volume. Snapshots that were deleted and stayed for clones are back, as restored-…\n";
    }
    text += &about_origin(&views, &next)?;
    text += "If the volume is still served, that process will stop. Shut its virtual machine down first.\n";
    output::show(&text)?;
    confirm(args.yes, "Store it?")?;
    store(&views, stored.as_ref(), &next)?;
    output::print(&format!("volume {}: view {} is stored. Serve the volume as usual\n", args.id, next.number))
}

/// Makes an outdated copy the one that the volume continues from.
pub fn salvage(args: &RecoverArgs) -> Result<(), CliError> {
    let Known { views, stored, answers } = look(args)?;
    let (node, copy) = recovery::best(stored.as_ref(), &answers, args.node.as_ref())?;
    let next = recovery::salvage(stored.as_ref(), &answers, node, copy);
    let was_member = |node: &NodeName| copy.view.member_on(node).is_some();
    let given_up =
        next.members.iter().filter(|member| member.state == MemberState::Retired && was_member(&member.node));
    let given_up: Vec<&str> = given_up.map(|member| member.node.as_str()).collect();
    let mut text = tell(&answers, &next);
    text += &format!(
        "The volume will continue from the copy on node {node}. Writes after {} are LOST.\n",
        whole_until(copy)
    );
    // Also without such a region: the copy may have been resynced in part.
    text += "Some of them may have reached this copy, so it can mix old and new data";
    if copy.open_regions > 0 {
        let open = match region_bytes(args, copy, node) {
            Some(bytes) => size::rounded(bytes * u64::from(copy.open_regions)),
            None => format!("{} regions", copy.open_regions),
        };
        text += &format!("; {open} were being written at that time");
    }
    text += ".\n";
    let before = recovery::newest_view(stored.as_ref(), &answers).into_iter().flat_map(View::committed_snapshots);
    let lost: Vec<&str> =
        before.filter(|one| !next.snapshots.iter().any(|kept| kept.is(one))).map(|one| one.name.as_str()).collect();
    if !lost.is_empty() {
        text += &format!("These snapshots are LOST, too: {}.\n", lost.join(", "));
    }
    let orphans = if stored.is_some() && !lost.is_empty() { orphans(&views, &next)? } else { Vec::new() };
    if !orphans.is_empty() {
        text += &format!("These clones LOSE all that they have not written or filled: {}.\n", orphans.join(", "));
    }
    text += &about_origin(&views, &next)?;
    if next.origin.is_some() && stored.as_ref().is_some_and(|stored| stored.origin.is_none()) {
        text += "The clone needs its origin again: restart its `sealblk serve`.\n";
    }
    if stored.as_ref().is_some_and(|stored| stored.is_kept) {
        text += "The volume was deleted, and comes back for its clones. If they cannot read it yet, serve it once. Then delete it again.\n";
    }
    if !given_up.is_empty() {
        text += &format!(
            "Removed from the volume, as their copies were in sync: {}. If one of them comes back, it has the lost writes: \
             its folder is kept until the node is added again.\n",
            given_up.join(", ")
        );
    }
    output::show(&text)?;
    confirm(args.yes, "Continue without the lost writes?")?;
    store(&views, stored.as_ref(), &next)?;
    output::print(&format!(
        "volume {}: view {} is stored. Serve the volume, and have the guest check its file systems\n",
        args.id, next.number
    ))
}

/// The stored view of a volume, and the records of its copies.
struct Known {
    views: Views,
    stored: Option<View>,
    answers: Vec<NodeAnswer>,
}

fn look(args: &RecoverArgs) -> Result<Known, CliError> {
    args.cluster.check(false, Some(&args.view));
    args.etcd.check(Some(&args.view));
    let tls = args.tls.open()?;
    let (place, id, cluster, etcd) = (args.view.clone(), args.id, args.cluster.cluster(), args.etcd.clone());
    let views: Views = std::sync::Arc::new(move || place.of(id, &cluster, &etcd));
    let stored = view_to_recover(&views)?;
    let named = args.members.iter().map(|member| (member.node.clone(), member.address.clone()));
    let mut to_ask: Vec<(NodeName, String)> = named.collect();
    for member in stored.iter().flat_map(View::present) {
        if !to_ask.iter().any(|(node, _)| *node == member.node) {
            to_ask.push((member.node.clone(), member.address.clone()));
        }
    }
    if to_ask.is_empty() {
        let what = "the list of copies is lost: name a node that has one with --member";
        return Err(CliError::Usage(what.to_owned()));
    }
    let answers = recovery::examine_copies(to_ask, args.id, &tls.current(), TIME_EACH);
    Ok(Known { views, stored, answers })
}

/// One line for each copy.
fn tell(answers: &[NodeAnswer], next: &View) -> String {
    let line = |NodeAnswer { node, result }: &NodeAnswer| match result {
        Ok(copy @ Examination { view, .. }) => {
            let writer =
                view.writer.as_ref().map_or_else(String::new, |writer| format!(", written by {}", writer.node));
            let whole = whole_until(copy);
            format!("  {:<20} view {}{writer}, complete up to {whole}\n", node.as_str(), view.number)
        }
        Err(error) => format!("  {:<20} {error}\n", node.as_str()),
    };
    let asked: String = answers.iter().map(line).collect();
    format!("volume {}\n{asked}", next.volume)
}

fn in_sync(view: &View) -> String {
    let nodes = view.in_sync().map(|member| view.members[usize::from(member.0)].node.as_str());
    nodes.collect::<Vec<_>>().join(", ")
}

/// Up to when a copy has everything.
fn whole_until(copy: &Examination) -> String {
    // The first release notes neither that time nor a history.
    let is_new = copy.view.writer.is_none() || copy.view.number == ViewNumber(1);
    let is_noted = copy.noted_s > 0 || is_new || !copy.view.history.is_empty();
    if is_noted { time(copy.noted_s) } else { "an unknown time".to_owned() }
}

/// A time, and how long ago it was.
fn time(second: u64) -> String {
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

/// The size of the volume's regions, if the node answers.
fn region_bytes(args: &RecoverArgs, copy: &Examination, node: &NodeName) -> Option<u64> {
    let member = copy.view.member_on(node)?;
    let address = &copy.view.members[usize::from(member.0)].address;
    let deadline = Instant::now() + TIME_EACH;
    let described = transport::describe(address, node, &args.tls.open().ok()?.current(), args.id, deadline).ok()?;
    Some(Regions::of(Superblock::parse(&described).ok()?.size_bytes).region_bytes())
}

fn store(views: &Views, stored: Option<&View>, next: &View) -> Result<(), CliError> {
    hold_parent(views, next)?;
    let Some(stored) = stored else { return Ok(views().create(next)?) };
    match views().swap(stored.number, next)? {
        Swap::Stored => Ok(()),
        Swap::Conflict(view) => Err(CliError::Recovered { volume: next.volume, number: view.number }),
    }
}

/// A remark for the user if a clone's origin is missing. The recovery goes on, as the clone has sectors of its own.
fn about_origin(views: &Views, view: &View) -> Result<String, CliError> {
    Ok(match parent_state(views, view)? {
        ParentState::NotNeeded | ParentState::Present(_) => String::new(),
        ParentState::WithoutSnapshot(Parent { name, .. }) => format!(
            "Its origin {name} is gone, so what this clone has not written is LOST: see `sealblk volume fill --without-origin`.\n"
        ),
        ParentState::WithoutView(Parent { name, volume, .. }) => {
            format!("It is a clone of {name}: restore the view of volume {volume}, and then this one again.\n")
        }
    })
}

/// How long a node may take to answer.
const TIME_EACH: Duration = Duration::from_secs(5);
