//! The paths of a site's files on a host, and durable changes to them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::unistd::User;
use zeroize::Zeroizing;

use crate::SiteError;
use crate::error::of_file;
use host_disks::Root;
use process::durable::{Access, Draft, ReplaceError, sync_folder_of};
use process::small_file;

/// The paths of a site's files on one host.
#[derive(Clone, Debug)]
pub struct SiteFiles {
    pub(crate) root: Root,
}

/// The lock under which one process at a time changes a site's files on a host.
pub(crate) struct SiteLock {
    _file: File,
}

impl SiteFiles {
    pub fn new(root: &Root) -> SiteFiles {
        SiteFiles { root: root.clone() }
    }

    /// The file of the [`HostRecord`](crate::record::HostRecord).
    pub fn record(&self) -> PathBuf {
        self.root.below("/etc/sealblk/site.json")
    }

    /// The file of the [`Memory`](crate::memory::Memory).
    pub(crate) fn memory(&self) -> PathBuf {
        self.root.below("/etc/sealblk/site-memory.json")
    }

    /// The folder with the certificate that an invitation has brought, until all hosts trust its authority.
    pub(crate) fn next_certificate(&self) -> PathBuf {
        self.root.below("/etc/sealblk/next-tls")
    }

    /// The folder with the site's authority and its key, as `sealblk tls bootstrap` has them.
    pub fn authority(&self) -> PathBuf {
        self.root.below("/etc/sealblk/authority")
    }

    pub fn wrapping_key(&self) -> PathBuf {
        self.root.wrapping_key()
    }

    /// The folder with this node's certificate.
    pub(crate) fn certificate(&self) -> PathBuf {
        self.root.below("/etc/sealblk/tls")
    }

    /// The folder in which a join tries the certificate of its invitation.
    pub(crate) fn trial_certificate(&self) -> PathBuf {
        self.root.locks().join(".invitation")
    }

    /// The folder with etcd's copy of this node's certificate.
    pub(crate) fn etcd_certificate(&self) -> PathBuf {
        self.root.below("/etc/etcd")
    }

    /// The file that exists while the services of disks lack a new member of etcd.
    pub(crate) fn reload_due(&self) -> PathBuf {
        self.root.locks().join(".reload")
    }

    /// The file that exists while etcd runs with other settings or authorities than its files have.
    pub(crate) fn restart_due(&self) -> PathBuf {
        self.root.locks().join(".restart-etcd")
    }

    /// The file with this host's [news](crate::news).
    pub(crate) fn news(&self) -> PathBuf {
        self.root.locks().join(".news")
    }

    /// The folder in memory with the certificate of a [messenger](crate::messenger), while that is loaded.
    pub(crate) fn messenger(&self) -> PathBuf {
        self.root.locks().join(".messenger")
    }

    /// The file with what a messenger has said to this host. The sandbox of upkeep can write to its folder.
    pub(crate) fn message(&self) -> PathBuf {
        self.root.below(admin::discovery::SERVED).join(".recovered")
    }

    /// The file with the authority that a messenger has named.
    pub(crate) fn told_authority(&self) -> PathBuf {
        self.certificate().join("recovered-ca.pem")
    }

    /// An empty file, whose time says when the service has last begun a round.
    pub fn round_mark(&self) -> PathBuf {
        self.root.locks().join(".round")
    }

    /// The file with a new wrapping key for the hosts that have yet to [take it](crate::rotate).
    pub(crate) fn key_offer(&self) -> PathBuf {
        self.root.locks().join(".key-offer")
    }

    /// The file with the certificates that etcd refuses.
    pub(crate) fn revocation_list(&self) -> PathBuf {
        self.etcd_certificate().join("revoked.crl")
    }

    /// The file with the content of the old etcd, during a recovery.
    pub(crate) fn recovery_dump(&self) -> PathBuf {
        self.root.below("/etc/sealblk/site-dump.json")
    }

