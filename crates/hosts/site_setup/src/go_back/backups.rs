//! The backups that an earlier release cannot restore.
//!
//! A target may be away or slow, so only the host's own records are read. Such a backup keeps no host from going back, and only a person deletes it.

use super::{Obstacle, Release, Remedy};
use host_disks::Host;
use host_disks::wrapping::ledger::{KnownTarget, Ledger};
use manager::operations::backup::ScheduledDisk;

pub fn obstacles(host: &Host, release: Release) -> Vec<Obstacle> {
    if release >= SINCE {
        return Vec::new();
    }
    let of_disk = |disk: ScheduledDisk| {
        // Only a night of this release has noted the target.
        let target = disk.target?;
        let name = disk.name;
        Some(Obstacle {
            subject: format!("disk {name}"),
            what: format!("{release} restores no backup that {SINCE} has made in {target}"),
            remedy: Remedy::Later(format!(
                "make a backup with {release} at once. Its nights fail and free no space beside the others. Then `sealblk backup verify {target} \
                 --disk {name}` names those, and `sealblk backup delete {name}@BACKUP {target}` deletes one. Their packs go after the next upgrade"
            )),
        })
    };
    let of_target = |KnownTarget { place, .. }| Obstacle {
        subject: format!("target {place}"),
        what: format!("{release} restores no backup that {SINCE} has made in {place}"),
        remedy: Remedy::Later(format!("make a backup of each of its disks with {release}")),
    };
    let mut disks = ScheduledDisk::read_all(&host.root.volumes());
    disks.retain(|disk| disk.newest_s > 0);
    let mut by_hand = Ledger::of(&host.root).targets().unwrap_or_default();
    by_hand.retain(|known| !disks.iter().any(|disk| disk.target.as_ref() == Some(&known.place)));
    disks.into_iter().filter_map(of_disk).chain(by_hand.into_iter().map(of_target)).collect()
}

const SINCE: Release = Release::minor(10);
