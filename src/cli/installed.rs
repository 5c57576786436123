//! The places of the Debian package, and the disks whose settings are there.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{CliError, config};

/// The settings of each disk, as `NAME.yaml`, which the service `sealblk@NAME` reads.
pub const DISKS: &str = "/etc/sealblk/disks";
/// The settings of the service `sealblk-replica`.
pub const REPLICA: &str = "/etc/sealblk/replica.yaml";
/// Volumes in one folder, and this node's copies of replicated ones.
pub const VOLUMES: &str = "/var/lib/sealblk";

/// What a settings file says of its disk. Its other settings are not checked.
pub struct DiskFile {
    /// The file's name without `.yaml`.
    pub name: String,
    pub dir: Option<PathBuf>,
    pub id: Option<Uuid>,
    pub socket: Option<PathBuf>,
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
            socket: value("socket").map(PathBuf::from),
        })
    }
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
