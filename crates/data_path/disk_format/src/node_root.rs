//! The root of a node: the folder in which a replica keeps its copies, and below which further drives are mounted.
//!
//! | path | what it is |
//! | --- | --- |
//! | `VOLUME` | the copy of a volume, or a link to `_drives/.ids/DRIVE/VOLUME` |
//! | `_drives/CLASS/NAME` | the mount point of a drive, with a folder `VOLUME` for each of its copies |
//! | `_drives/.ids/DRIVE` | a link to the drive's mount point |
//! | `_drives/.states` | the drives that are drained or removed |
//! | `_drives/.displaced` | the copies that have come to the root from a drive |
//! | `.former-VOLUME-TAG` | a [`FormerCopy`], in the root or on a drive |
//!
//! While a drive hangs or is away, its link is **barred**: it leads through `.barred`, a link to itself. Every process
//! then fails at once where it would hang, and with another error than for a file that does not exist.
//!
//! Only the replica changes links. Nothing here touches a drive unless it says so.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{StoreError, with_node_reserve};
use model::{DriveId, DriveName, FormerCopy};
use process::durable::{self, sync_folder};

/// The name of the folder below which drives are mounted. No disk can have this name.
pub const DRIVES: &str = "_drives";

/// The path of this node's copy of a volume, on whichever drive the copy is.
pub fn copy_dir(root: &Path, volume: Uuid) -> PathBuf {
    root.join(volume.hyphenated().to_string())
}

/// Parses the name of a copy's folder, which is the volume's id in its canonical form.
pub fn volume_of(name: &str) -> Option<Uuid> {
    Uuid::try_parse(name).ok().filter(|volume| volume.hyphenated().to_string() == name)
}

/// The drive to which the [`copy_dir`] `dir` leads. Whatever is not one of the replica's links belongs to the root.
pub fn drive_of(dir: &Path) -> DriveId {
    let linked = || {
        let target = dir.read_link().ok()?;
        let (drive, volume) = target.strip_prefix(IDS).ok()?.to_str()?.split_once('/')?;
        if dir.ends_with(volume) { volume_of(drive) } else { None }
    };
    linked().map_or(DriveId::ROOT, DriveId)
}

/// The [`copy_dir`] that stands for a copy on a drive. Any other path stays as it is.
pub fn in_root(dir: &Path) -> PathBuf {
    let drives = dir.ancestors().nth(3).filter(|drives| drives.ends_with(DRIVES));
    let volume = dir.file_name().and_then(|name| volume_of(name.to_str()?));
    match (drives.and_then(Path::parent), volume) {
        (Some(root), Some(volume)) => copy_dir(root, volume),
        _ => dir.to_owned(),
    }
}

/// The path of the present copy on its drive. A process that changes a copy uses this path, so that nothing which a hung
/// drive has delayed can reach a copy that was made anew meanwhile.
pub fn on_drive(dir: &Path) -> Result<PathBuf, StoreError> {
    // A path that ends with a slash would lead through the link.
    let dir = in_root(dir.components().as_path());
    let id = drive_of(&dir);
    if id.is_root() {
        return Ok(dir);
    }
    let (Some(root), Some(name)) = (dir.parent(), dir.file_name()) else { return Ok(dir) };
    match KnownDrive::read(root, id) {
        Some(drive) if drive.is_barred => Err(StoreError::DriveAway { dir, drive: drive.name }),
        Some(drive) => Ok(drive_dir(root, &drive.name).join(name)),
        None => Err(StoreError::io(&dir, "find the drive of")(io::ErrorKind::NotFound.into())),
    }
}

/// The folder in which a drive has its copies.
pub fn drive_dir(root: &Path, name: &DriveName) -> PathBuf {
    match name {
        DriveName::Root => root.to_owned(),
        DriveName::Mounted { .. } => root.join(DRIVES).join(name.to_string()),
    }
}

/// The drive of each of the node's copies.
pub fn drives_of_copies(root: &Path) -> io::Result<BTreeMap<Uuid, DriveId>> {
    let mut drives = BTreeMap::new();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let Some(volume) = entry.file_name().to_str().and_then(volume_of) else { continue };
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        drives.insert(volume, if is_folder { DriveId::ROOT } else { drive_of(&entry.path()) });
    }
    Ok(drives)
}

/// A drive that the node has seen, as its link describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDrive {
    pub id: DriveId,
    pub name: DriveName,
    pub is_barred: bool,
}

impl KnownDrive {
    /// All drives that the node has seen and not forgotten, without the root.
    pub fn all(root: &Path) -> Vec<KnownDrive> {
        let entries = fs::read_dir(root.join(IDS)).into_iter().flatten().flatten();
        let ids = entries.filter_map(|entry| volume_of(entry.file_name().to_str()?));
        ids.filter_map(|id| KnownDrive::read(root, DriveId(id))).collect()
    }

