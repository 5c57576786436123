//! The places of the Debian package, and the disks whose settings are there.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{CliError, config};
use replication::view::DiskName;

/// The settings of each disk, as `NAME.yaml`, which the service `sealblk@NAME` reads.
pub const DISKS: &str = "/etc/sealblk/disks";
/// The settings of the service `sealblk-replica`.
pub const REPLICA: &str = "/etc/sealblk/replica.yaml";
/// Volumes in one folder, and this node's copies of replicated ones.
pub const VOLUMES: &str = "/var/lib/sealblk";
/// The keys that `sealblk disk add` makes, as `NAME.yaml`.
const KEYS: &str = "/etc/sealblk/keys";

/// What a settings file says of its disk. Its other settings are not checked.
pub struct DiskFile {
    /// The file's name without `.yaml`.
    pub name: String,
    pub dir: Option<PathBuf>,
    pub id: Option<Uuid>,
    /// The `Volume` object of a cluster, as `kubernetes:NAMESPACE/NAME`.
    pub object: Option<String>,
    pub socket: Option<PathBuf>,
    pub is_read_only: bool,
    pub root: PathBuf,
    pub key: Option<String>,
}

impl DiskFile {
    /// # Errors
    ///
    /// [`CliError::Config`].
    pub fn read(file: &Path) -> Result<DiskFile, CliError> {
        let settings = config::read(file)?;
        let value = |name: &str| settings.get(name).map(|setting| setting.value.as_str());
        Ok(DiskFile {
            name: file.file_stem().unwrap_or_default().display().to_string(),
            dir: value("dir").map(PathBuf::from),
            id: value("id").and_then(|id| id.parse().ok()),
            object: value("volume").map(str::to_owned),
            socket: value("socket").map(PathBuf::from),
            is_read_only: value("read-only") == Some("true"),
            root: value("root").unwrap_or(VOLUMES).into(),
            key: value("key").map(str::to_owned),
        })
    }

    /// The folder of the volume, or where this node would have its copy.
    pub fn folder(&self) -> Option<PathBuf> {
        self.dir.clone().or_else(|| Some(self.root.join(self.id?.to_string())))
    }

    /// The file with the key, if it is in one.
    pub fn key_file(&self) -> Option<PathBuf> {
        Some(self.key.as_ref()?.strip_prefix("file:")?.into())
    }

    pub fn has_volume_of(&self, other: &DiskFile) -> bool {
        self.folder().zip(other.folder()).is_some_and(|(own, others)| is_same(&own, &others))
            || self.id.is_some() && self.id == other.id
            || self.object.is_some() && self.object == other.object
    }
}

pub fn disk_file(name: &DiskName) -> PathBuf {
    Path::new(DISKS).join(format!("{name}.yaml"))
}

pub fn key_file(name: &DiskName) -> PathBuf {
    Path::new(KEYS).join(format!("{name}.yaml"))
}

/// Whether two paths lead to one file, or would.
pub fn is_same(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// The settings files in a folder such as [`DISKS`], sorted. None if there is no such folder.
///
/// # Errors
///
/// [`CliError::Open`].
pub fn disk_files(dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let files = match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    let mut files = files.map_err(|source| CliError::Open { path: dir.to_owned(), source })?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "yaml"));
    files.sort();
    Ok(files)
}
