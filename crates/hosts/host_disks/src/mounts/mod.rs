//! The mounts of a host's mapped disks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`guard`] | keeps files off the host's own drive while a disk is not mounted |
//! | [`late`] | mounts a disk that has come too late for the boot |
//! | [`shutdown`] | finds the moment at which a host that shuts down can take its disks from their users |

pub mod guard;
pub mod late;
pub mod shutdown;

use std::io;
use std::path::PathBuf;

use crate::Root;
use block_device::fstab::{self, Entry};

/// A mount of a mapped disk that `/etc/fstab` describes.
#[derive(Debug, PartialEq, Eq)]
struct WantedMount {
    disk: String,
    dir: PathBuf,
    kind: MountKind,
}

/// How a mount comes about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MountKind {
    AtBoot,
    /// The line has the option `noauto`.
    OnRequest,
    /// The line binds a part of the disk's file system to a second place.
    Bind,
}

/// The folders at which `/etc/fstab` mounts a disk at each boot. Such a mount maps the disk, too.
pub fn mounted_at_boot(root: &Root, disk: &str) -> io::Result<Vec<PathBuf>> {
    let mounts = wanted(root)?.into_iter().filter(|mount| mount.disk == disk && mount.kind == MountKind::AtBoot);
    Ok(mounts.map(|mount| mount.dir).collect())
}

/// Reads the wanted mounts of all mapped disks.
fn wanted(root: &Root) -> io::Result<Vec<WantedMount>> {
    match std::fs::read(root.fstab()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        table => Ok(wanted_in(root, &fstab::parse(&table?))),
    }
}

fn wanted_in(root: &Root, entries: &[Entry]) -> Vec<WantedMount> {
    let is_bind = |entry: &&Entry| entry.has_option("bind") || entry.has_option("rbind");
    let of_devices = entries.iter().filter(|entry| !is_bind(entry));
    let mut mounts: Vec<WantedMount> = of_devices.filter_map(|entry| WantedMount::of(root, entry)).collect();
    for entry in entries.iter().filter(is_bind) {
        let source = mounts.iter().find(|mount| entry.source.starts_with(&mount.dir));
        let Some(disk) = source.map(|mount| mount.disk.as_str()).or_else(|| disk_of_options(entry)) else { continue };
        mounts.push(WantedMount { disk: disk.to_owned(), dir: entry.dir.clone(), kind: MountKind::Bind });
    }
    mounts
}

impl WantedMount {
    fn of(root: &Root, entry: &Entry) -> Option<WantedMount> {
        let is_on_request = entry.has_option("noauto") && !entry.has_option("x-systemd.automount");
        let kind = if is_on_request { MountKind::OnRequest } else { MountKind::AtBoot };
        let disk = disk_of_source(root, entry).or_else(|| disk_of_options(entry))?.to_owned();
        Some(WantedMount { disk, dir: entry.dir.clone(), kind })
    }
}

fn disk_of_source<'a>(root: &Root, entry: &'a Entry) -> Option<&'a str> {
    let name = entry.source.file_stem()?.to_str()?;
    if root.device_link(name) == entry.source { Some(name) } else { None }
}

/// The disk of a line that names a partition or a label.
fn disk_of_options(entry: &Entry) -> Option<&str> {
    let unit = entry.options.iter().find_map(|option| option.strip_prefix("x-systemd.requires=sealblk-map@"))?;
    Some(unit.strip_suffix(".service").unwrap_or(unit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_mapped_disks_are_found_by_their_device_or_their_service() {
        let table = "\
            /dev/sda1 / ext4 defaults\n\
            /run/sealblk/a.b.device /srv/a ext4 _netdev\n\
            LABEL=b /srv/b xfs _netdev,x-systemd.requires=sealblk-map@b.service\n\
            /srv/a/www /var/www none bind\n\
            /srv/ab /var/other none bind\n\
            /run/sealblk/c.device /mnt ext4 noauto\n";
        let found = wanted_in(&Root::new("/"), &fstab::parse(table.as_bytes()));
        let expected = [
            ("a.b", "/srv/a", MountKind::AtBoot),
            ("b", "/srv/b", MountKind::AtBoot),
            ("c", "/mnt", MountKind::OnRequest),
            ("a.b", "/var/www", MountKind::Bind),
        ];
        assert_eq!(
            found,
            expected.map(|(disk, dir, kind)| WantedMount { disk: disk.to_owned(), dir: dir.into(), kind })
        );
    }
}
