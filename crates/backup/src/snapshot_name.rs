//! The names of the snapshots that are taken for backups: `backup-TARGET-RUN`, each part in 8 hexadecimal digits.
//!
//! TARGET is a digest of the target. So each backup finds the snapshots of earlier backups to its target, also those of
//! a killed process, and leaves the snapshots of other targets alone. The first half of RUN is a digest of the host that
//! makes the backup, and the second half is random. Release 0.7.0 has made both halves at random.

use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::TargetPlace;
use model::SnapshotName;

/// Makes a name for a new snapshot, for a backup that runs on `host`.
pub fn generate(target: &TargetPlace, host: &str) -> SnapshotName {
    let random = Uuid::new_v4().as_fields().1;
    format!("{}{random:04x}", prefix_of(target, host)).parse().expect("letters, digits and hyphens")
}

/// Whether a snapshot was taken for a backup that `host` has begun to this target.
pub fn is_of_host(name: &SnapshotName, target: &TargetPlace, host: &str) -> bool {
    name.as_str().starts_with(&prefix_of(target, host))
}

/// Whether a snapshot was taken for a backup to any target.
pub fn is_of_backup(name: &SnapshotName) -> bool {
    tag_in(name).is_some()
}

/// Whether a snapshot was taken for a backup to this target.
pub fn is_of_target(name: &SnapshotName, target: &TargetPlace) -> bool {
    tag_in(name) == Some(&tag(target))
}

fn prefix_of(target: &TargetPlace, host: &str) -> String {
    format!("{PREFIX}{}-{}", tag(target), hex::encode(&Sha256::digest(host)[..2]))
}

fn tag(target: &TargetPlace) -> String {
    hex::encode(&Sha256::digest(target.to_string())[..4])
}

fn tag_in(name: &SnapshotName) -> Option<&str> {
    let (tag, random) = name.as_str().strip_prefix(PREFIX)?.split_once('-')?;
    let is_part = |part: &str| part.len() == 8 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
    (is_part(tag) && is_part(random)).then_some(tag)
}

const PREFIX: &str = "backup-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_of_users_and_of_other_targets_are_told_apart() {
        let target = "s3://backups/a".parse().unwrap();
        let name = generate(&target, "a");
        assert!(is_of_host(&name, &target, "a") && !is_of_host(&name, &target, "b"));
        assert!(is_of_backup(&name) && is_of_target(&name, &target));
        assert!(!is_of_target(&name, &"s3://backups/b".parse().unwrap()));
        for of_user in ["backup-monday", "backup-20261224", "backup-20261224-0200", "backup-12345678-1234567g"] {
            assert!(!is_of_backup(&of_user.parse().unwrap()), "{of_user}");
        }
    }
}
