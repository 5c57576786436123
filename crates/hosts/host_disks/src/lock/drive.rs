//! Whether the thief of a drive could read a file.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, absolute};

use super::LockError;
use crate::Root;

/// Whether a file or a directory is on a drive that sealblk does not see encrypted.
pub fn is_exposed(path: &Path) -> bool {
    let Ok(status) = path.metadata() else { return false };
    let is_in_memory = rustix::fs::statfs(path).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u32)));
    let number = format!("{}:{}", rustix::fs::major(status.dev()), rustix::fs::minor(status.dev()));
    let is_stored = status.is_file() || status.is_dir();
    is_stored && !is_in_memory && !is_encrypted(&Path::new("/sys/dev/block").join(number))
}

/// Fails if a new file with a plain key would be on an exposed file system with the host's keys or volumes. A pipe is not.
pub fn check_is_elsewhere(root: &Root, file: &Path) -> Result<(), LockError> {
    let file = match file.metadata() {
        Ok(status) if !status.is_file() => return Ok(()),
        Ok(_) => file.canonicalize(),
        Err(_) => absolute(file),
    };
    let Ok(file) = file else { return Ok(()) };
    let dir = file.parent().unwrap_or(&file);
    let device = |dir: &Path| dir.metadata().ok().map(|status| status.dev());
    let own = [root.settings(), root.volumes(), root.replica_root()];
    if is_exposed(dir) && own.iter().any(|own| device(own) == device(dir)) {
        return Err(LockError::OnOwnDrive(file));
    }
    Ok(())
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
