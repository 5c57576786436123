//! Finds the backups of PVCs in a target, with nothing but the target.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use super::PvcBackupError;
use admin::snapshots::now_s;
use backup::{Archive, BackupError, BackupId, Backups, Manifest, Target};
use keys::{Namespace, ObjectName};
use manager::ManagerError;
use manager::operations::backup::object_of;

/// The namespace and the name of a PVC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcName {
    pub namespace: Namespace,
    pub name: ObjectName,
}

impl fmt::Display for PvcName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// PVCs as a user has named them: `NAMESPACE`, `NAMESPACE/NAME` or `NAMESPACE/NAME@BACKUP`. The default is all PVCs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WantedPvcs {
    pub namespace: Option<Namespace>,
    /// `None` for all PVCs of the namespace.
    pub name: Option<ObjectName>,
    /// `None` for the newest backup.
    pub id: Option<BackupId>,
}

impl FromStr for WantedPvcs {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<WantedPvcs, &'static str> {
        const FORMS: &str = "write NAMESPACE, NAMESPACE/PVC or NAMESPACE/PVC@BACKUP";
        let Some((namespace, pvc)) = text.split_once('/') else {
            return Ok(WantedPvcs { namespace: Some(text.parse().map_err(|_| FORMS)?), name: None, id: None });
        };
        let (name, id) = match pvc.split_once('@') {
            Some((name, id)) => (name, Some(id.parse()?)),
            None => (pvc, None),
        };
        Ok(WantedPvcs {
            namespace: Some(namespace.parse().map_err(|_| FORMS)?),
            name: Some(name.parse().map_err(|_| FORMS)?),
            id,
        })
    }
}

impl WantedPvcs {
    fn includes(&self, pvc: &PvcName) -> bool {
        let is_in_namespace = self.namespace.as_ref().is_none_or(|namespace| *namespace == pvc.namespace);
        is_in_namespace && self.name.as_ref().is_none_or(|name| *name == pvc.name)
    }
}

impl fmt::Display for WantedPvcs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(namespace) = &self.namespace else { return write!(f, "any PVC") };
        match (&self.name, self.id) {
            (None, _) => write!(f, "a PVC in namespace {namespace}"),
            (Some(name), None) => write!(f, "PVC {namespace}/{name}"),
            (Some(name), Some(id)) => write!(f, "PVC {namespace}/{name}@{id}"),
        }
    }
}

/// The backup that [`find_pvcs`] has chosen for one PVC.
pub struct FoundPvc<'a> {
    pub name: PvcName,
    pub id: BackupId,
    pub archive: Archive<'a>,
}

impl FoundPvc<'_> {
    pub fn manifest(&self) -> Result<Manifest, BackupError> {
        self.archive.manifest(self.id)
    }
}

/// The result of [`find_pvcs`].
pub struct FoundPvcs<'a> {
    pub pvcs: Vec<FoundPvc<'a>>,
    pub left_out: Vec<LeftOut>,
}

/// Backups that may be wanted, and cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LeftOut {
    /// Only the user can decide that an older backup will do.
    #[error(
        "{name} is left out, because its newest backup cannot be used: {error}. Its backup before is {name}@{usable}"
    )]
    Newest { name: PvcName, usable: BackupId, error: BackupError },
    #[error("volume {volume} may be that of a wanted PVC, and none of its backups can be used: {error}")]
    Unknown { volume: Uuid, error: BackupError },
}

/// The newest usable backup of one volume under the name of one PVC.
struct Candidate<'a> {
    found: FoundPvc<'a>,
    /// Why a newer backup cannot be used.
    damage: Option<BackupError>,
    /// When the volume was last backed up, as far as the clocks can be believed.
    time_s: u64,
    /// When the oldest backup of the volume began.
    first_s: u64,
}

