//! Joins sockets, settings files and folders of volumes into one list of disks.
//!
//! A disk is **expected** to be served if a settings file names its socket, or if its admin socket is there: a process
//! that ends in order removes that. Other volumes are merely kept, or are copies of a disk that another node serves.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::metrics::{Answer, Disk, DiskName, path_label};
use crate::stored_volume::StoredVolume;
use admin::volume_status::{StatusSource, VolumeStatus};
use manager::installed::DiskFile;

/// How the process of each socket named its disk when it answered last.
pub type Remembered = BTreeMap<PathBuf, DiskName>;

/// Lists the disks of a host. `answers` contains one answer for each socket. No name occurs twice, as Prometheus
/// refuses two values for one series.
pub fn of(
    answers: BTreeMap<PathBuf, Answer<VolumeStatus>>,
    files: &[DiskFile],
    stored: &[&StoredVolume],
    remembered: &mut Remembered,
) -> Vec<Disk> {
    remembered.retain(|socket, _| answers.contains_key(socket));
    let mut disks = Vec::new();
    for (socket, answer) in answers {
        if let Answer::Status(status) = &answer {
            remembered.insert(socket.clone(), DiskName::of(&status.device));
        }
        let file = files.iter().find(|file| file.socket.as_ref() == Some(&socket));
        let name = match (remembered.get(&socket), file) {
            (Some(name), _) => name.clone(),
            (None, Some(file)) => name_by_file(file, stored),
            (None, None) => DiskName { volume: String::new(), name: path_label(&socket), pvc: None },
        };
        disks.push(Disk { name, is_expected: true, socket: Some(socket), answer });
    }
    let mut listed: BTreeSet<_> = disks.iter().flat_map(|disk| folders_of(&disk.name, stored)).collect();
    let kept = stored.iter().filter(|volume| listed.insert(volume.inode));
    disks.extend(kept.map(|volume| Disk {
        name: name_of(volume),
        is_expected: false,
        socket: None,
        answer: Answer::NoProcess,
    }));
    disks.sort_by(|one, other| one.name.cmp(&other.name).then(rank(other).cmp(&rank(one))));
    disks.dedup_by(|one, other| one.name == other.name);
    disks
}

/// Names a disk whose process does not answer, by its settings file and its folder.
fn name_by_file(file: &DiskFile, stored: &[&StoredVolume]) -> DiskName {
    // A backup has the id of its original, and must not lend that its name.
    let is_named = |volume: &&&StoredVolume| file.id == Some(volume.id) && volume.dir.ends_with(volume.id.to_string());
    let own = stored.iter().find(|volume| file.folder().as_ref() == Some(&volume.dir));
    match own.or_else(|| stored.iter().find(is_named)) {
        Some(volume) if file.is_read_only => {
            return DiskName { name: volume.dir.display().to_string(), ..name_of(volume) };
        }
        Some(volume) => return name_of(volume),
        None => {}
    }
    let id = file.id.map(|id| id.to_string());
    let name = file.dir.as_ref().map(|dir| dir.display().to_string()).or(id.clone());
    DiskName { volume: id.unwrap_or_default(), name: name.unwrap_or_else(|| file.name.clone()), pvc: None }
}

fn name_of(volume: &StoredVolume) -> DiskName {
    DiskName { volume: volume.id.to_string(), name: volume.name.clone(), pvc: None }
}

/// The inodes of the folders that contain a disk's volume. The backup of a folder has the same id, so if the disk's
/// name is a folder, only that folder counts.
fn folders_of(disk: &DiskName, stored: &[&StoredVolume]) -> Vec<(u64, u64)> {
    let id = disk.volume.parse().ok();
    let with_id = || stored.iter().filter(|volume| Some(volume.id) == id);
    match with_id().find(|volume| volume.dir == Path::new(&disk.name)) {
        Some(volume) => vec![volume.inode],
        None => with_id().map(|volume| volume.inode).collect(),
    }
}

/// Of several processes for one disk, as during a migration on one host, the one with the highest rank is reported.
fn rank(disk: &Disk) -> u8 {
    match &disk.answer {
        Answer::Status(status) if matches!(&status.copies, Some(copies) if copies.source == StatusSource::Writer) => 5,
        Answer::Status(status) if status.device.activity.queues > 0 => 4,
        // The process that does not answer may be the one that a guest waits for.
        Answer::Unknown(_) => 3,
        Answer::Status(_) => 2,
        Answer::NoProcess => disk.is_expected.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// With one name they would be one series, and the disk that is served would hide the other.
    #[test]
    fn disk_and_read_only_backup_of_its_copy_have_different_names() {
        let (id, folder) = (uuid::Uuid::from_u128(1), tempfile::tempdir().unwrap());
        let file = |text: &str| {
            fs::write(folder.path().join("disk.yaml"), text).unwrap();
            DiskFile::read(&folder.path().join("disk.yaml")).unwrap()
        };
        let (live, monday) = (file(&format!("id: {id}")), file("dir: /srv/mon\nread-only: true"));
        let stored = |dir: &str, name: &str| {
            let (dir, name) = (dir.into(), name.to_owned());
            StoredVolume {
                id,
                dir,
                inode: (0, 0),
                name,
                size_bytes: 512,
                is_encrypted: true,
                key_check: None,
                changed_s: 0,
                snapshots: Default::default(),
                is_copy: false,
                last_writer: None,
                needed_image: None,
            }
        };
        let copy = stored(&format!("/var/lib/sealblk/{id}"), "vm-7");
        // The backup may be older than the name.
        for backup in [stored("/srv/mon", "/srv/mon"), stored("/srv/mon", "vm-7")] {
            assert_eq!([&live, &monday].map(|file| name_by_file(file, &[&backup, &copy]).name), ["vm-7", "/srv/mon"]);
        }
    }
}
