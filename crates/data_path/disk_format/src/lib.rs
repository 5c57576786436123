//! One copy of a volume on one disk: a folder with a superblock, the data, and locks.
//!
//! | file | what it is |
//! | --- | --- |
//! | `volume.json` | the [`Superblock`]: identity, geometry, and values by which a key is checked |
//! | `data` | the sectors, sector *n* at offset *n* × sector size: a sparse file, or a symbolic link to a block device or to a file elsewhere |
//! | `data.sums`, `data.zones` | the checksums of `data`: see [`sums`] |
//! | `scrub.json` | how far the scrub has come |
//! | `damage.json` | the [`DamageNotes`] |
//! | `layers` | what was written since each snapshot: see [`layers`] |
//! | `origin` | for a clone, a symbolic link to its parent's folder or to its image |
//! | `holds` | which clones need its snapshots: see [`holds`] |
//! | `device` | the identity of that block device |
//! | `holder` | the [`LockHolder`]: which process has the locks |
//! | `claims` | the [`Claims`]: which guests may go on |
//! | `wrapped-key.json` | the key of a volume without copies, under the wrapping key of its host; here it is just a name |
//! | `volume.json.deleted` | the superblock of a volume whose deletion was interrupted |
//! | `*.new` | a file that is about to replace the other one; only a crash leaves it behind |
//! | `*.spare` | `volume.json` or `view.json` again, and room for its next content on a full disk |
//!
//! A replicated volume has more:
//!
//! | file | what it is |
//! | --- | --- |
//! | `regions` | the [`RegionTableFile`] |
//! | `view.json` | the view that the copy accepted last; here it is just bytes |
//! | `last-flush` | the [`LastFlushFile`] |
//! | `writer.sock` | the admin socket of the writer |
//! | `wrapped-key.json.spare` | in a cluster, the [`RecoveryRecord`] |
//! | `overwritten` | the blocks that a majority has outvoted |
//!
//! Invariants:
//!
//! - A folder with a `volume.json` contains a complete volume, because that file is created last.
//! - At most one process has a [`Store`] with [`LockMode::Exclusive`], enforced by `flock` on the folder and on the
//!   data.
//! - No key ever reaches this crate. The superblock contains only two values that were derived from the key.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod checksum;
mod claims;
mod create;
mod damage_notes;
#[cfg(test)]
mod damage_tests;
mod delete;
mod device;
mod device_change;
mod error;
pub mod features;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/store.rs"]
pub mod fuzz;
mod holder;
pub mod holds;
mod last_flush;
pub mod layers;
pub mod links;
pub mod mirror;
mod mount_id;
pub mod node_root;
mod paths;
mod record_bytes;
mod record_file;
mod recovery_record;
mod regions;
mod reserve;
mod saved_blocks;
mod scrub_file;
mod sector_file;
mod state_file;
pub mod sums;
mod superblock;
mod superblock_record;
mod view_record;
mod writing;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, Mode, OFlags, SeekFrom};
use rustix::io::Errno;

pub use claims::{ClaimEnd, Claims, FinalFlush};
use create::Content;
pub use damage_notes::{DamageNote, DamageNotes, FileNote};
pub use delete::{FolderRecord, finish_deletion, is_interrupted, keep_for_clones, kept_folder, mark_deleted, user_of};
pub use device::linked_device;
pub use device_change::{DeviceChange, Evidence, Tally};
pub use error::StoreError;
pub use holder::{LockHolder, LockHolderError};
pub use last_flush::LastFlushFile;
use model::Origin;
pub use paths::AtPath;
use process::wait;
pub use record_bytes::RecordBytes;
pub use record_file::open_without_access_time;
pub use recovery_record::{RecordTag, RecoveryRecord};
pub use regions::{MergedTable, REGIONS_FILE, RegionTableError, RegionTableFile};
pub use reserve::{keep_node_reserve, with_node_reserve, with_reserve};
pub use scrub_file::ScrubFile;
pub use sector_file::{SectorFile, has_sectors_on, is_sector_file};
pub use state_file::{StateFile, StateKind};
pub use superblock::{
    Cipher, Damage, FORMAT, GeometryError, SectorSize, Superblock, SuperblockError, TooManyWriters, check_geometry,
};
use superblock_record::{read_record, store_record, superblock_file};
pub use superblock_record::{read_superblock, relies_on_spare, restore_records};
pub use view_record::{
    VIEW_RECORD_BYTES_MAX, VIEW_RECORD_FILE, keep_room_for_views, read_view_record, replace_view_record,
};
use writing::await_writes;

