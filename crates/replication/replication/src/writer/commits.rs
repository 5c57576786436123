//! Guests that flush after each write, as a database does for its log.
//!
//! A write and the flush behind it are a **commit**, which takes two round trips to every copy. After a few commits in a row,
//! the writer sends the next write as a durable one, and calls that write **anticipated**. The flush then has nothing left to do, and
//! ends without a request to any copy. Whether a flush has something to do is never guessed: the `unflushed` log knows that.
//!
//! Invariant: no other write of the guest is in flight beside an anticipated one. The sync of a durable write may use up the
//! kernel's only report that another write is lost, and a copy could take that report for a mere lack of room.

use super::{GuestOperation, Writer};

/// How the guest has lately written and flushed.
#[derive(Debug, Default)]
pub struct Commits {
    /// How many flushes in a row have followed a single write.
    in_a_row: u32,
    since_flush: SinceFlush,
    /// The key of the guest's request that is anticipated.
    anticipated: Option<usize>,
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
            _ if !operation.is_read() => {
                self.in_a_row = 0;
                self.since_flush = SinceFlush::More;
            }
            _ => {}
        }
    }

    /// Whether another write than the one with this key is anticipated.
    pub fn holds_up(&self, key: usize) -> bool {
        self.anticipated.is_some_and(|anticipated| anticipated != key)
    }

    pub fn is_anticipated(&self, key: usize) -> bool {
        self.anticipated == Some(key)
    }

    /// Ends the anticipation of a request, if it is anticipated.
    pub fn forget(&mut self, key: usize) {
        self.anticipated.take_if(|anticipated| *anticipated == key);
    }

    fn are_expected(&self) -> bool {
        self.in_a_row >= COMMITS_MIN
    }
}

impl Writer {
    /// Notes a new request of the guest, and makes it durable if it is a write that is likely to begin a commit.
    pub(super) fn anticipate_flush(&mut self, key: usize) {
        let operation = self.guest.operation(key);
        self.commits.note(operation);
        let is_plain_write = matches!(operation, GuestOperation::Write { durable: false, .. });
        if is_plain_write && self.may_spare_flush() && self.guest.is_only_write(key) && !self.is_job_paced() {
            self.commits.anticipated = Some(key);
            self.guest.set_durable(key, true);
        }
    }

    /// Makes a request that is about to be repeated a plain write again, if it is anticipated.
    pub(super) fn give_up_anticipation(&mut self, key: usize) {
        if self.commits.is_anticipated(key) {
            self.commits.forget(key);
            self.guest.set_durable(key, false);
        }
    }

    /// Whether a flush of the guest can end at once. As for a read, that needs the lease, so that a writer which is cut off
    /// soon answers nothing any more.
    pub(super) fn may_spare_flush(&self) -> bool {
        self.commits.are_expected() && self.unflushed.is_all_durable() && self.are_copies_steady() && self.has_lease()
    }

    /// Whether there are several copies in sync, and all of them answer.
    fn are_copies_steady(&self) -> bool {
        self.in_sync().len() > 1 && self.answering() == self.in_sync() && !self.has_unrecorded()
    }

    /// Whether a resync or a scrub is under way. Each would take the time of a durable write for a sign of overload.
    fn is_job_paced(&self) -> bool {
        self.scrub.has_pass() || self.members.iter().any(|entry| entry.stage().is_some())
    }
}

/// After so many commits in a row, the writer expects another one.
const COMMITS_MIN: u32 = 4;
