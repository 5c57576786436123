//! Creates a volume's folder. After a crash or a failure at any point, the same command can be repeated.
//!
//! The order is: write the superblock under a temporary name, create `data`, rename the superblock. Each step is
//! durable before the next begins. So an interrupted creation leaves no `volume.json`, but a `volume.json.new` and
//! perhaps an empty `data`. The next attempt removes these and nothing else, because any other `data` may be a disk
//! that is in use.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use super::device::{self, DEVICE_FILE};
use super::layers::{self, LayerList, SnapshotError};
use super::{
    DATA_FILE, LockMode, NEW_SUPERBLOCK_FILE, ORIGIN_LINK, SUPERBLOCK_FILE, StoreError, Superblock, length_bytes, lock,
    open_data, open_folder, origin_link, sums, superblock_file,
};
use block_io::size;
use block_io::sums::LENGTH_BYTES_MAX;
use model::{Layer, Origin};
use process::durable::{Access, Draft, sync_folder_of};

/// The folder and the data of a volume, both locked exclusively.
#[derive(Debug)]
pub struct LockedFiles {
    pub folder: File,
    pub data: File,
}

/// The initial content of a new volume.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    Zeros,
    /// Whatever is on this block device or file, which will store the sectors.
    Device(&'a Path),
    /// The content of a clone's origin. The path is the target of the link `origin`.
    Origin(&'a Origin, &'a Path),
}

