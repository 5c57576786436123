//! The paths of the Debian package, below a root directory.

use std::path::{Path, PathBuf};

use admin::discovery::{SERVED, drive_dirs};
use block_device::mapping::Mapping;
use manager::installed::{self, DISKS, REPLICA, VOLUMES};
use manager::{defaults, settings};
use model::DiskName;

/// The directory below which a host has its files. Paths in settings files include this directory.
#[derive(Clone, Debug)]
pub struct Root(PathBuf);

impl Root {
    /// `dir` is an absolute path: `/` for this host.
    pub fn new(dir: impl Into<PathBuf>) -> Root {
        Root(dir.into())
    }

    /// The folder with all settings and keys.
    pub fn settings(&self) -> PathBuf {
        self.below("/etc/sealblk")
    }

    /// The folder with the settings files of the disks.
    pub fn disks(&self) -> PathBuf {
        self.below(DISKS)
    }

    /// The settings file of a disk.
    pub fn disk_file(&self, name: &DiskName) -> PathBuf {
        self.below(installed::disk_file(name))
    }

    /// The key file that `disk add` makes for a disk.
    pub fn key_file(&self, name: &DiskName) -> PathBuf {
        self.below(installed::key_file(name))
    }

    /// The folder with the key files.
    pub fn keys(&self) -> PathBuf {
        self.below(installed::KEYS)
    }

    /// The usual file of the wrapping key.
    pub fn wrapping_key(&self) -> PathBuf {
        self.below("/etc/sealblk/wrapping-key.yaml")
    }

    /// The file with the key of the site's authority.
    pub fn authority_key(&self) -> PathBuf {
        self.below("/etc/sealblk/authority/ca-key.pem")
    }

    /// The folder with the volumes that have no copies.
    pub fn volumes(&self) -> PathBuf {
        self.below(VOLUMES)
    }

    /// The folder that `disk add` gives a volume without copies.
    pub fn folder(&self, name: &DiskName) -> PathBuf {
        self.volumes().join(name.as_str())
    }

    /// The folder of this name on one of the host's drives, if there is one. Otherwise the usual [`folder`](Self::folder).
    pub fn find_folder(&self, name: &DiskName) -> PathBuf {
        let usual = self.folder(name);
        if usual.symlink_metadata().is_ok() {
            return usual;
        }
        let mut on_drives = drive_dirs(&self.replica_root()).into_iter().map(|dir| dir.join(name.as_str()));
        on_drives.find(|dir| dir.exists()).unwrap_or(usual)
    }

    /// The socket that `disk add` gives a disk.
    pub fn socket(&self, name: &DiskName) -> PathBuf {
        self.below(SERVED).join(name.as_str())
    }

    /// The link to the block device of a disk, as `sealblk-map@.service` has it.
    pub fn device_link(&self, name: &str) -> PathBuf {
        self.below(SERVED).join(format!("{name}.device"))
    }

    /// The block devices that disks have, or had until they failed.
    pub fn mappings(&self) -> Vec<Mapping> {
        let mut mappings = Mapping::all_in(&self.below(SERVED));
        mappings.retain(|mapping| mapping.link().extension().is_some_and(|extension| extension == "device"));
        mappings
    }

    /// The table of what should be mounted.
    pub fn fstab(&self) -> PathBuf {
        self.below("/etc/fstab")
    }

    /// The folder with the list of the mount points that sealblk has made immutable.
    pub fn mounts_state(&self) -> PathBuf {
        self.below("/var/lib/sealblk-mounts")
    }

    /// The file with the defaults that services read.
    pub fn defaults(&self) -> PathBuf {
        self.below(defaults::DEFAULTS)
    }

    /// The settings file of the service `sealblk-replica`.
    pub fn replica_file(&self) -> PathBuf {
        self.below(REPLICA)
    }

    /// The folder in which the service `sealblk-replica` keeps its copies.
    pub fn replica_root(&self) -> PathBuf {
        let replica = settings::read(&self.replica_file()).unwrap_or_default();
        match settings::value(&replica, "root") {
            Some(root) => installed::of_service(root),
            None => self.volumes(),
        }
    }

    /// The folder in which `systemctl edit` puts changes to the service of one disk. It need not exist.
    pub fn service_changes(&self, name: &DiskName) -> PathBuf {
        self.below(UNITS).join(format!("sealblk@{name}.service.d"))
    }

    /// The link by which a disk gets its block device at each boot.
    pub fn map_at_boot(&self, name: &str) -> PathBuf {
        self.at_boot(&format!("sealblk-map@{name}"))
    }

    /// The link by which a service starts at each boot.
    pub fn at_boot(&self, service: &str) -> PathBuf {
        self.below(UNITS).join(format!("multi-user.target.wants/{service}.service"))
    }

    /// The folder of the [journal](crate::journal).
    pub fn journal(&self) -> PathBuf {
        self.below("/etc/sealblk/unfinished")
    }

    /// The folder with the locks of disks' names.
    pub fn locks(&self) -> PathBuf {
        self.below("/run/sealblk-locks")
    }

    /// A path of the host, which is given as an absolute path.
    pub fn below(&self, absolute: impl AsRef<Path>) -> PathBuf {
        let relative = absolute.as_ref().strip_prefix("/").expect("the paths of the package are absolute");
        self.0.join(relative)
    }
}

const UNITS: &str = "/etc/systemd/system";
