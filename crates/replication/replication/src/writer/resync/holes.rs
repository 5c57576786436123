//! The ranges of a resync in which neither the member nor its source has data.
//!
//! Such a range counts as sent, so the member misses what the guest writes there from then on. If the guest has discarded the
//! range above a snapshot, the member is told so, for up to [`HIDDEN_BYTES_MAX`] at once.

use std::ops::Range;

use super::Piece;
use crate::message::{HIDDEN_BYTES_MAX, Request};
use crate::writer::{ChannelId, LayersToCopy, Payload, Purpose, Writer};
use model::{Layer, MemberIndex};

impl Writer {
    /// Takes a range out of a member's backlog, up to the first byte that this round need not or may not send. Returns the
    /// length taken. The range begins with the next piece.
    pub(super) fn take_from_backlog(&mut self, member: MemberIndex, range: Range<u64>) -> u64 {
        let Some((_, backlog)) = self.members[usize::from(member.0)].syncing() else { return 0 };
        debug_assert!(backlog.sending.contains(range.start));
        let mut end = backlog.sending.next_border(range.clone());
        for region in self.regions.touched(end, range.end - end) {
            let (region_start, region_end) = self.regions.range(region);
            let is_whole = region_start == end && region_end <= range.end;
            if !is_whole || self.reconcile.is_pending(region) || !backlog.stale.remove(&region) {
                break;
            }
            end = region_end;
        }
        backlog.sending.remove(range.start, end);
        backlog.open.extend(self.regions.touched(range.start, end - range.start));
        end - range.start
    }

    /// Begins a piece that clears the start of `range` in `layers` of a member.
    pub(super) fn begin_hiding(&mut self, member: MemberIndex, range: Range<u64>, layers: Vec<Layer>) {
        let offset = range.start;
        let len = self.take_from_backlog(member, offset..range.end.min(offset + u64::from(HIDDEN_BYTES_MAX)));
        let to_copy = LayersToCopy::new(self.view.number, layers);
        let piece = Piece {
            target: Some(member),
            offset,
            len,
            holds: false,
            begun: self.now,
            layer: None,
            to_copy,
            hides: true,
        };
        let number = self.next_piece_number();
        self.hide_next_layer(number, piece);
    }

    /// Has the member clear a piece in its next layer. After a change of the view, the piece begins anew.
    pub(super) fn hide_next_layer(&mut self, number: u64, mut piece: Piece) {
        let layer = self.next_layer(&mut piece.to_copy);
        let Piece { target, offset, len, .. } = piece;
        self.resync.pieces.insert(number, piece);
        let (Some(member), Some(layer)) = (target, layer) else { return self.resync_unread(number) };
        let request = Request::Hide { offset, len: len as u32, layer };
        self.issue(member, ChannelId::CONTROL, Purpose::ResyncWrite(number), request, Payload::None);
    }
}
