//! Deletes the files of a volume, in two steps. After a crash at any point, both can be repeated.
//!
//! [`mark_deleted`] gives `volume.json` another name, and from then on there is no volume. [`finish_deletion`] removes
//! that file last, so that the next try recognises what is left. Between the two, a clone still names its parent. Files
//! that are not the volume's stay, and with them the folder.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::claims::CLAIMS_FILE;
use super::device::{self, DEVICE_FILE};
use super::holds::HoldFolder;
use super::layers::LayerList;
use super::record_file::{RecordFile, SPARE_SUFFIX};
use super::{
    DATA_FILE, LockHolder, LockMode, SUPERBLOCK_FILE, Store, StoreError, Superblock, layers, lock, open_data,
    open_folder, origin_link, read_record, read_superblock, superblock_file,
};
use process::durable;

/// What the folder of a volume says of the volume's family, also while the volume is being deleted.
pub struct FolderRecord {
    pub id: Uuid,
    pub layers: LayerList,
    /// True between [`mark_deleted`] and [`finish_deletion`].
    pub is_marked_deleted: bool,
}

impl FolderRecord {
    /// Reads `volume.json`, or the file that a deletion has made of it. Needs no lock.
    pub fn read(dir: &Path) -> Result<FolderRecord, StoreError> {
        let missing = match read_record(dir) {
            Ok((superblock, layers)) => {
                return Ok(FolderRecord { id: superblock.id, layers, is_marked_deleted: false });
            }
            Err(missing @ StoreError::NotAVolume { .. }) => missing,
            Err(error) => return Err(error),
        };
        let file = RecordFile { name: DELETED_FILE, ..superblock_file(dir) };
        let content = match file.read() {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing),
            Err(error) => return Err(StoreError::io(&file.path(), "read")(error)),
        };
        match Superblock::parse_with_layers(&content) {
            Ok((superblock, layers)) => Ok(FolderRecord { id: superblock.id, layers, is_marked_deleted: true }),
            Err(reason) => Err(StoreError::Superblock { path: file.path(), reason }),
        }
    }
}

/// Ends the volume in `dir` and frees its space, unless a process has the volume open. A block device or a file
/// elsewhere keeps its content.
///
/// # Errors
///
/// [`StoreError::Held`] while the volume has holds. After [`StoreError::Io`] the volume may be marked or not.
#[expect(clippy::disallowed_methods, reason = "the sync also covers the rename of an interrupted deletion")]
pub fn mark_deleted(dir: &Path) -> Result<(), StoreError> {
    let folder = lock_unused(dir)?;
    let data_path = dir.join(DATA_FILE);
    // Without its data, a volume can still be deleted. Another device that has the name now may be in use.
    let data = open_data(&data_path).ok().filter(|data| device::check(dir, &data_path, data).is_ok());
    if let Some(data) = &data {
        lock(data, LockMode::Exclusive, &data_path)?;
    }

    if !is_interrupted(dir) {
        if may_be_held(dir) && !HoldFolder::of(dir).close()? {
            return Err(StoreError::Held { dir: dir.to_owned() });
        }
        let superblock = dir.join(SUPERBLOCK_FILE);
        match fs::rename(&superblock, dir.join(DELETED_FILE)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(StoreError::not_a_volume(dir)),
            Err(error) => return Err(StoreError::io(&superblock, "rename")(error)),
        }
    }
    sync(&folder, dir)?;
    remove_data(dir)
}

/// Removes the rest of a volume that [is marked](mark_deleted). Returns whether the folder is gone, too.
pub fn finish_deletion(dir: &Path) -> Result<bool, StoreError> {
    let folder = lock_unused(dir)?;
    // Another process may have finished the deletion, and a third have made a new volume here.
    if !is_interrupted(dir) {
        return Err(StoreError::not_a_volume(dir));
    }
    sync(&folder, dir)?;
    remove_data(dir)?;
    // Files of others may have these names.
    if origin_link(dir).is_symlink() {
        remove(&origin_link(dir))?;
    }
    let holds = HoldFolder::of(dir).0;
    if holds.metadata().is_ok_and(|closed| closed.is_file() && closed.len() == 0) {
        remove(&holds)?;
    }
    sync(&folder, dir)?;
    remove(&dir.join(DELETED_FILE))?;
    let above = dir.join("..").canonicalize().map_err(StoreError::io(dir, "resolve"))?;
    // This fails if there are other files, or if a disk is mounted here.
    if fs::remove_dir(dir).is_err() {
        return sync(&folder, dir).map(|()| false);
    }
    // A user may have the right to change a folder without the right to open it.
    if let Ok(parent) = File::open(&above) {
        sync(&parent, &above)?;
    }
    Ok(true)
}

