//! The manifest of a backup: one line of JSON, and a line with the signature of that line.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::digest::Digest;
use crate::line::{LineName, Succeeded};
use crate::lost::BLOCK_BYTES;
use crate::permit::Signer;
use crate::{BackupError, BackupId, BackupPermit, Group, LostRanges, Pvc};
use crypto::derive::writer_public_key;
use crypto::xts::XtsKey;
use model::{DriveClass, Snapshot};

/// The signed record of a finished backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    format: u64,
    pub id: BackupId,
    pub disk: Disk,
    /// The snapshot that the backup contains.
    pub snapshot: Snapshot,
    pub contents: Contents,
    /// Empty in the backups of release 0.7.0.
    #[serde(default)]
    pub provenance: Provenance,
    signer: Signer,
}

/// The volume of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Disk {
    pub volume: Uuid,
    /// The name by which users find the backup.
    pub name: String,
    pub sector_size_bytes: u32,
    /// As in the volume's superblock. It tells whether a key is the volume's.
    #[serde(with = "hex")]
    pub writer_public_key: [u8; 32],
    /// Where the volume's key was, such as `file:/etc/sealblk/keys/vm-1.yaml`. `None` if that was not known.
    pub key: Option<String>,
    /// True if the user has confirmed that the key is backed up elsewhere, or if the archive has got the wrapped key.
    pub key_is_saved: bool,
    /// `None` unless the backup was made as that of a PVC. The name is `NAMESPACE/NAME` then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<Pvc>,
    /// The class of drives that the volume kept to. Releases up to 0.8.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<DriveClass>,
    /// The definition of the disk's VM, sealed with the volume's key. Releases up to 0.9.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
}

/// The data of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Contents {
    pub(crate) list_sha256: Digest,
    /// How many pieces of the disk have data.
    pub pieces: u64,
    /// How many entries the list has. `None` in formats 1 and 2, whose lists have one for each piece.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) entries: Option<u64>,
    /// How many bytes of blobs this backup has added to the target.
    pub added_bytes: u64,
    /// The time before the snapshot was opened, by the clock of its host, in seconds since 1970.
    pub(crate) read_s: u64,
    /// The blocks that the disk had lost.
    #[serde(default, skip_serializing_if = "LostRanges::is_empty")]
    pub lost: LostRanges,
}

/// Where a backup comes from.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Provenance {
    pub home: Option<Home>,
    /// See `LineName::branch`. The backup sets this by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) branch: Option<BackupId>,
    /// The lines that this backup's line has succeeded. The backup sets this by itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) succeeds: Vec<Succeeded>,
    /// True if this line has seen that another directory makes backups of the volume, too. The backup sets this by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_rival: bool,
    /// A text that changes when the stored bytes of the volume's snapshots may have been corrected. `None` for a volume
    /// without copies.
    pub edition: Option<String>,
    /// A text that tells the host or cluster whose schedule has made the backup from all others. `None` for a backup by
    /// hand.
    pub schedule: Option<String>,
    /// `None` unless other disks have got their snapshots at the same instant. Releases up to 0.9.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Group>,
}

impl Provenance {
    pub fn new(home: Home, edition: Option<String>, schedule: Option<String>) -> Provenance {
        Provenance { home: Some(home), edition, schedule, ..Provenance::default() }
    }

    pub(crate) fn home_id(&self) -> &str {
        self.home.as_ref().map_or(Home::COPIES, |home| &home.id)
    }
}

/// Where a volume was stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Home {
    /// A text that stays when a directory is renamed, and differs for a copy of the directory.
    pub id: String,
    /// For people: the name of the host. `None` for a volume with copies.
    pub host: Option<String>,
    /// `None` for a volume with copies.
    pub directory: Option<String>,
    /// The `Volume` object of a cluster, as `kubernetes:NAMESPACE/NAME`.
    pub object: Option<String>,
}

impl Home {
    /// The id for a volume with copies. Its view lets it have only one present state.
    pub const COPIES: &str = "copies";
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, &self.directory) {
            (Some(host), Some(directory)) => write!(f, "{host}:{directory}"),
            _ => f.write_str("its copies"),
        }
    }
}

/// The member that every format version has.
#[derive(Deserialize)]
struct Versioned {
    format: u64,
}

