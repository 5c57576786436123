//! Tells guests apart that have used one claim in turn, and so have the same [ticket](model::Ticket).
//!
//! A process keeps its claim of a replicated volume from one guest to the next, so that a guest can boot while the store of
//! views is down. If a guest was only disconnected, it must not go on after the next guest's writes. So it is barred in its
//! own memory, which every later process sees, until the next guest has left without a write.

use std::collections::VecDeque;

use uuid::Uuid;

use block_io::statistics::Activity;
use device_layout::inflight_memory::InflightMemory;

/// The guests of the present claim that no other guest's write has followed.
#[derive(Default)]
pub(crate) struct AbsentGuests {
    claim: Uuid,
    /// The guests that have disconnected, oldest first.
    absent: VecDeque<InflightMemory>,
    visit: Option<Visit>,
}

/// The stay of the guest that is connected.
struct Visit {
    memory: Option<InflightMemory>,
    writes_before: u64,
}

impl AbsentGuests {
    /// Bars all other guests of `claim`. Must be called before a ring starts.
    pub(super) fn arrive(&mut self, claim: Uuid, memory: Option<&InflightMemory>, activity: &Activity) {
        if self.claim != claim {
            self.leave(activity);
            self.absent.clear();
            self.claim = claim;
        }
        if let Some(visit) = &mut self.visit {
            visit.memory = memory.cloned();
            return;
        }
        // A guest may have gone on with another process, or be the one that arrives.
        self.absent.retain(|guest| guest.last_claim() == Some(claim));
        self.absent.retain(|guest| memory.is_none_or(|memory| !memory.is_same(guest)));
        self.absent.iter().for_each(InflightMemory::note_late);
        if self.absent.len() > ABSENT_MAX {
            // The oldest guest is the one that wrote last.
            self.absent.remove(1);
        }
        self.visit = Some(Visit { memory: memory.cloned(), writes_before: writes(activity) });
    }

    /// Notes that the guest has disconnected, or has gone to another claim. None of its requests may be in flight.
    pub(super) fn leave(&mut self, activity: &Activity) {
        let Some(visit) = self.visit.take() else { return };
        if writes(activity) != visit.writes_before {
            self.absent.clear();
        }
        self.absent.iter().for_each(InflightMemory::forget_lateness);
        self.absent.extend(visit.memory);
    }
}

fn writes(activity: &Activity) -> u64 {
    activity.write.latencies.count() + activity.discard.latencies.count()
}

/// Each absent guest costs a descriptor. Further ones stay barred.
const ABSENT_MAX: usize = 4;
