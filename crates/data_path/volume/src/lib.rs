//! A volume with its cipher: plaintext above this crate, ciphertext below.
//!
//! To open a volume, [`Volume::open`] takes the lock, reads the superblock, compares the key with the key check in it,
//! and tests the cipher against an independent implementation on this machine. Sectors can be read and written only
//! through an open volume.
//!
//! Invariants: nothing is written before the key has been checked. The key and the cipher stay in this crate, and the
//! crates below it get only ciphertext. No other crate looks for the sectors of a disk by itself: it asks the
//! [`Volume`], or the [`Attachment`](attachment::Attachment) while the disk is in service.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod attachment;
mod error;
pub mod image;
mod location;
pub mod loss;
pub mod origin;
pub mod queue_io;
pub mod room;
mod sectors;
pub mod snapshot;
mod storage;
pub mod workers;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use subtle::ConstantTimeEq;
use uuid::Uuid;

use block_io::EngineKind;
use block_io::file::BlockFile;
use block_io::pass::{JobStatus, board};
use block_io::pause::Pauses;
use block_io::statistics::{DeviceStatus, PvcRef, Statistics};
use block_io::throttle::Throttle;
use crypto::xts::{Implementation, Xts, XtsKey};
use crypto::{derive, self_test};
use disk_format::layers::Stack;
use disk_format::{Cipher, LockMode, SectorFile, SectorSize, Store, Superblock, read_view_record};
use model::Origin;
use process::locks::lock;

pub use error::VolumeError;
pub use location::Location;
use origin::{NewOrigin, OriginError, OriginReader, Way};
use replication_io::errands::Errands;
use storage::Storage;

/// An open volume, whose key has been checked and whose cipher has been tested.
pub struct Volume {
    /// The superblock, as it was when the volume was opened.
    superblock: Superblock,
    /// The present size, which may grow while the volume is open.
    size_bytes: AtomicU64,
    location: Location,
    disk_id: Uuid,
    pvc: Mutex<Option<PvcRef>>,
    name: OnceLock<String>,
    storage: Arc<Storage>,
    /// The reader of the origin, for a clone that still had one when it was opened.
    origin: Option<Arc<OriginReader>>,
    /// The volume's folder and its lock. `None` for a replicated volume.
    store: Option<Store>,
    /// The layers of that folder, while an attachment has them open.
    served_stack: Mutex<Weak<Stack>>,
    statistics: Statistics,
    throttle: Throttle,
    pauses: Arc<Pauses>,
}

/// The properties of a new volume.
#[derive(Clone, Copy, Debug)]
pub struct Creation<'a> {
    /// Size of the device in bytes, a multiple of the sector size.
    pub size_bytes: u64,
    pub sector_size: SectorSize,
    /// A block device or file for the sectors, in place of a new sparse file.
    pub device: Option<&'a Path>,
}

impl Volume {
    /// Creates a volume in the folder `dir`, encrypted if a key is given.
    ///
    /// A new data file is one hole. A device keeps its content. Fails with [`VolumeError::Geometry`] for an invalid
    /// size, and with [`VolumeError::Store`] if a volume exists there or a file cannot be created.
    pub fn create(dir: &Path, creation: Creation<'_>, key: Option<&XtsKey>) -> Result<Superblock, VolumeError> {
        let superblock = Self::plan(creation, key)?;
        let store = Store::create(dir, &superblock, creation.device)?;
        if key.is_some() && store.modified().is_none() {
            // For a block device, the folder's modification time stands for that of the data. The device's old content
            // means nothing under a new key, so reset the time. It is only a hint.
            let _ = File::open(dir).and_then(|folder| folder.set_modified(SystemTime::UNIX_EPOCH));
        }
        Ok(superblock)
    }

