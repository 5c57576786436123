//! The names of the snapshots that are taken for backups: `backup-TARGET-RUN`, each part in 8 hexadecimal digits.
//!
//! TARGET is a digest of the target. So each backup finds the snapshots of earlier backups to its target, also those of
//! a killed process, and leaves the snapshots of other targets alone. The first half of RUN is a digest of the host that
//! makes the backup, and the second half is random. Release 0.7.0 has made both halves at random.
//!
//! For a directory, the mount point of its drive is a part of TARGET, though not in release 0.7.0. So the volume itself remembers that a drive
//! belongs there, whichever user or process makes the next backup.

use std::path::Path;

use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::TargetPlace;
use model::SnapshotName;

/// Makes a name for a new snapshot, for a backup that runs on `host`. `mount_point` is that of a directory's drive.
pub fn generate(target: &TargetPlace, mount_point: Option<&Path>, host: &str) -> SnapshotName {
    let random = Uuid::new_v4().as_fields().1;
    let name = format!("{PREFIX}{}-{}{random:04x}", tag(target, mount_point), host_tag(host));
    name.parse().expect("letters, digits and hyphens")
}

/// Whether a snapshot was taken for a backup that `host` has begun.
pub fn is_of_host(name: &SnapshotName, host: &str) -> bool {
    parts_of(name).is_some_and(|parts| parts.run.starts_with(&host_tag(host)))
}

/// Whether a snapshot was taken for a backup to any target.
pub fn is_of_backup(name: &SnapshotName) -> bool {
    parts_of(name).is_some()
}

/// Whether a snapshot was taken for a backup to this target.
pub fn is_of_target(name: &SnapshotName, target: &TargetPlace) -> bool {
    parts_of(name).is_some_and(|parts| parts.target == tag(target, None)) || mount_point_in(name, target).is_some()
}

/// Where the drive of this target was mounted when the snapshot was taken. `None` also for another target.
pub fn mount_point_in<'a>(name: &SnapshotName, target: &'a TargetPlace) -> Option<&'a Path> {
    let TargetPlace::Directory(dir) = target else { return None };
    let parts = parts_of(name)?;
    dir.ancestors().find(|ancestor| parts.target == tag(target, Some(ancestor)))
}

fn tag(target: &TargetPlace, mount_point: Option<&Path>) -> String {
    let text = match mount_point {
        Some(mount_point) => format!("{target}\0{}", mount_point.display()),
        None => target.to_string(),
    };
    hex::encode(&Sha256::digest(text)[..4])
}

fn host_tag(host: &str) -> String {
    hex::encode(&Sha256::digest(host)[..2])
}

struct Parts<'a> {
    target: &'a str,
    run: &'a str,
}

fn parts_of(name: &SnapshotName) -> Option<Parts<'_>> {
    let (target, run) = name.as_str().strip_prefix(PREFIX)?.split_once('-')?;
    let is_part = |part: &str| part.len() == 8 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_part(target) && is_part(run)).then_some(Parts { target, run })
}

const PREFIX: &str = "backup-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_of_users_and_of_other_targets_are_told_apart() {
        let target = "s3://backups/a".parse().unwrap();
        let name = generate(&target, None, "a");
        assert!(is_of_host(&name, "a") && !is_of_host(&name, "b"));
        assert!(is_of_backup(&name) && is_of_target(&name, &target));
        assert!(!is_of_target(&name, &"s3://backups/b".parse().unwrap()));
        for of_user in ["backup-monday", "backup-20261224", "backup-20261224-0200", "backup-12345678-1234567g"] {
            assert!(!is_of_backup(&of_user.parse().unwrap()), "{of_user}");
        }
    }
}