/// Creates the files of a volume in `dir`: see [`Store::create`](super::Store::create).
pub fn create(
    dir: &Path,
    superblock: &Superblock,
    content: Content<'_>,
    has_sums: bool,
) -> Result<LockedFiles, StoreError> {
    let device = match content {
        Content::Device(path) => Some(Device::hold(path, superblock.size_bytes)?),
        Content::Zeros | Content::Origin(..) => None,
    };
    let has_sums = has_sums && !is_too_large_for_sums(dir, superblock);
    // A rollback by LVM or ZFS, or another host, writes a device past this folder's sums.
    let has_sums = has_sums && device.is_none();
    let origin = match content {
        Content::Origin(origin, _) => Some(origin),
        Content::Zeros | Content::Device(_) => None,
    };
    let list = LayerList::default().with_origin(origin).unwrap_or_default();
    // After a failure, locals are dropped from the last to the first: `files` removes the data, `new_superblock`
    // itself, `made` the folder, and only then `folder` releases its lock. So a crash in between leaves a folder that
    // the next try recognises.
    let folder;
    let mut made = Made::default();
    match DirBuilder::new().mode(0o700).create(dir) {
        Ok(()) => made.add(dir.to_owned()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(StoreError::io(dir, "make the directory")(error)),
    }
    folder = open_folder(dir)?;
    lock(&folder, LockMode::Exclusive, dir)?;
    clear_interrupted(dir)?;

    let mut new_superblock = Draft::write(dir, SUPERBLOCK_FILE, Access::PRIVATE, |file| {
        file.write_all(&superblock.render_with(&list, has_sums))
    })?;
    new_superblock.sync()?;
    sync(&folder, dir)?;

    let data_path = dir.join(DATA_FILE);
    let data_made = match &device {
        Some(device) => symlink(&device.path, &data_path),
        None => new_sparse_file(&data_path, superblock.size_bytes),
    };
    data_made.map_err(StoreError::io(&data_path, "make"))?;
    let mut files = Made(vec![data_path.clone()]);
    sync(&folder, dir)?;
    let is_elsewhere = device.is_some();
    let data = match device {
        Some(device) => device.file,
        None => {
            let data = open_data(&data_path)?;
            lock(&data, LockMode::Exclusive, &data_path)?;
            data
        }
    };

    if is_elsewhere {
        files.add(dir.join(DEVICE_FILE));
        device::record(dir, &data)?;
        crate::links::name_own(dir, superblock.id);
    }
    if let Content::Origin(_, place) = content {
        let link = origin_link(dir);
        symlink(place, &link).map_err(StoreError::io(&link, "make"))?;
        files.add(link);
    }
    files.add(dir.join(SUPERBLOCK_FILE));
    let mut finish = || {
        // Sums that an earlier volume has left would make this one's blocks look damaged.
        sums::remove(&data_path)?;
        sync(&folder, dir)?;
        if origin.is_some() {
            make_first_layer(dir, has_sums)?;
        }
        new_superblock.install()?;
        sync_folder_of(dir).map_err(StoreError::io(dir, "sync the directory above"))
    };
    if let Err(error) = finish() {
        if origin.is_some() {
            let _ = layers::folder::remove_all(dir);
        }
        return Err(error);
    }
    superblock_file(dir).refresh_spare();
    files.keep();
    made.keep();
    Ok(LockedFiles { folder, data })
}

/// Whether the volume is larger than checksums can cover. Warns if so.
fn is_too_large_for_sums(dir: &Path, superblock: &Superblock) -> bool {
    let is_too_large = superblock.size_bytes > LENGTH_BYTES_MAX;
    if is_too_large {
        let limit = size::rounded(LENGTH_BYTES_MAX);
        log::warn!("{}: the volume gets no checksums, because it has more than {limit}", dir.display());
    }
    is_too_large
}

fn make_first_layer(dir: &Path, has_sums: bool) -> Result<(), StoreError> {
    layers::folder::make(dir, Layer::ABOVE_ORIGIN, has_sums).map_err(|error| match error {
        SnapshotError::Store(error) => error,
        error => StoreError::io(dir, "make a clone in")(io::Error::other(error)),
    })
}

/// A guard for newly created files and folders. Dropping it removes them in reverse order, unless [`Made::keep`] was
/// called.
#[derive(Default)]
struct Made(Vec<PathBuf>);

impl Made {
    fn add(&mut self, path: PathBuf) {
        self.0.push(path);
    }

    fn keep(mut self) {
        self.0.clear();
    }
}

impl Drop for Made {
    fn drop(&mut self) {
        for path in self.0.iter().rev() {
            // A folder that is not empty stays. The caller returns the first error, and a second one would not help.
            let _ = std::fs::remove_file(path).or_else(|_| std::fs::remove_dir(path));
        }
    }
}

/// The block device or foreign file that will store the sectors. It is locked, and known to be long enough.
pub(crate) struct Device {
    pub path: PathBuf,
    pub file: File,
}

impl Device {
    pub fn hold(path: &Path, size_bytes: u64) -> Result<Device, StoreError> {
        let file = open_data(path)?;
        lock(&file, LockMode::Exclusive, path)?;
        // This fails for a block device that is mounted.
        block_io::file::open(path, false, 0).map_err(StoreError::io(path, "open"))?;
        let length_bytes = length_bytes(&file).map_err(StoreError::io(path, "measure"))?;
        if length_bytes < size_bytes {
            return Err(StoreError::DataTooShort { path: path.to_owned(), length_bytes, size_bytes });
        }
        // Absolute, because the next process may start in another folder. Not resolved, because names below
        // /dev/disk/by-* stay the same after a reboot, and the ones that they point to may not.
        let path = std::path::absolute(path).map_err(StoreError::io(path, "resolve"))?;
        Ok(Device { path, file })
    }
}

/// Removes the remains of an interrupted creation, and refuses a folder with any other file of a volume.
fn clear_interrupted(dir: &Path) -> Result<(), StoreError> {
    let present = |name: &str| dir.join(name).symlink_metadata();
    if present(SUPERBLOCK_FILE).is_ok() {
        return Err(StoreError::Exists { dir: dir.to_owned() });
    }
    let interrupted = present(NEW_SUPERBLOCK_FILE).is_ok();
    if let Ok(metadata) = present(DATA_FILE) {
        let holds_nothing = metadata.is_symlink() || (metadata.is_file() && metadata.blocks() == 0);
        if !(interrupted && holds_nothing) {
            return Err(StoreError::Occupied { path: dir.join(DATA_FILE) });
        }
        if present(ORIGIN_LINK).is_ok_and(|link| link.is_symlink()) {
            layers::folder::tidy(dir, &LayerList::default())?;
            remove(&origin_link(dir))?;
        }
        remove(&dir.join(DATA_FILE))?;
    }
    if interrupted {
        remove(&dir.join(NEW_SUPERBLOCK_FILE))?;
    }
    Ok(())
}

fn remove(path: &Path) -> Result<(), StoreError> {
    std::fs::remove_file(path).map_err(StoreError::io(path, "remove"))
}

fn new_sparse_file(path: &Path, size_bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let sized = file.set_len(size_bytes).and_then(|()| file.sync_all());
    if sized.is_err() {
        // The caller does not know of this file yet.
        let _ = std::fs::remove_file(path);
    }
    sized
}

fn sync(folder: &File, dir: &Path) -> Result<(), StoreError> {
    folder.sync_all().map_err(StoreError::io(dir, "sync"))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{SectorSize, Store};

    fn create(dir: &Path, superblock: &Superblock, content: Content<'_>) -> Result<LockedFiles, StoreError> {
        super::create(dir, superblock, content, true)
    }

    fn superblock(size_bytes: u64) -> Superblock {
        Superblock::plain(Uuid::new_v4(), size_bytes, SectorSize::Bytes512).unwrap()
    }

    fn names_in(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn an_existing_volume_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), &superblock(1024), Content::Zeros).unwrap();
        let before = std::fs::read(dir.path().join(SUPERBLOCK_FILE)).unwrap();
        let error = create(dir.path(), &superblock(2048), Content::Zeros).unwrap_err();
        assert!(matches!(error, StoreError::Exists { .. }), "{error}");
        assert_eq!(std::fs::read(dir.path().join(SUPERBLOCK_FILE)).unwrap(), before);
        assert_eq!(names_in(dir.path()), ["data", "volume.json", "volume.json.spare"]);
    }

    #[test]
    fn data_without_a_superblock_is_never_removed() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join(DATA_FILE);
        std::fs::write(&data, b"another disk").unwrap();
        for interrupted in [false, true] {
            if interrupted {
                std::fs::write(dir.path().join(NEW_SUPERBLOCK_FILE), b"").unwrap();
            }
            let error = create(dir.path(), &superblock(1024), Content::Zeros).unwrap_err();
            assert!(matches!(error, StoreError::Occupied { .. }), "{error}");
            assert_eq!(std::fs::read(&data).unwrap(), b"another disk");
        }
    }

    #[test]
    fn an_interrupted_creation_can_be_tried_again() {
        let steps: [fn(&Path); 3] = [
            |dir| std::fs::write(dir.join(NEW_SUPERBLOCK_FILE), b"{").unwrap(),
            |dir| new_sparse_file(&dir.join(DATA_FILE), 4096).unwrap(),
            |dir| {
                std::fs::remove_file(dir.join(DATA_FILE)).unwrap();
                symlink("/nowhere", dir.join(DATA_FILE)).unwrap();
            },
        ];
        for reached in 1..=steps.len() {
            let dir = tempfile::tempdir().unwrap();
            for step in &steps[..reached] {
                step(dir.path());
            }
            create(dir.path(), &superblock(1024), Content::Zeros).unwrap();
            let store = Store::open(dir.path(), LockMode::Exclusive).unwrap();
            assert_eq!(store.superblock().size_bytes, 1024);
            assert_eq!(names_in(dir.path()), ["data", "volume.json", "volume.json.spare"]);
        }
    }

    #[test]
    fn a_failed_creation_leaves_nothing() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        let missing = parent.path().join("no such device");
        let error = create(&dir, &superblock(1024), Content::Device(&missing)).unwrap_err();
        assert!(error.to_string().contains("no such device"), "{error}");
        assert!(!dir.exists());
        create(&dir, &superblock(1024), Content::Zeros).unwrap();
    }

    #[test]
    fn a_device_is_linked_by_its_absolute_path_if_it_is_long_enough() {
        let parent = tempfile::tempdir().unwrap();
        let device = parent.path().join("device");
        std::fs::write(&device, [7; 1024]).unwrap();
        let dir = parent.path().join("disk");

        let error = create(&dir, &superblock(2048), Content::Device(&device)).unwrap_err();
        assert!(matches!(error, StoreError::DataTooShort { .. }), "{error}");
        let error = create(&dir, &superblock(1024), Content::Device(parent.path())).unwrap_err();
        assert!(matches!(error, StoreError::NotADisk { .. }), "{error}");
        assert!(!dir.exists());

        create(&dir, &superblock(1024), Content::Device(&device)).unwrap();
        assert_eq!(std::fs::read_link(dir.join(DATA_FILE)).unwrap(), device);
        assert_eq!(std::fs::read(&device).unwrap(), [7; 1024]);
    }
}
