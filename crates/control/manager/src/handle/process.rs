//! Finds the process of this host that serves a volume.
//!
//! A process always listens beside the socket of its virtual machine. In the volume's folder it listens only while it
//! has claimed the volume. So the socket of a process without a machine has to be searched for.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{Handle, Kind, Target};
use crate::{ManagerError, settings};
use admin::client::volume_status;
use admin::discovery::{SERVED, search};
use admin::volume_status::{StatusSource, VolumeStatus};
use model::DiskName;
use replication_io::own_drive::does_drive_hang;

impl Handle {
    /// Finds the process of this host that serves the volume, with or without a virtual machine. Returns the place
    /// at which [`admin::client`] reaches it.
    ///
    /// Fails for an argument that names nothing, such as a path that is neither a folder nor a process's socket.
    pub fn process(&self) -> Result<Option<PathBuf>, ManagerError> {
        if let Some(place) = self.named_process() {
            return Ok(Some(place));
        }
        if matches!(self.kind.get(), Some(Kind::Copies(replicated)) if replicated.is_for_driver()) {
            return Ok(None);
        }
        // The store of the views is not needed for a volume that is served here.
        match &self.target {
            Target::Id(id) => return Ok(writer(*id, self.local_folder())),
            Target::Name(name, id) => {
                let place = writer(*id, self.local_folder());
                return Ok(place.filter(|place| is_served_under_name(place, name)));
            }
            Target::Path(_) | Target::Object(_) => {}
        }
        match self.kind()? {
            Kind::Copies(replicated) => Ok(writer(replicated.id, Some(replicated.copy_dir()))),
            Kind::Folder(dir) if !dir.is_dir() => Err(ManagerError::not_served_at(dir)),
            Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(idle_process(dir)),
        }
    }

    /// Finds the process that the argument leads to directly: by its socket, by the disk's or the PVC's name, or by a
    /// folder that the process has claimed. That process may be on standby.
    pub fn named_process(&self) -> Option<PathBuf> {
        if let Some(socket) = &self.socket
            && answers(socket)
        {
            return Some(socket.clone());
        }
        let Target::Path(path) = &self.target else { return None };
        if answers(path) {
            return Some(path.clone());
        }
        let pvc = self.pvc()?.to_string();
        find_served(|status| status.copies.is_some() && status.device.name == pvc)
    }

    /// Prepares for the removal of this node's copy, in whose folder the serving process then stops listening. Returns
    /// false if this handle has no other way to learn the state of the volume.
    pub fn outlast_own_copy(&mut self) -> bool {
        let Some(dir) = self.named_process().filter(|place| place.is_dir()) else { return true };
        if let Some(socket) = idle_process(&dir) {
            self.socket = Some(socket);
            return true;
        }
        matches!(self.kind(), Ok(Kind::Copies(_)))
    }

    /// The sockets of all processes of this host that have the volume open, including those on standby.
    pub fn processes(&self) -> Vec<PathBuf> {
        let Ok(id) = self.id() else { return Vec::new() };
        let mut sockets = Vec::new();
        for (socket, status) in search(&[SERVED.into()]).served {
            if status.device.volume == id.to_string() {
                sockets.push(socket);
            }
        }
        sockets
    }
}

/// What a process says of the volume that it serves.
pub(super) struct Served {
    pub id: Uuid,
    pub status: VolumeStatus,
}

/// Asks the process at a place for its volume.
pub(super) fn ask(place: &Path) -> Result<Served, ManagerError> {
    let silent = |source| ManagerError::Silent { place: place.to_owned(), source };
    let Some(status) = volume_status(place).map_err(silent)? else { return Err(ManagerError::not_served_at(place)) };
    let id = status.device.volume.parse().map_err(|error| silent(std::io::Error::other(error)))?;
    Ok(Served { id, status })
}

/// Whether a process listens at a place. A process that hangs counts: the volume is not free then.
pub(super) fn answers(place: &Path) -> bool {
    match volume_status(place) {
        Ok(status) => status.is_some(),
        Err(_) => place.exists(),
    }
}

/// Finds the process that is the writer of a replicated volume. `copy` is the folder of this node's copy.
fn writer(id: Uuid, copy: Option<PathBuf>) -> Option<PathBuf> {
    let is_writer = |status: &VolumeStatus| match &status.copies {
        Some(copies) => copies.source == StatusSource::Writer && copies.volume == id.to_string(),
        None => false,
    };
    if let Some(socket) = find_served(is_writer) {
        return Some(socket);
    }
    let copy = copy.filter(|dir| !does_drive_hang(dir))?;
    match volume_status(&copy) {
        Ok(Some(status)) if is_writer(&status) => Some(copy),
        _ => None,
    }
}

/// Whether a process has claimed the volume in a folder, and the virtual machine or program that used it has left.
pub(super) fn is_coming_to_rest(dir: &Path) -> bool {
    let Ok(Some(VolumeStatus { device, .. })) = volume_status(dir) else { return false };
    match device.machine {
        Some(machine) => machine.has_left,
        None => device.activity.queues == 0,
    }
}

/// Whether the process at a place knows its volume by this name. A copy's record may contain an earlier name.
fn is_served_under_name(place: &Path, name: &DiskName) -> bool {
    match volume_status(place) {
        Ok(Some(VolumeStatus { copies: Some(copies), .. })) => copies.name.as_ref() == Some(name),
        _ => false,
    }
}

/// Finds the process that serves the volume in a folder while no virtual machine uses it.
fn idle_process(dir: &Path) -> Option<PathBuf> {
    let pid = disk_format::user_of(dir)?;
    if let Some(socket) = socket_of_process(pid)
        && let Ok(Some(status)) = volume_status(&socket)
        && status.device.process == pid
    {
        return Some(socket);
    }
    find_served(|status| status.device.process == pid)
}

/// The socket that a `sealblk serve` was started with: on its command line, or in its settings file. `None` also for
/// a read-only process, which cannot change the volume and need not be asked to.
fn socket_of_process(pid: u32) -> Option<PathBuf> {
    let process = Path::new("/proc").join(pid.to_string());
    let command_line = fs::read(process.join("cmdline")).ok()?;
    let words: Vec<&[u8]> = command_line.split(|byte| *byte == 0).collect();
    if words.contains(&b"--read-only".as_slice()) {
        return None;
    }
    let working_dir = fs::read_link(process.join("cwd")).ok()?;
    if let Some(socket) = option_value(&words, "--socket") {
        return Some(working_dir.join(socket));
    }
    let file = working_dir.join(option_value(&words, "--config")?);
    let settings = settings::read(&file).ok()?;
    if settings::is_on(&settings, "read-only") {
        return None;
    }
    Some(working_dir.join(settings::value(&settings, "socket")?))
}

/// The value of an option on a command line, written as `--option VALUE` or as `--option=VALUE`.
pub(crate) fn option_value<'a>(words: &[&'a [u8]], option: &str) -> Option<&'a OsStr> {
    for (index, word) in words.iter().enumerate() {
        match word.strip_prefix(option.as_bytes()) {
            Some([]) => return Some(OsStr::from_bytes(words.get(index + 1)?)),
            Some([b'=', value @ ..]) => return Some(OsStr::from_bytes(value)),
            _ => {}
        }
    }
    None
}

/// The socket of the first process in `/run/sealblk` whose status fits.
fn find_served(fits: impl Fn(&VolumeStatus) -> bool) -> Option<PathBuf> {
    for (socket, status) in search(&[SERVED.into()]).served {
        if fits(&status) {
            return Some(socket);
        }
    }
    None
}
