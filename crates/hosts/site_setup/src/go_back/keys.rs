//! What an earlier release does not know of wrapping keys, of locked keys, and of new keys for disks in use.

use std::path::Path;

use super::{GoBackError, Obstacle, Release, Remedy};
use host_disks::lock::{self, LockState};
use host_disks::{Host, rekey, wrapping};
use manager::installed::{DISKS, DiskFile, disk_files};
use manager::{Handle, ManagerError};
use model::DiskName;
use process::durable::remove_durably;
use volume::Volume;

pub fn obstacle(host: &Host, release: Release) -> Option<Obstacle> {
    let root = &host.root;
    if release < SINCE && lock::state(root) != LockState::Plain {
        return Some(Obstacle {
            subject: root.settings().display().to_string(),
            what: format!("{release} cannot open locked keys"),
            remedy: Remedy::ByHand("run `sealblk key unlock --for-good`".to_owned()),
        });
    }
    let ring = wrapping::ring(host).ok()??;
    (release < SINCE && !ring.earlier.is_empty()).then(|| Obstacle {
        subject: ring.file.display().to_string(),
        what: format!("{release} cannot finish the rotation of the wrapping key"),
        remedy: Remedy::ByHand("run `sealblk key rotate`".to_owned()),
    })
}

/// The disks whose change of key the release could not finish.
pub fn unfinished_switches(host: &Host, release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    if release >= SINCE {
        return Ok(obstacles);
    }
    for file in disk_files(Path::new(DISKS))? {
        if let Some(Ok(name)) = file.file_stem().map(|stem| stem.to_string_lossy().parse::<DiskName>())
            && rekey::has_unfinished_switch(host, &name)
        {
            obstacles.push(Obstacle {
                subject: format!("disk {name}"),
                what: format!("{release} cannot finish a change of key that began while the disk was in use"),
                remedy: Remedy::ByHand(format!("run `sealblk disk rekey {name}`")),
            });
        }
    }
    Ok(obstacles)
}

/// Removes the wrapped keys from the folders of disks, as the release would leave them behind when it deletes a disk. The next
/// upgrade makes them anew.
pub fn remove_wrapped_keys(host: &Host, release: Release) -> Result<(), GoBackError> {
    if release >= SINCE {
        return Ok(());
    }
    for disk in disk_files(Path::new(DISKS))?.iter().filter_map(|file| DiskFile::read_absolute(file).ok()) {
        let Some(dir) = disk.folder() else { continue };
        let path = dir.join(disk_format::WRAPPED_KEY_FILE);
        if path.exists() && disk.key_file().is_some_and(|file| file.is_file()) && check_key(host, disk, &dir).is_ok() {
            remove_durably(&path).map_err(|source| GoBackError::Open { path, source })?;
        }
    }
    Ok(())
}

/// Fails unless the key file of a disk opens its folder.
fn check_key(host: &Host, disk: DiskFile, dir: &Path) -> Result<(), ManagerError> {
    let volume = Handle::of_disk(disk, host.options.clone())?;
    Volume::elsewhere(disk_format::read_superblock(dir)?, volume.key()?)?;
    Ok(())
}

const SINCE: Release = Release::minor(9);
