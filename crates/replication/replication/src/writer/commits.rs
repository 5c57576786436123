//! Guests that flush after each write, as a database does for its log.
//!
//! A write and the flush behind it are a **commit**, which takes two round trips to every copy. After a few commits in a row,
//! the writer sends the next write as a durable one. The flush then has nothing left to do, and ends without a request to any copy.
//!
//! A wrong guess only makes one write slower. Whether a flush has something to do is never guessed: the `unflushed` log knows that.

use super::{GuestOperation, Writer};

/// How the guest has lately written and flushed.
#[derive(Debug, Default)]
pub struct Commits {
    /// How many flushes in a row have followed a single write.
    in_a_row: u32,
    since_flush: SinceFlush,
}

/// What the guest has written since its last flush.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SinceFlush {
    #[default]
    Nothing,
    OneWrite,
    More,
}

impl Commits {
    fn note(&mut self, operation: GuestOperation) {
        match (operation, self.since_flush) {
            (GuestOperation::Flush, since_flush) => {
                self.in_a_row = self.in_a_row.saturating_add(u32::from(since_flush == SinceFlush::OneWrite));
                self.since_flush = SinceFlush::Nothing;
            }
            (GuestOperation::Write { .. }, SinceFlush::Nothing) => self.since_flush = SinceFlush::OneWrite,
            _ if operation.changes_content() => *self = Commits { in_a_row: 0, since_flush: SinceFlush::More },
            _ => {}
        }
    }

    fn are_expected(&self) -> bool {
        self.in_a_row >= COMMITS_MIN
    }
}

impl Writer {
    /// Notes an operation of the guest, and returns the one to carry out: a write that is likely to begin a commit becomes durable.
    pub(super) fn anticipate_flush(&mut self, operation: GuestOperation) -> GuestOperation {
        self.commits.note(operation);
        match operation {
            GuestOperation::Write { offset, len, .. } if self.may_spare_flush() => {
                GuestOperation::Write { offset, len, durable: true }
            }
            _ => operation,
        }
    }

    /// Whether a flush of the guest can end at once. As for a read, that needs the lease, so that a writer which is cut off
    /// soon answers nothing any more.
    pub(super) fn may_spare_flush(&self) -> bool {
        self.commits.are_expected() && self.unflushed.is_all_durable() && self.are_copies_steady() && self.has_lease()
    }

    /// Whether there are several copies in sync, and all of them answer. A last copy gets real flushes, because the writer can
    /// recover from a failed flush there, and not from a failed write.
    fn are_copies_steady(&self) -> bool {
        self.in_sync().len() > 1 && self.answering() == self.in_sync() && !self.has_unrecorded()
    }
}

/// After so many commits in a row, the writer expects another one.
const COMMITS_MIN: u32 = 4;
