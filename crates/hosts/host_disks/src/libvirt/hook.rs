//! The hook that libvirt runs for a VM (<https://libvirt.org/hooks.html>).
//!
//! Before QEMU starts, the hook serves the VM's disks on this host, or fails the start. After QEMU has ended, the hook
//! detaches the disks that another host serves by then. The hook never takes a disk over: the VM claims its disks as
//! any other guest does.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Domain, VmRefusal, rivals};
use crate::attach::{self, AttachRefusal, AttachRequest, Wanted};
use crate::detach::{self, DetachRequest};
use crate::error::{UsageError, not_changed};
use crate::files::is_taken;
use crate::remove::{KeyFate, KeyKept};
use crate::users::{InUse, is_mapped};
use crate::{Caller, DiskError, Host, Service, rekey, sockets};
use admin::volume_status::{StatusSource, VolumeStatus};
use manager::installed::{DiskFile, is_same};
use manager::{Handle, Kind};
use model::DiskName;
use replication_io::each;

/// One call of the hook.
pub struct Hook<'a> {
    pub host: &'a Host,
    pub domain: &'a Domain,
    pub caller: &'a (dyn Caller + Sync),
}

/// How a VM comes to run on this host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Usual,
    /// By a live migration.
    Incoming,
    /// Perhaps by libvirt's autostart, which is tried only once.
    Automatic,
}

/// A sealblk disk of the VM.
struct VmDisk<'a> {
    socket: &'a Path,
    backend: Backend,
    /// True if QEMU is left to wait for the disk. After a power cut, other nodes and key servers may come later than this host.
    may_wait: bool,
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

/// A fact that one call leaves for the next call for the same VM.
#[derive(Clone, Copy)]
enum Note {
    /// The VM runs on another host, and is about to migrate here.
    Incoming,
    /// libvirt has begun a start, and the VM has not got its disks.
    Starting,
}

/// The steps of a start.
impl Hook<'_> {
    /// Notes that the next start is that of a migration, which libvirt does not say then.
    pub fn migrate(&self) -> Result<(), DiskError> {
        self.leave(Note::Incoming)
    }

    /// Notes the beginning of a start. The disks come later, as the administrator's own hooks may still serve them.
    pub fn prepare(&self) -> Result<(), DiskError> {
        self.leave(Note::Starting)
    }

    /// Serves the VM's disks, and checks that its QEMU can use them. Changes nothing if another VM has one of them.
    pub fn start(&self) -> Result<(), DiskError> {
        let start = self.kind_of_start();
        let mut disks = Vec::new();
        for socket in self.domain.sockets() {
            let Some(backend) = self.backend_of(socket)? else { continue };
            let may_wait = start == Start::Automatic && self.is_trying(&backend);
            disks.push(VmDisk { socket, backend, may_wait });
        }
        all_at_once(&disks, |disk| match self.check_free(disk, start) {
            Err(error) if disk.may_wait && !is_rival(&error) => Ok(()),
            checked => checked,
        })?;
        all_at_once(&disks, |disk| self.serve(disk))?;
        self.take(Note::Starting);
        Ok(())
    }

    fn kind_of_start(&self) -> Start {
        // An offline migration leaves its note behind.
        if self.take(Note::Incoming).is_some_and(|age| age < INCOMING_TIME_MAX) {
            return Start::Incoming;
        }
        if self.domain.starts_at_boot(&self.host.root) { Start::Automatic } else { Start::Usual }
    }

    /// `None` for the socket of another program.
    fn backend_of(&self, socket: &Path) -> Result<Option<Backend>, DiskError> {
        if let Some((name, disk)) = self.disk_at(socket)? {
            return Ok(Some(Backend::Attached(name, Box::new(disk))));
        }
        if is_taken(socket) {
            return Ok(matches!(sockets::status_behind(socket), Ok(Some(_))).then_some(Backend::ByHand));
        }
        let name = socket.file_name().and_then(|name| name.to_str()?.parse().ok());
        let Some(name) = name.filter(|name| self.host.root.socket(name) == socket) else { return Ok(None) };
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
        let VmDisk { socket, backend, .. } = disk;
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
        let VmDisk { socket, backend, may_wait } = disk;
        let status = sockets::status_behind(socket).ok().flatten();
        match backend {
            Backend::ByHand => {}
            Backend::InSite(id) => self.attach(Wanted::Id(*id))?,
            Backend::Attached(..) if status.as_ref().is_some_and(is_writer) => {}
            Backend::Attached(name, disk) if self.is_outdated(disk) => self.attach(Wanted::Name(name.clone()))?,
            Backend::Attached(..) if status.is_some() => {}
            Backend::Attached(..) if *may_wait => return Ok(()),
            Backend::Attached(_, disk) if disk.settings.contains_key("take-over") => {
                return Err(refused(socket, VmRefusal::TakesOver));
            }
            Backend::Attached(name, _) => {
                let _lock = self.host.lock_settled(name)?;
                self.host.service(name).start()?;
            }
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

    /// Whether a disk's service runs, or keeps trying to start.
    fn is_trying(&self, backend: &Backend) -> bool {
        let Backend::Attached(name, _) = backend else { return false };
        let timer = Service::of_unit(self.host.systemd.clone(), format!("sealblk@{name}.timer"));
        let is_up = |unit: &Service| matches!(unit.property("ActiveState").as_deref(), Ok("active" | "activating"));
        is_up(&self.host.service(name)) || is_up(&timer)
    }
}

/// The steps after the end of a VM's QEMU.
impl Hook<'_> {
    /// Detaches the disks that have gone to another host with the VM.
    pub fn release(&self) {
        self.take(Note::Incoming);
        if self.take(Note::Starting).is_some() {
            return;
        }
        for socket in self.domain.sockets() {
            if let Err(error) = self.detach_if_moved(socket) {
                log::warn!("{} stays on this host: {error}", socket.display());
            }
        }
    }

    /// Detaches a disk that another host serves, if the next start would bring the disk back as it is.
    fn detach_if_moved(&self, socket: &Path) -> Result<(), DiskError> {
        let Some((name, disk)) = self.disk_at(socket)? else { return Ok(()) };
        let Some(id) = disk.replicated_id() else { return Ok(()) };
        // A writer with a copy of its own has heard of any later claim. So a plain shutdown never waits for etcd.
        if settled_status(socket).is_some_and(|status| is_writer(&status) && status.device.allocated_bytes.is_some()) {
            return Ok(());
        }
        let volume = self.host.volume_of(&disk)?;
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(()) };
        let own_node = replicated.host()?.node;
        let view = replicated.view()?;
        let Some(node) = view.serving_node().filter(|node| **node != own_node) else { return Ok(()) };
        if rekey::is_unfinished(self.host, &name) {
            return Ok(());
        }

        let detachment =
            detach::plan(self.host, &DetachRequest { name: name.clone(), keep_key: false, may_lose_old_keys: false })?;
        let is_key_wrapped =
            matches!(detachment.removal.key, KeyFate::OnlyWrapped(_) | KeyFate::Stays(KeyKept::NotUsual { .. }));
        if !is_key_wrapped || !detachment.lost.is_empty() || attach::id_in_site(self.host, &name)? != id {
            log::info!("disk {name} stays on standby, as only this host has its key, its name or some of its settings");
            return Ok(());
        }
        detachment.removal.carry_out(self.caller)?;
        log::info!("detached disk {name}, which node {node} serves now");
        Ok(())
    }
}

