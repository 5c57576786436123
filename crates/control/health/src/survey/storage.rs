//! What is in one folder and below: sockets, replicas, volumes, and the room that these have to grow.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::metrics::FileSystem;
use crate::stored_volume::StoredVolume;
use admin::discovery::{Files, Unseen, walk};

/// The result of searching one folder.
pub struct Storage {
    pub files: Files,
    pub volumes: Vec<StoredVolume>,
    /// The file systems of the volumes and replicas, by their mount points.
    pub file_systems: BTreeMap<PathBuf, FileSystem>,
}

impl Storage {
    /// Searches a folder. This blocks while one of the host's disks hangs.
    pub fn read(dir: &Path) -> Storage {
        let mut files = walk(&[dir.to_owned()]);
        let volumes = StoredVolume::read_all(&files.volumes, &mut files.unread);
        let mut file_systems = BTreeMap::new();
        for dir in volumes.iter().map(|volume| &volume.dir).chain(&files.replicas) {
            match file_system(dir) {
                Ok((mount_point, file_system)) => _ = file_systems.insert(mount_point, file_system),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => files.unread.push(Unseen { path: dir.clone(), error }),
            }
        }
        Storage { files, volumes, file_systems }
    }
}

/// The mount point, the size and the free space of the file system that contains a folder.
fn file_system(dir: &Path) -> io::Result<(PathBuf, FileSystem)> {
    let dir = dir.canonicalize()?;
    let device = dir.metadata()?.dev();
    let is_on_it = |dir: &&Path| matches!(dir.metadata(), Ok(folder) if folder.dev() == device);
    let mount_point = dir.ancestors().take_while(is_on_it).last().unwrap_or(&dir);
    let status = rustix::fs::statvfs(&dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(status.f_frsize);
    Ok((mount_point.to_owned(), FileSystem { size_bytes: bytes(status.f_blocks), free_bytes: bytes(status.f_bavail) }))
}
