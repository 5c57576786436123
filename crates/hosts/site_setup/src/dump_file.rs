//! The dump of the site's etcd that each host keeps beside its copies, so that any one drive can rebuild etcd.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};

use serde::{Deserialize, Serialize};

use crate::error::of_file;
use crate::guard::LocalCopies;
use crate::news::Generation;
use crate::roster::Roster;
use crate::{SiteError, SiteNode, files};
use admin::client::replica_status;
use admin::discovery::drive_dirs;
use disk_format::checksum;
use disk_format::node_root::{KnownDrive, drive_link};
use manager::deeds::on_drive;
use model::{DriveId, NodeName};
use process::durable::OWNER_ONLY;
use process::mount_table::is_mount_point;
use view_store::dump::Dump;

/// The content of the file: JSON with a checksum.
#[derive(Serialize, Deserialize)]
pub struct DumpFile {
    /// The node that has written the file.
    pub node: SiteNode,
    pub dump: Dump,
    /// True if the dump was read from a member after etcd had stopped changing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_from_member: bool,
}

/// Keeps the file up to date in the root and on each drive.
#[derive(Default)]
pub(crate) struct DumpKeeper {
    root: FileKeeper,
    drives: BTreeMap<DriveId, FileKeeper>,
}

/// Keeps the file of one drive up to date, on a thread of its own, as the drive may hang.
#[derive(Default)]
struct FileKeeper {
    writing: Option<JoinHandle<Result<Option<Dump>, SiteError>>>,
    /// What the file had after the last attempt.
    kept: Option<Dump>,
}

impl DumpFile {
    /// The path of the file in the folder of a replica's copies.
    pub fn path(root: &Path) -> PathBuf {
        on_drive::path(root)
    }

    /// The nodes of the site that are not removed.
    pub fn nodes(&self) -> Vec<NodeName> {
        Roster::of(self.dump.clone()).map(|roster| roster.present().cloned().collect()).unwrap_or_default()
    }

    /// The files that the drives below a root have.
    pub(crate) fn paths_on_drives(root: &Path) -> Vec<PathBuf> {
        drive_dirs(root).iter().map(|dir| DumpFile::path(dir)).filter(|path| path.exists()).collect()
    }

    /// Reads the file in a root. If the root has none, as on a new system's drive, reads the newest one on the drives.
    pub fn of_node(root: &Path) -> Result<Option<DumpFile>, SiteError> {
        if let Some(file) = DumpFile::read(&DumpFile::path(root))? {
            return Ok(Some(file));
        }
        let mut found = Vec::new();
        for path in DumpFile::paths_on_drives(root) {
            found.extend(DumpFile::read(&path)?);
        }
        Ok(found.into_iter().max_by_key(|file| (Generation::of(&file.dump), file.dump.revision)))
    }

    /// Reads a file. `None` if it does not exist or is damaged.
    pub fn read(path: &Path) -> Result<Option<DumpFile>, SiteError> {
        let content = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(of_file(path))?,
        };
        let parsed = checksum::verify(&content).ok().and_then(|()| serde_json::from_slice(&content).ok());
        if parsed.is_none() {
            log::warn!("{} is damaged, and is not used", path.display());
        }
        Ok(parsed)
    }

    pub(crate) fn write(&self, path: &Path) -> Result<(), SiteError> {
        files::write_bytes(path, &checksum::render(self), OWNER_ONLY)
    }
}

impl DumpKeeper {
    /// The content of the file in the root.
    pub fn kept(&self) -> Option<&Dump> {
        self.root.kept.as_ref()
    }

    /// Begins to store a dump, unless the file has it. Without a dump, only reads the file. Returns the error of the
    /// attempt before.
    pub fn keep(&mut self, root: PathBuf, node: &SiteNode, dump: Option<&Dump>) -> Result<(), SiteError> {
        for drive in KnownDrive::all(&root).into_iter().filter(|drive| !drive.is_barred) {
            // The replica reports a drive that fails or is full.
            if let Err(error) = self.drives.entry(drive.id).or_default().keep(root.clone(), drive.id, node, dump) {
                log::debug!("drive {}: {error}", drive.name);
            }
        }
        self.root.keep(root, DriveId::ROOT, node, dump)
    }
}

impl FileKeeper {
    fn keep(&mut self, root: PathBuf, drive: DriveId, node: &SiteNode, dump: Option<&Dump>) -> Result<(), SiteError> {
        let mut earlier = Ok(());
        if let Some(ended) = self.writing.take_if(|writing| writing.is_finished()) {
            earlier = ended.join().unwrap_or(Ok(None)).map(|kept| self.kept = kept);
        }
        let is_kept =
            |kept: &Dump| dump.is_none_or(|dump| (dump.cluster, dump.revision) == (kept.cluster, kept.revision));
        if self.writing.is_none() && !self.kept.as_ref().is_some_and(is_kept) {
            let file = dump.map(|dump| DumpFile { node: node.clone(), dump: dump.clone(), is_from_member: false });
            let path = DumpFile::path(&root);
            let started = thread::Builder::new().name("dump".to_owned()).spawn(move || update(&root, drive, file));
            self.writing = Some(started.map_err(of_file(&path))?);
        }
        earlier
    }
}

/// Replaces the file, and returns its content. What etcd has lost of the volumes with a copy here stays in the file.
fn update(root: &Path, drive: DriveId, new: Option<DumpFile>) -> Result<Option<Dump>, SiteError> {
    let dir = if drive.is_root() { root.to_owned() } else { drive_link(root, drive) };
    let path = DumpFile::path(&dir);
    let earlier = DumpFile::read(&path)?.map(|file| file.dump);
    // The replica knows whether its drive is mounted.
    let has_root = matches!(replica_status(root), Ok(Some(status)) if status.drive_fault.is_none());
    let has_drive = has_root && (drive.is_root() || is_mount_point(&dir));
    let Some(mut file) = new.filter(|_| has_drive) else { return Ok(earlier) };
    let copies = LocalCopies::of(&dir).map_err(of_file(&dir))?;
    copies.keep(&mut file.dump, &earlier.unwrap_or_default());
    file.write(&path)?;
    Ok(Some(file.dump))
}
