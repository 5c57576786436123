//! The handle of a volume, and the resolver that makes it from what a user has written.
//!
//! A handle is made in two steps, so that a command needs only what it uses:
//!
//! 1. [`Handle::resolve`] looks at this host alone: its files, its disks' settings, and its processes. That is enough
//!    to ask the [process](Handle::process) that serves the volume, even while the store of the views is away.
//! 2. [`Handle::kind`] reads the host's defaults and, for a volume of a cluster, its `Volume` object.
//!
//! | module | contents |
//! | --- | --- |
//! | `argument` | a disk or a snapshot as the user has written it |
//! | `resolve` | the first step: what the argument names |
//! | `names` | finds a disk of this host, or of its site, by its name |
//! | `locate` | the second step: where the volume is |
//! | `process` | finds the process that serves the volume |
//! | `replicated` | a volume with copies |
//! | `state` | the state of a volume, for `volume status` |
//! | `content` | opens the present content, for an import, an export or a revert |
//! | `serving` | what `serve` needs of a handle |

mod argument;
mod content;
mod locate;
mod names;
mod process;
mod replicated;
mod resolve;
mod serving;
mod state;

use std::fmt;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use uuid::Uuid;

use crate::copies::origin::Host;
use crate::installed::DiskFile;
use crate::options::ClusterOptions;
use crate::{ManagerError, ViewPlace, VolumeOptions, wrapped_keys};
use crypto::xts::XtsKey;
use model::{DiskName, SnapshotName};
use view_store::ClusterVolume;
use view_store::kubernetes::VolumeName;
use volume::snapshot::SnapshotContent;

pub use argument::{DiskRef, SnapshotRef};
pub use content::{Exclusive, Finished};
pub use names::{DeletedVolumes, is_name_of_other_volume};
pub(crate) use process::option_value;
pub use replicated::Replicated;
pub use serving::{CopiesOf, Servable, Storage, clones_of_folder};
pub use state::{LocalCopy, StateElsewhere, VolumeState, object_or_pvc};

/// One volume, in a folder or with copies, and the options by which this process reaches it.
///
/// It is displayed as messages should name the volume.
pub struct Handle {
    label: String,
    target: Target,
    /// The settings file of the volume's disk, if the user has given the disk's name, socket or id.
    disk: Option<DiskFile>,
    /// Whether the user has given the name of that disk.
    is_disk_named: bool,
    /// The socket on which a process of this host is expected to serve the volume.
    socket: Option<PathBuf>,
    /// The options of the command line, with the key from the disk's settings.
    options: VolumeOptions,
    /// Whether the name of a PVC stands for the PVC's volume.
    accepts_pvc: bool,
    /// Whether this node's copy may show that the volume needs no key, if the options say nothing of one.
    trusts_copy_for_cipher: bool,
    kind: OnceLock<Kind>,
    /// The key, once it is loaded. A pipe delivers it only once.
    key: OnceLock<Option<XtsKey>>,
    /// The wrapping key that a user has given in the place of the key.
    given_wrapping_key: OnceLock<XtsKey>,
}

/// Where a volume is stored.
pub enum Kind {
    /// In one folder. The folder may be missing, or half deleted.
    Folder(PathBuf),
    /// One copy of a replicated volume without its view, as in a backup. It can only be read.
    OneCopy(PathBuf),
    /// On the nodes that its view names.
    Copies(Box<Replicated>),
}

/// What an argument names, as far as this host can tell.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    /// A folder or a socket. A path that does not exist may also be the name of a PVC.
    Path(PathBuf),
    /// A replicated volume.
    Id(Uuid),
    /// A replicated volume that had this name when this host last heard of it.
    Name(DiskName, Uuid),
    /// A `Volume` object, or a PVC.
    Object(VolumeName),
}

impl Handle {
    /// The handle of the volume, or the copy, in a folder.
    pub fn of_folder(dir: PathBuf, options: VolumeOptions) -> Handle {
        Handle::new(Target::Path(dir), options).without_pvc()
    }

    /// The handle of a replicated volume. Its view is at `options.view`, or at the host's default.
    pub fn of_id(id: Uuid, options: VolumeOptions) -> Handle {
        Handle::new(Target::Id(id), options)
    }

    /// The handle of the `Volume` object of this name.
    pub fn of_object_name(name: VolumeName, options: VolumeOptions) -> Handle {
        Handle::new(Target::Object(name), options)
    }

    /// The handle of a `Volume` object whose volume has this id. It reads no settings of the host.
    pub fn of_object(object: &ClusterVolume, id: Uuid, host: Host) -> Handle {
        let place = ViewPlace::Kubernetes(object.name.clone());
        let options = VolumeOptions {
            cluster: ClusterOptions { access: object.access.clone(), timeout: Some(object.timeout) },
            view: Some(place.clone()),
            root: Some(host.root.clone()),
            ..VolumeOptions::default()
        };
        let replicated = Replicated::new(id, place, None, options.clone()).for_driver(host);
        let mut handle = Handle::new(Target::Id(id), options);
        handle.label = format!("volume {}", object.name);
        handle.kind = OnceLock::from(Kind::Copies(Box::new(replicated)));
        handle
    }

    fn new(target: Target, options: VolumeOptions) -> Handle {
        let label = match &target {
            Target::Path(path) => path.display().to_string(),
            Target::Id(id) => format!("volume {id}"),
            Target::Name(name, _) => format!("volume {name}"),
            Target::Object(name) => format!("volume {name}"),
        };
        Handle {
            label,
            target,
            disk: None,
            is_disk_named: false,
            socket: None,
            options,
            accepts_pvc: true,
            trusts_copy_for_cipher: false,
            kind: OnceLock::new(),
            key: OnceLock::new(),
            given_wrapping_key: OnceLock::new(),
        }
    }

