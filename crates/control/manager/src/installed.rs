//! The paths of the Debian package, and the disks whose settings files are there.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::settings::{self, Settings};
use crate::{ManagerError, SnapshotRef, defaults};
use admin::client::replica_status;
use disk_format::StoreError;
use disk_format::node_root::{in_root, volume_of};
use model::DiskName;
use volume::Location;

/// The folder with the settings of each disk, as `NAME.yaml`, which the service `sealblk@NAME` reads.
pub const DISKS: &str = "/etc/sealblk/disks";
/// The settings file of the service `sealblk-replica`.
pub const REPLICA: &str = "/etc/sealblk/replica.yaml";
/// The folder with the volumes that have no copies, and with this node's copies of replicated volumes.
pub const VOLUMES: &str = "/var/lib/sealblk";
/// The folder with the keys that `sealblk disk add` makes, as `NAME.yaml`.
pub const KEYS: &str = "/etc/sealblk/keys";

/// The parsers of the services, which fail for a file that the service would refuse.
#[derive(Clone, Copy)]
pub struct SettingsChecks {
    pub disk: fn(&Path) -> Result<(), ManagerError>,
    pub replica: fn(&Path) -> Result<(), ManagerError>,
}

/// The settings file of a disk. Only the settings that say which volume it serves are parsed.
///
/// Relative paths begin at `/`, as they do for a service.
#[derive(Clone)]
pub struct DiskFile {
    /// The path of the file.
    pub file: PathBuf,
    /// Everything in the file.
    pub settings: Settings,
    /// The file's name without `.yaml`.
    pub name: String,
    pub dir: Option<PathBuf>,
    pub id: Option<Uuid>,
    /// The `Volume` object of a cluster, as `kubernetes:NAMESPACE/NAME`.
    pub object: Option<String>,
    pub socket: Option<PathBuf>,
    /// True for a disk that only reads its directory. With `id`, `read-only` concerns the guest alone.
    pub is_read_only: bool,
    /// Whether the file itself says where the view is.
    pub has_view: bool,
    /// The folder in which this node's replica keeps its copies.
    pub root: PathBuf,
    /// The source of the key, such as `file:PATH`.
    pub key: Option<String>,
}

impl DiskFile {
    /// Reads the settings file of a disk that no user has named, for work that changes something. Fails if the disk's
    /// service would refuse the file.
    pub fn read_checked(file: &Path, checks: SettingsChecks) -> Result<DiskFile, ManagerError> {
        (checks.disk)(file)?;
        DiskFile::read(file)
    }

    /// Reads the settings file of a disk, and ignores unknown names and wrong values. So a disk with a mistake in its
    /// file is still found, and keeps its volume, key and socket from other disks.
    pub fn read(file: &Path) -> Result<DiskFile, ManagerError> {
        let settings = settings::read(file)?;
        let value = |name: &str| settings::value(&settings, name);
        let name = file.file_name().unwrap_or_default().display().to_string();
        Ok(DiskFile {
            file: file.to_owned(),
            name: name.strip_suffix(".yaml").unwrap_or(&name).to_owned(),
            dir: value("dir").map(of_service),
            id: value("id").and_then(|id| id.parse().ok()),
            object: value("volume").map(str::to_owned),
            socket: value("socket").map(of_service),
            is_read_only: settings::is_on(&settings, "read-only") && value("id").is_none(),
            has_view: value("view").is_some(),
            root: of_service(value("root").unwrap_or(VOLUMES)),
            key: value("key").map(str::to_owned),
            settings,
        })
    }

    /// Reads the settings file for a command that acts on the disk. Refuses relative paths, as the command cannot know
    /// in which folder the service runs.
    pub fn read_absolute(file: &Path) -> Result<DiskFile, ManagerError> {
        let disk = DiskFile::read(file)?;
        for (name, setting) in &disk.settings {
            if let Some(named) = settings::path_of(name, &setting.value)
                && named.path.is_relative()
            {
                let what = format!("write an absolute path in place of {}", named.path.display());
                return Err(settings::mistake(file, setting, what));
            }
        }
        Ok(disk)
    }

    /// Whether the disk's service serves a volume with all its copies. A read-only disk serves one folder, even if
    /// that folder is a copy.
    pub fn is_replicated(&self) -> bool {
        !self.is_read_only && (self.object.is_some() || self.replicated_id().is_some())
    }

