//! Finds the backups of PVCs in a target, with nothing but the target.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use super::PvcBackupError;
use backup::{Archive, BackupError, BackupId, Manifest, Target};
use keys::{Namespace, ObjectName};
use manager::ManagerError;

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

/// PVCs as a user has named them: `NAMESPACE`, `NAMESPACE/NAME` or `NAMESPACE/NAME@BACKUP`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedPvcs {
    pub namespace: Namespace,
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
            return Ok(WantedPvcs { namespace: text.parse().map_err(|_| FORMS)?, name: None, id: None });
        };
        let (name, id) = match pvc.split_once('@') {
            Some((name, id)) => (name, Some(id.parse()?)),
            None => (pvc, None),
        };
        Ok(WantedPvcs {
            namespace: namespace.parse().map_err(|_| FORMS)?,
            name: Some(name.parse().map_err(|_| FORMS)?),
            id,
        })
    }
}

impl fmt::Display for WantedPvcs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.name, self.id) {
            (None, _) => write!(f, "a PVC in namespace {}", self.namespace),
            (Some(name), None) => write!(f, "PVC {}/{name}", self.namespace),
            (Some(name), Some(id)) => write!(f, "PVC {}/{name}@{id}", self.namespace),
        }
    }
}

/// The backup that [`find_pvcs`] has chosen for one PVC.
pub struct FoundPvc<'a> {
    pub name: PvcName,
    pub id: BackupId,
    pub(super) archive: Archive<'a>,
}

/// Chooses one backup for each of the wanted PVCs.
///
/// A PVC is known by its name, and has another volume after each restore. So its newest backup is the newest of all
/// volumes that it has had.
pub fn find_pvcs<'a>(target: &'a Target, wanted: &WantedPvcs) -> Result<Vec<FoundPvc<'a>>, PvcBackupError> {
    let mut newest: BTreeMap<String, FoundPvc<'a>> = BTreeMap::new();
    for archive in Archive::all(target)? {
        let Some(found) = find_in(archive, wanted)? else { continue };
        let name = found.name.to_string();
        if newest.get(&name).is_none_or(|other| other.id < found.id) {
            newest.insert(name, found);
        }
    }
    if newest.is_empty() {
        return Err(ManagerError::NoBackup { target: target.place().to_string(), wanted: wanted.to_string() }.into());
    }
    Ok(newest.into_values().collect())
}

/// Finds the named or the newest backup of one volume, if it is of a wanted PVC.
fn find_in<'a>(archive: Archive<'a>, wanted: &WantedPvcs) -> Result<Option<FoundPvc<'a>>, BackupError> {
    let finished = archive.backups()?.finished;
    let candidates = finished.iter().rev().filter(|&&id| wanted.id.is_none_or(|wanted| wanted == id));
    // The damage of a newer backup. It fails the search only if an older backup shows that the volume is wanted.
    let mut damage = None;
    for &id in candidates {
        let manifest = match archive.manifest(id) {
            Ok(manifest) => manifest,
            Err(error) if error.is_damage() => {
                log::warn!("{error}");
                damage = Some(error);
                continue;
            }
            Err(error) => return Err(error),
        };
        let Some(found) = pvc_in(archive, manifest) else { continue };
        let is_wanted = found.name.namespace == wanted.namespace
            && wanted.name.as_ref().is_none_or(|name| *name == found.name.name);
        return match damage {
            _ if !is_wanted => Ok(None),
            Some(error) => Err(error),
            None => Ok(Some(found)),
        };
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