    /// Creates a clone with the given `id` in the folder `dir`. The caller must already have stored the clone's hold on
    /// its parent.
    ///
    /// Fails as [`create`](Self::create) does, and with [`VolumeError::Unfit`] if such a volume cannot be a clone of
    /// `origin`.
    pub fn create_clone(
        dir: &Path,
        id: Uuid,
        creation: Creation<'_>,
        key: Option<&XtsKey>,
        origin: &NewOrigin,
    ) -> Result<(), VolumeError> {
        let superblock = Self::plan_as(id, creation, key)?;
        let record = origin.record(id, creation, key)?;
        let place = origin.path().ok_or_else(|| OriginError::lost("the origin is not on this host"))?;
        Store::create_clone(dir, &superblock, &record, place)?;
        Ok(())
    }

    /// Builds the superblock of a new volume with a new id, and writes nothing. Fails with [`VolumeError::Geometry`]
    /// for an invalid size.
    pub fn plan(creation: Creation<'_>, key: Option<&XtsKey>) -> Result<Superblock, VolumeError> {
        Self::plan_as(Uuid::new_v4(), creation, key)
    }

    /// Does what [`plan`](Self::plan) does, with the given `id`, which no other volume may have.
    pub fn plan_as(id: Uuid, creation: Creation<'_>, key: Option<&XtsKey>) -> Result<Superblock, VolumeError> {
        let Creation { size_bytes, sector_size, .. } = creation;
        Ok(match key {
            Some(key) => {
                let key_check = derive::key_check(key, id);
                let public_key = derive::writer_public_key(key, id);
                Superblock::encrypted(id, size_bytes, sector_size, key_check, public_key)?
            }
            None => Superblock::plain(id, size_bytes, sector_size)?,
        })
    }

    /// Opens and locks the volume in the folder `dir`. Writes nothing.
    ///
    /// `key` must be given exactly if the volume is encrypted. A copy of a replicated volume can be opened only for
    /// reading. Fails if the volume is in use, the key is wrong, or the cipher fails its self-test.
    pub fn open(dir: &Path, key: Option<&XtsKey>, access: LockMode) -> Result<Volume, VolumeError> {
        Self::of_store(Store::open(dir, access)?, key, access)
    }

    /// Opens a volume as [`open`](Self::open) does, but without its lock, so another process may be using it.
    ///
    /// The caller must take the lock through [`store`](Self::store) before a guest uses the volume.
    pub fn on_standby(dir: &Path, key: Option<&XtsKey>, access: LockMode) -> Result<Volume, VolumeError> {
        Self::of_store(Store::open(dir, LockMode::Inspect)?, key, access)
    }

    fn of_store(store: Store, key: Option<&XtsKey>, access: LockMode) -> Result<Volume, VolumeError> {
        let dir = store.dir();
        if read_view_record(dir)?.is_some() {
            if access == LockMode::Exclusive {
                return Err(VolumeError::Replicated { dir: dir.to_owned() });
            }
            log::warn!(
                "{}: this is one copy of a replicated volume, and may lack writes that others have",
                dir.display()
            );
        }
        let location = Location::Folder(dir.to_owned());
        let volume = Self::unlocked(location, store.superblock().clone(), store.sector_file(), key)?;
        let volume = volume.with_origin_in(dir, store.layers()?.origin(), key)?;
        Ok(Volume { store: Some(store), ..volume })
    }

    /// Gives a clone the reader of its origin. Returns the volume unchanged if `record` is `None`.
    ///
    /// `way` says how to reach the origin. Fails with [`VolumeError::Forged`] if the record does not decrypt with
    /// `key`.
    pub fn with_origin(
        self,
        record: Option<&Origin>,
        key: Option<&XtsKey>,
        way: impl FnOnce(&Origin) -> Way,
    ) -> Result<Volume, VolumeError> {
        let Some(record) = record else { return Ok(self) };
        let forged = || VolumeError::Forged { volume: self.location.clone() };
        let Some(key) = key else { return Err(forged()) };
        let Some(reader) = OriginReader::new(record, self.id(), key, self.storage.clone(), way(record)) else {
            return Err(forged());
        };
        Ok(Volume { origin: Some(Arc::new(reader)), ..self })
    }

