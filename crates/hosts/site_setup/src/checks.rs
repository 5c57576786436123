//! The checks that a command makes before it changes anything.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use crate::local_etcd::LocalEtcd;
use crate::node::{CLIENT_PORT, HostAddress, PEER_PORT, REPLICA_PORT};
use crate::record::{HostRecord, Stage};
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles, SiteNode, files, secrets};
use host_disks::Host;
use manager::wrapped_keys::load_ring;
use manager::{defaults, settings};
use model::NodeName;
use view_store::site::{NodeRecord, NodeState};

/// Fails unless this host can become `node`, or is that node. `command` is the subcommand that asks. Only `join` may
/// change the address. Returns the record of an earlier command.
pub(crate) fn check_host(host: &Host, node: &SiteNode, command: &str) -> Result<Option<HostRecord>, SiteError> {
    let files = SiteFiles::new(&host.root);
    let record = HostRecord::read(&files)?;
    if let Some(record) = &record {
        if record.node.name != node.name {
            return Err(SiteError::OtherNode { node: record.node.clone() });
        }
        if record.node.address != node.address && record.stage == Stage::Member && command != "join" {
            return Err(SiteError::HasMoved { node: record.node.clone(), address: node.address.clone() });
        }
        record.stage.check_allows(Some(command))?;
    }
    if !node.address.is_local() {
        return Err(SiteError::OtherAddress { address: node.address.clone() });
    }
    if files::exists(&host.root.replica_file())? {
        settings::read(&host.root.replica_file())?;
    }
    if record.is_none() {
        check_no_setup_by_hand(&files, command)?;
    }
    LocalEtcd::new(host, node).check_free()?;
    if record.is_none() {
        check_ports(node)?;
    }
    Ok(record)
}

pub(crate) fn check_no_defaults_by_hand(files: &SiteFiles) -> Result<(), SiteError> {
    let file = files.root.defaults();
    if files::exists(&file)? {
        let mut present = defaults::read(&file)?;
        if defaults::wrapping_key_file(&present) == Some(files.wrapping_key()) {
            present.remove("wrapping-key");
        }
        if let Some(name) = site_settings().find(|name| present.contains_key(*name)) {
            return Err(SiteError::ForeignSetting { file, name });
        }
    }
    Ok(())
}

/// A saved wrapping key may be in its place, and for a new site a saved authority, too.
fn check_no_setup_by_hand(files: &SiteFiles, command: &str) -> Result<(), SiteError> {
    check_no_defaults_by_hand(files)?;
    if files::exists(&files.wrapping_key())? {
        load_ring(&files.wrapping_key())?;
    }
    let is_authority_usable = command == "init" && secrets::read_authority(files).is_ok();
    let mut paths = if is_authority_usable { Vec::new() } else { vec![files.authority()] };
    for dir in [files.certificate(), files.etcd_certificate()] {
        let tls = certificate_paths(&dir);
        paths.extend([tls.cert, tls.key, tls.ca]);
    }
    for path in paths {
        if files::exists(&path)? {
            return Err(SiteError::ForeignFile { path });
        }
    }
    Ok(())
}

fn check_ports(node: &SiteNode) -> Result<(), SiteError> {
    // The etcd that Debian has started listens on the loopback interface until it is taken over.
    for ip in node.address.resolve().into_iter().filter(|ip| !ip.is_loopback()) {
        for address in [CLIENT_PORT, PEER_PORT, REPLICA_PORT].map(|port| SocketAddr::new(ip, port)) {
            match TcpListener::bind(address) {
                Err(source) if source.kind() != ErrorKind::AddrNotAvailable => {
                    return Err(SiteError::PortTaken { address, source });
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Fails if a node that was not removed has the name of `new` at another address, or its address under another name.
pub(crate) fn check_no_other_node(nodes: &BTreeMap<NodeName, NodeRecord>, new: &SiteNode) -> Result<(), SiteError> {
    for (name, record) in nodes {
        let has_name = *name == new.name;
        let is_on_host = HostAddress::of_endpoint(&record.address).as_ref() == Some(&new.address);
        let has_address = record.address == new.replica() || new.address.to_string() == name.as_str();
        if record.state != NodeState::Removed && (has_name && !is_on_host || !has_name && has_address) {
            return Err(SiteError::NodeExists { node: name.clone(), address: record.address.clone() });
        }
    }
    Ok(())
}

/// The names of the defaults that belong to a site.
pub(crate) fn site_settings() -> impl Iterator<Item = &'static str> {
    defaults::NAMES.iter().copied().filter(|name| !name.starts_with("backup") && *name != "on-status")
}
