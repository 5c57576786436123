//! `sealblk site`: sets up the hosts that keep each other's copies.
//!
//! The crate [`site_setup`] does the work. This module has the arguments and the reports.

mod invitation_file;
mod recover;
mod shut_out;
mod tend;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Args, Subcommand};

use super::disk::host::this_host;
use super::{CliError, duration, output, usage};
use host_disks::Host;
use manager::site::Standing;
use manager::site::hosts::HostSite;
use manager::site::placement::USUAL_COPIES;
use model::{NodeName, Zone};
use site_setup::invite::{InviteRequest, Role};
use site_setup::node::HostAddress;
use site_setup::seating::{Seating, VOTERS};
use site_setup::{SiteFiles, SiteNode};

#[derive(Subcommand)]
pub enum SiteCommand {
    /// Make this host the first node of a new site, with certificates, etcd, a replica and a wrapping key
    Init(InitArgs),
    /// Print the invitation with which one further host joins this site. The invitation is a secret
    Invite(InviteArgs),
    /// Make this host the node that an invitation names. A host that has joined already gets a new certificate
    Join(JoinArgs),
    /// Make the site work again on this host, after it has lost most of its hosts or all of etcd. In a cluster, make lost PVCs again from the drives
    Recover(recover::RecoverArgs),
    /// Give this host a new address. If several hosts have moved, name them all, on each of them
    Move(recover::MoveArgs),
    /// Renew this node's certificate now. The hosts of a site also do that by themselves
    Renew(RenewArgs),
    /// Give the site a new certificate authority, and all hosts new certificates, while the disks run. After a theft, use `shut-out`
    ReplaceCa(ReplaceCaArgs),
    /// Answer the theft of a host: remove it, and replace the authority, the wrapping key and the keys of all disks
    ShutOut(shut_out::ShutOutArgs),
    /// Undo the setup of this host, after `sealblk node remove` or on a site without disks. Keys are moved aside
    Leave(LeaveArgs),
    /// Look after the members of etcd, for the service of the package
    #[command(hide = true)]
    Tend,
    /// Wait until no guest needs this host, which shuts down, for the service of the package
    #[command(hide = true)]
    Linger,
}

/// The arguments that describe a node.
#[derive(Args)]
struct NodeArgs {
    /// Name of the node, such as the host's name
    name: NodeName,
    /// IP address or host name at which the other hosts reach the node
    #[arg(value_parser = node_address)]
    address: HostAddress,
    /// Failure domain of the node, such as a rack. A disk's copies are spread over zones
    #[arg(long)]
    zone: Option<Zone>,
}

#[derive(Args)]
#[command(after_help = usage::examples(INIT_EXAMPLES))]
pub struct InitArgs {
    #[command(flatten)]
    node: NodeArgs,
}

const INIT_EXAMPLES: &str = "  \
  sealblk site init node-a 10.0.0.1
  sealblk site init node-a fd00::1 --zone rack-1";

#[derive(Args)]
#[command(after_help = usage::examples(INVITE_EXAMPLES))]
pub struct InviteArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// The host only stores copies. It gets neither the wrapping key nor the key that signs certificates
    #[arg(long)]
    storage_only: bool,
    /// Give the keys to a host that was invited with --storage-only before
    #[arg(long, conflicts_with = "storage_only")]
    with_keys: bool,
    /// Write the invitation to this new file, which only its owner can read
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

const INVITE_EXAMPLES: &str = "  \
  sealblk site invite node-b 10.0.0.2 | ssh root@10.0.0.2 sealblk site join
  sealblk site invite node-d 10.0.0.4 --storage-only --output node-d.txt";

#[derive(Args)]
#[command(after_help = usage::examples(JOIN_EXAMPLES))]
pub struct JoinArgs {
    /// File with the invitation [default: standard input]
    file: Option<PathBuf>,
}

const JOIN_EXAMPLES: &str = "  \
  sealblk site join node-d.txt
  ssh root@10.0.0.1 sealblk site invite node-b 10.0.0.2 | sealblk site join";

#[derive(Args)]
#[command(after_help = usage::examples(RENEW_EXAMPLES))]
pub struct RenewArgs {}

const RENEW_EXAMPLES: &str = "  \
  sealblk site renew
  ssh root@10.0.0.2 sealblk site renew";

#[derive(Args)]
#[command(after_help = usage::examples(REPLACE_CA_EXAMPLES))]
pub struct ReplaceCaArgs {}

const REPLACE_CA_EXAMPLES: &str = "  \
  sealblk site replace-ca
  ssh root@10.0.0.2 sealblk site replace-ca";

#[derive(Args)]
#[command(after_help = usage::examples(LEAVE_EXAMPLES))]
pub struct LeaveArgs {}

const LEAVE_EXAMPLES: &str = "  \
  sealblk site leave
  sealblk node remove node-b && ssh root@10.0.0.2 sealblk site leave";

impl SiteCommand {
    pub fn is_daemon(&self) -> bool {
        matches!(self, SiteCommand::Tend | SiteCommand::Linger)
    }
}

impl InviteArgs {
    fn role(&self) -> Option<Role> {
        if self.storage_only {
            return Some(Role::StorageOnly);
        }
        self.with_keys.then_some(Role::WithKeys)
    }
}

impl NodeArgs {
    fn node(&self) -> SiteNode {
        SiteNode { name: self.name.clone(), address: self.address.clone() }
    }
}

