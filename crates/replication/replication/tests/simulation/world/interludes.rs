//! Guests that only read, because their writer has reached a single copy and keeps the others in the view.
//!
//! The time of such guests is an **interlude**. The copies may differ in writes of the guest before that were not flushed, and
//! neither side can learn what the other has. So a new guest that is served by unreached copies alone follows the guest before the
//! interlude. For any other guest the reads of the interlude count, and for all guests once a write or a flush has succeeded.

use std::collections::BTreeSet;

use model::{Incarnation, MemberState, View};

use super::{World, node_of, number_of};
use crate::history::History;

/// The copies that have no part in an interlude, and what the guest before has left to them.
pub struct Interlude {
    /// The nodes whose copies have been in sync and unreached throughout.
    unreached: BTreeSet<usize>,
    history: History,
    /// When the writer of the guest before attached.
    guest_attached: u64,
}

impl World {
    /// Goes back to the history before the interlude, if none of the `reached` nodes has had a part in it.
    pub(super) fn skip_interlude(&mut self, reached: &[usize]) {
        let is_unseen = |interlude: &mut Interlude| reached.iter().all(|node| interlude.unreached.contains(node));
        let Some(interlude) = self.interlude.take_if(is_unseen) else { return };
        self.note(|| format!("the guest begins on nodes {reached:?}, which the last one has not read from"));
        self.history = interlude.history;
        self.guest_attached = interlude.guest_attached;
        // The view has named the incarnation of none of these copies.
        self.renewed = true;
    }

    /// Begins, continues or ends an interlude, for a guest that begins without the `unreached` nodes.
    pub(super) fn note_unreached(&mut self, unreached: BTreeSet<usize>) {
        self.narrow_interlude(&unreached);
        if self.interlude.is_none() && !unreached.is_empty() {
            let history = self.history.clone();
            self.interlude = Some(Interlude { unreached, history, guest_attached: self.guest_attached });
        }
    }

    /// Counts no copy as unreached that a stored view has out of sync.
    pub(super) fn release_unreached(&mut self, stored: &View) {
        let in_sync = stored.in_sync().map(|member| node_of(stored, member));
        self.narrow_interlude(&in_sync.collect());
    }

    /// Keeps only these nodes as unreached, and ends the interlude if none is left.
    fn narrow_interlude(&mut self, nodes: &BTreeSet<usize>) {
        let Some(interlude) = &mut self.interlude else { return };
        interlude.unreached.retain(|node| nodes.contains(node));
        if interlude.unreached.is_empty() {
            self.interlude = None;
        }
    }
}

/// The nodes whose copies a view records as unreached.
pub fn unreached_in(view: &View) -> BTreeSet<usize> {
    let members = view.members.iter().filter(|member| member.state == MemberState::InSync(Incarnation::UNREACHED));
    members.map(|member| number_of(&member.node)).collect()
}
