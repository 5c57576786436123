//! The [dumps of etcd](crate::dump_file) on this host's drives, which releases up to 0.8.0 do not keep current.
//!
//! A dump that stayed would keep the wrapped keys of disks that are deleted later, and a recovery after the next upgrade would
//! take it for the site's last state. A dump goes only when etcd has all that the dump is there to protect.

use std::path::{Path, PathBuf};

use super::{GoBackError, Obstacle, Release, Remedy};
use crate::dump_file::DumpFile;
use crate::error::of_file;
use crate::guard::LocalCopies;
use crate::record::HostRecord;
use crate::{SiteError, SiteFiles, install};
use host_disks::Host;
use process::durable::remove_durably;
use view_store::dump::Dump;

/// Finds the dumps of this host, and decides what becomes of each.
pub fn obstacles(host: &Host, release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    // A host outside a site keeps its dumps, as they may be all that is left of that site.
    if release >= Release::minor(9) || HostRecord::read(&SiteFiles::new(&host.root))?.is_none() {
        return Ok(obstacles);
    }
    let root = host.root.replica_root();
    let mut paths = DumpFile::paths_on_drives(&root);
    paths.push(DumpFile::path(&root));
    paths.retain(|path| path.exists());

    // The service would write the files again.
    let is_tended = install::service(host, "sealblk-site").wanted_state().is_ok_and(|state| state.is_active);
    for path in paths {
        let subject = path.display().to_string();
        let remedy = if is_tended {
            Remedy::Later("the package deletes it when you install the earlier release".to_owned())
        } else {
            match install::read_roster(host) {
                Ok(roster) => remedy_beside(&roster.dump, path),
                Err(error) => Remedy::Later(format!("it stays, as etcd cannot be read: {error}. {DELETE_LATER}")),
            }
        };
        obstacles.push(Obstacle {
            subject,
            what: format!("{release} does not keep this dump of etcd current"),
            remedy,
        });
    }
    Ok(obstacles)
}

/// Decides about the dump at `path`, given the content of etcd.
fn remedy_beside(etcd: &Dump, path: PathBuf) -> Remedy {
    match has_more_than(etcd, &path) {
        Ok(false) => {
            let remove = move || remove_durably(&path).map_err(|source| GoBackError::Open { path, source });
            Remedy::Undo { description: "delete the dump, as etcd has its content".to_owned(), work: Box::new(remove) }
        }
        Ok(true) => Remedy::Later(format!("it stays, as it has something that etcd has lost. {DELETE_LATER}")),
        Err(error) => Remedy::Later(format!("it stays, as it cannot be compared with etcd: {error}. {DELETE_LATER}")),
    }
}

/// Whether the dump at `path` is newer than etcd, or has a record that etcd has lost. A damaged dump has nothing.
fn has_more_than(etcd: &Dump, path: &Path) -> Result<bool, SiteError> {
    let Some(DumpFile { dump, .. }) = DumpFile::read(path)? else { return Ok(false) };
    if dump.cluster != etcd.cluster || dump.revision > etcd.revision {
        return Ok(true);
    }
    let drive = path.with_file_name("");
    let copies = LocalCopies::of(&drive).map_err(of_file(&drive))?;
    let mut completed = etcd.clone();
    copies.keep(&mut completed, &dump);
    Ok(completed.entries.iter().any(|(key, value)| etcd.entries.get(key) != Some(value)))
}

const DELETE_LATER: &str = "Delete it once all disks of the site work";

#[cfg(test)]
mod tests {
    use std::fs;

    use uuid::Uuid;

    use super::*;
    use crate::SiteNode;
    use crate::node::HostAddress;
    use view_store::site::RecordKind;

    #[test]
    fn dump_is_deleted_only_if_etcd_has_lost_nothing() {
        let drive = tempfile::tempdir().unwrap();
        let volume = Uuid::from_u128(1).to_string();
        fs::create_dir(drive.path().join(&volume)).unwrap();
        let without_key = Dump { cluster: 1, revision: 5, ..Dump::default() };
        let mut dump = without_key.clone();
        dump.set_record(RecordKind::Key, &volume, "wrapped".to_owned());
        let node = SiteNode { name: "node-a".parse().unwrap(), address: HostAddress::Name("a".to_owned()) };
        let path = DumpFile::path(drive.path());
        DumpFile { node, dump: dump.clone(), is_from_member: false }.write(&path).unwrap();

        let earlier = Dump { revision: 4, ..dump.clone() };
        let foreign = Dump { cluster: 2, ..dump.clone() };
        for etcd in [without_key, earlier, foreign] {
            assert!(matches!(remedy_beside(&etcd, path.clone()), Remedy::Later(_)), "{etcd:?}");
        }
        let later = Dump { revision: 6, ..dump };
        let Remedy::Undo { work, .. } = remedy_beside(&later, path.clone()) else { panic!("the dump stays") };
        work().unwrap();
        assert!(!path.exists());
    }
}
