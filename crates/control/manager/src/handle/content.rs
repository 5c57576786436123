//! Opens the present content of a volume that no virtual machine uses: for an import, an export or a revert.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::process::is_coming_to_rest;
use super::{Handle, Kind};
use crate::ManagerError;
use crate::copies::claim::ClaimedVolume;
use crate::folder_snapshots::Locked;
use admin::snapshots::{Edited, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use crypto::xts::XtsKey;
use disk_format::{Claims, LockMode, Store, StoreError};
use model::{Snapshot, SnapshotName, Tickets};
use process::wait;
use volume::image::Target;
use volume::image::content::{DataFile, VolumeContent};
use volume::{Volume, VolumeError};

/// A volume that only this process can use.
pub trait Exclusive {
    /// The content, for reading and writing.
    fn content(&mut self) -> &mut dyn Target;

    /// Lists the snapshots, oldest first.
    fn list_snapshots(&self) -> Result<SnapshotList, SnapshotFailure>;

    /// Takes a snapshot. Later writes go above it.
    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure>;

    /// The tickets of the guests that may go on with the present content.
    fn tickets(&self) -> Tickets;

    /// The tickets of the guests that were saved at a snapshot.
    fn tickets_at(&self, snapshot: &Snapshot) -> Tickets;

    /// Lets the guests with these tickets go on, because the volume durably has their content again.
    fn restore_tickets(&mut self, tickets: Tickets) -> io::Result<()>;
}

/// The result of some work on a volume that was claimed for it.
#[must_use]
pub struct Finished<T> {
    /// What the work has returned.
    pub outcome: T,
    /// The result of releasing the volume. After an error the last writes may be lost.
    pub released: io::Result<()>,
}

impl Handle {
    /// Claims the volume, does some work that writes to it, and releases it.
    ///
    /// Fails if another process uses the volume. The work has not begun after any error.
    pub fn write_content<T>(&self, work: impl FnOnce(&mut dyn Exclusive) -> T) -> Result<Finished<T>, ManagerError> {
        let key = self.key()?;
        match self.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                let volume = open_folder(dir, key, LockMode::Exclusive)?;
                if let Some(store) = volume.store() {
                    Claims::read(store).note_command(store);
                }
                let content = DataFile::writable(&volume).map_err(ManagerError::Content)?;
                let outcome = work(&mut LockedFolder { volume: &volume, content });
                if let Some(store) = volume.store() {
                    Claims::read(store).note_end_of_command(store);
                }
                Ok(Finished { outcome, released: Ok(()) })
            }
            Kind::Copies(replicated) => {
                let mut claimed = replicated.open(key)?.claim_to_write()?;
                let outcome = work(&mut claimed);
                Ok(Finished { outcome, released: claimed.release() })
            }
        }
    }

    /// As [`write_content`](Self::write_content), for work that only reads. Other processes may read a folder, too.
    pub fn read_content<T>(&self, work: impl FnOnce(&mut dyn VolumeContent) -> T) -> Result<Finished<T>, ManagerError> {
        let key = self.key()?;
        match self.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                let volume = open_folder(dir, key, LockMode::Shared)?;
                let mut content = DataFile::read_only(&volume).map_err(ManagerError::Content)?;
                Ok(Finished { outcome: work(&mut content), released: Ok(()) })
            }
            Kind::Copies(replicated) => {
                let mut claimed = replicated.open(key)?.claim()?;
                let outcome = work(claimed.content());
                Ok(Finished { outcome, released: claimed.release() })
            }
        }
    }
}

/// Opens a volume in one folder. Waits while its process makes the last writes of a virtual machine durable.
fn open_folder(dir: &Path, key: Option<&XtsKey>, mode: LockMode) -> Result<Volume, ManagerError> {
    let deadline = Instant::now() + REST_PATIENCE;
    let mut last_reason_to_wait = Instant::now();
    loop {
        let opened = Volume::open(dir, key, mode);
        if !matches!(opened, Err(VolumeError::Store(StoreError::InUse { .. }))) {
            return Ok(opened?);
        }
        if is_coming_to_rest(dir) && Instant::now() < deadline {
            last_reason_to_wait = Instant::now();
        } else if last_reason_to_wait.elapsed() > UNLOCK_TIME {
            return Ok(opened?);
        }
        wait::pause(POLL_INTERVAL);
    }
}

/// A volume in one folder, whose lock this process holds.
struct LockedFolder<'a> {
    volume: &'a Volume,
    content: DataFile<'a>,
}

impl LockedFolder<'_> {
    fn snapshots(&self) -> Locked<'_> {
        Locked(self.store())
    }

    fn store(&self) -> &Store {
        self.volume.store().expect("the volume was opened in a directory")
    }
}

impl Exclusive for LockedFolder<'_> {
    fn content(&mut self) -> &mut dyn Target {
        &mut self.content
    }

    fn list_snapshots(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.snapshots().list()
    }

    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure> {
        // The edit opens the files for writing, and their sums have one holder at a time.
        self.content = DataFile::read_only(self.volume).map_err(SnapshotFailure::other)?;
        let edited = self.snapshots().edit(&SnapshotEdit::Take(name.clone()));
        self.content = DataFile::writable(self.volume).map_err(SnapshotFailure::other)?;
        edited
    }

    fn tickets(&self) -> Tickets {
        Claims::read(self.store()).tickets(self.store())
    }

    fn tickets_at(&self, snapshot: &Snapshot) -> Tickets {
        Claims::read(self.store()).snapshot_marks().of(snapshot)
    }

    fn restore_tickets(&mut self, tickets: Tickets) -> io::Result<()> {
        Claims::read(self.store()).confirm(self.store(), tickets).map_err(io::Error::other)
    }
}

impl Exclusive for ClaimedVolume {
    fn content(&mut self) -> &mut dyn Target {
        &mut self.content
    }

    fn list_snapshots(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.snapshots().list()
    }

    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure> {
        self.snapshots().edit(&SnapshotEdit::Take(name.clone()))
    }

    fn tickets(&self) -> Tickets {
        self.snapshots().tickets()
    }

    fn tickets_at(&self, snapshot: &Snapshot) -> Tickets {
        self.snapshots().view().ticket_record().snapshots.of(snapshot)
    }

    fn restore_tickets(&mut self, tickets: Tickets) -> io::Result<()> {
        self.snapshots().replace_tickets(tickets)
    }
}

/// How long a process may take to let go of its volume, as `--stop-timeout` allows by default.
const REST_PATIENCE: Duration = Duration::from_secs(60);
/// How long a process may keep the lock after it has closed its socket in the folder.
const UNLOCK_TIME: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
