//! The region table of a copy, and the changes to it that are on their way to the disk.
//!
//! Invariant: before a region is written, its row has a durable intent. Rows that change while a batch is being written
//! are gathered in the next batch, so that many requests share one write of the table.
//!
//! The table also gives intents to regions that it expects to be written (see `forecast`), and delays the clearing of
//! others (see `kept_open`).

use std::collections::BTreeMap;
use std::ops::Range;

use rustc_hash::FxHashMap;

use super::forecast::{Forecast, Period, Stream};
use super::kept_open::{KeptOpen, Quota};
use super::{ConnectionId, ReplicaAction};
use crate::message::Request;
use crate::region::{RegionIndex, Regions, Row, Stamp};
use model::{Checkpoint, View, ViewNumber};

pub(super) struct RegionTable {
    regions: Regions,
    /// The rows as they are durable.
    rows: Vec<Row>,
    checkpoint: Checkpoint,
    /// For each region with a true intent, the last operation that may have written to it.
    touched: FxHashMap<RegionIndex, u64>,
    /// How many operations have begun or ended.
    operations: u64,
    /// The operation count when the last successful flush began.
    flushed: u64,
    persisting: Option<Batch>,
    next: Batch,
    kept: KeptOpen,
    forecast: Forecast,
    /// The number of intents up to which regions are kept open.
    open_max: usize,
}

/// Changes that become durable together.
#[derive(Default)]
pub(super) struct Batch {
    rows: BTreeMap<RegionIndex, Row>,
    checkpoint: Option<Checkpoint>,
    pub(super) view: Option<Box<View>>,
    /// Requests that go on when the batch is durable.
    pub(super) waiters: Vec<Waiter>,
    /// Whether a write waits for its intent.
    is_missed: bool,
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
        Self {
            regions,
            rows,
            checkpoint,
            touched,
            operations: 1,
            flushed: 0,
            persisting: None,
            next: Batch::default(),
            kept: KeptOpen::default(),
            forecast: Forecast::default(),
            open_max: 0,
        }
    }

    /// The true rows of those regions in a range that the volume has.
    pub(super) fn rows(&self, range: Range<u32>) -> Vec<Row> {
        let regions = self.within(range);
        regions.map(|region| self.kept.true_row(region).unwrap_or(self.rows[region.0 as usize])).collect()
    }

    fn within(&self, range: Range<u32>) -> impl Iterator<Item = RegionIndex> + use<> {
        (range.start..range.end.min(self.regions.count())).map(RegionIndex)
    }

    pub(super) fn regions(&self) -> Regions {
        self.regions
    }

    /// Sets the number of intents up to which regions are kept open. Those beyond it are closed with the next view or
    /// checkpoint.
    pub(super) fn set_open_max(&mut self, open_max: usize) {
        self.open_max = open_max;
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
        let mut entered = None;
        for region in self.regions.touched(offset, len) {
            if self.touched.insert(region, self.operations).is_none() {
                entered = Some(region);
                self.kept.forget(region);
                self.make_room();
            }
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
        self.next.is_missed |= intents == IntentBatch::Next;
        if let Some(region) = entered {
            self.open_ahead(region, offset, intents, marked);
        }
        intents
    }

    /// Closes a region that is kept open, if there are too many intents.
    fn make_room(&mut self) {
        if self.touched.len() + self.kept.count() > self.open_max {
            self.next.rows.extend(self.kept.close_one());
        }
    }

    /// Opens the regions that are likely to follow a write at `offset`, which is the first one in `region`.
    fn open_ahead(&mut self, region: RegionIndex, offset: u64, intents: IntentBatch, marked: Row) {
        if let Some(stream) = self.stream_into(region, offset) {
            let is_needed = stream.needed().0 < self.regions.count() && !self.planned(stream.needed()).intent;
            if is_needed {
                self.keep_open(stream.ahead(), marked, self.forecast.stream_horizon());
            }
            return;
        }
        self.forecast.note_scattered();
        if intents == IntentBatch::Next {
            let allowed = self.forecast.allowance().min(self.room());
            let group = self.forecast.group_of(region, allowed.saturating_sub(self.kept.count()));
            self.keep_open(group, marked, self.forecast.period());
        }
    }

    /// The stream that a write at `offset` continues, if it writes the first byte of `region`, and the region before
    /// was written as well.
    fn stream_into(&self, region: RegionIndex, offset: u64) -> Option<Stream> {
        let (start, _) = self.regions.range(region);
        if offset > start {
            return None;
        }
        let before = (0..region.0).rev().take(Stream::LENGTH_MAX as usize);
        let length = before.take_while(|&index| self.touched.contains_key(&RegionIndex(index))).count() as u32;
        (length > 0).then_some(Stream { region, length })
    }

    /// Plans intents for the regions in a range that have none, as far as there is room.
    fn keep_open(&mut self, range: Range<u32>, marked: Row, wanted: Period) {
        for region in self.within(range) {
            if self.kept.count() >= self.room() {
                return;
            }
            let row = self.planned(region);
            if !row.intent {
                self.kept.keep(region, self.kept.true_row(region).unwrap_or(row), wanted);
                self.next.rows.insert(region, marked);
            }
        }
    }

    /// How many regions may be kept open beside those with a true intent.
    fn room(&self) -> usize {
        if self.touched.is_empty() { 0 } else { self.open_max.saturating_sub(self.touched.len()) }
    }

    /// Plans to close the regions that are kept open beyond the allowance or the limit.
    pub(super) fn close_surplus(&mut self) {
        let quota = Quota { allowance: self.forecast.allowance(), room: self.room(), now: self.forecast.period() };
        self.next.rows.extend(self.kept.close_beyond(quota));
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
        self.close_surplus();
        let open = self.touched.keys().copied().chain(self.kept.regions());
        let open: Vec<RegionIndex> = open.filter(|&region| self.planned(region).intent).collect();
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
                self.clear(region, Row { written, intent: false });
            }
        }
        // The checkpoints that follow the last write do not count, so that a guest may pause.
        if !self.touched.is_empty() || self.forecast.has_scattered() {
            self.forecast.note_checkpoint(self.open_max);
        }
        self.close_surplus();
    }

    /// Gives a region a true row without an intent. An open region stays open for now.
    fn clear(&mut self, region: RegionIndex, row: Row) {
        if self.open_max > 0 && self.planned(region).intent {
            self.kept.keep(region, row, self.forecast.period());
        } else {
            self.kept.forget(region);
            self.next.rows.insert(region, row);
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
        if self.persisting.is_some() || self.next.waiters.is_empty() && self.next.rows.is_empty() {
            return None;
        }
        let batch = std::mem::take(&mut self.next);
        if batch.is_missed {
            self.forecast.note_flush();
        }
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
            self.kept.stored(region, row);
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
        self.kept.cancel_closing();
        for (index, _) in (0u32..).zip(&self.rows).filter(|(_, row)| row.intent) {
            if self.kept.true_row(RegionIndex(index)).is_none() {
                // An intent is cleared only after a flush.
                self.touched.entry(RegionIndex(index)).or_insert(0);
            }
        }
    }

    /// Removes and returns the batch that was planned next.
    pub(super) fn take_next(&mut self) -> Batch {
        std::mem::take(&mut self.next)
    }
}
