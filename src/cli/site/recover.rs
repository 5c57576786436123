//! `sealblk site recover` and `site move`: the commands that may build the site's etcd anew.

use std::str::FromStr;

use clap::Args;

use super::{node_address, report_etcd};
use crate::cli::cluster::WholeCluster;
use crate::cli::confirm::confirm;
use crate::cli::disk::attach::{attach_folders, attach_volumes};
use crate::cli::disk::host::{is_host, this_host};
use crate::cli::key::saved_file;
use crate::cli::key::wrapping::adopt_targets;
use crate::cli::key_args::ClusterArgs;
use crate::cli::volume::recover::plan_text;
use crate::cli::{CliError, TlsArgs, output, table, usage};
use host_disks::Host;
use manager::recovery::{Action, Plan};
use model::{NodeName, Parent};
use replication_io::recovery::RecoveryError;
use site_setup::dump_file::DumpFile;
use site_setup::node::HostAddress;
use site_setup::record::HostRecord;
use site_setup::recover::{Fate, RecoveredDisk, Recovery};
use site_setup::relocate::Moved;
use site_setup::{SiteError, SiteFiles, SiteNode, replace_ca};

#[derive(Args)]
#[command(after_help = usage::examples(RECOVER_EXAMPLES))]
pub struct RecoverArgs {
    /// New address of a surviving node. Without NODE, that of this host
    #[arg(value_name = "[NODE=]ADDRESS")]
    moved: Vec<NewAddress>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const RECOVER_EXAMPLES: &str = "  \
  sealblk site recover
  sealblk site recover node-a=10.1.0.1 --yes";

#[derive(Args)]
#[command(after_help = usage::examples(MOVE_EXAMPLES))]
pub struct MoveArgs {
    /// New address of a node. Without NODE, that of this host
    #[arg(value_name = "[NODE=]ADDRESS", required = true)]
    moved: Vec<NewAddress>,
}

const MOVE_EXAMPLES: &str = "  \
  sealblk site move 10.0.0.13
  sealblk site move node-a=10.1.0.1 node-b=10.1.0.2 node-c=10.1.0.3";

/// The new address of a node.
#[derive(Clone)]
struct NewAddress {
    /// `None` for this host's node.
    node: Option<NodeName>,
    address: HostAddress,
}

impl FromStr for NewAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<NewAddress, String> {
        let Some((node, address)) = text.split_once('=') else {
            return Ok(NewAddress { node: None, address: node_address(text)? });
        };
        let node = node.parse::<NodeName>().map_err(|error| error.to_string())?;
        Ok(NewAddress { node: Some(node), address: node_address(address)? })
    }
}

pub fn recover(args: &RecoverArgs) -> Result<(), CliError> {
    if let Some(cluster) = WholeCluster::find(&args.cluster, || !args.moved.is_empty() || is_host())? {
        if !args.moved.is_empty() {
            return Err(CliError::usage(
                "the nodes of a cluster have the addresses of their Nodes: leave the addresses out",
            ));
        }
        return cluster.recover(args.tls.clone(), args.yes);
    }
    let host = this_host();
    let recovery = site_setup::recover::prepare(&host, &nodes_of(&host, &args.moved)?)?;
    output::show(&describe(&recovery))?;
    if let Err(refusal) = confirm(args.yes, "Go on?") {
        recovery.decline(&host)?;
        return Err(refusal);
    }
    let goes_on = |disk: &&RecoveredDisk| matches!(disk.fate, Fate::GoesOn(_));
    let taken_over = recovery.disks.iter().filter(goes_on).filter(|disk| disk.has_lost_host);
    let taken_over: Vec<_> = taken_over.map(|disk| (disk.volume, disk.label.clone())).collect();
    let left_out = recovery.disks.len() - recovery.disks.iter().filter(goes_on).count();
    let has_lost_nodes = !recovery.lost.is_empty();
    let is_new_host = recovery.is_new_host;
    let has_site_key = recovery.missing_keys.is_empty();
    recovery.carry_out(&host)?;
    output::print("the site has a new etcd\n")?;
    let attached = attach_volumes(&taken_over, None);
    // The recovery has written the defaults.
    let host = this_host();
    let folders =
        if is_new_host && has_site_key { attach_folders(&host_disks::unattached_folders(&host)?) } else { Ok(()) };
    adopt_targets(&host, &[]);
    if replace_ca::is_needed(&host)? {
        make_authority(&host)?;
    }
    report_etcd()?;
    if has_lost_nodes {
        output::print("Invite new hosts, or the old ones. The disks then get their copies back.\n")?;
    }
    attached?;
    folders?;
    if left_out > 0 { Err(CliError::NotAllRecovered { disks: left_out }) } else { Ok(()) }
}

/// Gives a site whose authority was lost with its hosts a new one.
fn make_authority(host: &Host) -> Result<(), CliError> {
    if host_disks::wrapping::ring(host)?.is_none() {
        return output::print(
            "No host can make certificates. Run `sealblk key load FILE` with the saved file, and `sealblk site replace-ca`.\n",
        );
    }
    replace_ca::replace_ca(host)?;
    output::print("the site has a new CA, as no host had the key of the old one\n")
}

