//! Notices that the drive of a target is not mounted.
//!
//! A bare mount point looks like a new target, and a backup to it would land on the drive of the guests. Three things show
//! that a drive belongs there: a line in `/etc/fstab`, the [name](backup::snapshot_name) of the last backup's snapshot, and
//! the note that the backup of a user's snapshot leaves.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{env, fs};

use sha2::{Digest, Sha256};

use super::source;
use crate::{Handle, ManagerError};
use backup::{Archive, BackupError, Target, TargetPlace, snapshot_name};
use model::{Snapshot, SnapshotName};
use process::mount_table::is_mount_point;

/// Fails if a target is a directory on a drive that is not mounted now.
pub fn check_mounted(volume: &Handle, target: &Target) -> Result<(), ManagerError> {
    let TargetPlace::Directory(dir) = target.place() else { return Ok(()) };
    let bare: Vec<&Path> = dir.ancestors().take_while(|ancestor| !is_mount_point(ancestor)).collect();
    let is_bare = |mount_point: &Path| mount_point != Path::new("/") && bare.contains(&mount_point);
    if let Some(note) = note_path(volume, dir)?
        && let Ok(mount_point) = fs::read_link(&note)
        && is_bare(&mount_point)
        && Archive::new(target, volume.id()?).backups()?.finished.is_empty()
    {
        let evidence = format!("{OF_LAST_BACKUP} remove {}", note.display());
        return Err(ManagerError::Unmounted { mount_point, evidence });
    }
    if let Some(mount_point) = unmounted_in_fstab().find(|listed| is_bare(listed)) {
        let evidence = format!("mount the drive that {FSTAB} names, or remove its line there");
        return Err(ManagerError::Unmounted { mount_point, evidence });
    }
    for snapshot in source::present(volume)?.snapshots {
        let mount_point = match snapshot_name::mount_point_in(&snapshot.name, target.place()) {
            Some(mount_point) => mount_point,
            // Release 0.7.0 has recorded no mount point.
            None if snapshot_name::is_of_target(&snapshot.name, target.place()) && was_covered(dir, &snapshot) => dir,
            None => continue,
        };
        if is_bare(mount_point) && !has_backup_of(Archive::new(target, volume.id()?), &snapshot.name)? {
            let evidence = format!("{OF_LAST_BACKUP} delete the snapshot {} of {volume}", snapshot.name);
            return Err(ManagerError::Unmounted { mount_point: mount_point.to_owned(), evidence });
        }
    }
    Ok(())
}

/// Notes the mount point of a target for this user, after a backup that has no snapshot of its own.
pub(super) fn note_mount_point(volume: &Handle, target: &Target) -> Result<(), ManagerError> {
    let TargetPlace::Directory(dir) = target.place() else { return Ok(()) };
    let Some(note) = note_path(volume, dir)? else { return Ok(()) };
    let _ = fs::remove_file(&note);
    let Some(mount_point) = mount_point_of(target.place()).filter(|&found| found != Path::new("/")) else {
        return Ok(());
    };
    let noted = note.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| symlink(mount_point, &note));
    noted.map_err(|source| ManagerError::Open { path: note, source })
}

/// Where the note for a volume and a target is: a link to the mount point. `None` for a user without a home.
fn note_path(volume: &Handle, dir: &Path) -> Result<Option<PathBuf>, ManagerError> {
    let in_home = || Some(env::home_dir()?.join(".local/state"));
    let Some(state) = env::var_os("XDG_STATE_HOME").map(PathBuf::from).or_else(in_home) else { return Ok(None) };
    let tag: String =
        Sha256::digest(dir.as_os_str().as_bytes())[..4].iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(Some(state.join(format!("sealblk/mount-points/{}-{tag}", volume.id()?))))
}

/// The mount points in `/etc/fstab`, without links. Those in use are left out, because a dead server would not answer.
fn unmounted_in_fstab() -> impl Iterator<Item = PathBuf> {
    let read = |file| mount_points_in(&fs::read(file).unwrap_or_default()).collect::<Vec<PathBuf>>();
    let mounted = read("/proc/self/mounts");
    let unmounted = read(FSTAB).into_iter().filter(move |listed| listed.is_absolute() && !mounted.contains(listed));
    unmounted.filter_map(|listed| listed.canonicalize().ok())
}

/// The mount point of a target's drive. `None` for a bucket.
pub(super) fn mount_point_of(target: &TargetPlace) -> Option<&Path> {
    let TargetPlace::Directory(dir) = target else { return None };
    Some(dir.ancestors().find(|ancestor| is_mount_point(ancestor)).unwrap_or(Path::new("/")))
}

/// Whether a directory has been empty since before a backup went to its path. A drive was mounted on it then.
fn was_covered(dir: &Path, snapshot: &Snapshot) -> bool {
    let is_empty = fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    is_empty && dir.metadata().is_ok_and(|status| status.ctime().unsigned_abs() <= snapshot.taken_s)
}

/// Whether an archive has the backup of a snapshot. Its drive's content has been moved then.
fn has_backup_of(archive: Archive<'_>, snapshot: &SnapshotName) -> Result<bool, BackupError> {
    for manifest in archive.usable_manifests(&archive.backups()?) {
        if manifest?.snapshot.name == *snapshot {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The second field of each line of a file like `/etc/fstab`.
fn mount_points_in(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table.split(|&byte| byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        fields.next().filter(|device| !device.starts_with(b"#"))?;
        Some(unescape(fields.next()?))
    })
}

/// Decodes the octal escapes of fstab(5), such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut path = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).and_then(|digits| str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) if first == b'\\' => {
                path.push(byte);
                field = &rest[3..];
            }
            _ => {
                path.push(first);
                field = rest;
            }
        }
    }
    OsString::from_vec(path).into()
}

const OF_LAST_BACKUP: &str = "mount the drive of the last backup. If no drive is to be there any more,";
const FSTAB: &str = "/etc/fstab";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_from_fstab() {
        let table = b"# a /mnt/old ext4\r\n\n  nas:/b\t/mnt/my\\040backups/ nfs nofail 0 0\r\nbroken\nUUID=1 /a100 xfs";
        assert_eq!(mount_points_in(table).collect::<Vec<_>>(), [Path::new("/mnt/my backups"), Path::new("/a100")]);
    }
}
