//! Chooses the instants to which `sealblk backup restore-pvcs` restores the PVCs of each VM or pod.

use super::pvc_backups::failed;
use crate::cli::CliError;
use crate::cli::backup::restore_group::with_common_instant;
use backup::{Group, Groups, Target};
use csi::controller::backups::{FoundPvc, PvcBackups, PvcName, find_pvcs};

/// A PVC that exists, and has come from the backup of a group.
struct Predecessor {
    pvc: PvcName,
    group: Group,
    /// True if the restore that has made the PVC may be unfinished.
    is_held: bool,
}

/// Gives each of the `pvcs` the backup of its group's newest complete instant, or of the one with which an interrupted restore has begun.
pub fn choose(
    pvcs: &mut [FoundPvc<'_>],
    destination_of: &dyn Fn(&PvcName) -> PvcName,
    cluster: &PvcBackups,
    target: &Target,
) -> Result<(), CliError> {
    let mut predecessors = Vec::new();
    for found in pvcs.iter() {
        predecessors.extend(Predecessor::of(found, destination_of(&found.name), cluster, target)?);
    }
    let mut groups = Groups::of(target);
    for found in pvcs {
        let volume = found.archive.volume;
        let predecessor = predecessors.iter().find(|earlier| earlier.group.volumes.contains(&volume));
        let fitting = predecessor.map(|earlier| groups.backup_of(volume, &earlier.group)).transpose()?.flatten();
        if let Some(id) = fitting.filter(|_| predecessor.is_some_and(|earlier| earlier.is_held))
            && found.archive.manifest(id)?.disk.name == found.name.to_string()
        {
            found.id = id;
            continue;
        }
        found.id = with_common_instant(&found.manifest()?, &mut groups)?;
        if let Some(Predecessor { pvc, .. }) = predecessor.filter(|_| fitting != Some(found.id)) {
            log::warn!(
                "{}@{} is from another instant than the backup from which {pvc} was restored",
                found.name,
                found.id
            );
        }
    }
    Ok(())
}

impl Predecessor {
    /// `None` unless the PVC `pvc` exists, and was restored from a backup of `found` that has a group and is still there.
    fn of(
        found: &FoundPvc<'_>,
        pvc: PvcName,
        cluster: &PvcBackups,
        target: &Target,
    ) -> Result<Option<Predecessor>, CliError> {
        let Some(wanted) = cluster.origin_of(&pvc).map_err(failed)? else { return Ok(None) };
        let Some(origin) = find_pvcs(target, &wanted).ok().and_then(|mut all| all.pvcs.pop()) else { return Ok(None) };
        if origin.name != found.name {
            return Ok(None);
        }
        let is_held = origin.archive.backups()?.is_held(origin.id);
        Ok(origin.manifest()?.provenance.group.map(|group| Predecessor { pvc, group, is_held }))
    }
}