impl Hook<'_> {
    /// The disk of this host whose settings name a socket.
    fn disk_at(&self, socket: &Path) -> Result<Option<(DiskName, DiskFile)>, DiskError> {
        let has_socket = |disk: &DiskFile| disk.socket.as_ref().is_some_and(|own| is_same(own, socket));
        let disk = self.host.disks()?.into_iter().find(has_socket);
        Ok(disk.and_then(|disk| Some((disk.name.parse().ok()?, disk))))
    }

    fn leave(&self, note: Note) -> Result<(), DiskError> {
        let dir = self.host.root.below(NOTES);
        fs::create_dir_all(&dir).and_then(|()| fs::write(self.file_of(note), "")).map_err(not_changed(&dir))
    }

    /// Removes a note, and returns its age.
    fn take(&self, note: Note) -> Option<Duration> {
        let file = self.file_of(note);
        let written = file.metadata().ok()?.modified().ok()?;
        let _ = fs::remove_file(file);
        Some(written.elapsed().unwrap_or_default())
    }

    fn file_of(&self, note: Note) -> PathBuf {
        let kind = match note {
            Note::Incoming => "incoming",
            Note::Starting => "starting",
        };
        self.host.root.below(NOTES).join(format!("{}.{kind}", self.domain.id))
    }
}

/// Takes a step for all disks at the same time, as each may have to wait for a dead node.
fn all_at_once(
    disks: &[VmDisk<'_>],
    step: impl Fn(&VmDisk<'_>) -> Result<(), DiskError> + Sync,
) -> Result<(), DiskError> {
    each(disks.iter().collect(), step).into_iter().collect()
}

/// The status of a socket's process, once that has had the time to see a VM go. `None` without an answer.
fn settled_status(socket: &Path) -> Option<VolumeStatus> {
    let deadline = Instant::now() + LEAVING_TIME;
    loop {
        let status = sockets::status_behind(socket).ok()??;
        if status.device.machine.is_none() || Instant::now() >= deadline {
            return Some(status);
        }
        thread::sleep(LOOK);
    }
}

fn is_writer(status: &VolumeStatus) -> bool {
    status.copies.as_ref().is_some_and(|copies| copies.source == StatusSource::Writer)
}

/// Whether an error says that another VM has the disk.
fn is_rival(error: &DiskError) -> bool {
    let DiskError::NotForVm { reason, .. } = error else { return false };
    matches!(reason, VmRefusal::InUse(_) | VmRefusal::MachineElsewhere { .. } | VmRefusal::InUseElsewhere { .. })
}

fn refused(socket: &Path, reason: VmRefusal) -> DiskError {
    DiskError::NotForVm { socket: socket.to_owned(), reason }
}

/// The folder with the [`Note`]s.
const NOTES: &str = "/run/sealblk-libvirt";
/// The longest time from the announcement of a migration to its start. libvirt may probe a new QEMU in between.
const INCOMING_TIME_MAX: Duration = Duration::from_secs(120);
/// How long a disk's process may take to notice that its VM has ended.
const LEAVING_TIME: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(50);