    /// Does what [`with_origin`](Self::with_origin) does, and finds the origin by the link `origin` in the folder
    /// `dir`.
    fn with_origin_in(self, dir: &Path, record: Option<&Origin>, key: Option<&XtsKey>) -> Result<Volume, VolumeError> {
        let link = disk_format::origin_link(dir);
        self.with_origin(record, key, |_| match link.read_link() {
            Ok(place) => Way::Path(std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()).join(place)),
            Err(_) if matches!(read_view_record(dir), Ok(Some(_))) => {
                Way::Closed("this is one copy of a clone, and lacks the sectors that were not filled yet".to_owned())
            }
            Err(error) => Way::Closed(format!("{} has to be a symbolic link to it: {error}", link.display())),
        })
    }

    /// The reader of the origin, while this is a clone that still needs it, as far as this process knows.
    pub fn origin(&self) -> Option<Arc<OriginReader>> {
        self.origin.clone().filter(|origin| origin.is_needed())
    }

    /// Starts the background fill of a clone now. Succeeds, too, if nothing is left to fill.
    ///
    /// If no machine uses the clone in this process, nothing can fill it here. A command may have filled it meanwhile,
    /// so this consults the `stored` origin record (`None` if unreadable), and fails if the clone is still unfilled.
    pub fn fill_now(&self, stored: impl FnOnce() -> Option<Option<Origin>>) -> Result<(), &'static str> {
        if let Some(reader) = self.origin()
            && reader.fill_now()
        {
            return Ok(());
        }
        let is_filled = match stored() {
            Some(record) => self.follow_origin(record.as_ref()).is_ok() && record.is_none(),
            None => self.origin().is_none(),
        };
        if is_filled { Ok(()) } else { Err("no VM runs on it") }
    }

    /// Updates this process from the stored origin record, and returns the origin's reader if it is still needed.
    ///
    /// Fails if the record has an origin whose key this process has already dropped, as after a salvage.
    pub fn follow_origin(&self, record: Option<&Origin>) -> io::Result<Option<Arc<OriginReader>>> {
        if let Some(reader) = &self.origin {
            reader.follow(record);
        }
        let reader = self.origin();
        if record.is_some() && reader.is_none() {
            return Err(io::Error::other("the volume needs its origin again: restart this process"));
        }
        Ok(reader)
    }

    /// Opens the replicated volume whose copy is in the folder `dir`, and checks the key.
    ///
    /// It takes no lock: the copy is locked when the volume is claimed. Reads and writes then go through replication,
    /// not to this copy alone.
    pub fn of_copy(dir: &Path, key: Option<&XtsKey>) -> Result<Volume, VolumeError> {
        let store = Store::open(dir, LockMode::Inspect)?;
        Self::unlocked(Location::Folder(dir.to_owned()), store.superblock().clone(), store.sector_file(), key)
    }

    /// Opens a replicated volume that has no copy on this node, from a superblock that a replica has sent, and checks
    /// the key.
    pub fn elsewhere(superblock: Superblock, key: Option<&XtsKey>) -> Result<Volume, VolumeError> {
        Self::unlocked(Location::Remote(superblock.id), superblock, SectorFile::default(), key)
    }

    /// Checks the key, and builds the volume with its cipher. Takes no lock.
    fn unlocked(
        location: Location,
        superblock: Superblock,
        file: SectorFile,
        key: Option<&XtsKey>,
    ) -> Result<Volume, VolumeError> {
        let cipher = unlock(&location, &superblock, key)?;
        Ok(Volume {
            size_bytes: superblock.size_bytes.into(),
            storage: Arc::new(Storage { cipher, sector_size: superblock.sector_size, file }),
            disk_id: superblock.id,
            superblock,
            location,
            pvc: Mutex::default(),
            served_stack: Mutex::default(),
            name: OnceLock::new(),
            origin: None,
            store: None,
            statistics: Statistics::default(),
            throttle: Throttle::default(),
            pauses: Arc::default(),
        })
    }

    /// Names the PVC that the volume is for.
    pub fn set_pvc(&self, pvc: Option<PvcRef>) {
        *lock(&self.pvc) = pvc;
    }

    /// Gives the volume a name for as long as it has no PVC, in place of its location.
    pub fn set_name(&self, name: String) {
        let _ = self.name.set(name);
    }

    pub fn id(&self) -> Uuid {
        self.superblock().id
    }

    /// The id by which a guest tells this disk from all others. It is the volume's id, except for a snapshot.
    pub fn disk_id(&self) -> Uuid {
        self.disk_id
    }

    /// Size of the device in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Gives a replicated volume the size of its view. Its superblock has the size that it was created with.
    pub fn with_size(self, size_bytes: u64) -> Volume {
        self.size_bytes.store(size_bytes, Ordering::Relaxed);
        self
    }

    /// Records that the volume has grown, in this or another process. Virtqueues that start from now on use the new
    /// size.
    pub fn set_size(&self, size_bytes: u64) {
        if self.size_bytes.swap(size_bytes, Ordering::Relaxed) != size_bytes {
            log::info!(target: "volume::growth", "{}: the volume has {} now", self.location, block_io::size::exact(size_bytes));
        }
    }

    /// Size of a sector in bytes, which is also the cipher's data unit.
    pub fn sector_size_bytes(&self) -> u32 {
        self.superblock().sector_size.bytes()
    }

    /// The implementation of the cipher that this machine uses. `None` if the volume is not encrypted.
    pub fn encryption(&self) -> Option<Implementation> {
        self.storage.cipher.as_ref().map(Xts::implementation)
    }

    /// The best I/O engine for the disk that stores the sectors, and the error that ruled out a faster one, if any.
    pub fn suitable_engine(&self) -> (EngineKind, Option<io::Error>) {
        self.storage.file.suitable_engine()
    }

    /// The folder and the data file that a process opens on this node to serve the volume.
    pub fn paths(&self) -> Vec<PathBuf> {
        match self.location.folder() {
            Some(dir) => vec![dir.to_owned(), self.storage.file.path().to_owned()],
            None => Vec::new(),
        }
    }

    /// Returns true if `file` stores sectors of this volume, or of its copy on this node.
    pub fn is_stored_in(&self, file: &File) -> io::Result<bool> {
        self.storage.file.is_same_as(file)
    }

    /// The volume's folder and its lock. `None` for a replicated volume.
    pub fn store(&self) -> Option<&Store> {
        self.store.as_ref()
    }

    /// Opens the stack of files of a volume without copies. Returns `None` if the whole volume is in `data`.
    ///
    /// `data` is given if the caller has that file open.
    fn stack(&self, read_only: bool, data: Option<&Arc<BlockFile>>) -> io::Result<Option<Stack>> {
        let Some(store) = self.store() else { return Ok(None) };
        if !read_only {
            store.tidy_layers().map_err(io::Error::other)?;
        }
        if store.layers().map_err(io::Error::other)?.is_empty() {
            return Ok(None);
        }
        let stack = match data {
            Some(data) => Stack::above(data, store, read_only),
            None => Stack::open(store, read_only),
        };
        stack.map(Some).map_err(io::Error::other)
    }

    /// The space that the volume or its copy takes on this node. `None` if this node has no copy.
    pub fn allocated_bytes(&self) -> Option<u64> {
        let allocated = self.storage.file.allocated_bytes().ok()?;
        Some(allocated.unwrap_or_else(|| self.size_bytes()))
    }

    /// As [`allocated_bytes`](Self::allocated_bytes), but `None` if the drive would keep a status from arriving in time.
    fn allocated_bytes_in_time(&self) -> Option<u64> {
        static ERRANDS: Errands = Errands::within(Duration::from_secs(3));
        let file = self.storage.file.clone();
        let allocated = ERRANDS.run(move || file.allocated_bytes())?.ok()?;
        Some(allocated.unwrap_or_else(|| self.size_bytes()))
    }

    /// The superblock, as it was when the volume was opened. For a replicated volume its size is the one at creation.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The volume's name in messages.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The statistics of the guests' requests in this process.
    pub fn statistics(&self) -> &Statistics {
        &self.statistics
    }

    /// How many requests the guests of this process have made so far.
    pub fn requests(&self) -> u64 {
        self.statistics().activity().all().latencies.count()
    }

    /// The jobs that threads of this process run on the volume, without those of a writer.
    pub fn jobs(&self) -> Vec<JobStatus> {
        let mut jobs = self.location.folder().map(board::jobs_in).unwrap_or_default();
        jobs.extend(self.origin().and_then(|origin| origin.job()));
        jobs
    }

    /// The I/O limits for the guests' requests in this process.
    pub fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    /// What holds the guests' new requests up in this process.
    pub fn pauses(&self) -> &Arc<Pauses> {
        &self.pauses
    }

    /// Whether the volume's folder has other files than those that this process has open, as after a restore of files.
    pub fn has_unlinked_files(&self) -> bool {
        let Some(store) = &self.store else { return false };
        let stack = lock(&self.served_stack).upgrade();
        matches!(store.check_identity(), Err(disk_format::StoreError::Replaced { .. }))
            || stack.is_some_and(|stack| stack.has_unlinked_layer())
    }

    /// The stack that is served, if the file of a layer was deleted. The data of that file lasts while the stack does.
    pub fn stack_with_deleted_layer(&self) -> Option<Arc<Stack>> {
        let stack = lock(&self.served_stack).upgrade();
        stack.filter(|stack| stack.has_deleted_layer())
    }

    /// The status of the disk, for the admin socket.
    pub fn device_status(&self) -> DeviceStatus {
        let pvc = lock(&self.pvc).clone();
        let name = match (&pvc, self.name.get(), &self.location) {
            (Some(PvcRef { namespace, name }), ..) => format!("{namespace}/{name}"),
            (None, Some(name), _) => name.clone(),
            (None, None, location) => location.absolute().to_string(),
        };
        let activity = self.statistics.activity();
        DeviceStatus {
            volume: self.id().to_string(),
            name,
            pvc,
            size_bytes: self.size_bytes(),
            allocated_bytes: self.allocated_bytes_in_time(),
            origin: self.origin.as_ref().and_then(|origin| origin.status()),
            encrypted: self.encryption().is_some(),
            process: std::process::id(),
            machine: self.statistics.machine(),
            connections: self.statistics.connections(),
            limits: self.throttle.limits(),
            hindrance: self.statistics.hindrance(&activity),
            activity,
        }
    }
}

