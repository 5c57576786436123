//! Finds a disk by the name of its claim, as `vms/disk-0`: people know that name, and neither the volume's nor its socket's.

use std::path::{Path, PathBuf};

use crate::cli::by_name;
use admin::discovery::{SERVED, search};
use keys::Cluster;
use manager::in_cluster;
use view_store::ViewStoreError;
use view_store::kubernetes::{ClusterVolume, VolumeName};

/// Parses the socket or folder of a volume. In place of the name of a disk or a claim it returns where that is on this host, unless a
/// file has that name.
pub fn place(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() {
        return Err("the path is empty".to_owned());
    }
    Ok(by_name::place(text)?.or_else(|| socket_in(Path::new(SERVED), text.as_ref())).unwrap_or_else(|| text.into()))
}

/// The claim that a path stands for, if there is no such file.
pub fn claim(path: &Path) -> Option<VolumeName> {
    path.to_str()?.parse().ok().filter(|_| path.symlink_metadata().is_err())
}

/// The `Volume` of this name, or else that of the claim of this name.
///
/// # Errors
///
/// Those of reading the objects. A name that leads to neither is no error yet.
pub fn volume(name: &VolumeName, cluster: &Cluster<'_>) -> Result<ClusterVolume, ViewStoreError> {
    let named = in_cluster(name, cluster);
    match named.find()? {
        Some(_) => Ok(named),
        None => Ok(named.of_pvc()?.unwrap_or(named)),
    }
}

fn socket_in(dir: &Path, path: &Path) -> Option<PathBuf> {
    let claim = claim(path)?.to_string();
    let mut served = search(&[dir.to_owned()]).served.into_iter();
    served.find(|(_, status)| status.copies.is_some() && status.device.name == claim).map(|(socket, _)| socket)
}