    /// The id of the replicated volume that the disk's service serves. `None` also if the file names a `Volume` object.
    pub fn replicated_id(&self) -> Option<Uuid> {
        if self.is_read_only {
            return None;
        }
        let Some(dir) = &self.dir else { return self.id };
        if !disk_format::is_volume(dir) {
            // A deletion may have taken this copy, and not yet the others.
            let may_find_view = self.has_view || defaults::file().is_some();
            return if may_find_view { id_in_root(dir) } else { None };
        }
        if !self.has_view && !is_live_copy(dir) {
            return None;
        }
        volume_of_copy(dir).ok()
    }

    /// Whether the settings name a replicated volume by the folder in which this node's replica keeps its copy. That
    /// folder goes when the copy moves to another node.
    pub fn names_own_copy(&self) -> bool {
        let Some(id) = self.dir.as_deref().and_then(id_in_root) else { return false };
        self.replicated_id() == Some(id)
    }

    /// The folder of the volume, or the folder in which this node would keep its copy.
    pub fn folder(&self) -> Option<PathBuf> {
        if let Some(dir) = &self.dir {
            return Some(dir.clone());
        }
        Some(self.root.join(self.id?.to_string()))
    }

    /// The folder or the id by which the settings name the volume. `None` for a `Volume` object.
    pub fn location(&self) -> Option<Location> {
        match &self.dir {
            Some(dir) => Some(Location::Folder(dir.clone())),
            None => self.id.map(Location::Remote),
        }
    }

    /// The file with the key. `None` for a key from a cluster.
    pub fn key_file(&self) -> Option<PathBuf> {
        let path = self.key.as_ref()?.strip_prefix("file:")?;
        Some(of_service(path))
    }

    /// Whether the disk's key is in a file outside the folder with the host's settings, as on a stick.
    pub fn has_key_elsewhere(&self) -> bool {
        let (Some(key), Some(settings)) = (self.key_file(), self.file.ancestors().nth(2)) else { return false };
        !keys::ring::without_links(&key).starts_with(keys::ring::without_links(settings))
    }

    /// The file with the key of the namespace, which unwraps the disk's key.
    pub fn namespace_key_file(&self) -> Option<PathBuf> {
        let source = settings::value(&self.settings, "namespace-key")?;
        let path = source.strip_prefix("file:").unwrap_or(source);
        (!source.starts_with("kubernetes:")).then(|| of_service(path))
    }

    /// Whether some setting has `path` as its value, even one with a misspelt name.
    pub fn mentions(&self, path: &Path) -> bool {
        self.settings.values().any(|setting| {
            let named = Path::new(setting.value.strip_prefix("file:").unwrap_or(&setting.value));
            named.is_absolute() && is_same(named, path)
        })
    }

    /// Whether two disks serve the same volume. Equal ids alone do not prove that: the backup of a folder has the id
    /// of its original.
    pub fn has_volume_of(&self, other: &DiskFile) -> bool {
        if let Some(own_folder) = self.folder()
            && let Some(other_folder) = other.folder()
            && is_same(&own_folder, &other_folder)
        {
            return true;
        }
        if let Some(id) = self.replicated_id()
            && other.replicated_id() == Some(id)
        {
            return true;
        }
        self.object.is_some() && self.object == other.object
    }

    /// Whether the disk serves the volume in a folder, or a snapshot that it names by that folder.
    pub fn reads_folder(&self, dir: &Path) -> bool {
        let Some(own) = &self.dir else { return false };
        is_same(own, dir) || matches!(self.snapshot(), Some(snapshot) if is_same(snapshot.disk.as_path(), dir))
    }

    /// Whether the disk serves the volume of another disk, or a snapshot of that volume.
    pub fn reads_volume_of(&self, other: &DiskFile) -> bool {
        let Some(snapshot) = self.snapshot() else { return self.has_volume_of(other) };
        let named = snapshot.disk.to_string();
        named == other.name
            || matches!(other.replicated_id(), Some(id) if named == id.to_string())
            || matches!(other.folder(), Some(dir) if self.reads_folder(&dir))
    }

    /// The snapshot that the disk serves in place of a volume.
    fn snapshot(&self) -> Option<SnapshotRef> {
        settings::value(&self.settings, "dir")?.parse().ok()
    }
}

