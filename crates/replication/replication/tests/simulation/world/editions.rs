//! The edition of the volume, which has to change when the bytes of a snapshot are corrected, and only then.

use model::{Checkpoint, Edition, MemberIndex, MemberState, View};
use replication::message::Request;
use replication::writer::Payload;

use super::{SECTOR_BYTES, World, node_of, number_of};
use crate::disk::is_rot;

impl World {
    /// Checks that a scrub overwrites a changed sector of a snapshot only while the stored view says so.
    pub(super) fn check_correcting(&mut self, number: u64, member: MemberIndex, request: &Request, payload: Payload) {
        let Payload::Copy(copy) = payload else { return };
        let &Request::Write { offset, len, layer: Some(layer), .. } = request else { return };
        let Some(process) = self.processes.get(&number) else { return };
        let view = process.writer.view();
        let is_in_snapshot = view.snapshots.iter().any(|snapshot| snapshot.layer > layer);
        let node = node_of(view, member);
        if !process.writer.is_repairing(copy) || !is_in_snapshot || self.is_replaced(number) || self.has_failed(node) {
            return;
        }
        let Some(disk) = &self.nodes[node].disk else { return };
        let first = (offset / SECTOR_BYTES) as usize;
        let count = (u64::from(len) / SECTOR_BYTES) as usize;
        let Some(values) = disk.read(Some(layer), first, count) else { return };
        let is_corrected = process.copies.get(&copy) != Some(&values) && values.into_iter().any(is_rot);
        if is_corrected && self.store.view.edition().is_some() {
            self.fail(format!("process {number} corrects sector {first} of {layer:?} within an edition"));
        }
    }

    /// Checks the edition of a view that has replaced `old` in the store.
    pub(super) fn check_stored_edition(&mut self, old: &View, next: &View) {
        let is_new = next.edition().is_none() || next.edition() != old.edition();
        let mut loses_copy = false;
        for (before, after) in old.members.iter().zip(&next.members) {
            let was_read = matches!(before.state, MemberState::InSync(_) | MemberState::Behind);
            loses_copy |= was_read && after.state == MemberState::Retired;
        }
        if loses_copy && !is_new {
            self.fail(format!("view {} removes a copy within an edition", next.number));
        }
        if is_new && !loses_copy && !self.may_begin_edition(old) {
            self.fail(format!("view {} ends the edition, and nothing was corrected", next.number));
        }
    }

    /// Whether something but a removal may end the edition of `view`.
    fn may_begin_edition(&self, view: &View) -> bool {
        let is_unrecorded = !matches!(view.edition(), Some(Edition::Recorded(_)));
        let mut behind = view.members.iter().filter(|member| member.state == MemberState::Behind);
        let has_new_copy = behind.any(|member| match &self.nodes[number_of(&member.node)].disk {
            Some(disk) => disk.checkpoint == Checkpoint::default(),
            None => true,
        });
        // A copy that has missed the end of a fill differs in the lowest layer.
        let may_differ = self.scenario.rotten || self.fills.is_some() || self.backups.is_some();
        is_unrecorded || has_new_copy || may_differ
    }
}
