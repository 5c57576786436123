//! Gives a VM its disks before its QEMU starts.
//!
//! Invariant: QEMU starts only if each disk answers, and no other VM has it. Nothing here takes a disk over: the VM claims its disks as
//! any other guest does.

use std::path::Path;
use std::time::Duration;

use uuid::Uuid;

use super::notes::{Note, Notes};
use super::{Domain, VmRefusal, rivals};
use crate::attach::{self, AttachRefusal, AttachRequest, Wanted};
use crate::error::UsageError;
use crate::files::is_taken;
use crate::holdings::volume_of;
use crate::namesakes::{Names, Namesake, Offered};
use crate::users::{InUse, is_mapped};
use crate::{DiskError, Host, sockets};
use admin::volume_status::{StatusSource, VolumeStatus};
use manager::Handle;
use manager::installed::{DiskFile, is_same};
use model::DiskName;
use process::wait::{poll_while, try_poll_until};
use replication_io::each;

/// A VM that is to start on this host.
pub(super) struct VmStart<'a> {
    pub host: &'a Host,
    pub domain: &'a Domain,
}

/// How a VM comes to run on this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    Usual,
    /// By a live migration.
    Incoming,
}

/// A sealblk disk of the VM.
struct VmDisk<'a> {
    socket: &'a Path,
    backend: Backend,
}

/// What is behind the socket of a VM's disk.
enum Backend {
    /// A disk with settings on this host.
    Attached(DiskName, Box<DiskFile>),
    /// A volume of the site, which would get that socket.
    InSite(Uuid),
    /// A `sealblk serve` without settings.
    ByHand,
}

