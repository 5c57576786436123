//! The claim of a new backup, which gives the backup its place among the others.
//!
//! A restore and a prune take the backup with the greatest id for the newest. So a backup of an older snapshot must
//! never finish with a greater id than a backup of a later snapshot. Each backup therefore names its snapshot in its
//! claim, stores the claim, and only then looks at the other claims. Of two backups that begin together, at least one
//! sees the other: the one with the smaller id then takes a new id, and the one with the greater id compares the
//! snapshots.

use std::collections::BTreeSet;

use crate::create::NewBackup;
use crate::{Archive, BackupError, BackupId, Backups};
use model::{Layer, Snapshot};

/// The state of a volume at one moment.
pub struct Present {
    pub snapshots: Vec<Snapshot>,
    /// The time, in seconds since 1970.
    pub now_s: u64,
}

/// The place of a snapshot among those of its volume.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Age {
    layer: Layer,
    taken_s: u64,
}

impl Age {
    fn of(snapshot: &Snapshot) -> Age {
        Age { layer: snapshot.layer, taken_s: snapshot.taken_s }
    }

    /// Whether this snapshot, which exists, was taken before the `other` one.
    fn is_before(self, other: Age, present: &Present) -> bool {
        // The layers of existing snapshots tell their order. The number of a deleted one may be used again.
        if present.snapshots.iter().any(|snapshot| Age::of(snapshot) == other) {
            return self.layer < other.layer;
        }
        // A time in the future shows that a clock has gone back, which must not stop new backups.
        self.taken_s < other.taken_s && other.taken_s <= present.now_s
    }

    fn encode(self, id: BackupId) -> Vec<u8> {
        format!("{id}\n{} {}\n", self.layer, self.taken_s).into_bytes()
    }

    fn decode(claim: &[u8]) -> Option<Age> {
        let line = str::from_utf8(claim).ok()?.lines().nth(1)?;
        let (layer, taken_s) = line.split_once(' ')?;
        Some(Age { layer: Layer(layer.parse().ok()?), taken_s: taken_s.parse().ok()? })
    }
}

/// Stores the claim for a new backup, and returns the backup's id.
pub fn store(archive: Archive<'_>, new: &NewBackup<'_>) -> Result<BackupId, BackupError> {
    let age = Age::of(new.source.snapshot());
    let withdraw = |id| archive.objects.delete(&archive.claim_name(id));
    let mut backups = archive.backups()?;
    let mut vanished = BTreeSet::new();
    for _ in 0..ATTEMPTS_MAX {
        let id = BackupId::after(backups.last_id(), new.now_s)?;
        archive.objects.put(&archive.claim_name(id), &age.encode(id).into())?;
        backups = archive.backups()?;
        if backups.last_id() != Some(id) {
            withdraw(id)?;
            continue;
        }
        let present = (new.look_at_volume)()?;
        match find_rival(archive, &backups, &vanished, |theirs| age.is_before(theirs, &present))? {
            None => return Ok(id),
            Some(Rival::Later(later)) => {
                withdraw(id)?;
                return Err(BackupError::OlderSnapshot { id: later });
            }
            Some(Rival::Vanished(other)) => {
                vanished.insert(other);
                withdraw(id)?;
            }
        }
    }
    Err(BackupError::Restless)
}

/// Another backup, because of which a claim cannot stay.
enum Rival {
    /// Its snapshot is later.
    Later(BackupId),
    /// It has just been deleted, and may have a new claim.
    Vanished(BackupId),
}

/// Looks at the newest finished backup, and at the unfinished ones after it.
fn find_rival(
    archive: Archive<'_>,
    backups: &Backups,
    vanished: &BTreeSet<BackupId>,
    is_later: impl Fn(Age) -> bool,
) -> Result<Option<Rival>, BackupError> {
    let newest = backups.finished.last();
    let after_newest = backups.unfinished.iter().filter(|&id| Some(id) > newest);
    for &id in newest.into_iter().chain(after_newest).filter(|id| !vanished.contains(id)) {
        match read_age(archive, backups, id) {
            Ok(Some(age)) if is_later(age) => return Ok(Some(Rival::Later(id))),
            Ok(_) => {}
            Err(BackupError::Missing { .. }) => return Ok(Some(Rival::Vanished(id))),
            Err(error) if error.is_of_one_object() => log::warn!("{error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn read_age(archive: Archive<'_>, backups: &Backups, id: BackupId) -> Result<Option<Age>, BackupError> {
    if !backups.claimed.contains(&id) {
        return Ok(Some(Age::of(&archive.manifest(id)?.snapshot)));
    }
    let claim = archive.objects.get(&archive.claim_name(id), BYTES_MAX)?;
    Ok(Age::decode(&claim.to_bytes()?))
}

const ATTEMPTS_MAX: usize = 20;
const BYTES_MAX: u64 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_snapshots_are_ordered_by_layer_and_deleted_ones_by_time() {
        let age = |layer, taken_s| Age { layer: Layer(layer), taken_s };
        let snapshot = |layer, taken_s| Snapshot {
            layer: Layer(layer),
            name: "a".parse().unwrap(),
            taken_s,
            size_bytes: 512,
            committed: None,
        };
        let present = Present { snapshots: vec![snapshot(1, 90), snapshot(2, 50), snapshot(3, 50)], now_s: 100 };
        let is_before = |other| age(2, 50).is_before(other, &present);
        assert!(is_before(age(3, 50)) && !is_before(age(1, 90)) && !is_before(age(2, 50)));
        assert!(is_before(age(1, 60)), "deleted, and its layer is used again");
        assert!(!is_before(age(7, 50)) && !is_before(age(7, 40)));
        assert!(!is_before(age(7, 101)), "the clock has gone back");
    }
}
