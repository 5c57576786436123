//! Takes this host out of a site that does not need it: after `node remove`, or after a `site init` by mistake.
//!
//! No key is lost. Keys, certificates and etcd's data get other names, and the copies stay where they are.

use std::path::{Path, PathBuf};

use crate::checks::site_settings;
use crate::error::{Need, of_file};
use crate::local_etcd::LocalEtcd;
use crate::record::{HostRecord, Stage};
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles, SiteNode, files, install};
use host_disks::Host;
use manager::VolumeOptions;
use manager::durable::{move_durably, remove_durably};
use manager::installed::{self, DiskFile};
use manager::settings_edit::Change;
use manager::upkeep::Standing;
use manager::upkeep::hosts::HostSite;

/// A host that has left its site.
pub struct Left {
    pub node: SiteNode,
    /// The new paths of the files and folders that the site has given the host.
    pub kept: Vec<PathBuf>,
}

/// Undoes the setup of this host, or finishes an interrupted attempt.
pub fn leave(host: &Host) -> Result<Left, SiteError> {
    host.systemd.check_running()?;
    let files = SiteFiles::new(&host.root);
    let _lock = files.lock()?;
    let HostRecord { node, stage } = HostRecord::read(&files)?.ok_or(SiteError::NoSite)?;
    if stage != Stage::Leaving {
        check_not_needed(host, &node, stage)?;
        HostRecord::write(&files, &node, Stage::Leaving)?;
    }
    install::service(host, "sealblk-site").disable_and_stop()?;
    install::service(host, "sealblk-replica").disable_and_stop()?;
    let etcd = LocalEtcd::new(host, &node);
    // An interrupted setup may not have come as far as etcd.
    if etcd.is_own()? {
        etcd.vacate()?;
    }
    if files::exists(&host.root.defaults())? {
        let removals: Vec<Change> = site_settings().map(Change::remove).collect();
        install::change_settings(&host.root.defaults(), &removals)?;
    }
    let of_etcd = certificate_paths(&files.etcd_certificate());
    for path in [of_etcd.key, of_etcd.cert, of_etcd.ca] {
        remove_durably(&path).map_err(of_file(&path))?;
    }
    let mut kept = Vec::new();
    for path in [files.wrapping_key(), files.authority(), files.certificate(), host.root.replica_file()] {
        kept.extend(move_aside(&path)?);
    }
    remove_durably(&files.record()).map_err(of_file(&files.record()))?;
    Ok(Left { node, kept })
}

/// Fails unless the site has given this node up, or consists of this node and has no volume.
fn check_not_needed(host: &Host, node: &SiteNode, stage: Stage) -> Result<(), SiteError> {
    for file in installed::disk_files(&host.root.disks())? {
        let disk = DiskFile::read(&file)?;
        if disk.replicated_id().is_some() {
            return Err(Need::Disk(disk.name).into());
        }
    }
    let has_defaults = files::exists(&host.root.defaults())?;
    let options = if has_defaults { install::options_of_services(host)? } else { VolumeOptions::default() };
    let Some(place) = &options.view else {
        // An interrupted setup may not have come as far as the defaults.
        return if stage == Stage::Member { Err(SiteError::NoView) } else { Ok(()) };
    };
    let mut reading = HostSite::open(&options)?.read()?;
    if let Some(error) = reading.unreadable.pop() {
        return Err(error.into());
    }
    let mut present = reading.site.nodes.iter().filter(|(_, known)| known.standing != Standing::Gone);
    if present.all(|(name, _)| *name == node.name) {
        let has_volumes = reading.site.volumes.iter().any(|volume| !volume.view.is_deleted() || volume.view.is_kept);
        return if has_volumes { Err(Need::LastNode.into()) } else { Ok(()) };
    }
    if reading.site.nodes.get(&node.name).is_some_and(|own| own.standing != Standing::Gone) {
        return Err(Need::Node(node.name.clone()).into());
    }
    if reading.volumes_on(&node.name).next().is_some() {
        return Err(Need::Copies.into());
    }
    let members = place.membership(&options.etcd).ok_or(SiteError::NoSite)?.survey()?.members;
    if members.iter().any(|member| member.peer_url == node.peer_url()) {
        return Err(Need::Seat.into());
    }
    Ok(())
}

/// Gives a file or a folder a name that nothing has yet. Returns the new path, unless there was nothing to move.
fn move_aside(path: &Path) -> Result<Option<PathBuf>, SiteError> {
    if !files::exists(path)? {
        return Ok(None);
    }
    let mut number = 1;
    loop {
        let aside = PathBuf::from(format!("{}.left-{number}", path.display()));
        if !files::exists(&aside)? {
            move_durably(path, &aside).map_err(of_file(path))?;
            return Ok(Some(aside));
        }
        number += 1;
    }
}