    /// Keeps the name of a PVC from standing for its volume. The volume of a PVC is deleted with the PVC, for example.
    pub fn without_pvc(mut self) -> Handle {
        self.accepts_pvc = false;
        self
    }

    /// Names the socket of the process that serves the volume on this host.
    pub fn served_at(mut self, socket: PathBuf) -> Handle {
        self.socket = Some(socket);
        self
    }

    /// Gives the handle a key that the caller has loaded. `None` for a volume that is not encrypted.
    pub fn with_key(mut self, key: Option<XtsKey>) -> Handle {
        self.key = OnceLock::from(key);
        self
    }

    /// Does what [`with_key`](Self::with_key) does, unless the handle has its key already.
    pub fn supply_key<E>(&self, load: impl FnOnce() -> Result<XtsKey, E>) -> Result<(), E> {
        if self.key.get().is_none() {
            let _ = self.key.set(Some(load()?));
        }
        Ok(())
    }

    /// Lets a replicated volume without encryption do without `--no-encryption`. For commands that write no data.
    pub fn trusting_copy_for_cipher(mut self) -> Handle {
        self.trusts_copy_for_cipher = true;
        self
    }

    /// Finds out where the volume is stored. Only the first successful call does any work.
    pub fn kind(&self) -> Result<&Kind, ManagerError> {
        if let Some(kind) = self.kind.get() {
            return Ok(kind);
        }
        let kind = self.locate()?;
        Ok(self.kind.get_or_init(|| kind))
    }

    /// Whether the handle reaches a volume with all its copies.
    pub fn is_replicated(&self) -> Result<bool, ManagerError> {
        Ok(matches!(self.kind()?, Kind::Copies(_)))
    }

    /// The id of the volume. No store is asked if the argument, the folder or a process of this host knows it.
    pub fn id(&self) -> Result<Uuid, ManagerError> {
        match &self.target {
            Target::Id(id) | Target::Name(_, id) => return Ok(*id),
            Target::Path(dir) if dir.is_dir() => return Ok(disk_format::read_superblock(dir)?.id),
            Target::Path(_) | Target::Object(_) => {}
        }
        if let Some(place) = self.named_process() {
            return Ok(process::ask(&place)?.id);
        }
        match self.kind()? {
            Kind::Copies(replicated) => Ok(replicated.id),
            Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(disk_format::read_superblock(dir)?.id),
        }
    }

    /// The settings file of the volume's disk, if the user has named that disk.
    pub fn disk(&self) -> Option<&DiskFile> {
        if self.is_disk_named { self.disk.as_ref() } else { None }
    }

    /// The options, filled from the disk's settings and, for a replicated volume, from the host's defaults.
    pub fn options(&self) -> Result<&VolumeOptions, ManagerError> {
        match self.kind()? {
            Kind::Copies(replicated) => Ok(replicated.options()),
            Kind::Folder(_) | Kind::OneCopy(_) => Ok(&self.options),
        }
    }

    /// The key of the volume, or `None` if it is not encrypted. The first call loads it from the source that the
    /// command line, the disk's settings or the `Volume` object name. Without a source, the volume's
    /// [wrapped key](crate::wrapped_keys) is taken.
    pub fn key(&self) -> Result<Option<&XtsKey>, ManagerError> {
        self.key_unless(None)
    }

    /// As [`key`](Self::key), but stops waiting for a cluster once `stop` is readable.
    pub fn key_unless(&self, stop: Option<BorrowedFd<'_>>) -> Result<Option<&XtsKey>, ManagerError> {
        if let Some(key) = self.key.get() {
            return Ok(key.as_ref());
        }
        let key = match self.kind()? {
            Kind::Copies(replicated) if replicated.lacks_key_source() => {
                replicated.load_key_of_site(self.trusts_copy_for_cipher)?
            }
            Kind::Copies(replicated) => replicated.load_key(stop)?,
            Kind::Folder(dir) if self.options.key.is_missing() && matches!(dir.try_exists(), Ok(false)) => {
                let reason = format!("there is no disk or volume {}: see `sealblk disk list`", dir.display());
                return Err(ManagerError::usage(reason));
            }
            Kind::Folder(dir) | Kind::OneCopy(dir) if self.options.key.is_missing() => {
                match wrapped_keys::folder::load(&self.options, dir)? {
                    Some(key) => Some(key),
                    None => self.options.load_key(stop)?,
                }
            }
            Kind::Folder(dir) | Kind::OneCopy(dir) => {
                self.options.load_key(stop)?.map(|given| self.key_of_folder(given, dir))
            }
        };
        Ok(self.key.get_or_init(|| key).as_ref())
    }

    fn key_of_folder(&self, given: XtsKey, dir: &Path) -> XtsKey {
        let opened = wrapped_keys::folder::open_with(given, dir);
        if let Some(wrapping_key) = opened.wrapping_key {
            self.given_wrapping_key.get_or_init(|| wrapping_key);
        }
        opened.key
    }

    /// The wrapping key that a user has given in the place of the volume's key, once that key is loaded.
    pub fn given_wrapping_key(&self) -> Option<&XtsKey> {
        self.given_wrapping_key.get()
    }

    /// Opens a snapshot for reading. This claims nothing, so a virtual machine may use the volume meanwhile.
    pub fn read_snapshot(&self, name: &SnapshotName) -> Result<SnapshotContent, ManagerError> {
        let key = self.key()?;
        match self.kind()? {
            Kind::Copies(replicated) => replicated.read_snapshot(name, key),
            Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(SnapshotContent::in_folder(dir, name, key)?),
        }
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}
