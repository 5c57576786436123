//! Makes a new site, whose first node is this host.

use std::time::Duration;

use crate::checks::check_host;
use crate::local_etcd::LocalEtcd;
use crate::reach::Reach;
use crate::record::{HostRecord, Stage};
use crate::secrets::{self, NodeCertificate};
use crate::{SiteError, SiteFiles, SiteNode, install};
use host_disks::Host;
use manager::site::hosts::HostSite;
use model::Zone;

/// Sets this host up as the first node of a new site, or finishes an interrupted attempt. On a host that is that node
/// already, only lost defaults are written, and the services are started.
pub fn init(host: &Host, node: &SiteNode, zone: Option<&Zone>) -> Result<(), SiteError> {
    host.systemd.check_running()?;
    let files = SiteFiles::new(&host.root);
    let lock = files.lock()?;
    if check_host(host, node, "init")?.is_none_or(|record| record.stage != Stage::Member) {
        found(host, node)?;
        Reach::default().warn(&node.address);
    } else if install::view_in_defaults(&files)?.is_none() && LocalEtcd::new(host, node).has_data()? {
        // This host's own member leads to the others.
        install::write_defaults(&files, &format!("etcd:{}", node.client_url()))?;
    }
    install::enter_node(host, node, zone)?;
    drop(lock);
    install::start_services(host)
}

/// Makes the keys, the settings and the etcd of a new site.
fn found(host: &Host, node: &SiteNode) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    HostRecord::new(node, Stage::Founding).write(&files)?;
    LocalEtcd::new(host, node).provide_unit()?;
    secrets::create_missing_keys(&files)?;
    let certificate = NodeCertificate::issue(&secrets::read_authority(&files)?, node)?;
    install::install_certificate(&files, &certificate)?;
    let etcd = LocalEtcd::new(host, node);
    etcd.take_over()?;
    etcd.found()?;
    install::write_replica_settings(&files, node)?;
    install::write_defaults(&files, &format!("etcd:{}", node.client_url()))?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    site.put_follow_after(FOLLOW_AFTER)?;
    manager::deeds::begin_signing(site.store())?;
    HostRecord::new(node, Stage::Member).write(&files)
}

/// When a copy follows its VM in a new site. A VM that has left its host only for a reboot is back by then.
const FOLLOW_AFTER: Duration = Duration::from_secs(30 * 60);