pub fn relocate(args: &MoveArgs) -> Result<(), CliError> {
    let host = this_host();
    let moved = site_setup::relocate::relocate(&host, &nodes_of(&host, &args.moved)?)?;
    output::print(&format!("this host is {}\n", own_node(&host)?))?;
    match moved {
        Moved::Done => report_etcd(),
        Moved::Awaits(nodes) => output::print(&format!(
            "etcd has no majority yet. Give this command on {}, with the new addresses of all hosts. If they are gone for \
             good, run `sealblk site recover`.\n",
            list(&nodes)
        )),
    }
}

fn nodes_of(host: &Host, moved: &[NewAddress]) -> Result<Vec<SiteNode>, CliError> {
    let mut nodes: Vec<SiteNode> = Vec::new();
    for NewAddress { node, address } in moved.iter().cloned() {
        let name = node.map_or_else(|| own_node(host).map(|own| own.name), Ok)?;
        if nodes.iter().any(|other| other.name == name || other.address == address) {
            return Err(CliError::usage("name each node and each address once"));
        }
        nodes.push(SiteNode { name, address });
    }
    Ok(nodes)
}

/// The node that this host is, or whose drive it has.
fn own_node(host: &Host) -> Result<SiteNode, SiteError> {
    if let Some(record) = HostRecord::read(&SiteFiles::new(&host.root))? {
        return Ok(record.node);
    }
    let file = DumpFile::of_node(&host.root.replica_root())?;
    file.map(|file| file.node).ok_or(SiteError::NoSite)
}

/// Says what a recovery keeps and what it gives up.
fn describe(recovery: &Recovery) -> String {
    let mut text = format!("The site goes on with {}, and with a new etcd.\n", list(&recovery.survivors));
    if !recovery.lost.is_empty() {
        text += &format!("These nodes do not answer, and are GIVEN UP: {}.\n", list(&recovery.lost));
    }
    let rows: Vec<_> = recovery.disks.iter().map(|disk| [format!("  {}", disk.label), describe_fate(disk)]).collect();
    for (line, disk) in table::format(&rows).lines().zip(&recovery.disks) {
        text += &format!("{line}\n");
        text.extend(describe_details(disk, recovery).lines().map(|line| format!("    {}\n", line.trim_start())));
    }
    if recovery.disks.iter().any(|disk| disk.has_unsigned_name) {
        text += "Some names of disks are not signed, as under release 0.9.0. Whoever has had the drive could have swapped them:\n\
                 if in doubt, check each disk's content before its VM starts.\n";
    }
    for key in &recovery.missing_keys {
        let file = saved_file::describe(key.id, key.saved_s);
        text += &format!("To serve the disks, this host needs {file}: give it to `sealblk key load` first.\n");
    }
    if !recovery.lost.is_empty() {
        text += "Writes that only those nodes have are LOST. Make sure that they are off:\n\
                 if they are only cut off, their VMs run on, and what they write is lost, too.\n\
                 A copy cannot know of writes after its own last one. Afterwards, `sealblk disk recover NAME` shows the last backup.\n";
    }
    text
}

/// Lists the copies of a disk, and what is lost beside writes.
fn describe_details(disk: &RecoveredDisk, recovery: &Recovery) -> String {
    let others: String = disk.other_copies.iter().map(|copy| plan_text::describe_copy(copy) + "\n").collect();
    let Fate::GoesOn(plan) = &disk.fate else { return others };
    let mut text = plan_text::copies(plan) + &others;
    if matches!(plan.action, Action::Salvage(_)) {
        text += "The copy can mix old and new data: have the guest check its file systems.\n";
    }
    let is_lost =
        |parent: &Parent| parent.volume == disk.volume && !plan.next.snapshots.iter().any(|kept| parent.is(kept));
    let orphans = recovery.disks.iter().filter(|clone| clone.parent.as_ref().is_some_and(is_lost));
    let orphans: Vec<String> = orphans.map(|clone| clone.label.clone()).collect();
    text + &plan_text::lost_snapshots(plan, &orphans)
}

fn describe_fate(disk: &RecoveredDisk) -> String {
    let host = if disk.has_lost_host { ", and moves to this host" } else { "" };
    match &disk.fate {
        Fate::GoesOn(plan) if disk.fate.has_losses() => describe_losses(plan) + host,
        Fate::GoesOn(_) => format!("keeps all its copies{host}"),
        Fate::NoCopy if !disk.other_copies.is_empty() => {
            "has only OLD COPIES, and stays stopped: see `sealblk disk recover`".to_owned()
        }
        Fate::NoCopy => {
            "has NO COPY that answers: it needs one of its nodes, or a backup: see `sealblk disk recover`".to_owned()
        }
        Fate::Undecided(reason @ RecoveryError::FormerIsNewer { .. }) => format!("stays STOPPED, because {reason}"),
        Fate::Undecided(reason) => format!("stays STOPPED until `sealblk disk recover`: {reason}"),
    }
}

fn describe_losses(plan: &Plan) -> String {
    if let Action::Salvage(node) = &plan.action {
        return format!(
            "LOSES the writes after {}: only the outdated copy on {node} is left",
            plan_text::kept_until(plan)
        );
    }
    let nodes: Vec<NodeName> = plan.next.present().map(|member| member.node.clone()).collect();
    format!("keeps {} of {} copies, on {}", nodes.len(), plan.before.wanted_copies(), list(&nodes))
}

fn list(nodes: &[NodeName]) -> String {
    nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}