impl VmStart<'_> {
    /// Fails unless each disk could be used without a wait. Asks no other host.
    pub fn check_ready(&self) -> Result<(), DiskError> {
        for socket in self.domain.sockets() {
            let is_ours = disk_at(self.host, socket)?.is_some() || self.name_of(socket).is_some();
            let is_ready = |status: VolumeStatus| status.copies.is_none() || is_writer(&status);
            if is_ours && !sockets::status_behind(socket).ok().flatten().is_some_and(is_ready) {
                return Err(refused(socket, VmRefusal::NotReady));
            }
        }
        Ok(())
    }

    /// Serves the VM's disks, and checks that its QEMU can use them. Changes nothing if another VM has one of them.
    pub fn provide_disks(&self, start: Start) -> Result<(), DiskError> {
        let mut disks = Vec::new();
        for socket in self.domain.sockets() {
            disks.extend(self.backend_of(socket)?.map(|backend| VmDisk { socket, backend }));
        }
        self.check_names(&disks)?;
        // Of two hosts that start the VM at once, at least one sees the other.
        let notes = Notes::of(&self.host.root, self.domain.id);
        let volumes: Vec<String> = disks.iter().filter_map(VmDisk::shared_volume).map(|id| id.to_string()).collect();
        notes.leave(Note::Reserving, &volumes.join("\n"))?;
        let checked = all_at_once(&disks, |disk| self.check_free(disk, start));
        let served = checked.and_then(|()| all_at_once(&disks, |disk| self.serve(disk)));
        served.inspect_err(|_| _ = notes.take(Note::Reserving))
    }

    /// Fails if the VM may mean another disk of the site than the one that it would get here.
    fn check_names(&self, disks: &[VmDisk<'_>]) -> Result<(), DiskError> {
        let Some(on_drive) = Names::on_drive(self.host) else { return Ok(()) };
        // The drive lags behind the store by some seconds.
        self.check_names_in(&on_drive, disks).or_else(|refusal| match Names::in_store(self.host) {
            Some(in_store) => self.check_names_in(&in_store, disks),
            None => Err(refusal),
        })
    }

    fn check_names_in(&self, names: &Names, disks: &[VmDisk<'_>]) -> Result<(), DiskError> {
        for VmDisk { socket, backend } in disks {
            let Some(name) = &self.name_of(socket) else { continue };
            let offered = match backend {
                Backend::Attached(_, disk) if disk.is_read_only => continue,
                Backend::Attached(_, disk) => {
                    Offered { socket, name, volume: volume_of(disk), is_replicated: disk.is_replicated() }
                }
                Backend::InSite(id) => Offered { socket, name, volume: Some(*id), is_replicated: true },
                Backend::ByHand => continue,
            };
            let mut confusable = names.confusable(self.host, self.domain, &offered);
            // The hook attaches the successor of a deleted volume.
            if let Some(Namesake::Replicated(successor)) = confusable
                && matches!(backend, Backend::Attached(_, disk) if self.is_outdated(disk))
            {
                confusable = names.confusable(self.host, self.domain, &Offered { volume: Some(successor), ..offered });
            }
            if let Some(namesake) = confusable {
                return Err(refused(socket, namesake.into()));
            }
        }
        Ok(())
    }

    /// The name of the disk that would get this socket.
    fn name_of(&self, socket: &Path) -> Option<DiskName> {
        let name = socket.file_name()?.to_str()?.parse().ok()?;
        (self.host.root.socket(&name) == socket).then_some(name)
    }

    /// `None` for the socket of another program.
    fn backend_of(&self, socket: &Path) -> Result<Option<Backend>, DiskError> {
        if let Some((name, disk)) = disk_at(self.host, socket)? {
            return Ok(Some(Backend::Attached(name, Box::new(disk))));
        }
        if is_taken(socket) {
            return Ok(matches!(sockets::status_behind(socket), Ok(Some(_))).then_some(Backend::ByHand));
        }
        let Some(name) = self.name_of(socket) else { return Ok(None) };
        if self.host.root.disk_file(&name).exists() {
            let other = self.host.read_disk(&name)?.socket;
            return Err(refused(
                socket,
                other.map_or(VmRefusal::NotServed, |socket| VmRefusal::OtherSocket { socket }),
            ));
        }
        Ok(Some(Backend::InSite(self.id_in_site(socket, &name)?)))
    }

    fn id_in_site(&self, socket: &Path, name: &DiskName) -> Result<Uuid, DiskError> {
        rivals::await_store(&self.host.options)?;
        match attach::id_in_site(self.host, name) {
            Err(
                DiskError::NotAttached { reason: AttachRefusal::Unknown, .. }
                | DiskError::Usage(UsageError::NoDefaults { .. }),
            ) => Err(refused(socket, VmRefusal::Unknown)),
            found => found,
        }
    }

    /// Fails if another VM has the disk. The VM that migrates here has its disks on another host.
    fn check_free(&self, disk: &VmDisk<'_>, start: Start) -> Result<(), DiskError> {
        let VmDisk { socket, backend } = disk;
        if let Backend::Attached(name, _) = backend
            && is_mapped(&self.host.root, name.as_str())
        {
            return Err(refused(socket, VmRefusal::InUse(InUse::Mapped { disk: name.to_string() })));
        }
        let status = settled_status(socket);
        if let Some(machine) = status.as_ref().and_then(|status| status.device.machine.clone())
            && !machine.has_left
        {
            return Err(refused(socket, VmRefusal::InUse(machine.into())));
        }
        let rival = match backend {
            Backend::Attached(name, disk) if rivals::can_change_hosts(disk) => {
                let volume = self.host.volume_of(disk)?;
                let has_volume = status.as_ref().is_some_and(is_writer);
                if !has_volume {
                    rivals::await_store(volume.options()?)?;
                }
                if start == Start::Incoming {
                    None
                } else if has_volume {
                    // A writer needs no store of views for its next guest.
                    rivals::ask_hosts(&volume).unwrap_or_default()
                } else if self.is_outdated(disk) {
                    rivals::find_elsewhere(&self.host.volume_by_id(self.id_in_site(socket, name)?))?
                } else {
                    rivals::find_elsewhere(&volume)?
                }
            }
            Backend::InSite(id) if start != Start::Incoming => rivals::find_elsewhere(&self.host.volume_by_id(*id))?,
            Backend::Attached(..) | Backend::InSite(_) | Backend::ByHand => None,
        };
        match rival {
            Some(reason) => Err(refused(socket, reason)),
            None => Ok(()),
        }
    }

    fn serve(&self, disk: &VmDisk<'_>) -> Result<(), DiskError> {
        let VmDisk { socket, backend } = disk;
        let status = sockets::status_behind(socket).ok().flatten();
        match backend {
            Backend::ByHand => {}
            Backend::InSite(id) => self.attach(Wanted::Id(*id))?,
            Backend::Attached(..) if status.as_ref().is_some_and(is_writer) => {}
            Backend::Attached(name, disk) if self.is_outdated(disk) => self.attach(Wanted::Name(name.clone()))?,
            Backend::Attached(..) if status.is_some() => {}
            Backend::Attached(_, disk) if disk.settings.contains_key("take-over") => {
                return Err(refused(socket, VmRefusal::TakesOver));
            }
            Backend::Attached(name, _) => self.start_service(name, socket)?,
        }
        if let Backend::Attached(_, disk) = backend {
            sockets::mend(disk)?;
        }
        sockets::check(socket, self.domain.account).map(drop)
    }

    fn attach(&self, volume: Wanted) -> Result<(), DiskError> {
        let request = AttachRequest { volume, name: None, key: None, no_encryption: false, socket_group: None };
        attach::attach(self.host, &request).map(drop)
    }

    /// Whether a disk's settings name a deleted volume, as after a change of key on another host.
    fn is_outdated(&self, disk: &DiskFile) -> bool {
        let is_deleted = |volume: Handle| matches!(volume.is_deleted(), Ok(true));
        rivals::can_change_hosts(disk) && self.host.volume_of(disk).is_ok_and(is_deleted)
    }

    /// Starts the service of a disk. A start that is under way may wait for the network or for other nodes, so it gets only a moment.
    fn start_service(&self, name: &DiskName, socket: &Path) -> Result<(), DiskError> {
        let service = self.host.service(name);
        let is_settled = || {
            Ok::<_, DiskError>(service.property("ActiveState")? != "activating" && service.property("Job")?.is_empty())
        };
        if !try_poll_until(LOOK, START_TIME, is_settled)? {
            return Err(refused(socket, VmRefusal::NotReady));
        }
        let _lock = self.host.lock_settled(name)?;
        Ok(service.start()?)
    }
}

impl VmDisk<'_> {
    /// The disk's volume, if VMs on other hosts could claim that.
    fn shared_volume(&self) -> Option<Uuid> {
        match &self.backend {
            Backend::Attached(_, disk) => disk.replicated_id().filter(|_| rivals::can_change_hosts(disk)),
            Backend::InSite(id) => Some(*id),
            Backend::ByHand => None,
        }
    }
}

