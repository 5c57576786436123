//! A *stand-in*: a new host that has only the drive of a node, and is set up as that node to plan a recovery.
//!
//! Until the recovery is carried out, the setup can be withdrawn, so that the host can join the site instead.

use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::checks::{check_no_defaults_by_hand, site_settings};
use crate::dump_file::DumpFile;
use crate::error::of_file;
use crate::leave::move_aside;
use crate::local_etcd::LocalEtcd;
use crate::record::{HostRecord, Stage};
use crate::roster::Roster;
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles, SiteNode, files, install};
use host_disks::Host;
use manager::settings_edit::Change;
use model::NodeName;
use process::durable::remove_durably;
use replication_io::each;
use tls::certificate::Certificate;

/// Makes this host the node whose drive it has. `moved` are the nodes that have a new address.
pub(crate) fn set_up(host: &Host, moved: &[SiteNode]) -> Result<HostRecord, SiteError> {
    let files = SiteFiles::new(&host.root);
    let path = DumpFile::path(&host.root.replica_root());
    let Some(DumpFile { node, dump, .. }) = DumpFile::of_node(&host.root.replica_root())? else {
        return Err(SiteError::NoDump { path });
    };
    let node = moved.iter().find(|moved| moved.name == node.name).cloned().unwrap_or(node);
    if !node.address.is_local() {
        return Err(SiteError::DriveOfOtherAddress { node });
    }
    check_no_defaults_by_hand(&files)?;
    LocalEtcd::new(host, &node).check_free()?;
    let roster = Roster::of(dump)?;
    // Nodes that run would refuse a new authority, and be taken for lost.
    if !has_authority_of(&files, &roster)? {
        let running = running_nodes(&roster, &node, moved);
        if !running.is_empty() {
            return Err(SiteError::OthersRun { running, node });
        }
    }
    let record = HostRecord::new(&node, Stage::Recovering);
    record.write(&files)?;
    LocalEtcd::new(host, &node).provide_unit()?;
    Ok(record)
}

/// Undoes the setup of a stand-in whose recovery has not begun. Returns the node, or `None` for any other host. The caller has
/// the lock of the site's files.
pub(crate) fn withdraw(host: &Host) -> Result<Option<SiteNode>, SiteError> {
    let files = SiteFiles::new(&host.root);
    let Some(HostRecord { node, stage: Stage::Recovering, .. }) = HostRecord::read(&files)? else { return Ok(None) };
    // A recovery writes this file first, and removes it only on a member.
    if files::exists(&files.recovery_dump())? {
        return Ok(None);
    }
    let Some(on_drive) = DumpFile::of_node(&host.root.replica_root())? else { return Ok(None) };
    install::service(host, "sealblk-replica").disable_and_stop()?;
    if files::exists(&host.root.defaults())? {
        let removals: Vec<Change> =
            site_settings().filter(|name| *name != "wrapping-key").map(Change::remove).collect();
        install::change_settings(&host.root.defaults(), &removals)?;
    }
    if !has_authority_of(&files, &Roster::of(on_drive.dump)?)? {
        let of_etcd = certificate_paths(&files.etcd_certificate());
        for path in [of_etcd.key, of_etcd.cert, of_etcd.ca] {
            remove_durably(&path).map_err(of_file(&path))?;
        }
        move_aside(&files.authority())?;
        move_aside(&files.certificate())?;
    }
    remove_durably(&files.record()).map_err(of_file(&files.record()))?;
    Ok(Some(node))
}

/// Whether this host has a saved authority or certificate that the hosts of the site trust.
fn has_authority_of(files: &SiteFiles, roster: &Roster) -> Result<bool, SiteError> {
    for dir in [files.authority(), files.certificate()] {
        let text = files::read(&certificate_paths(&dir).ca)?.unwrap_or_default();
        let Some(own) = Certificate::parse(&text) else { continue };
        if roster.states().filter_map(|(_, state)| state).any(|state| state.trusts.contains(&own.key_id)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The nodes other than `own` whose replicas take a connection.
fn running_nodes(roster: &Roster, own: &SiteNode, moved: &[SiteNode]) -> Vec<NodeName> {
    let is_running = |name: &NodeName| {
        let new_address = moved.iter().find(|node| node.name == *name).map(SiteNode::replica);
        let address = new_address.unwrap_or_else(|| roster.nodes[name].address.clone());
        let mut sockets = address.to_string().to_socket_addrs().into_iter().flatten();
        sockets.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_TIME).is_ok())
    };
    let others = roster.present().filter(|name| **name != own.name).collect();
    each(others, |name| is_running(name).then(|| name.clone())).into_iter().flatten().collect()
}

const CONNECT_TIME: Duration = Duration::from_secs(3);
