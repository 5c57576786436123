//! The store of views. It may be slow, unreachable, or fail to confirm what it has stored.
//!
//! It may also return old views, as a cache or an etcd member without a quorum does. The real stores never ask for such reads,
//! but a server may break its promise. A swap depends on the stored version, so it is still correct: it then meets a conflict.
//! The view in that conflict may be old as well. A process ignores views that are older than the last one it has seen.

use std::collections::{BTreeSet, VecDeque};

use model::{View, ViewNumber};
use replication::writer::Swapped;

use crate::random::Random;

#[derive(Debug)]
pub struct Store {
    pub view: View,
    /// Earlier views, the last one at the end.
    past: VecDeque<View>,
    /// Random numbers for reads that return an earlier view, if there are any.
    stale: Option<Random>,
    pub unreachable_until: u64,
    /// Nodes that cannot reach it.
    pub cut_off: BTreeSet<usize>,
    pub silent_until: u64,
    /// Nodes that get no confirmations.
    pub deaf: BTreeSet<usize>,
}

impl Store {
    pub fn new(view: View, stale: Option<Random>) -> Self {
        Self {
            view,
            past: VecDeque::new(),
            stale,
            unreachable_until: 0,
            cut_off: BTreeSet::new(),
            silent_until: 0,
            deaf: BTreeSet::new(),
        }
    }

    /// Reads the view, or an earlier one.
    pub fn read(&mut self) -> View {
        if let Some(random) = &mut self.stale
            && !self.past.is_empty()
            && random.chance(STALE_PERCENT)
        {
            return random.pick(self.past.make_contiguous()).clone();
        }
        self.view.clone()
    }

    /// Swaps the view like a real store does for a process that has seen view `seen`.
    pub fn change(&mut self, seen: ViewNumber, current: ViewNumber, next: &View) -> Swapped {
        let mut seen = seen;
        for _ in 0..TRIES_MAX {
            let read = self.read();
            if read.number < seen {
                return Swapped::Unavailable;
            }
            seen = read.number;
            if read.number != current {
                return Swapped::Conflict(Box::new(read));
            }
            if self.swap(current, next) == Swapped::Stored {
                return Swapped::Stored;
            }
        }
        Swapped::Unavailable
    }

    /// Replaces the view from outside, for example by a backup.
    pub fn put(&mut self, view: View) {
        self.view = view;
        self.past.clear();
    }

    /// Replaces the view if it has the number `current`.
    pub fn swap(&mut self, current: ViewNumber, next: &View) -> Swapped {
        if self.view.number != current {
            return Swapped::Conflict(Box::new(self.view.clone()));
        }
        assert_eq!(next.number, current.next(), "a view's number grows by one");
        assert!(next.in_sync().next().is_some(), "no view is without a copy in sync");
        self.past.push_back(std::mem::replace(&mut self.view, next.clone()));
        if self.past.len() > PAST_MAX {
            self.past.pop_front();
        }
        Swapped::Stored
    }
}

const STALE_PERCENT: u64 = 40;
const PAST_MAX: usize = 6;
/// How often a swap is tried again after an old read.
const TRIES_MAX: u32 = 5;
