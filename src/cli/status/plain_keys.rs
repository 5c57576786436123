//! The remark for keys that lie unencrypted on a drive.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::findings::Findings;

/// Makes one remark if any of these key files is on a drive that sealblk does not see encrypted.
pub fn remark(mut files: impl Iterator<Item = PathBuf>, findings: &mut Findings) {
    if let Some(file) = files.find(|file| is_exposed(file)) {
        let dir = file.parent().unwrap_or(&file).display();
        let description = "has unencrypted keys, so a thief of its drive can read the disks";
        findings.remark(dir, description, "encrypt that drive, for example with LUKS");
    }
}

fn is_exposed(file: &Path) -> bool {
    let Ok(status) = file.metadata() else { return false };
    let is_in_memory = rustix::fs::statfs(file).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u32)));
    let number = format!("{}:{}", rustix::fs::major(status.dev()), rustix::fs::minor(status.dev()));
    status.is_file() && !is_in_memory && !is_encrypted(&Path::new("/sys/dev/block").join(number))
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