/// Returns true if `dir` is the folder of a volume or of a copy.
pub fn is_volume(dir: &Path) -> bool {
    dir.join(SUPERBLOCK_FILE).is_file()
}

/// The path of the symbolic link by which a clone without copies finds its origin.
///
/// It is a link, and not a field of a record, because a sandboxed process can change its volume's records but cannot
/// create links. So it cannot make the next process read some other file.
pub fn origin_link(dir: &Path) -> PathBuf {
    dir.join(ORIGIN_LINK)
}

/// What a process will do with a [`Store`], and so which locks it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockMode {
    /// Read and write. No other process has the volume open.
    Exclusive,
    /// Read. Other processes may read, too.
    Shared,
    /// Read the superblock and the space taken. Takes no lock, and works while another process serves the volume.
    Inspect,
}

/// An open copy of a volume. Dropping it releases the locks.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    data_path: PathBuf,
    superblock: Superblock,
    /// Holds the lock on the folder.
    folder: File,
    /// Holds the lock on the data: two folders may point at one device.
    data: File,
}

impl Store {
    /// Opens the volume in `dir`: takes the locks, reads the superblock, and checks that the data is as long as the
    /// volume.
    ///
    /// With [`LockMode::Exclusive`], it waits a few seconds for writes of the last holder that are still in flight, and
    /// [restores damaged records](restore_records). It writes nothing else.
    pub fn open(dir: &Path, access: LockMode) -> Result<Store, StoreError> {
        let folder = open_folder(dir)?;
        lock_folder(&folder, access, dir)?;
        let superblock = read_superblock(dir)?;
        let data_path = dir.join(DATA_FILE);
        links::check(dir, superblock.id)?;
        let data = open_data(&data_path)?;
        device::check(dir, &data_path, &data)?;
        lock(&data, access, &data_path)?;
        let length_bytes = length_bytes(&data).map_err(StoreError::io(&data_path, "measure"))?;
        if length_bytes < superblock.size_bytes {
            return Err(StoreError::DataTooShort { path: data_path, length_bytes, size_bytes: superblock.size_bytes });
        }
        let store = Store { dir: dir.to_owned(), data_path, superblock, folder, data };
        store.check_files(access)?;
        Ok(store)
    }

    /// Checks the layers, and waits for the writes of the last holder. The caller has the locks for `access`.
    fn check_files(&self, access: LockMode) -> Result<(), StoreError> {
        if access == LockMode::Exclusive
            && let Some(path) = self.still_written(WRITES_PATIENCE)
        {
            return Err(StoreError::Written { path });
        }
        if access == LockMode::Inspect {
            return Ok(());
        }
        if access == LockMode::Exclusive {
            restore_records(&self.dir);
        }
        self.check_layers()
    }

    /// Fails if a listed layer is missing or short, or an unlisted one has data. Without a lock, a merge can make it fail, too.
    pub fn check_layers(&self) -> Result<(), StoreError> {
        layers::folder::check(&self.dir, &self.layers()?, self.length_bytes()?)
    }

    /// Opens the volume in `dir` with [`LockMode::Exclusive`], but fails with [`StoreError::Open`] if another process
    /// has it open, even on standby and without a lock.
    pub fn open_unused(dir: &Path) -> Result<Store, StoreError> {
        match delete::user_of(dir) {
            Some(pid) => Err(StoreError::Open { dir: dir.to_owned(), pid }),
            None => Store::open(dir, LockMode::Exclusive),
        }
    }

    /// Takes the locks of a store that was opened with [`LockMode::Inspect`], or was [unlocked](Self::unlock). Returns
    /// the size of the volume, which may have grown since.
    ///
    /// Fails with [`StoreError::InUse`] if another process holds the locks, and with [`StoreError::Replaced`] if the
    /// folder's files were replaced meanwhile.
    pub fn lock(&self, access: LockMode) -> Result<u64, StoreError> {
        let taken = self.take_locks(access);
        if taken.is_err() {
            self.unlock();
        }
        taken
    }

    fn take_locks(&self, access: LockMode) -> Result<u64, StoreError> {
        lock_folder(&self.folder, access, &self.dir)?;
        lock(&self.data, access, &self.data_path)?;
        self.check_identity()?;
        let now = read_superblock(&self.dir)?;
        let size_bytes = now.size_bytes;
        if size_bytes < self.superblock.size_bytes || now != (Superblock { size_bytes, ..self.superblock.clone() }) {
            return Err(StoreError::Replaced { path: self.dir.join(SUPERBLOCK_FILE) });
        }
        self.check_files(access)?;
        Ok(size_bytes)
    }