/// Chooses one backup for each of the wanted PVCs.
///
/// A PVC is known by its name, and has another volume after each restore. So its newest backup is the newest of all
/// volumes that it has had.
pub fn find_pvcs<'a>(target: &'a Target, wanted: &WantedPvcs) -> Result<FoundPvcs<'a>, PvcBackupError> {
    let mut by_name: BTreeMap<String, Vec<Candidate<'a>>> = BTreeMap::new();
    let mut left_out = Vec::new();
    for archive in Archive::all(target)? {
        let candidates = match find_in(archive, wanted) {
            Ok(candidates) => candidates,
            Err(error) if error.is_of_one_object() || target.is_directory() => {
                left_out.push(LeftOut::Unknown { volume: archive.volume, error });
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for candidate in candidates {
            by_name.entry(candidate.found.name.to_string()).or_default().push(candidate);
        }
    }
    let newest: Vec<Candidate<'a>> = by_name.into_values().filter_map(choose_newest).collect();
    if wanted.name.is_some() && !newest.is_empty() {
        left_out.drain(..).for_each(|unknown| log::warn!("{unknown}"));
    }
    let mut pvcs = Vec::new();
    for Candidate { found, damage, .. } in newest {
        match damage {
            Some(error) => left_out.push(LeftOut::Newest { name: found.name, usable: found.id, error }),
            None => pvcs.push(found),
        }
    }
    if pvcs.is_empty() && left_out.is_empty() {
        return Err(ManagerError::NoBackup { target: target.place().to_string(), wanted: wanted.to_string() }.into());
    }
    Ok(FoundPvcs { pvcs, left_out })
}

/// Chooses among the volumes of one PVC. Warns of each volume that the PVC has had in between, as after a restore of etcd.
fn choose_newest(mut candidates: Vec<Candidate<'_>>) -> Option<Candidate<'_>> {
    candidates.sort_by_key(|candidate| (candidate.time_s, candidate.found.id));
    let newest = candidates.pop()?;
    for other in candidates.iter().filter(|other| other.first_s > newest.first_s) {
        let FoundPvc { name, id, .. } = &other.found;
        log::warn!(
            "{name} has had a younger volume than that of its newest backup. That volume's last backup is {name}@{id}"
        );
    }
    Some(newest)
}

/// Finds the named or the newest backup of each wanted PVC that one volume has had. Fails if no manifest can be read.
fn find_in<'a>(archive: Archive<'a>, wanted: &WantedPvcs) -> Result<Vec<Candidate<'a>>, BackupError> {
    let backups = archive.backups()?;
    let ids = backups.finished.iter().rev().filter(|&&id| wanted.id.is_none_or(|wanted| wanted == id));
    let mut candidates: Vec<Candidate<'a>> = Vec::new();
    let mut damage = None;
    let mut by_hand = None;
    let mut has_pvc = false;
    let mut has_manifest = false;
    for &id in ids {
        let manifest = match archive.manifest(id) {
            Ok(manifest) => manifest,
            Err(error) if error.is_of_one_object() => {
                damage = damage.or(Some(error));
                continue;
            }
            Err(error) => return Err(error),
        };
        has_manifest = true;
        let time_s = manifest.begun_s();
        let is_of_cluster = object_of(&manifest).is_some();
        let found = match pvc_in(archive, manifest) {
            Some(found) => found,
            // `backup create` has made this one, and has recorded no PVC.
            None if is_of_cluster => {
                if !has_pvc {
                    by_hand.get_or_insert(id);
                }
                continue;
            }
            // The volume of a host's disk has had no PVC.
            None => break,
        };
        has_pvc = true;
        let damage = damage.take();
        if wanted.includes(&found.name) && candidates.iter().all(|newer| newer.found.name != found.name) {
            let time_s = if time_s > now_s() { last_past_time(archive, &backups)?.unwrap_or(time_s) } else { time_s };
            let first_s = backups.finished.first().map_or(time_s, |first| first.begun_s());
            candidates.push(Candidate { found, damage, time_s, first_s });
        }
    }
    let is_volume_wanted = !candidates.is_empty() || wanted.namespace.is_none();
    if is_volume_wanted && let Some(id) = by_hand {
        log::warn!(
            "the backup {}@{id} is left out, as `backup create` has recorded no PVC for it. It is the newest of its volume, whose \
             PVC may have changed",
            archive.volume
        );
    }
    match damage {
        _ if has_manifest => Ok(candidates),
        Some(error) => Err(error),
        None if wanted.id.is_none() => archive.check_no_manifest_is_lost(&backups).map(|()| candidates),
        None => Ok(candidates),
    }
}

/// When the newest backup began whose time is not in the future.
fn last_past_time(archive: Archive<'_>, backups: &Backups) -> Result<Option<u64>, BackupError> {
    for manifest in archive.usable_manifests(backups) {
        let time_s = manifest?.begun_s();
        if time_s <= now_s() {
            return Ok(Some(time_s));
        }
    }
    Ok(None)
}

fn pvc_in(archive: Archive<'_>, manifest: Manifest) -> Option<FoundPvc<'_>> {
    let (namespace, name) = manifest.disk.name.split_once('/')?;
    let name = PvcName { namespace: namespace.parse().ok()?, name: name.parse().ok()? };
    manifest.disk.pvc.is_some().then_some(FoundPvc { name, id: manifest.id, archive })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_pvc_and_backup_are_parsed() {
        let shown = |text: &str| text.parse::<WantedPvcs>().map(|wanted| wanted.to_string());
        assert_eq!(shown("vms").unwrap(), "a PVC in namespace vms");
        assert_eq!(shown("vms/disk-0").unwrap(), "PVC vms/disk-0");
        assert_eq!(shown("vms/a@20261224T020000Z-5f0c93a1").unwrap(), "PVC vms/a@20261224T020000Z-5f0c93a1");
        for wrong in ["", "vms/", "/a", "vms/a/b", "vms@20261224T020000Z-5f0c93a1", "vms/a@monday", "vms/a?b"] {
            assert!(shown(wrong).is_err(), "{wrong}");
        }
    }
}
