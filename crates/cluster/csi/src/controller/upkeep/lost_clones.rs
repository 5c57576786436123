//! Keeps a parent's snapshot for each clone that a restore of etcd has left without its objects, and without its hold.
//!
//! The copies of such a clone name its parent, so upkeep stores the hold again.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Failure, Round, unheard};
use crate::controller::recovery::{examine_copies, views_of};
use disk_format::holds::Hold;
use model::{Parent, ViewNumber};
use volume::snapshot::unfilled;

/// The examined volumes that have copies and no `Volume`, each with its parent if it is an unfilled clone.
#[derive(Default)]
pub struct LostClones(HashMap<Uuid, Option<NeededParent>>);

/// The parent of a lost clone.
struct NeededParent {
    parent: Parent,
    /// The parent's last recovery when the hold was stored. A later one may have made its `Volume` anew.
    held_since: Option<ViewNumber>,
}

impl LostClones {
    /// Stores the missing holds of the volumes `without_object`.
    pub fn update(&mut self, round: &Round<'_>, without_object: impl Iterator<Item = Uuid>) -> Result<(), Failure> {
        let lost: BTreeSet<Uuid> = without_object.filter(|id| !round.site.destroyed.contains(id)).collect();
        self.0.retain(|id, _| lost.contains(id));
        self.examine(round, &lost);
        for (&clone, needed) in &mut self.0 {
            let Some(NeededParent { parent, held_since }) = needed else { continue };
            let Some(volume) = round.volumes.get(&parent.volume) else { continue };
            let recovered = Some(volume.view.history.recovered);
            if *held_since == recovered {
                continue;
            }
            let mut store = views_of(&volume.name, parent.volume, &round.service.cluster)();
            if store.holds()?.iter().all(|hold| hold.clone != clone) {
                store.add_hold(&Hold { clone, layer: parent.layer, place: None })?;
                log::warn!("{} stays for its clone {clone}, which has no Volume: see `sealblk status`", parent.name);
            }
            *held_since = recovered;
        }
        unheard::note_moved_volumes(round);
        // Without any `Volume` there is nothing to delete.
        let mut unexamined = lost;
        unexamined.retain(|id| !self.0.contains_key(id) && !round.volumes.is_empty());
        unheard::note_answers(round, &unexamined);
        Ok(())
    }

    /// Finds the parents of the new ones among the `lost` volumes, as far as the time allows.
    fn examine(&mut self, round: &Round<'_>, lost: &BTreeSet<Uuid>) {
        let new: Vec<Uuid> = lost.iter().copied().filter(|id| !self.0.contains_key(id)).collect();
        if new.is_empty() || round.volumes.is_empty() {
            return;
        }
        let site = Arc::new(round.site.clone());
        let deadline = Instant::now() + TIME_IN_A_ROUND;
        for id in new {
            if Instant::now() > deadline {
                return;
            }
            if let Some(view) = examine_copies(id, None, &site, &round.service.tls.current()).newest_view() {
                let parent = unfilled(view.origin.as_deref()).and_then(|origin| origin.parent()).cloned();
                self.0.insert(id, parent.map(|parent| NeededParent { parent, held_since: None }));
            }
        }
    }
}

const TIME_IN_A_ROUND: Duration = Duration::from_secs(2);