    /// Grows the volume: first its data, then the size in the superblock. The caller must hold the exclusive locks.
    ///
    /// A file gets a hole at its end. A block device must already be long enough, or this fails with
    /// [`StoreError::DataTooShort`]. After a crash the volume has the old size or the new one, and the call can be
    /// repeated.
    pub fn grow(&self, size_bytes: u64) -> Result<(), StoreError> {
        let mut superblock = read_superblock(&self.dir)?;
        superblock.grow(size_bytes)?;
        self.keep_last_write(|| self.lengthen(size_bytes))?;
        store_record(&self.dir, &superblock, &self.layers()?)
    }

    /// Copies the list of allowed writers into `volume.json` if it is only in `view.json`, where the first release
    /// stored it.
    ///
    /// The caller must hold the exclusive locks. The change is atomic, and can be repeated after a crash.
    pub fn move_writers(&self) -> Result<(), StoreError> {
        if self.superblock.writers.is_empty() || !read_record(&self.dir)?.0.writers.is_empty() {
            return Ok(());
        }
        store_record(&self.dir, &self.superblock, &self.layers()?)
    }

    /// Records the identity of the volume's block device if there is no record yet, as in volumes from before version
    /// 0.4.0.
    ///
    /// From then on, no other device is mistaken for it.
    pub fn record_device(&self) -> Result<(), StoreError> {
        if device::recorded(&self.dir)?.is_empty() {
            device::record(&self.dir, &self.data)?;
        }
        Ok(())
    }

    /// Extends the data and the layers to at least `size_bytes`. The caller must hold the exclusive locks.
    ///
    /// Fails with [`StoreError::DataTooShort`] for a block device that is shorter.
    pub fn lengthen(&self, size_bytes: u64) -> Result<(), StoreError> {
        let length_bytes = self.length_bytes()?;
        if length_bytes >= size_bytes {
            return Ok(());
        }
        let path = || self.data_path.clone();
        if !self.data.metadata().is_ok_and(|metadata| metadata.is_file()) {
            return Err(StoreError::DataTooShort { path: path(), length_bytes, size_bytes });
        }
        // Extend the layers first, so that none is ever shorter than the data.
        layers::folder::lengthen(&self.dir, &self.layers()?, size_bytes)?;
        let lengthen = || {
            let data = File::options().write(true).open(&self.data_path)?;
            data.set_len(size_bytes)?;
            data.sync_all()
        };
        lengthen().map_err(StoreError::io(&self.data_path, "lengthen"))
    }

    /// The length of the data file or device.
    pub fn length_bytes(&self) -> Result<u64, StoreError> {
        length_bytes(&self.data).map_err(StoreError::io(&self.data_path, "measure"))
    }

    /// Releases the locks, so that other processes can open the copy.
    pub fn unlock(&self) {
        for file in [&self.data, &self.folder] {
            // This fails only for a descriptor that is not open.
            let _ = rustix::fs::flock(file, FlockOperation::Unlock);
        }
    }

    /// Creates a volume in `dir`, and opens it with [`LockMode::Exclusive`]. It has sums unless it is on a device.
    ///
    /// It creates the folder, too, but not its parent. `data` becomes a sparse file of the volume's size, or a link to
    /// `device`: a block device or file that is long enough, and whose content is kept. A failed creation can be
    /// repeated.
    ///
    /// Fails with [`StoreError::Exists`] or [`StoreError::Occupied`] if the folder contains a volume, or remains of
    /// one.
    pub fn create(dir: &Path, superblock: &Superblock, device: Option<&Path>) -> Result<Store, StoreError> {
        let content = match device {
            Some(device) => Content::Device(device),
            None => Content::Zeros,
        };
        Self::create_with(dir, superblock, content, true)
    }

    /// Creates an empty copy without sums, which releases up to 0.7.0 can open.
    pub fn create_without_sums(dir: &Path, superblock: &Superblock) -> Result<Store, StoreError> {
        Self::create_with(dir, superblock, Content::Zeros, false)
    }

    /// Creates a clone as [`create`](Self::create) creates a volume. `place` is the absolute path of its origin.
    pub fn create_clone(
        dir: &Path,
        superblock: &Superblock,
        origin: &Origin,
        place: &Path,
    ) -> Result<Store, StoreError> {
        Self::create_with(dir, superblock, Content::Origin(origin, place), true)
    }

