//! The steps that make a host a node: its certificate, its settings, its services and its record in the site.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::host_state::HostState;
use crate::local_etcd::LocalEtcd;
use crate::node::REPLICA_PORT;
use crate::roster::Roster;
use crate::secrets::{NodeCertificate, certificate_paths};
use crate::{SiteError, SiteFiles, SiteNode, places};
use host_disks::{Host, Service};
use manager::settings_edit::{self, Change};
use manager::site::hosts::HostSite;
use manager::{VolumeOptions, defaults, settings};
use model::Zone;
use process::wait::poll_while;
use replication_io::transport;
use tls::Configs;
use view_store::membership::Membership;
use view_store::site::{NodeRecord, NodeState};

/// Gives sealblk and etcd a certificate. Both read the new files without a restart.
pub(crate) fn install_certificate(files: &SiteFiles, certificate: &NodeCertificate) -> Result<(), SiteError> {
    // That of sealblk says whether a renewal is due, so it comes last.
    certificate.write(&files.etcd_certificate(), Some(&LocalEtcd::user()?))?;
    certificate.write(&files.certificate(), None)
}

/// Gives etcd the certificate of sealblk again, if etcd's files are lost, damaged or expired, and those of sealblk are good.
pub(crate) fn restore_certificate_of_etcd(files: &SiteFiles) -> Result<(), SiteError> {
    let own = certificate_paths(&files.certificate());
    let of_etcd = certificate_paths(&files.etcd_certificate());
    let is_usable = |paths| Configs::load(paths, SystemTime::now()).is_ok();
    let user = LocalEtcd::user()?;
    let is_closed_to_etcd =
        of_etcd.key.metadata().is_ok_and(|key| key.uid() != user.uid.as_raw() && key.mode() & 0o044 == 0);
    if (is_usable(&of_etcd) && !is_closed_to_etcd) || !is_usable(&own) {
        return Ok(());
    }
    let certificate = NodeCertificate {
        authority: files::read_present(&own.ca)?.to_string(),
        certificate: files::read_present(&own.cert)?.to_string(),
        key: files::read_present(&own.key)?,
    };
    certificate.write(&files.etcd_certificate(), Some(&user))?;
    if !is_usable(&of_etcd) {
        files::write(&of_etcd.ca, &certificate.authority, PUBLIC, Some(&user))?;
    }
    log::warn!("etcd's certificate was unusable, and is that of this node again");
    Ok(())
}

/// Names the site's etcd and this host's keys in the defaults. Other defaults stay.
pub(crate) fn write_defaults(files: &SiteFiles, view: &str) -> Result<(), SiteError> {
    let tls = certificate_paths(&files.certificate());
    let mut changes = vec![
        Change::set("view", view),
        Change::set("tls-cert", tls.cert.display()),
        Change::set("tls-key", tls.key.display()),
        Change::set("tls-ca", tls.ca.display()),
        Change::set("etcd-cert", tls.cert.display()),
        Change::set("etcd-key", tls.key.display()),
        Change::set("etcd-ca", tls.ca.display()),
    ];
    if files::exists(&files.wrapping_key())? {
        changes.push(Change::set("wrapping-key", files.wrapping_key().display()));
    }
    change_settings(&files.root.defaults(), &changes)
}

/// The setting `view` in the defaults. `None` also without that file.
pub(crate) fn view_in_defaults(files: &SiteFiles) -> Result<Option<String>, SiteError> {
    let file = files.root.defaults();
    if !files::exists(&file)? {
        return Ok(None);
    }
    Ok(settings::value(&defaults::read(&file)?, "view").map(str::to_owned))
}

/// Has the replica listen on the node's address. A drive that the settings name stays.
pub(crate) fn write_replica_settings(files: &SiteFiles, node: &SiteNode) -> Result<(), SiteError> {
    let file = files.root.replica_file();
    let mut changes = Vec::new();
    if !files::exists(&file)? || !settings::read(&file)?.contains_key("root") {
        changes.push(Change::set("root", files.root.volumes().display()));
    }
    changes.push(Change::set("listen", node.address.listener(REPLICA_PORT)));
    change_settings(&file, &changes)
}

