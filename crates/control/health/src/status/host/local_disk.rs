//! A disk of this host, with its settings, its directory and the answer of its process.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::limits::SCRUB_EVERY_S;
use crate::metrics::{Answer, Disk};
use crate::status::disks::data::Scrubs;
use crate::status::host_report::Role;
use crate::stored_volume::StoredVolume;
use crate::survey::Look;
use admin::integrity::NoChecksums;
use admin::volume_status::{StatusSource, VolumeStatus};
use manager::catalog::FolderCatalog;
use manager::installed::DiskFile;
use manager::operations::backup::is_restore_draft;
use manager::words::shell_word;
use manager::{settings, times};

/// A disk that this host serves, should serve, or keeps in a directory.
pub struct LocalDisk<'a> {
    pub seen: &'a Disk,
    pub volume: Option<Uuid>,
    /// `None` for a process that was started by hand, and for a directory that is only kept.
    pub file: Option<&'a DiskFile>,
    /// The disk's directory, or this node's copy.
    pub stored: Option<StoredVolume>,
    pub is_replicated: bool,
    pub is_read_only: bool,
}

impl<'a> LocalDisk<'a> {
    /// Lists the disks of a host. The copies that it keeps for other hosts are left to the site.
    pub fn all(look: &'a Look) -> Vec<LocalDisk<'a>> {
        let mut files: HashMap<&PathBuf, &DiskFile> =
            look.files.iter().filter_map(|file| Some((file.socket.as_ref()?, file))).collect();
        let by_socket: Vec<_> = look.host.disks.iter().map(|seen| files.remove(seen.socket.as_ref()?)).collect();
        let mut disks = Vec::new();
        for (seen, file) in look.host.disks.iter().zip(by_socket) {
            // A process with another socket may stand in for the service.
            let file = file.or_else(|| files.values().copied().find(|file| seen.is_expected && is_of(file, seen)));
            let disk = LocalDisk::of(seen, file, look);
            let is_whole = |dir: &Path| !disk_format::is_interrupted(dir) && !is_restore_draft(dir);
            if seen.is_expected || disk.stored.as_ref().is_some_and(|stored| !stored.is_copy && is_whole(&stored.dir)) {
                disks.push(disk);
            }
        }
        disks
    }

    fn of(seen: &'a Disk, file: Option<&'a DiskFile>, look: &Look) -> LocalDisk<'a> {
        let volume = seen.name.volume.parse().ok();
        let status = seen.answer.status();
        let is_replicated = match status {
            Some(status) => status.copies.is_some(),
            None => file.is_some_and(DiskFile::is_replicated),
        };
        let dir = file.and_then(DiskFile::folder).unwrap_or_else(|| seen.name.name.clone().into());
        let mut stored = look.volumes.iter().find(|stored| Some(stored.id) == volume && stored.dir == dir).cloned();
        if stored.is_none() && status.is_some() && !is_replicated && !look.is_late() {
            stored = StoredVolume::read(&dir).ok().filter(|stored| Some(stored.id) == volume);
        }
        let is_read_only = match (file, &stored) {
            (Some(file), _) => file.is_read_only,
            (None, _) if is_replicated => false,
            (None, Some(stored)) => stored.is_copy,
            (None, None) => status.is_some_and(|status| status.integrity.is_none()),
        };
        LocalDisk { seen, volume, file, stored, is_replicated, is_read_only }
    }

    pub fn name(&self) -> &str {
        self.file.map_or(&self.seen.name.name, |file| &file.name)
    }

    /// The word by which a command names the disk.
    pub fn argument(&self) -> String {
        shell_word(self.name())
    }

    pub fn status(&self) -> Option<&'a VolumeStatus> {
        self.seen.answer.status()
    }

    pub fn role(&self) -> Role {
        match &self.seen.answer {
            Answer::Status(status)
                if status.copies.as_ref().is_none_or(|copies| copies.source == StatusSource::Writer) =>
            {
                Role::Writer
            }
            Answer::Status(_) | Answer::Unknown(_) => Role::Standby,
            Answer::NoProcess if self.seen.is_expected => Role::Stopped,
            Answer::NoProcess => Role::Stored,
        }
    }

    /// Whether the disk is deleted, and stays for its clones.
    pub fn is_kept(&self) -> bool {
        self.role() == Role::Stored && self.stored.as_ref().is_some_and(|stored| FolderCatalog::is_kept(&stored.dir))
    }

    /// Whether the disk is known to have no encryption.
    pub fn is_unencrypted(&self) -> bool {
        match (self.status(), &self.stored) {
            (Some(status), _) => !status.device.encrypted,
            (None, Some(stored)) => !stored.is_encrypted,
            (None, None) => self.file.is_some_and(|file| settings::is_on(&file.settings, "no-encryption")),
        }
    }

    /// Whether the disk is a `Volume` of a cluster, with its key in a Secret.
    pub fn has_object(&self) -> bool {
        let is_of_pvc = self.is_replicated && self.seen.name.pvc.is_some();
        self.file.map_or(is_of_pvc, |file| file.object.is_some() && file.key_file().is_none())
    }

    pub fn has_key_in_cluster(&self) -> bool {
        let names_cluster =
            |file: &DiskFile| file.key_file().is_none() && (file.key.is_some() || file.object.is_some());
        self.seen.name.pvc.is_some() || self.file.is_some_and(names_cluster)
    }

    /// Whether the disk's process misses the checksums of some data.
    pub fn lacks_checksums(&self) -> bool {
        let integrity = self.status().and_then(|status| status.integrity.as_ref());
        let Some(integrity) = integrity.filter(|integrity| integrity.sums) else { return false };
        integrity.no_checksums == Some(NoChecksums::Missing) || integrity.unchecked_bytes.is_some_and(|bytes| bytes > 0)
    }

    /// The schedule of the disk's service.
    pub fn scrubs(&self) -> Scrubs {
        let Some(file) = self.file else { return Scrubs::Unscheduled };
        match settings::value(&file.settings, "scrub-every") {
            Some(time) => Scrubs::of(times::parse(time).map(|time| time.as_secs())),
            None => Scrubs::Every(SCRUB_EVERY_S),
        }
    }
}

fn is_of(file: &DiskFile, disk: &Disk) -> bool {
    file.folder().as_deref() == Some(Path::new(&disk.name.name))
        || file.replicated_id().is_some_and(|id| id.to_string() == disk.name.volume)
}

/// Why a host does not prove something of a `Volume`.
pub const OF_CLUSTER: &str = "the status of its cluster answers for that";