impl std::fmt::Debug for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volume")
            .field("superblock", &self.superblock)
            .field("location", &self.location)
            .finish_non_exhaustive()
    }
}

/// Checks the key of a volume and returns its cipher, or None if the volume is not encrypted.
fn unlock(location: &Location, superblock: &Superblock, key: Option<&XtsKey>) -> Result<Option<Xts>, VolumeError> {
    match (superblock.cipher, key) {
        (Cipher::Aes256Xts, Some(key)) => proven_cipher(location, superblock, key).map(Some),
        (Cipher::None, None) => Ok(None),
        (Cipher::Aes256Xts, None) => Err(VolumeError::KeyNeeded { volume: location.clone() }),
        (Cipher::None, Some(_)) => Err(VolumeError::NotEncrypted { volume: location.clone() }),
    }
}

/// Builds the cipher, after checking that the key belongs to the volume and that this machine computes the cipher
/// correctly.
fn proven_cipher(location: &Location, superblock: &Superblock, key: &XtsKey) -> Result<Xts, VolumeError> {
    let derived = derive::key_check(key, superblock.id);
    let is_right_key = match &superblock.key_check {
        Some(recorded) => bool::from(recorded.ct_eq(&derived)),
        None => false,
    };
    if !is_right_key {
        return Err(VolumeError::WrongKey { volume: location.clone(), id: superblock.id });
    }
    let cipher = Xts::new(key)?;
    self_test::run(&cipher, key)?;
    Ok(cipher)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const CREATION: Creation<'static> =
        Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes4096, device: None };

    fn created(key: Option<&XtsKey>) -> (tempfile::TempDir, PathBuf) {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        Volume::create(&dir, CREATION, key).unwrap();
        (parent, dir)
    }

    #[test]
    fn encrypted_volume_opens_with_its_key() {
        let key = XtsKey::generate().unwrap();
        let (_parent, dir) = created(Some(&key));
        let volume = Volume::open(&dir, Some(&key), LockMode::Exclusive).unwrap();
        assert!(volume.encryption().is_some());
        assert_eq!(volume.size_bytes(), 1 << 20);
        assert_eq!(volume.sector_size_bytes(), 4096);
        let public_key = derive::writer_public_key(&key, volume.id());
        assert_eq!(volume.superblock().writer_public_key, Some(public_key));
    }

    #[test]
    fn plain_volume_opens_without_a_key() {
        let (_parent, dir) = created(None);
        let volume = Volume::open(&dir, None, LockMode::Exclusive).unwrap();
        assert!(volume.encryption().is_none());
    }

    #[test]
    fn wrong_key_is_refused_before_any_write() {
        let (_parent, dir) = created(Some(&XtsKey::generate().unwrap()));
        let state = || {
            let superblock = fs::read(dir.join("volume.json")).unwrap();
            let data = fs::metadata(dir.join("data")).unwrap();
            (superblock, data.modified().unwrap(), fs::read_dir(&dir).unwrap().count())
        };
        let before = state();
        let other = XtsKey::generate().unwrap();
        let error = Volume::open(&dir, Some(&other), LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, VolumeError::WrongKey { .. }), "{error}");
        assert_eq!(state(), before);
    }

    #[test]
    fn volume_without_a_local_copy_opens_with_its_key() {
        let key = XtsKey::generate().unwrap();
        let superblock = Volume::plan(CREATION, Some(&key)).unwrap();
        let volume = Volume::elsewhere(superblock.clone(), Some(&key)).unwrap();
        assert!(volume.encryption().is_some());
        assert_eq!((volume.size_bytes(), volume.superblock()), (1 << 20, &superblock));
        let id = superblock.id.to_string();
        for (key, says) in [(Some(XtsKey::generate().unwrap()), "this is not the key"), (None, "is encrypted")] {
            let error = Volume::elsewhere(superblock.clone(), key.as_ref()).unwrap_err().to_string();
            assert!(error.contains(says) && error.contains(&id), "{error}");
        }
        let plain = Volume::plan(CREATION, None).unwrap();
        assert!(Volume::elsewhere(plain.clone(), None).unwrap().encryption().is_none());
        let error = Volume::elsewhere(plain, Some(&key)).unwrap_err();
        assert!(matches!(error, VolumeError::NotEncrypted { .. }), "{error}");
    }

    #[test]
    fn key_check_differs_between_volumes_with_the_same_key() {
        let key = XtsKey::generate().unwrap();
        let (_first_parent, first) = created(Some(&key));
        let (_second_parent, second) = created(Some(&key));
        let checks = [&first, &second]
            .map(|dir| Volume::open(dir, Some(&key), LockMode::Shared).unwrap().superblock().key_check.unwrap());
        assert_ne!(checks[0], checks[1]);
    }

    #[test]
    fn missing_and_superfluous_keys_are_refused() {
        let key = XtsKey::generate().unwrap();
        let (_encrypted_parent, encrypted) = created(Some(&key));
        let (_plain_parent, plain) = created(None);
        let error = Volume::open(&encrypted, None, LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, VolumeError::KeyNeeded { .. }), "{error}");
        let error = Volume::open(&plain, Some(&key), LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, VolumeError::NotEncrypted { .. }), "{error}");
    }
}