/// Changes settings in a file, which need not exist.
pub(crate) fn change_settings(file: &Path, changes: &[Change]) -> Result<(), SiteError> {
    if files::exists(file)? {
        return settings_edit::rewrite(file, changes).map_err(of_file(file));
    }
    let text: String = changes.iter().map(Change::line).collect();
    files::write(file, &text, PUBLIC, None)
}

/// The options that this host's services have.
pub(crate) fn options_of_services(host: &Host) -> Result<VolumeOptions, SiteError> {
    let options = VolumeOptions { defaults: Some(host.root.defaults()), ..VolumeOptions::default() };
    Ok(options.with_defaults()?)
}

/// The way to the members of the site's etcd.
pub(crate) fn membership(options: &VolumeOptions) -> Result<Box<dyn Membership>, SiteError> {
    options.view_place()?.membership(&options.etcd).ok_or(SiteError::NoSite)
}

/// Reads all of the site's etcd.
pub(crate) fn read_roster(host: &Host) -> Result<Roster, SiteError> {
    let dump = membership(&options_of_services(host)?)?.database().dump(None)?;
    Roster::of(dump.unwrap_or_default())
}

/// As [`read_roster`], while the members of etcd restart in turn.
pub(crate) fn read_roster_patiently(host: &Host) -> Result<Roster, SiteError> {
    poll_while(Duration::from_secs(1), RESTART_TIME, || read_roster(host), Result::is_err)
}

/// Starts the replica, and fails unless it answers.
pub(crate) fn start_replica(host: &Host, node: &SiteNode) -> Result<(), SiteError> {
    service(host, "sealblk-replica").enable_and_start()?;
    let configs = options_of_services(host)?.certificate()?.current();
    let answer = transport::inventory(&node.replica(), &node.name, &configs, Instant::now() + ANSWER_TIME);
    answer.map(drop).map_err(|error| SiteError::NoReplica(Box::new(error)))
}

/// Starts the replica, and enters the node once its replica answers.
pub(crate) fn enter_node(host: &Host, node: &SiteNode, zone: Option<&Zone>) -> Result<(), SiteError> {
    start_replica(host, node)?;
    let mut site = HostSite::open(&options_of_services(host)?)?;
    let record = node_record(node, zone, site.nodes()?.remove(&node.name));
    // The state of an earlier host of this node may name targets that the site has not listed yet.
    places::update(host, &read_roster(host)?, site.store())?;
    let mut state = HostState::read(site.store(), &node.name)?.unwrap_or_default();
    state.refresh(host, node)?;
    state.is_proven &= LocalEtcd::new(host, node).has_data()?;
    // Other hosts take a node without a state for one of an earlier release.
    state.store(site.store(), &node.name)?;
    Ok(site.put_node(&node.name, &record)?)
}

/// The record of a node that is entered. A node that is draining goes on with that.
pub(crate) fn node_record(node: &SiteNode, zone: Option<&Zone>, earlier: Option<NodeRecord>) -> NodeRecord {
    let address = node.replica();
    let mut record = NodeRecord { address, left_addresses: Vec::new(), zone: zone.cloned(), state: NodeState::Active };
    if let Some(earlier) = earlier {
        record.zone = record.zone.or(earlier.zone);
        record.left_addresses = earlier.left_addresses;
        record.left_addresses.push(earlier.address);
        record.left_addresses.retain(|left| *left != record.address);
        if earlier.state == NodeState::Draining {
            record.state = NodeState::Draining;
        }
    }
    record
}

/// Starts the services that look after the site, now and at each boot. The replica's service brings upkeep at a boot.
pub(crate) fn start_services(host: &Host) -> Result<(), SiteError> {
    // A service that runs already would look at the site only after its pause.
    service(host, "sealblk-upkeep").restart()?;
    service(host, "sealblk-metrics").enable_and_start()?;
    let tender = service(host, "sealblk-site");
    tender.restart()?;
    Ok(tender.enable_and_start()?)
}

pub(crate) fn service(host: &Host, name: &str) -> Service {
    Service::new(host.systemd.clone(), name.to_owned())
}

const ANSWER_TIME: Duration = Duration::from_secs(10);
const RESTART_TIME: Duration = Duration::from_secs(30);