    fn create_with(
        dir: &Path,
        superblock: &Superblock,
        content: Content<'_>,
        has_sums: bool,
    ) -> Result<Store, StoreError> {
        let create::LockedFiles { folder, data } = create::create(dir, superblock, content, has_sums)?;
        Ok(Store { dir: dir.to_owned(), data_path: dir.join(DATA_FILE), superblock: superblock.clone(), folder, data })
    }

    /// The superblock, as it was when the store was opened.
    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// The folder of the volume.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Closing the files is not enough: a child process that another thread has just forked still has them.
        self.unlock();
    }
}

fn open_folder(dir: &Path) -> Result<File, StoreError> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match rustix::fs::open(dir, flags, Mode::empty()) {
        Ok(folder) => Ok(folder.into()),
        Err(Errno::NOENT | Errno::NOTDIR) => Err(StoreError::not_a_volume(dir)),
        Err(errno) => Err(StoreError::io(dir, "open")(errno.into())),
    }
}

/// Locks the folder of a volume.
///
/// If the lock's holder may only be merging deleted snapshots, this asks it to stop and waits briefly. The holder of a
/// replicated copy is asked through its admin socket instead.
fn lock_folder(folder: &File, access: LockMode, dir: &Path) -> Result<(), StoreError> {
    let deadline = Instant::now() + MERGE_PATIENCE;
    let mut request = None;
    let may_merge = || layers::needs_merge(dir) && matches!(read_view_record(dir), Ok(None));
    loop {
        match lock(folder, access, dir) {
            Err(StoreError::InUse { .. }) if Instant::now() < deadline && (request.is_some() || may_merge()) => {
                if request.is_none() {
                    request = layers::folder::want_lock(dir);
                }
                wait::pause(Duration::from_millis(1));
            }
            locked => return locked,
        }
    }
}

fn lock(file: &File, access: LockMode, path: &Path) -> Result<(), StoreError> {
    let operation = match access {
        LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
        LockMode::Shared => FlockOperation::NonBlockingLockShared,
        LockMode::Inspect => return Ok(()),
    };
    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(()),
        Err(Errno::WOULDBLOCK) => Err(StoreError::InUse { path: path.to_owned() }),
        Err(errno) => Err(StoreError::io(path, "lock")(errno.into())),
    }
}

/// Gives a new file the owner of `data`. Otherwise a service that runs as that user could not open files that root has
/// created.
fn give_to_owner(dir: &Path, file: &File) {
    let Ok(data) = dir.join(DATA_FILE).symlink_metadata() else { return };
    let Ok(own) = file.metadata() else { return };
    if own.uid() != data.uid() {
        // Only root may do that, and others have no need to.
        let _ = std::os::unix::fs::fchown(file, Some(data.uid()), Some(data.gid()));
    }
}

/// Opens the data to lock and measure it. The engines, which read and write sectors, open it again with flags of their
/// own.
fn open_data(path: &Path) -> Result<File, StoreError> {
    // Opening a link to a pipe would block without NONBLOCK.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut data: File = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(data) => data.into(),
        Err(Errno::NOENT) => {
            return Err(StoreError::NoData { path: path.to_owned() });
        }
        Err(errno) => return Err(StoreError::io(path, "open")(errno.into())),
    };
    if is_on_server(&data) {
        // The server grants an exclusive lock only on a file that is open for writing. A user who may not write can
        // still read it.
        if let Ok(writable) = rustix::fs::open(path, flags | OFlags::RDWR, Mode::empty()) {
            data = writable.into();
        }
    }
    let kind = data.metadata().map_err(StoreError::io(path, "examine"))?.file_type();
    if kind.is_file() || kind.is_block_device() {
        Ok(data)
    } else {
        Err(StoreError::NotADisk { path: path.to_owned() })
    }
}

/// Returns true if `file` is on NFS or SMB, where the server manages the locks.
fn is_on_server(file: &File) -> bool {
    const MAGIC: [u32; 4] = [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42];
    rustix::fs::fstatfs(file).is_ok_and(|status| MAGIC.contains(&(status.f_type as u32)))
}

/// The length of a file or a block device. It seeks, because the metadata of a device has no length.
fn length_bytes(data: &File) -> io::Result<u64> {
    Ok(rustix::fs::seek(data, SeekFrom::End(0))?)
}