    pub fn read(root: &Path, id: DriveId) -> Option<KnownDrive> {
        let target = drive_link(root, id).read_link().ok()?;
        let (first, name) = target.to_str()?.split_once('/')?;
        Some(KnownDrive { id, name: name.parse().ok()?, is_barred: first != ".." })
    }
}

/// The link that leads to a drive.
pub fn drive_link(root: &Path, id: DriveId) -> PathBuf {
    root.join(IDS).join(id.0.to_string())
}

/// One of the two kinds of links that a replica makes. Neither can lead out of the root.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RootLink {
    Copy { volume: Uuid, drive: DriveId },
    Drive(KnownDrive),
}

impl RootLink {
    /// Makes or replaces the link, atomically and durably. One thread at a time may do that.
    pub fn make(&self, root: &Path) -> io::Result<()> {
        let (link, target) = match self {
            RootLink::Copy { volume, drive } => (copy_dir(root, *volume), format!("{IDS}/{}/{volume}", drive.0)),
            RootLink::Drive(KnownDrive { id, name, is_barred }) => {
                fs::create_dir_all(root.join(IDS))?;
                sync_folder(&root.join(DRIVES))?;
                let dead_end = root.join(IDS).join(BARRED);
                if !dead_end.is_symlink() {
                    with_node_reserve(root, || symlink(BARRED, &dead_end))?;
                }
                let first = if *is_barred { BARRED } else { ".." };
                (drive_link(root, *id), format!("{first}/{name}"))
            }
        };
        let draft = link.with_file_name(".link.new");
        let renamed = with_node_reserve(root, || {
            // Only a crash leaves a draft.
            let _ = fs::remove_file(&draft);
            symlink(&target, &draft)?;
            durable::rename(&draft, &link)
        })?;
        renamed.sync(&File::open(link.with_file_name("."))?)
    }
}

/// The name of the folder of a former copy.
pub fn former_name(former: FormerCopy) -> String {
    format!("{FORMER_PREFIX}{}-{}", former.volume, former.tag)
}

/// Whether a folder has the name of a former copy.
pub fn is_former(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(FORMER_PREFIX))
}

/// The path of a former copy.
pub fn former_dir(root: &Path, former: FormerCopy) -> PathBuf {
    let drive = if former.drive.is_root() { root.to_owned() } else { drive_link(root, former.drive) };
    drive.join(former_name(former))
}

/// Lists the former copies in the folder `dir` of a drive, which this reads.
pub fn former_copies_in(dir: &Path, drive: DriveId) -> io::Result<Vec<FormerCopy>> {
    let parse = |name: &str| {
        let (volume, tag) = name.strip_prefix(FORMER_PREFIX)?.rsplit_once('-')?;
        Some(FormerCopy { volume: volume_of(volume)?, drive, tag: tag.parse().ok()? })
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        found.extend(entry?.file_name().to_str().and_then(parse));
    }
    Ok(found)
}

const IDS: &str = "_drives/.ids";
/// A link to nothing but itself. realpath(1) never ends on a loop whose path grows with each turn.
const BARRED: &str = ".barred";
const FORMER_PREFIX: &str = ".former-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_reached_through_its_drive_unless_that_is_barred() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let volume = Uuid::new_v4();
        let drive = KnownDrive { id: DriveId(Uuid::new_v4()), name: "hdd/a".parse().unwrap(), is_barred: false };
        let real = copy_dir(&drive_dir(root, &drive.name), volume);
        fs::create_dir_all(&real).unwrap();
        RootLink::Drive(drive.clone()).make(root).unwrap();
        RootLink::Copy { volume, drive: drive.id }.make(root).unwrap();
        let dir = copy_dir(root, volume);
        assert!(dir.is_dir());
        assert_eq!(on_drive(&dir.join("")).unwrap(), real);
        assert_eq!(in_root(&real), dir);

        let barred = KnownDrive { is_barred: true, ..drive };
        RootLink::Drive(barred.clone()).make(root).unwrap();
        assert_eq!(dir.metadata().unwrap_err().raw_os_error(), Some(libc::ELOOP));
        assert!(matches!(on_drive(&dir), Err(StoreError::DriveAway { .. })));
        assert_eq!(drives_of_copies(root).unwrap()[&volume], barred.id);
        assert_eq!(KnownDrive::all(root), [barred]);
    }

    #[test]
    fn link_that_a_user_has_made_belongs_to_the_root() {
        let root = tempfile::tempdir().unwrap();
        let dir = copy_dir(root.path(), Uuid::new_v4());
        symlink("/mnt/elsewhere", &dir).unwrap();
        assert_eq!(drive_of(&dir), DriveId::ROOT);
        assert_eq!(on_drive(&dir).unwrap(), dir);
    }
}
