//! Whether the thief of a drive could read a file.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use block_device::fstab;

/// Whether a file or a directory is on a drive that sealblk does not see encrypted.
pub fn is_exposed(path: &Path) -> bool {
    let Ok(status) = path.metadata() else { return false };
    let is_in_memory = rustix::fs::statfs(path).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u32)));
    let is_stored = status.is_file() || status.is_dir();
    is_stored && !is_in_memory && !is_encrypted(&in_sysfs(status.dev()))
}

/// Whether two directories are on one file system, or on partitions or logical volumes of one drive.
pub fn share_a_drive(one: &Path, other: &Path) -> bool {
    let (Ok(of_one), Ok(of_other)) = (one.metadata(), other.metadata()) else { return false };
    of_one.dev() == of_other.dev() || !drives_under(one).is_disjoint(&drives_under(other))
}

/// The directories in sysfs of the whole drives on which a directory lies.
fn drives_under(dir: &Path) -> BTreeSet<PathBuf> {
    let Ok(status) = dir.metadata() else { return BTreeSet::new() };
    // Btrfs gives each subvolume a number that no block device has.
    let device = if rustix::fs::major(status.dev()) == 0 { mounted_device(dir) } else { Some(status.dev()) };
    device.map(|device| drives_below(&in_sysfs(device))).unwrap_or_default()
}

fn mounted_device(dir: &Path) -> Option<u64> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fstab::parse(&fs::read("/proc/self/mounts").ok()?);
    let nearest =
        mounts.iter().filter(|mount| dir.starts_with(&mount.dir)).max_by_key(|mount| mount.dir.as_os_str().len())?;
    let source = nearest.source.metadata().ok()?;
    source.file_type().is_block_device().then(|| source.rdev())
}

fn drives_below(device: &Path) -> BTreeSet<PathBuf> {
    let Ok(device) = device.canonicalize() else { return BTreeSet::new() };
    if device.join("partition").exists() {
        return drives_below(&device.join(".."));
    }
    let lower = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
    let drives: BTreeSet<PathBuf> = lower.flat_map(|lower| drives_below(&lower.path())).collect();
    if drives.is_empty() { BTreeSet::from([device]) } else { drives }
}

fn in_sysfs(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)).into()
}

/// Whether the block device with this directory in sysfs is one of dm-crypt, or lies only on such devices.
fn is_encrypted(device: &Path) -> bool {
    if fs::read_to_string(device.join("dm/uuid"))
        .is_ok_and(|uuid| uuid.starts_with("CRYPT-LUKS") || uuid.starts_with("CRYPT-PLAIN"))
    {
        return true;
    }
    let mut below = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten().peekable();
    below.peek().is_some() && below.all(|lower| is_encrypted(&lower.path()))
}

/// The magic numbers of tmpfs and ramfs.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_and_their_logical_volumes_lie_on_their_drive() {
        let sysfs = tempfile::tempdir().unwrap();
        let path = |name: &str| sysfs.path().canonicalize().unwrap().join(name);
        for partition in ["sda/sda1", "sda/sda2", "sdb/sdb1"] {
            fs::create_dir_all(path(partition)).unwrap();
            fs::write(path(partition).join("partition"), "1").unwrap();
        }
        fs::create_dir_all(path("dm-0/slaves")).unwrap();
        std::os::unix::fs::symlink(path("sda/sda2"), path("dm-0/slaves/sda2")).unwrap();
        assert_eq!(drives_below(&path("dm-0")), [path("sda")].into());
        assert_eq!(drives_below(&path("sda/sda1")), [path("sda")].into());
        assert_eq!(drives_below(&path("sdb/sdb1")), [path("sdb")].into());
    }

    #[test]
    fn logical_volume_is_encrypted_only_if_all_devices_below_it_are() {
        let device = tempfile::tempdir().unwrap();
        let add = |name: &str, uuid: &str| {
            let dir = device.path().join(name).join("dm");
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("uuid"), uuid).unwrap();
        };
        add(".", "LVM-a");
        assert!(!is_encrypted(device.path()));
        add("slaves/dm-0", "CRYPT-LUKS2-b");
        assert!(is_encrypted(device.path()));
        add("slaves/dm-1", "CRYPT-INTEGRITY-c");
        assert!(!is_encrypted(device.path()));
    }
}