/// The name of the superblock's file in the folder of a volume.
pub const SUPERBLOCK_FILE: &str = "volume.json";
/// The file with the volume's key in wrapped form.
pub const WRAPPED_KEY_FILE: &str = "wrapped-key.json";
/// The superblock's [`Draft`](process::durable::Draft).
const NEW_SUPERBLOCK_FILE: &str = "volume.json.new";
/// The name of the file with the oldest sectors.
pub const DATA_FILE: &str = "data";
const ORIGIN_LINK: &str = "origin";

/// How long the disk may take to finish the writes of the last holder.
const WRITES_PATIENCE: Duration = Duration::from_secs(5);
/// How long to wait for a merging process to give up the lock.
const MERGE_PATIENCE: Duration = Duration::from_secs(2);

/// Calls `open` until it succeeds, for up to 30 s. For tests.
///
/// A child process that another test has just forked shares this process's descriptors, and so its locks, until it
/// calls `exec`.
#[cfg(any(test, feature = "testing"))]
pub fn once_free<T, E: std::fmt::Display>(open: impl Fn() -> Result<T, E>) -> T {
    let opened = process::wait::poll_while(Duration::from_millis(1), Duration::from_secs(30), open, Result::is_err);
    opened.unwrap_or_else(|error| panic!("{error}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use uuid::Uuid;

    use super::*;

    fn superblock(size_bytes: u64) -> Superblock {
        Superblock::plain(Uuid::new_v4(), size_bytes, SectorSize::Bytes512).unwrap()
    }

    fn created(size_bytes: u64) -> (tempfile::TempDir, PathBuf) {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        Store::create(&dir, &superblock(size_bytes), None).unwrap();
        (parent, dir)
    }

    #[test]
    fn a_created_volume_opens_and_takes_no_space() {
        let (_parent, dir) = created(1 << 40);
        let store = Store::open(&dir, LockMode::Exclusive).unwrap();
        assert_eq!(store.superblock().size_bytes, 1 << 40);
        assert_eq!(store.allocated_bytes().unwrap(), 0);
        let metadata = std::fs::metadata(&store.data_path).unwrap();
        assert_eq!(metadata.len(), 1 << 40);
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn allocated_bytes_grow_with_writes() {
        let (_parent, dir) = created(1 << 20);
        std::fs::write(dir.join(DATA_FILE), vec![1; 1 << 20]).unwrap();
        let store = Store::open(&dir, LockMode::Inspect).unwrap();
        assert!(store.allocated_bytes().unwrap() >= 1 << 20);
    }

    #[test]
    fn dropping_releases_the_locks_even_if_a_child_process_has_the_files() {
        let (_parent, dir) = created(512);
        let store = Store::open(&dir, LockMode::Exclusive).unwrap();
        let _of_child = [&store.folder, &store.data].map(|file| file.try_clone().unwrap());
        drop(store);
        Store::open(&dir, LockMode::Exclusive).unwrap();
    }

    #[test]
    fn an_exclusive_lock_excludes_every_other_one() {
        let (_parent, dir) = created(512);
        let held = Store::open(&dir, LockMode::Exclusive).unwrap();
        for access in [LockMode::Exclusive, LockMode::Shared] {
            let error = Store::open(&dir, access).unwrap_err();
            assert!(matches!(error, StoreError::InUse { .. }), "{error}");
        }
        assert!(Store::open(&dir, LockMode::Inspect).is_ok());
        drop(held);

        let reader = Store::open(&dir, LockMode::Shared).unwrap();
        assert!(Store::open(&dir, LockMode::Shared).is_ok());
        assert!(Store::open(&dir, LockMode::Exclusive).is_err());
        drop(reader);
        assert!(Store::open(&dir, LockMode::Exclusive).is_ok());
    }

    #[test]
    fn two_volumes_cannot_share_one_data_file() {
        let parent = tempfile::tempdir().unwrap();
        let shared = parent.path().join("disk.img");
        std::fs::write(&shared, [0; 1024]).unwrap();
        let first = parent.path().join("first");
        let second = parent.path().join("second");
        let held = Store::create(&first, &superblock(1024), Some(&shared)).unwrap();
        let error = Store::create(&second, &superblock(1024), Some(&shared)).unwrap_err();
        assert!(matches!(error, StoreError::InUse { .. }), "{error}");
        assert!(!second.exists());
        drop(held);
    }

    #[test]
    fn a_superblock_with_any_changed_byte_and_no_spare_is_refused_with_its_path() {
        let (_parent, dir) = created(1024);
        let path = dir.join(SUPERBLOCK_FILE);
        let good = std::fs::read(&path).unwrap();
        std::fs::remove_file(superblock_file(&dir).spare_path()).unwrap();
        for position in 0..good.len() {
            for pattern in [0x01, 0x20, 0x80, 0xff] {
                let mut bad = good.clone();
                bad[position] ^= pattern;
                std::fs::write(&path, &bad).unwrap();
                let error = Store::open(&dir, LockMode::Exclusive).unwrap_err();
                assert!(matches!(error, StoreError::Superblock { .. }), "{error}");
                assert!(error.to_string().contains(path.to_str().unwrap()));
            }
        }
        std::fs::write(&path, &good).unwrap();
        assert!(Store::open(&dir, LockMode::Exclusive).is_ok());
    }

    #[test]
    fn data_that_is_short_missing_or_no_disk_is_refused() {
        let (_parent, dir) = created(1024);
        let data = dir.join(DATA_FILE);
        File::options().write(true).open(&data).and_then(|file| file.set_len(1023)).unwrap();
        let error = Store::open(&dir, LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, StoreError::DataTooShort { length_bytes: 1023, size_bytes: 1024, .. }));

        std::fs::remove_file(&data).unwrap();
        let error = Store::open(&dir, LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, StoreError::NoData { .. }), "{error}");

        symlink("/dev/null", &data).unwrap();
        let error = Store::open(&dir, LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, StoreError::NotADisk { .. }), "{error}");
    }

    #[test]
    fn opening_waits_for_writes_of_the_last_holder() {
        let (_parent, dir) = created(4096);
        // The kernel keeps it open like this for a process that was killed.
        let writing = File::options().write(true).open(dir.join(DATA_FILE)).unwrap();
        assert!(Store::open(&dir, LockMode::Inspect).is_ok());
        let time = Duration::from_millis(300);
        let begun = std::time::Instant::now();
        let end = std::thread::spawn(move || {
            std::thread::sleep(time);
            drop(writing);
        });
        drop(Store::open(&dir, LockMode::Exclusive).unwrap());
        assert!(begun.elapsed() >= time);
        end.join().unwrap();

        let _writing = File::options().write(true).open(dir.join(DATA_FILE)).unwrap();
        let error = Store::open(&dir, LockMode::Exclusive).unwrap_err();
        assert!(matches!(error, StoreError::Written { .. }), "{error}");
    }

    #[test]
    fn a_volume_grows_and_never_shrinks() {
        let (_parent, dir) = created(1024);
        let standby = Store::open(&dir, LockMode::Inspect).unwrap();
        let store = Store::open(&dir, LockMode::Exclusive).unwrap();
        store.grow(4096).unwrap();
        // After a crash the data may be longer than the superblock says.
        store.lengthen(8192).unwrap();
        store.grow(4096).unwrap();
        for (size_bytes, says) in [(2048, "cannot become smaller"), (4097, "not a multiple")] {
            let error = store.grow(size_bytes).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
        drop(store);
        assert_eq!(standby.lock(LockMode::Exclusive).unwrap(), 4096);
        drop(standby);
        let store = Store::open(&dir, LockMode::Inspect).unwrap();
        assert_eq!((store.superblock().size_bytes, store.length_bytes().unwrap()), (4096, 8192));
    }

    #[test]
    fn a_volume_outgrows_no_device() {
        let parent = tempfile::tempdir().unwrap();
        let device = parent.path().join("disk.img");
        std::fs::write(&device, [1; 4096]).unwrap();
        let store = Store::create(&parent.path().join("disk"), &superblock(1024), Some(&device)).unwrap();
        store.grow(4096).unwrap();
        assert_eq!(std::fs::read(&device).unwrap(), [1; 4096]);
    }

    #[test]
    fn a_folder_without_a_volume_is_refused() {
        let parent = tempfile::tempdir().unwrap();
        for dir in [parent.path().to_owned(), parent.path().join("absent")] {
            let error = Store::open(&dir, LockMode::Inspect).unwrap_err();
            assert!(matches!(error, StoreError::NotAVolume { .. }), "{error}");
            assert!(error.to_string().contains(&format!("{} is empty: check that its drive", parent.path().display())));
        }
        std::fs::write(parent.path().join("file"), "").unwrap();
        let error = Store::open(&parent.path().join("absent"), LockMode::Inspect).unwrap_err().to_string();
        assert!(error.contains("check the path") && !error.contains("mounted"), "{error}");
    }
}