/// Runs a subcommand of `sealblk site`.
pub fn run(command: &SiteCommand) -> Result<(), CliError> {
    // A library holds the authority's key.
    keys::protection::lock_all_memory();
    match command {
        SiteCommand::Init(args) => init(args),
        SiteCommand::Invite(args) => invite(args),
        SiteCommand::Join(args) => join(args),
        SiteCommand::Recover(args) => recover::recover(args),
        SiteCommand::Move(args) => recover::relocate(args),
        SiteCommand::Renew(_) => renew(),
        SiteCommand::ReplaceCa(_) => replace_ca(),
        SiteCommand::ShutOut(args) => shut_out::run(args),
        SiteCommand::Leave(_) => leave(),
        SiteCommand::Tend => tend::run(),
        SiteCommand::Linger => Ok(site_setup::linger::linger(&this_host())?),
    }
}

fn init(args: &InitArgs) -> Result<(), CliError> {
    let host = this_host();
    let node = args.node.node();
    let had_key = host.root.wrapping_key().exists();
    site_setup::init::init(&host, &node, args.node.zone.as_ref())?;
    let saved = if had_key {
        "The site has the wrapping key that this host had. Unless you have that file, save it"
    } else {
        "Save the site's wrapping key"
    };
    output::print(&format!(
        "this host is {node}\n\
         \n\
         {saved} once, with `sealblk key save FILE`.\n\
         Add a host with `sealblk site invite NAME ADDRESS | ssh root@ADDRESS sealblk site join`.\n"
    ))
}

fn invite(args: &InviteArgs) -> Result<(), CliError> {
    let request = InviteRequest { node: args.node.node(), zone: args.node.zone.clone(), role: args.role() };
    let invitation = site_setup::invite::invite(&this_host(), request)?;
    invitation_file::write(&invitation, args.output.as_deref())
}

fn join(args: &JoinArgs) -> Result<(), CliError> {
    let host = this_host();
    let invitation = invitation_file::read(args.file.as_deref())?;
    site_setup::join::join(&host, &invitation)?;
    if invitation.answers_theft() {
        // The host's service does the same in its next round.
        if let Err(error) = site_setup::theft::report_progress(&host) {
            log::debug!("{error}");
        }
        return output::print("this host has the new authority\n");
    }
    let has_key = SiteFiles::new(&host.root).wrapping_key().exists();
    let role = if has_key { "" } else { ", and only stores copies" };
    output::print(&format!("this host is {}{role}\n", invitation.node))?;
    report_etcd()?;
    if is_left_out(&host, &invitation.node.name).unwrap_or(false) {
        output::print("To give this node its share of the existing copies, run `sealblk node rebalance`.\n")?;
    }
    Ok(())
}

/// Whether a site of more than three nodes has disks, and none of them has a copy on this node.
fn is_left_out(host: &Host, node: &NodeName) -> Result<bool, CliError> {
    let reading = HostSite::open(&host.options.clone().with_defaults()?)?.read()?;
    let active = reading.site.nodes.values().filter(|node| node.standing == Standing::Open).count();
    let has_disks = reading.site.volumes.iter().any(|volume| !volume.view.is_deleted());
    Ok(active > USUAL_COPIES && has_disks && reading.volumes_on(node).next().is_none())
}

fn renew() -> Result<(), CliError> {
    let end = site_setup::renew::renew(&this_host())?;
    let left = end.duration_since(SystemTime::now()).unwrap_or_default();
    output::print(&format!("this node's certificate is valid for {}\n", duration::rounded(left.as_secs())))
}

fn replace_ca() -> Result<(), CliError> {
    site_setup::replace_ca::replace_ca(&this_host())?;
    output::print("all hosts trust only the new authority\n")
}

fn leave() -> Result<(), CliError> {
    let left = site_setup::leave::leave(&this_host())?;
    let mut text = format!("this host is no longer {}\n", left.node);
    if !left.kept.is_empty() {
        text += "Delete these once you are sure that nothing needs them:\n";
    }
    for path in &left.kept {
        text += &format!("  {}\n", path.display());
    }
    output::print(&text)
}

/// Waits until etcd has the members that it should have, and names them. Does nothing on a site that was set up by hand.
pub fn report_etcd() -> Result<(), CliError> {
    match site_setup::members::await_settled(&this_host())? {
        Some(seating) => output::show(&voters_for_people(&seating)),
        None => Ok(()),
    }
}

fn voters_for_people(seating: &Seating) -> String {
    let names: Vec<&str> = seating.voters().filter_map(|seat| seat.member.name.as_deref()).collect();
    let mut text = format!("etcd votes on {}", names.join(", "));
    if names.len() < VOTERS {
        text += ". With three nodes, the site survives the loss of one";
    }
    text + "\n"
}

/// Parses an address at which other hosts can reach a node.
fn node_address(text: &str) -> Result<HostAddress, String> {
    let address: HostAddress = text.parse()?;
    let is_unreachable = match &address {
        HostAddress::Ip(IpAddr::V6(ip)) if ip.is_unicast_link_local() => true,
        HostAddress::Ip(ip) => ip.is_unspecified() || ip.is_loopback() || ip.is_multicast(),
        HostAddress::Name(name) => name == "localhost",
    };
    if is_unreachable { Err("other hosts cannot reach a node at that address".to_owned()) } else { Ok(address) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_of_a_node_is_one_that_other_hosts_can_reach() {
        assert_eq!(node_address("::ffff:10.0.0.1"), node_address("10.0.0.1"));
        assert!(node_address("fd00::1").is_ok() && node_address("Node-A.example").is_ok());
        for text in
            ["", "localhost", "10.0.0.256", "10.0.0.1:7420", "10.0.0.1/24", "0.0.0.0", "127.0.0.1", "::1", "fe80::1"]
        {
            assert!(node_address(text).is_err(), "{text}");
        }
    }
}