/// The path of a disk's settings file.
pub fn disk_file(name: &DiskName) -> PathBuf {
    Path::new(DISKS).join(format!("{name}.yaml"))
}

/// The path of the key that `sealblk disk add` makes for a disk.
pub fn key_file(name: &DiskName) -> PathBuf {
    Path::new(KEYS).join(format!("{name}.yaml"))
}

/// The folder in which the service `sealblk-replica` keeps its copies.
pub fn replica_root() -> PathBuf {
    replica_root_by(Path::new(REPLICA))
}

/// The same by another settings file of a replica, whose mistakes are ignored.
pub fn replica_root_by(file: &Path) -> PathBuf {
    let replica = settings::read(file).unwrap_or_default();
    of_service(settings::value(&replica, "root").unwrap_or(VOLUMES))
}

/// Whether a folder is the copy that a replica of this node keeps. Only its path tells it from a backup.
pub fn is_live_copy(dir: &Path) -> bool {
    let has_table = dir.join(disk_format::REGIONS_FILE).exists();
    if !is_copy(dir) && !has_table {
        return false;
    }
    let Some(id) = id_in_root(dir) else { return false };
    volume_of_copy(dir).is_ok_and(|volume| volume == id)
}

/// The id of the volume whose copy is in `dir`. If the copy's superblock is damaged or missing, the folder's name tells it.
pub fn volume_of_copy(dir: &Path) -> Result<Uuid, StoreError> {
    match disk_format::read_superblock(dir) {
        Ok(superblock) => Ok(superblock.id),
        Err(error) if error.is_fault_of_copy() && dir.symlink_metadata().is_ok() => {
            let name = dir.file_name().and_then(|name| name.to_str());
            name.and_then(volume_of).ok_or(error)
        }
        Err(error) => Err(error),
    }
}

/// Whether a folder is a copy of a replicated volume, or the backup of a copy.
pub fn is_copy(dir: &Path) -> bool {
    matches!(disk_format::read_view_record(dir), Ok(Some(_)))
}

/// The id in a path `ROOT/ID`, where ROOT belongs to the package's replica or to another replica that runs.
fn id_in_root(dir: &Path) -> Option<Uuid> {
    let id_in_path = |path: PathBuf| {
        let path = in_root(&path);
        let id = path.file_name()?.to_str()?.parse().ok()?;
        let root = path.parent()?;
        let is_root = is_same(root, &replica_root()) || matches!(replica_status(root), Ok(Some(_)));
        if is_root { Some(id) } else { None }
    };
    // The folder may be named by a link, or be one.
    [std::path::absolute(dir), dir.canonicalize()].into_iter().flatten().find_map(id_in_path)
}

/// Resolves a path as a service does, which starts in `/`.
pub fn of_service(path: &str) -> PathBuf {
    Path::new("/").join(path)
}

/// Whether two paths are equal, or lead to the same file.
pub fn is_same(one: &Path, other: &Path) -> bool {
    if one == other {
        return true;
    }
    let Ok(one) = one.canonicalize() else { return false };
    let Ok(other) = other.canonicalize() else { return false };
    one == other
}

/// The first disk of this host that fits. Settings that cannot be used are skipped: they may belong to another disk.
pub fn find_disk(fits: impl Fn(&DiskFile) -> bool) -> Option<DiskFile> {
    let files = disk_files(Path::new(DISKS)).ok()?;
    let mut disks = files.iter().filter_map(|file| DiskFile::read_absolute(file).ok());
    disks.find(fits)
}

/// The settings files in a folder such as [`DISKS`], sorted. Empty if the folder does not exist.
pub fn disk_files(dir: &Path) -> Result<Vec<PathBuf>, ManagerError> {
    let mut files = all_files(dir)?;
    files.retain(|file| file.extension() == Some("yaml".as_ref()));
    Ok(files)
}

/// All files in a folder, sorted. Unlike [`disk_files`] this includes parked ones, such as `NAME.yaml.off`.
pub fn all_files(dir: &Path) -> Result<Vec<PathBuf>, ManagerError> {
    let failed = |source| ManagerError::Open { path: dir.to_owned(), source };
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let mut files = Vec::new();
    for entry in entries {
        files.push(entry.map_err(failed)?.path());
    }
    files.sort();
    Ok(files)
}