/// The disk of a host whose settings name a socket.
pub(super) fn disk_at(host: &Host, socket: &Path) -> Result<Option<(DiskName, DiskFile)>, DiskError> {
    let has_socket = |disk: &DiskFile| disk.socket.as_ref().is_some_and(|own| is_same(own, socket));
    let disk = host.disks()?.into_iter().find(has_socket);
    Ok(disk.and_then(|disk| Some((disk.name.parse().ok()?, disk))))
}

/// Takes a step for all disks at the same time, as each may have to wait for a dead node.
fn all_at_once(
    disks: &[VmDisk<'_>],
    step: impl Fn(&VmDisk<'_>) -> Result<(), DiskError> + Sync,
) -> Result<(), DiskError> {
    each(disks.iter().collect(), step).into_iter().collect()
}

/// The status of a socket's process, once that has had the time to see a VM go. `None` without an answer.
pub(super) fn settled_status(socket: &Path) -> Option<VolumeStatus> {
    let status = || sockets::status_behind(socket).ok().flatten();
    poll_while(LOOK, LEAVING_TIME, status, |status| matches!(status, Some(status) if status.device.machine.is_some()))
}

pub(super) fn is_writer(status: &VolumeStatus) -> bool {
    status.copies.as_ref().is_some_and(|copies| copies.source == StatusSource::Writer)
}

/// Whether an error says that another VM has the disk.
pub(super) fn is_rival(error: &DiskError) -> bool {
    let DiskError::NotForVm { reason, .. } = error else { return false };
    matches!(reason, VmRefusal::InUse(_) | VmRefusal::MachineElsewhere { .. } | VmRefusal::InUseElsewhere { .. })
}

fn refused(socket: &Path, reason: VmRefusal) -> DiskError {
    DiskError::NotForVm { socket: socket.to_owned(), reason }
}

/// How long a start waits for a service that is starting already.
const START_TIME: Duration = Duration::from_secs(10);
/// How long a disk's process may take to notice that its VM has ended.
const LEAVING_TIME: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(50);