    /// Waits for the lock of these files.
    pub(crate) fn lock(&self) -> Result<SiteLock, SiteError> {
        let locks = self.root.locks();
        make_folder(&locks, 0o700)?;
        // No disk has such a name.
        let path = locks.join(".site");
        let file = File::create(&path).map_err(of_file(&path))?;
        file.lock().map_err(of_file(&path))?;
        Ok(SiteLock { _file: file })
    }
}

/// Reads a small text file. `None` if there is no such file.
pub(crate) fn read(path: &Path) -> Result<Option<Zeroizing<String>>, SiteError> {
    match small_file::read(path, small_file::PEM_MEBIBYTES_MAX) {
        Ok(content) => Ok(Some(Zeroizing::new(String::from_utf8_lossy(&small_file::as_utf8(&content)).into_owned()))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(of_file(path)(error)),
    }
}

/// Reads a small text file that has to exist.
pub(crate) fn read_present(path: &Path) -> Result<Zeroizing<String>, SiteError> {
    read(path)?.ok_or_else(|| of_file(path)(ErrorKind::NotFound.into()))
}

pub(crate) fn exists(path: &Path) -> Result<bool, SiteError> {
    path.try_exists().map_err(of_file(path))
}

/// A file that is to be written.
pub(crate) struct NewFile<'a> {
    pub path: &'a Path,
    pub content: &'a [u8],
    pub mode: u32,
}

/// Creates or replaces a file at one instant, durably. Without an `owner`, the file is root's.
pub(crate) fn write(path: &Path, text: &str, mode: u32, owner: Option<&User>) -> Result<(), SiteError> {
    write_together(&[NewFile { path, content: text.as_bytes(), mode }], owner)
}

/// As [`write()`], for a file of root that is no text.
pub(crate) fn write_bytes(path: &Path, content: &[u8], mode: u32) -> Result<(), SiteError> {
    write_together(&[NewFile { path, content, mode }], None)
}

/// As [`write()`], for files that fit only each other. Nothing waits for the drive between their replacements.
pub(crate) fn write_together(files: &[NewFile<'_>], owner: Option<&User>) -> Result<(), SiteError> {
    let replace = || -> Result<(), ReplaceError> {
        let mut drafts = files.iter().map(|file| file.draft(owner)).collect::<Result<Vec<_>, _>>()?;
        drafts.iter_mut().try_for_each(Draft::install)
    };
    replace().map_err(|error| {
        let (path, source) = error.into_parts();
        SiteError::File { path, source }
    })?;
    files.iter().try_for_each(|file| sync_folder_of(file.path).map_err(of_file(file.path)))
}

impl NewFile<'_> {
    /// Writes the content under a temporary name, durably.
    fn draft(&self, owner: Option<&User>) -> Result<Draft, ReplaceError> {
        let dir = self.path.parent().expect("the paths of a site are absolute");
        let name = self.path.file_name().expect("the paths of a site name files").to_string_lossy();
        let fill = |file: &mut File| -> io::Result<()> {
            if let Some(owner) = owner {
                fchown(&*file, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
            }
            file.write_all(self.content)?;
            file.sync_all()
        };
        Draft::write(dir, &name, Access::Exactly(self.mode), fill)
    }
}

/// Creates a folder with these permissions, whatever the umask is. An existing folder stays as it is.
pub(crate) fn make_folder(path: &Path, mode: u32) -> Result<(), SiteError> {
    if exists(path)? {
        return Ok(());
    }
    let make = || {
        DirBuilder::new().recursive(true).mode(mode).create(path)?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        sync_folder_of(path)
    };
    make().map_err(of_file(path))
}

/// Removes a folder with its content, if it exists.
pub(crate) fn remove_folder(path: &Path) -> Result<(), SiteError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(of_file(path)(error)),
        _ => Ok(()),
    }
}

pub(crate) const PUBLIC: u32 = 0o644;
