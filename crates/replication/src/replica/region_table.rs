//! The region table of a copy, and the changes to it that are on their way to the disk.
//!
//! Invariant: before a region is written, its row has a durable intent. Rows that change while a batch is being written
//! are gathered in the next batch, so that many requests share one write of the table.

use std::collections::BTreeMap;

use super::{ConnectionId, ReplicaAction};
use crate::message::Request;
use crate::region::{RegionIndex, Regions, Row, Stamp};
use model::{Checkpoint, View, ViewNumber};

pub(super) struct RegionTable {
    regions: Regions,
    /// The rows as they are durable.
    rows: Vec<Row>,
    checkpoint: Checkpoint,
    /// For each region with an intent, the last operation that may have written to it.
    touched: BTreeMap<RegionIndex, u64>,
    /// How many operations have begun or ended.
    operations: u64,
    /// The operation count when the last successful flush began.
    flushed: u64,
    persisting: Option<Batch>,
    next: Batch,
}

/// Changes that become durable together.
#[derive(Default)]
pub(super) struct Batch {
    rows: BTreeMap<RegionIndex, Row>,
    checkpoint: Option<Checkpoint>,
    pub(super) view: Option<Box<View>>,
    /// Requests that go on when the batch is durable.
    pub(super) waiters: Vec<Waiter>,
}

pub(super) enum Waiter {
    Apply { connection: ConnectionId, id: u64, request: Request },
    Reply { connection: ConnectionId, id: u64 },
}

/// The batch that contains the intents of a write, and that the write therefore has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IntentBatch {
    Durable,
    Persisting,
    Next,
}

impl RegionTable {
    pub(super) fn new(regions: Regions, rows: Vec<Row>, checkpoint: Checkpoint) -> Self {
        let open = (0u32..).zip(&rows).filter(|(_, row)| row.intent);
        let touched = open.map(|(index, _)| (RegionIndex(index), 0)).collect();
        let next = Batch::default();
        Self { regions, rows, checkpoint, touched, operations: 1, flushed: 0, persisting: None, next }
    }

    pub(super) fn rows(&self) -> &[Row] {
        &self.rows
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        self.checkpoint
    }

    pub(super) fn operations(&self) -> u64 {
        self.operations
    }

    /// Plans the intents of a write, and returns the batch that must be durable before the write may begin.
    pub(super) fn write_begins(&mut self, view: ViewNumber, offset: u64, len: u64) -> IntentBatch {
        self.operations += 1;
        let marked = Row { written: view.into(), intent: true };
        let mut intents = IntentBatch::Durable;
        for region in self.regions.touched(offset, len) {
            self.touched.insert(region, self.operations);
            let persisting = self.persisting.as_ref().and_then(|batch| batch.rows.get(&region));
            let batch = match (self.next.rows.get(&region), persisting) {
                (Some(_), _) => IntentBatch::Next,
                (None, Some(row)) if *row == marked => IntentBatch::Persisting,
                (None, None) if self.rows[region.0 as usize] == marked => IntentBatch::Durable,
                _ => IntentBatch::Next,
            };
            if batch == IntentBatch::Next {
                self.next.rows.insert(region, marked);
            }
            intents = intents.max(batch);
        }
        intents
    }

    /// Notes that a write has ended: a flush that began before may not have covered it.
    pub(super) fn write_ended(&mut self, offset: u64, len: u64) {
        self.operations += 1;
        for region in self.regions.touched(offset, len) {
            self.touched.insert(region, self.operations);
        }
    }

    /// Notes that a flush has succeeded. `operations` is the operation count at which the flush began.
    pub(super) fn flush_ended(&mut self, operations: u64) {
        self.flushed = self.flushed.max(operations);
    }

    /// Whether a view later than `number` is planned or being written.
    pub(super) fn has_view_after(&self, number: ViewNumber) -> bool {
        let pending = [self.next.view.as_ref(), self.persisting.as_ref().and_then(|batch| batch.view.as_ref())];
        pending.into_iter().flatten().any(|view| view.number > number)
    }

    /// The view of the next batch.
    pub(super) fn next_view(&self) -> Option<&View> {
        self.next.view.as_deref()
    }

    /// Plans to accept a view. Regions with an intent get the view's stamp, because they may still differ in that view.
    /// If the view leaves this copy out, these rows later show what the copy lacks.
    pub(super) fn accept(&mut self, view: Box<View>) {
        let marked = Row { written: view.number.into(), intent: true };
        let open: Vec<RegionIndex> =
            self.touched.keys().copied().filter(|&region| self.planned(region).intent).collect();
        self.next.rows.extend(open.into_iter().map(|region| (region, marked)));
        self.next.view = Some(view);
    }

    /// Plans to note a checkpoint and to clear intents, except of regions that were written since the last flush.
    pub(super) fn clear_intents(&mut self, checkpoint: Checkpoint, cleared: &[(RegionIndex, Stamp)]) {
        self.next.checkpoint = Some(checkpoint);
        for &(region, written) in cleared {
            let since_flush = self.touched.get(&region).is_some_and(|&operation| operation > self.flushed);
            if region.0 < self.regions.count() && !since_flush {
                self.touched.remove(&region);
                self.next.rows.insert(region, Row { written, intent: false });
            }
        }
    }

    /// The row as it will be when everything planned is durable.
    fn planned(&self, region: RegionIndex) -> Row {
        let persisting = self.persisting.as_ref().and_then(|batch| batch.rows.get(&region));
        *self.next.rows.get(&region).or(persisting).unwrap_or(&self.rows[region.0 as usize])
    }

    pub(super) fn wait_for_persisting(&mut self, waiter: Waiter) {
        self.persisting.as_mut().unwrap_or(&mut self.next).waiters.push(waiter);
    }

    pub(super) fn wait_for_next(&mut self, waiter: Waiter) {
        self.next.waiters.push(waiter);
    }

    /// Begins to write the next batch, if there is one and none is being written.
    pub(super) fn persist_next(&mut self) -> Option<ReplicaAction> {
        if self.persisting.is_some() || self.next.waiters.is_empty() {
            return None;
        }
        let batch = std::mem::take(&mut self.next);
        let rows = batch.rows.iter().map(|(&region, &row)| (region, row)).collect();
        let action = ReplicaAction::Persist { rows, checkpoint: batch.checkpoint, view: batch.view.clone() };
        self.persisting = Some(batch);
        Some(action)
    }

    /// Applies the batch that has become durable to the rows in memory, and returns the batch.
    pub(super) fn persisted(&mut self) -> Option<Batch> {
        let batch = self.persisting.take()?;
        for (&region, &row) in &batch.rows {
            self.rows[region.0 as usize] = row;
        }
        self.checkpoint = batch.checkpoint.unwrap_or(self.checkpoint);
        Some(batch)
    }

    /// Removes and returns the batch that was being written, after the write has failed.
    pub(super) fn take_persisting(&mut self) -> Option<Batch> {
        self.persisting.take()
    }

    /// Tracks the intents again whose clearing was planned in batches that have been given up.
    pub(super) fn restore_intents(&mut self) {
        for (index, _) in (0u32..).zip(&self.rows).filter(|(_, row)| row.intent) {
            // An intent is cleared only after a flush.
            self.touched.entry(RegionIndex(index)).or_insert(0);
        }
    }

    /// Removes and returns the batch that was planned next.
    pub(super) fn take_next(&mut self) -> Batch {
        std::mem::take(&mut self.next)
    }
}