/// Whether a clone may hold the volume. One without layers has no clones, and is deleted on a full disk, too.
fn may_be_held(dir: &Path) -> bool {
    match layers::read_list(dir) {
        Ok(list) => !list.is_empty(),
        Err(_) => HoldFolder::of(dir).0.is_dir(),
    }
}

/// Removes all files of a marked volume but those that lead to its parent.
fn remove_data(dir: &Path) -> Result<(), StoreError> {
    layers::folder::remove_all(dir)?;
    crate::sums::remove(&dir.join(DATA_FILE))?;
    for name in FILES {
        remove(&dir.join(name))?;
        remove(&dir.join(format!("{name}.new")))?;
        remove(&dir.join(format!("{name}{SPARE_SUFFIX}")))?;
    }
    Ok(())
}

impl Store {
    /// Removes the files that releases before 0.9.0 do not know, and would not delete with the volume, except for the
    /// [twins](layers::twin_removal). Later releases make them anew. The caller must hold the exclusive locks.
    pub fn remove_files_of_0_9(&self) -> Result<(), StoreError> {
        let layers = self.dir().join(layers::folder::FOLDER);
        let entries = [self.dir(), &layers].into_iter().flat_map(fs::read_dir).flatten().flatten();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_of_layer = entry.path().starts_with(&layers) && name.ends_with(".flight");
            if is_of_layer || name == "data.flight" || name == crate::last_flush::LAST_FLUSH_FILE {
                remove(&entry.path())?;
            }
        }
        Ok(())
    }
}

/// Frees the path of a deleted volume that has clones, by moving it to its [`kept_folder`]. Returns that.
pub fn keep_for_clones(dir: &Path) -> Result<PathBuf, StoreError> {
    let _locked = lock_unused(dir)?;
    let dir = dir.canonicalize().map_err(StoreError::io(dir, "resolve"))?;
    let kept = kept_folder(&dir, read_superblock(&dir)?.id);
    // An interrupted rename has left this link, by which clones find the volume. The folder takes its place.
    if kept.is_symlink() {
        remove(&kept)?;
    }
    if kept.exists() {
        let taken = io::Error::other(format!("{} has another copy of this volume: delete that first", kept.display()));
        return Err(StoreError::io(&dir, "move")(taken));
    }
    let renamed = durable::rename(&dir, &kept).map_err(StoreError::io(&dir, "move"))?;
    let above = kept.parent().unwrap_or(&kept);
    renamed.sync(&open_folder(above)?).map_err(StoreError::io(above, "sync"))?;
    Ok(kept)
}

/// Where the volume with this id stays for its clones, once it is deleted from `dir`.
pub fn kept_folder(dir: &Path, id: Uuid) -> PathBuf {
    dir.with_file_name(format!(".deleted-{id}"))
}

fn lock_unused(dir: &Path) -> Result<File, StoreError> {
    let folder = open_folder(dir)?;
    if let Some(pid) = user_of(dir) {
        return Err(StoreError::Open { dir: dir.to_owned(), pid });
    }
    lock(&folder, LockMode::Exclusive, dir)?;
    Ok(folder)
}

/// Whether an earlier deletion of the volume in `dir` has not ended.
pub fn is_interrupted(dir: &Path) -> bool {
    dir.join(DELETED_FILE).exists() && !dir.join(SUPERBLOCK_FILE).exists()
}

/// Another process that has the volume open. One on standby has no lock, and a virtual machine may come to it at any time.
pub fn user_of(dir: &Path) -> Option<u32> {
    if let Some(holder) = LockHolder::read(dir).ok().flatten().filter(|holder| holder.is_alive() && !holder.is_self()) {
        return Some(holder.pid());
    }
    let dir = dir.canonicalize().ok()?;
    let has_open = |process: &PathBuf| {
        let descriptors = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
        descriptors.into_iter().any(|descriptor| is_descriptor_of(&descriptor.path(), &dir))
    };
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        Some((pid, process.path()))
    });
    let mut others = processes.filter(|(pid, _)| *pid != std::process::id());
    others.find(|(_, process)| is_sealblk(process) && has_open(process)).map(|(pid, _)| pid)
}

/// Whether a link in `/proc/PID/fd` stands for the folder `dir`. In a container, the same path may name another folder.
fn is_descriptor_of(link: &Path, dir: &Path) -> bool {
    // The path comes first, as a look at any other file could hang.
    if !fs::read_link(link).is_ok_and(|target| target == dir) {
        return false;
    }
    match (fs::metadata(link), fs::metadata(dir)) {
        (Ok(theirs), Ok(ours)) => theirs.dev() == ours.dev() && theirs.ino() == ours.ino(),
        // In doubt, the volume counts as used.
        _ => true,
    }
}

