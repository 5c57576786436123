//! Takes this host out of a site that does not need it: after `node remove`, or after a `site init` by mistake.
//!
//! No key is lost. Keys, certificates and etcd's data get other names, and the copies stay where they are.

use std::path::{Path, PathBuf};

use crate::checks::site_settings;
use crate::dump_file::DumpFile;
use crate::error::{Need, of_file};
use crate::local_etcd::LocalEtcd;
use crate::news::News;
use crate::record::{HostRecord, Stage};
use crate::roster::Roster;
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles, SiteNode, files, install, stand_in};
use host_disks::Host;
use manager::VolumeOptions;
use manager::installed::{self, DiskFile};
use manager::settings_edit::Change;
use manager::site::Standing;
use manager::site::hosts::HostSite;
use model::NodeName;
use process::durable::{move_durably, remove_durably};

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
    if let Some(node) = stand_in::withdraw(host)? {
        return Ok(Left { node, kept: Vec::new() });
    }
    let record = HostRecord::read(&files)?.ok_or(SiteError::NoSite)?;
    let node = record.node.clone();
    if record.stage != Stage::Leaving {
        check_not_needed(host, &record)?;
        HostRecord { stage: Stage::Leaving, ..record }.write(&files)?;
    }
    let dump_file = DumpFile::path(&host.root.replica_root());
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
    for path in [
        of_etcd.key,
        of_etcd.cert,
        of_etcd.ca,
        files.revocation_list(),
        files.news(),
        files.key_offer(),
        files.memory(),
    ] {
        remove_durably(&path).map_err(of_file(&path))?;
    }
    files::remove_folder(&files.next_certificate())?;
    let mut kept = Vec::new();
    let mut paths = keys::ring::earlier_files(&files.wrapping_key());
    paths.extend(keys::ring::loaded_files(&files.wrapping_key()));
    paths.extend([files.wrapping_key(), files.authority(), files.certificate(), dump_file, host.root.replica_file()]);
    paths.extend(DumpFile::paths_on_drives(&host.root.replica_root()));
    for path in paths {
        kept.extend(move_aside(&path)?);
    }
    remove_durably(&files.record()).map_err(of_file(&files.record()))?;
    Ok(Left { node, kept })
}

/// Fails unless the site has given this node up, or consists of this node and has no volume.
fn check_not_needed(host: &Host, record: &HostRecord) -> Result<(), SiteError> {
    let node = &record.node;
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
        return if record.stage == Stage::Member { Err(SiteError::NoView) } else { Ok(()) };
    };
    let mut reading = match HostSite::open(&options)?.read() {
        Ok(reading) => reading,
        // etcd refuses a removed node, but only once that node has no seat.
        Err(error) => return if is_given_up_by_others(host, &node.name)? { Ok(()) } else { Err(error.into()) },
    };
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

/// Whether the other hosts show that the site goes on without this node. Fails if they still wait for its copies.
fn is_given_up_by_others(host: &Host, node: &NodeName) -> Result<bool, SiteError> {
    let Some(file) = DumpFile::read(&DumpFile::path(&host.root.replica_root()))? else { return Ok(false) };
    let roster = Roster::of(file.dump)?;
    let others = roster.present().filter(|other| *other != node).cloned().collect();
    let answers = News::ask_each(host, &roster, others)?;
    if answers.show_other_authority() {
        log::warn!(
            "the other hosts have a new authority, and cannot be asked: keep this host's copies until their status is well"
        );
        return Ok(true);
    }
    match answers.into_latest(&roster).filter(|news| news.removed.contains(node)) {
        Some(news) if news.unreplaced.contains(node) => Err(Need::Copies.into()),
        news => Ok(news.is_some()),
    }
}

/// Gives a file or a folder a name that nothing has yet. Returns the new path, unless there was nothing to move.
pub(crate) fn move_aside(path: &Path) -> Result<Option<PathBuf>, SiteError> {
    if !files::exists(path)? {
        return Ok(None);
    }
    let mut number = 1;
    loop {
        let aside = aside(path, number);
        if !files::exists(&aside)? {
            move_durably(path, &aside).map_err(of_file(path))?;
            return Ok(Some(aside));
        }
        number += 1;
    }
}

/// The files that [`move_aside`] has made of a path.
pub(crate) fn moved_aside(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..).map(|number| aside(path, number)).take_while(|file| file.exists())
}

fn aside(path: &Path, number: u32) -> PathBuf {
    PathBuf::from(format!("{}.left-{number}", path.display()))
}
