//! The services of this host's disks with copies, which read the defaults only at their start.

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::{SiteError, SiteFiles, install};
use admin::client::volume_status;
use admin::volume_status::StatusSource;
use host_disks::{Host, Service};
use manager::installed::{self, DiskFile};
use process::durable::remove_durably;

/// How the services are to get new defaults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    /// etcd has a new member. A service that cannot be reloaded still reaches the others.
    Reload,
    /// etcd is another one, or elsewhere. A virtual machine connects again after a restart.
    ReloadOrRestart,
}

/// Notes that the services need new defaults.
pub(crate) fn order(host: &Host, refresh: Refresh) -> Result<(), SiteError> {
    let file = SiteFiles::new(&host.root).reload_due();
    match refresh {
        Refresh::Reload if files::exists(&file)? => Ok(()),
        Refresh::Reload => files::write(&file, "", PUBLIC, None),
        Refresh::ReloadOrRestart => files::write(&file, RESTART, PUBLIC, None),
    }
}

/// Carries out what was [ordered](order).
pub(crate) fn refresh_if_due(host: &Host) -> Result<(), SiteError> {
    let file = SiteFiles::new(&host.root).reload_due();
    let Some(order) = files::read(&file)? else { return Ok(()) };
    let may_restart = *order == RESTART;
    for disk in replicated(host)? {
        let service = service_of(host, &disk);
        match service.property("ActiveState")?.as_str() {
            // Such a process can neither hand its guest over, nor stop soon. The next one repeats the requests.
            "active" if may_restart && do_writes_wait(&disk) => service.kill()?,
            "active" => match service.reload() {
                Ok(()) => {}
                Err(_) if may_restart => service.restart_in_background()?,
                Err(error) => {
                    log::warn!("disk {} does not know etcd's new member until it is reloaded: {error}", disk.name)
                }
            },
            "activating" if may_restart => service.restart_in_background()?,
            _ => {}
        }
    }
    remove_durably(&file).map_err(of_file(&file))
}

fn do_writes_wait(disk: &DiskFile) -> bool {
    let status = disk.socket.as_ref().and_then(|socket| volume_status(socket).ok()?);
    let copies = status.and_then(|status| status.copies);
    copies.is_some_and(|copies| copies.source == StatusSource::Writer && !copies.writable)
}

pub(crate) fn stop(host: &Host) -> Result<(), SiteError> {
    for disk in replicated(host)? {
        service_of(host, &disk).stop_in_background()?;
    }
    Ok(())
}

/// The settings of the disks with copies.
pub(crate) fn replicated(host: &Host) -> Result<Vec<DiskFile>, SiteError> {
    let files = installed::disk_files(&host.root.disks())?;
    let disks = files.iter().filter_map(|file| DiskFile::read(file).ok());
    Ok(disks.filter(|disk| disk.replicated_id().is_some()).collect())
}

fn service_of(host: &Host, disk: &DiskFile) -> Service {
    install::service(host, &format!("sealblk@{}", disk.name))
}

const RESTART: &str = "restart";