/// A shell may have the folder open as well.
fn is_sealblk(process: &Path) -> bool {
    let program = |process: &Path| fs::read_link(process.join("exe")).ok()?.file_name().map(|name| name.to_owned());
    program(process).is_some_and(|name| name.to_string_lossy().starts_with("sealblk"))
}

fn remove(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(StoreError::io(path, "remove")(error)),
        _ => Ok(()),
    }
}

fn sync(folder: &File, dir: &Path) -> Result<(), StoreError> {
    folder.sync_all().map_err(StoreError::io(dir, "sync"))
}

/// The name of `volume.json` while the volume is being deleted.
const DELETED_FILE: &str = "volume.json.deleted";
/// The other files of a volume: see [`disk_format`](super).
const FILES: [&str; 16] = [
    DATA_FILE,
    DEVICE_FILE,
    super::device_change::LINK_DRAFT,
    CLAIMS_FILE,
    "holder",
    "regions",
    "view.json",
    crate::last_flush::LAST_FLUSH_FILE,
    "writer.sock",
    super::WRAPPED_KEY_FILE,
    crate::recovery_record::RECOVERY_FILE,
    crate::scrub_file::SCRUB_FILE,
    crate::damage_notes::DAMAGE_FILE,
    crate::saved_blocks::SAVED_FILE,
    crate::saved_blocks::OLD_SAVED_FILE,
    SUPERBLOCK_FILE,
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SectorSize, Store, once_free};

    fn created(dir: &Path, device: Option<&Path>) {
        let superblock = Superblock::plain(Uuid::new_v4(), 4096, SectorSize::Bytes512).unwrap();
        drop(Store::create(dir, &superblock, device).unwrap());
    }

    fn delete(dir: &Path) -> Result<bool, StoreError> {
        mark_deleted(dir)?;
        finish_deletion(dir)
    }

    #[test]
    fn new_volume_in_the_folder_of_a_deleted_one_is_not_finished_off() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        created(&dir, None);
        let id = read_superblock(&dir).unwrap().id;
        once_free(|| mark_deleted(&dir));
        let marked = FolderRecord::read(&dir).unwrap();
        assert!(marked.is_marked_deleted && marked.id == id);
        assert!(once_free(|| finish_deletion(&dir)));

        created(&dir, None);
        assert!(finish_deletion(&dir).is_err());
        assert!(dir.join(DATA_FILE).exists() && dir.join(SUPERBLOCK_FILE).exists());
    }

    #[test]
    fn an_interrupted_deletion_is_finished_by_the_next() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        let steps: [fn(&Path); 4] = [
            |_| {},
            |dir| fs::rename(dir.join(SUPERBLOCK_FILE), dir.join(DELETED_FILE)).unwrap(),
            |dir| fs::remove_file(dir.join(DATA_FILE)).unwrap(),
            |dir| fs::write(dir.join("holder"), "1 1\n").unwrap(),
        ];
        for reached in 1..=steps.len() {
            created(&dir, None);
            steps[..reached].iter().for_each(|step| step(&dir));
            assert_eq!(is_interrupted(&dir), reached > 1);
            assert_eq!(Store::open(&dir, LockMode::Inspect).is_ok(), reached == 1, "half a volume opens");
            assert!(once_free(|| delete(&dir)));
            assert!(!dir.exists());
        }
        assert!(matches!(delete(&dir), Err(StoreError::NotAVolume { .. })));
    }

    #[test]
    fn files_of_others_and_devices_are_kept() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, device) = (parent.path().join("disk"), parent.path().join("device"));
        fs::write(&device, [7; 4096]).unwrap();
        created(&dir, Some(&device));
        fs::write(dir.join("key.yaml"), "secret").unwrap();
        assert!(!once_free(|| delete(&dir)));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        assert_eq!(
            (fs::read(dir.join("key.yaml")).unwrap(), fs::read(device).unwrap()),
            (b"secret".into(), vec![7; 4096])
        );
        assert!(matches!(delete(&dir), Err(StoreError::NotAVolume { .. })), "it is no volume any more");
    }

    #[test]
    fn an_open_volume_is_not_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        created(&dir, None);
        let held = once_free(|| Store::open(&dir, LockMode::Shared));
        assert!(matches!(delete(&dir), Err(StoreError::InUse { .. } | StoreError::Open { .. })));
        assert!(dir.join(DATA_FILE).exists() && dir.join(SUPERBLOCK_FILE).exists());
        drop(held);
        assert!(once_free(|| delete(&dir)));
    }
}