impl Manifest {
    pub(crate) fn new(id: BackupId, disk: Disk, snapshot: Snapshot, contents: Contents, permit: &BackupPermit) -> Self {
        let provenance = Provenance::default();
        Manifest { format: FORMAT, id, disk, snapshot, contents, provenance, signer: permit.signer() }
    }

    /// Whether the backup has format 3 or a later one.
    pub(crate) fn has_packs(&self) -> bool {
        self.format >= 3
    }

    /// This manifest in format 1 or 2, for a list with only pieces.
    #[cfg(test)]
    pub(crate) fn for_pieces(self, list: &crate::BlobList, permit: &BackupPermit) -> Manifest {
        let format = if self.contents.lost.is_empty() { 1 } else { 2 };
        let contents = Contents { list_sha256: list.sha256(), entries: None, ..self.contents };
        Manifest { format, contents, signer: permit.signer(), ..self }
    }

    pub(crate) fn line_name(&self) -> LineName {
        LineName { home: self.provenance.home_id().to_owned(), branch: self.provenance.branch }
    }

    /// When the backup began, by the clock of its host, in seconds since 1970.
    pub fn begun_s(&self) -> u64 {
        self.contents.read_s
    }

    /// The time by which a prune goes. It is the same for all backups of a group.
    pub(crate) fn time_for_rules_s(&self) -> u64 {
        self.provenance.group.as_ref().map_or(self.begun_s(), |group| group.taken_s)
    }

    /// Fails unless `key` is the volume's. Only after this check the manifest is known to come from the volume's owner.
    pub fn check_key(&self, key: &XtsKey) -> Result<(), BackupError> {
        if writer_public_key(key, self.disk.volume) != self.disk.writer_public_key {
            return Err(BackupError::WrongKey { source_of_key: self.disk.key.clone() });
        }
        Ok(())
    }

    pub(crate) fn list_bytes_max(&self) -> u64 {
        // Each block could have a source of its own, and each part has two maps.
        let entries_max = self.snapshot.size_bytes.div_ceil(BLOCK_BYTES) * 3;
        self.contents.entries.unwrap_or(self.contents.pieces).min(entries_max) * crate::list::ENTRY_BYTES as u64
    }

    pub(crate) fn encode(&self, permit: &BackupPermit) -> Vec<u8> {
        let line = serde_json::to_string(self).expect("a record of strings and numbers");
        let signature = hex::encode(permit.sign(line.as_bytes()));
        format!("{line}\n{signature}\n").into_bytes()
    }

    /// Reads the stored manifest `object`, and checks its signature against the public key that it names.
    pub(crate) fn decode(object: &str, stored: &[u8]) -> Result<Manifest, BackupError> {
        let text = str::from_utf8(stored).map_err(|error| BackupError::damaged(object, error))?;
        let Some((line, digits)) = text.split_once('\n') else {
            return Err(BackupError::damaged(object, "it has no signature"));
        };
        let Versioned { format } = serde_json::from_str(line).map_err(|error| BackupError::damaged(object, error))?;
        if !(1..=FORMAT).contains(&format) {
            return Err(BackupError::Newer { object: object.to_owned(), format });
        }
        let manifest: Manifest = serde_json::from_str(line).map_err(|error| BackupError::damaged(object, error))?;
        let mut signature = [0; 64];
        hex::decode_to_slice(digits.trim_end(), &mut signature).map_err(|error| BackupError::damaged(object, error))?;
        let Disk { volume, writer_public_key, .. } = &manifest.disk;
        if !manifest.signer.has_signed(*volume, writer_public_key, line.as_bytes(), &signature) {
            return Err(BackupError::damaged(object, "its signature is wrong"));
        }
        if !manifest.contents.lost.are_blocks_of(manifest.snapshot.size_bytes) {
            return Err(BackupError::damaged(object, "its lost ranges are not blocks of the disk"));
        }
        Ok(manifest)
    }
}

/// Formats 1 and 2 have only pieces in their lists, and format 1 has no lost blocks.
const FORMAT: u64 = 3;
/// More than Kubernetes allows for the labels of a PVC.
pub const BYTES_MAX: u64 = 4 << 20;
