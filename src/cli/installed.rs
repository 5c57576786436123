//! The places of the Debian package, and the disks whose settings are there.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::check_config::hidden;
use super::config::Settings;
use super::{CliError, config, defaults};
use admin::client::replica_status;
use model::DiskName;

/// The settings of each disk, as `NAME.yaml`, which the service `sealblk@NAME` reads.
pub const DISKS: &str = "/etc/sealblk/disks";
/// The settings of the service `sealblk-replica`.
pub const REPLICA: &str = "/etc/sealblk/replica.yaml";
/// Volumes in one folder, and this node's copies of replicated ones.
pub const VOLUMES: &str = "/var/lib/sealblk";
/// The keys that `sealblk disk add` makes, as `NAME.yaml`.
const KEYS: &str = "/etc/sealblk/keys";

/// What a settings file says of its disk. Its other settings are not checked. Relative paths begin at `/`, as for a service.
pub struct DiskFile {
    /// The file's name without `.yaml`.
    pub name: String,
    pub dir: Option<PathBuf>,
    pub id: Option<Uuid>,
    /// The `Volume` object of a cluster, as `kubernetes:NAMESPACE/NAME`.
    pub object: Option<String>,
    pub socket: Option<PathBuf>,
    pub is_read_only: bool,
    /// Whether the file itself says where the view is.
    pub has_view: bool,
    pub root: PathBuf,
    pub key: Option<String>,
}

impl DiskFile {
    /// # Errors
    ///
    /// [`CliError::Config`].
    pub fn read(file: &Path) -> Result<DiskFile, CliError> {
        Ok(DiskFile::of(file, &config::read(file)?))
    }

    /// The same for a command that acts on the disk. It cannot know in which folder the service runs.
    ///
    /// # Errors
    ///
    /// [`CliError::Config`], also for a relative path.
    pub fn read_absolute(file: &Path) -> Result<DiskFile, CliError> {
        let settings = config::read(file)?;
        for (name, setting) in &settings {
            if let Some((path, _)) = hidden::path_of(name, &setting.value).filter(|(path, _)| path.is_relative()) {
                let what = format!("write an absolute path in place of {}", path.display());
                return Err(CliError::Config { file: file.to_owned(), line: Some(setting.referenced.line()), what });
            }
        }
        Ok(DiskFile::of(file, &settings))
    }

    fn of(file: &Path, settings: &Settings) -> DiskFile {
        let value = |name: &str| settings.get(name).map(|setting| setting.value.as_str());
        let name = file.file_name().unwrap_or_default().display().to_string();
        DiskFile {
            name: name.strip_suffix(".yaml").unwrap_or(&name).to_owned(),
            dir: value("dir").map(of_service),
            id: value("id").and_then(|id| id.parse().ok()),
            object: value("volume").map(str::to_owned),
            socket: value("socket").map(of_service),
            is_read_only: value("read-only").and_then(config::boolean) == Some(true),
            has_view: value("view").is_some(),
            root: of_service(value("root").unwrap_or(VOLUMES)),
            key: value("key").map(str::to_owned),
        }
    }

    /// Whether its service serves a volume with all its copies. A read-only disk has one folder, even if that is a copy.
    pub fn is_replicated(&self) -> bool {
        !self.is_read_only && (self.object.is_some() || self.replicated_id().is_some())
    }

    /// The id of the replicated volume that its service serves, unless the file names a `Volume` object.
    pub fn replicated_id(&self) -> Option<Uuid> {
        match &self.dir {
            _ if self.is_read_only => None,
            None => self.id,
            Some(dir) if disk_format::is_volume(dir) => {
                (self.has_view || is_live_copy(dir)).then(|| Some(disk_format::read_superblock(dir).ok()?.id))?
            }
            // A deletion may have taken this copy, and not yet the others.
            Some(dir) => id_in_root(dir).filter(|_| self.has_view || defaults::file().is_some()),
        }
    }

    /// The folder of the volume, or where this node would have its copy.
    pub fn folder(&self) -> Option<PathBuf> {
        self.dir.clone().or_else(|| Some(self.root.join(self.id?.to_string())))
    }

    /// The file with the key, if it is in one.
    pub fn key_file(&self) -> Option<PathBuf> {
        self.key.as_ref()?.strip_prefix("file:").map(of_service)
    }

    /// Equal ids alone do not say that: a backup of a folder has the id of its original.
    pub fn has_volume_of(&self, other: &DiskFile) -> bool {
        self.folder().zip(other.folder()).is_some_and(|(own, others)| is_same(&own, &others))
            || self.replicated_id().is_some_and(|id| other.replicated_id() == Some(id))
            || self.object.is_some() && self.object == other.object
    }
}

pub fn disk_file(name: &DiskName) -> PathBuf {
    Path::new(DISKS).join(format!("{name}.yaml"))
}

pub fn key_file(name: &DiskName) -> PathBuf {
    Path::new(KEYS).join(format!("{name}.yaml"))
}

/// Where the service `sealblk-replica` keeps its copies.
pub fn replica_root() -> PathBuf {
    let root = config::read(Path::new(REPLICA)).ok().and_then(|mut settings| settings.remove("root"));
    root.map_or_else(|| VOLUMES.into(), |root| of_service(&root.value))
}

/// Whether a folder is the copy that a replica of this node keeps. Nothing in the folder tells that from a backup of it.
pub fn is_live_copy(dir: &Path) -> bool {
    is_copy(dir)
        && id_in_root(dir).is_some_and(|id| disk_format::read_superblock(dir).is_ok_and(|found| found.id == id))
}

/// Whether a folder is a copy of a replicated volume, or a backup of one.
pub fn is_copy(dir: &Path) -> bool {
    disk_format::read_view_record(dir).is_ok_and(|record| record.is_some())
}

/// The id in a path that is `ROOT/ID`, for the root of the package's replica or of another one that runs.
fn id_in_root(dir: &Path) -> Option<Uuid> {
    let of_path = |path: PathBuf| {
        let (root, id) = (path.parent()?, path.file_name()?.to_str()?.parse().ok()?);
        (is_same(root, &replica_root()) || matches!(replica_status(root), Ok(Some(_)))).then_some(id)
    };
    // The folder may be named by a link, or be one.
    [std::path::absolute(dir), dir.canonicalize()].into_iter().flatten().find_map(of_path)
}

/// A service starts in the root folder.
pub fn of_service(path: &str) -> PathBuf {
    Path::new("/").join(path)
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
    let mut files = all_files(dir)?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "yaml"));
    Ok(files)
}

/// The same with the files that no service reads, such as `NAME.yaml.off`.
///
/// # Errors
///
/// [`CliError::Open`].
pub fn all_files(dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let files = match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    };
    let mut files = files.map_err(|source| CliError::Open { path: dir.to_owned(), source })?;
    files.sort();
    Ok(files)
}
