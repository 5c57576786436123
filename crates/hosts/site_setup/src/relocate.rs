//! Moves hosts to new addresses.
//!
//! Members of etcd find each other by addresses that only a majority can change. If the hosts that have moved leave no
//! majority, the last of them [builds etcd anew](crate::recover), and gives nothing up.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::disks::{self, Refresh};
use crate::dump_file::DumpFile;
use crate::local_etcd::LocalEtcd;
use crate::node::{CLIENT_PORT, HostAddress, client_urls_in, view_of};
use crate::reach::{self, Reach};
use crate::record::{HostRecord, Stage};
use crate::recover;
use crate::roster::Roster;
use crate::{SiteError, SiteFiles, SiteNode, install, renew};
use host_disks::Host;
use manager::settings_edit::Change;
use model::NodeName;
use process::wait;

/// How far a move has come.
pub enum Moved {
    /// The site knows this host's new address.
    Done,
    /// etcd has no majority, and these nodes do not answer at their addresses.
    Awaits(Vec<NodeName>),
}

/// Gives nodes new addresses, of which this host may be one.
pub fn relocate(host: &Host, moved: &[SiteNode]) -> Result<Moved, SiteError> {
    host.systemd.check_running()?;
    let files = SiteFiles::new(&host.root);
    let lock = files.lock()?;
    let record = HostRecord::read(&files)?.ok_or(SiteError::NoSite)?;
    record.stage.check_allows(Some("recover"))?;
    if let Some(own) = moved.iter().find(|node| node.name == record.node.name) {
        check_new_address(host, &record.node, own, moved)?;
    }
    let record = move_own_services(host, record, moved)?;
    if record.stage == Stage::Member && enter_with_majority(host, &record.node)? {
        drop(lock);
        install::start_services(host)?;
        return Ok(Moved::Done);
    }
    let recovery = recover::plan(host, record, moved, lock)?;
    if !recovery.lost.is_empty() {
        return Ok(Moved::Awaits(recovery.lost));
    }
    if recovery.disks.iter().any(|disk| disk.fate.has_losses()) {
        return Err(SiteError::MoveLoses);
    }
    recovery.carry_out(host)?;
    Ok(Moved::Done)
}

/// Fails if the other hosts would not find this host as `new`, and warns of those that cannot say.
pub(crate) fn check_new_address(
    host: &Host,
    earlier: &SiteNode,
    new: &SiteNode,
    moved: &[SiteNode],
) -> Result<(), SiteError> {
    let address = new.address.clone();
    if !address.is_local() {
        return Err(SiteError::OtherAddress { address });
    }
    let roster = match recover::has_majority(host).then(|| install::read_roster(host)) {
        Some(Ok(roster)) => roster,
        _ => roster_of_drive(host)?,
    };
    let reach = match install::options_of_services(host).map(|options| options.certificate()) {
        Ok(Ok(tls)) => reach::check(new, &roster, moved, &tls.current())?,
        // The command may be about to renew an expired certificate.
        _ => Reach {
            confirmed: Vec::new(),
            unchecked: roster.present().filter(|name| **name != new.name).cloned().collect(),
        },
    };
    let stays = |name: &NodeName| moved.iter().all(|node| node.name != *name);
    let is_doubted = reach.confirmed.is_empty() && reach.unchecked.iter().any(stays);
    if new != earlier && is_doubted && address.resolve().iter().all(IpAddr::is_loopback) {
        return Err(SiteError::LoopbackName { address });
    }
    reach.warn(&address);
    Ok(())
}

fn roster_of_drive(host: &Host) -> Result<Roster, SiteError> {
    let dump = DumpFile::read(&DumpFile::path(&host.root.replica_root()))?.map(|file| file.dump);
    Roster::of(dump.unwrap_or_default())
}

/// Stores the node's record in etcd. Returns false if etcd finds no majority.
fn enter_with_majority(host: &Host, node: &SiteNode) -> Result<bool, SiteError> {
    let begun = Instant::now();
    let mut has_seen_majority = false;
    loop {
        has_seen_majority = has_seen_majority || recover::has_majority(host);
        if has_seen_majority {
            match install::enter_node(host, node, None) {
                // If this host's member was the leader, the others elect a new one.
                Err(error) if begun.elapsed() < ELECTION_TIME => log::debug!("{error}"),
                entered => return entered.map(|()| true),
            }
        } else if begun.elapsed() > MAJORITY_TIME {
            return Ok(false);
        }
        wait::pause(LOOK_INTERVAL);
    }
}

/// Has this host's services listen on the address that `moved` gives its node, and look for etcd at the new addresses.
pub(crate) fn move_own_services(host: &Host, earlier: HostRecord, moved: &[SiteNode]) -> Result<HostRecord, SiteError> {
    let files = SiteFiles::new(&host.root);
    let node = moved.iter().find(|node| node.name == earlier.node.name).unwrap_or(&earlier.node).clone();
    if !node.address.is_local() {
        return Err(SiteError::OtherAddress { address: node.address });
    }
    if moved.is_empty() {
        return Ok(earlier);
    }
    follow_in_defaults(host, &earlier.node, moved)?;
    if node == earlier.node {
        return Ok(earlier);
    }
    renew::renew_own_if_due(&files, &node)?;
    install::write_replica_settings(&files, &node)?;
    LocalEtcd::new(host, &node).listen_anew()?;
    install::service(host, "sealblk-replica").restart()?;
    let record = HostRecord { node, ..earlier };
    record.write(&files)?;
    Ok(record)
}

/// Replaces the addresses of moved nodes in the setting `view`.
fn follow_in_defaults(host: &Host, own: &SiteNode, moved: &[SiteNode]) -> Result<(), SiteError> {
    let Some(view) = install::view_in_defaults(&SiteFiles::new(&host.root))? else { return Ok(()) };
    let roster = roster_of_drive(host)?;
    let mut urls = client_urls_in(&view);
    for node in moved {
        let known = roster.nodes.get(&node.name);
        if node.name == own.name {
            urls.remove(&own.client_url());
        } else if let Some(earlier) = known.and_then(|known| HostAddress::of_endpoint(&known.address)) {
            urls.remove(&earlier.url(CLIENT_PORT));
        } else if !roster.nodes.is_empty() {
            return Err(SiteError::UnknownNode { node: node.name.clone() });
        }
    }
    urls.extend(moved.iter().map(SiteNode::client_url));
    if urls != client_urls_in(&view) {
        disks::order(host, Refresh::ReloadOrRestart)?;
        install::change_settings(&host.root.defaults(), &[Change::set("view", view_of(urls))])?;
    }
    Ok(())
}

/// How long etcd may take to start and to elect a leader.
const MAJORITY_TIME: Duration = Duration::from_secs(10);
/// How long a majority that was seen may stay without a leader.
const ELECTION_TIME: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
