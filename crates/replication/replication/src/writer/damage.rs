//! What the writer has learned about damage, and the records of it that the view keeps.
//!
//! The writer has no calendar, so its caller counts what was healed, and hands the records back. They need no edit, and
//! so never make an operator's edit wait. They go into the next view, and cause one if none is due.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Finding, Outcome, Phase, Time, Writer};
use model::{
    AcceptedBlocks, CopyDamage, Layer, LostRange, LostRanges, MemberIndex, NodeName, RenewalCheck, ScrubRecord, View,
    ViewNumber,
};

/// The writer's knowledge of damage.
#[derive(Debug, Default)]
pub struct Damage {
    /// The blocks that no copy in sync could read at their last check.
    lost: LostRanges,
    /// What was healed since the caller last asked.
    healed: BTreeMap<NodeName, Healed>,
    /// The block that was healed last on each copy.
    last_healed: BTreeMap<MemberIndex, u64>,
    /// The unproven blocks that were accepted since the caller last asked.
    accepted: AcceptedBlocks,
    /// How many bytes this writer has had saved because nothing decided about them.
    saved_bytes: u64,
    pending: UpkeepRecords,
    /// True if some copy has bytes that no sum protects.
    has_unchecked_bytes: bool,
}

/// What was healed on one copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Healed {
    pub blocks: u64,
    /// How many of the blocks lie apart from the one that was healed before.
    pub places: u32,
}

/// Records for the view. Those that are `None` stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpkeepRecords {
    pub lost: Option<LostRanges>,
    pub accepted: Option<AcceptedBlocks>,
    pub damage: Option<Vec<CopyDamage>>,
    pub scrub: Option<ScrubRecord>,
    pub scrub_due_s: Option<u64>,
    pub comparison: Option<Comparison>,
    pub renewal: Option<RenewalCheck>,
    /// The view from which on zeros replace the lost blocks.
    pub zeroed: Option<ViewNumber>,
}

/// The progress of the comparison that ends replacements: see [`model::Replacement::uncompared`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The new members that have taken part from the start.
    pub new: Vec<NodeName>,
    pub uncompared: Option<u64>,
}

impl Damage {
    pub fn new(view: &View) -> Damage {
        Damage { lost: view.upkeep.lost.clone(), ..Damage::default() }
    }
}

impl UpkeepRecords {
    fn apply_to(&self, view: &mut View) {
        if let Some(lost) = &self.lost {
            view.upkeep.lost = lost.clone();
        }
        if let Some(accepted) = &self.accepted {
            view.upkeep.accepted = accepted.clone();
        }
        if let Some(damage) = &self.damage {
            view.upkeep.damage = damage.iter().filter(|copy| view.member_on(&copy.node).is_some()).cloned().collect();
        }
        view.upkeep.scrub = self.scrub.or(view.upkeep.scrub);
        view.upkeep.scrub_due_s = self.scrub_due_s.or(view.upkeep.scrub_due_s);
        if let Some(check) = &self.renewal {
            view.upkeep.renewal = Some(check.clone());
        }
        if let Some(number) = self.zeroed {
            view.history.evidence.note_zeroed(number);
        }
        if let Some(comparison) = &self.comparison {
            for pair in view.upkeep.replacements.iter_mut().filter(|pair| comparison.new.contains(&pair.new)) {
                pair.uncompared = pair.uncompared.and(comparison.uncompared);
            }
        }
    }
}

impl Writer {
    /// The blocks that no copy in sync could read at their last check.
    pub fn lost_ranges(&self) -> &LostRanges {
        &self.damage.lost
    }

    /// Notes that a job has written a range as lost on all copies.
    pub fn note_lost(&mut self, range: LostRange) {
        self.damage.lost.add(range);
    }

    /// The lost blocks that the view has, or will have.
    pub fn recorded_lost_ranges(&self) -> &LostRanges {
        self.damage.pending.lost.as_ref().unwrap_or(&self.view.upkeep.lost)
    }

    /// What was healed on each node since the last [`take_healed`](Self::take_healed).
    pub fn healed(&self) -> &BTreeMap<NodeName, Healed> {
        &self.damage.healed
    }

    pub fn take_healed(&mut self) -> BTreeMap<NodeName, Healed> {
        std::mem::take(&mut self.damage.healed)
    }

    /// The unproven blocks that were accepted since the last [`take_accepted`](Self::take_accepted).
    pub fn newly_accepted(&self) -> &AcceptedBlocks {
        &self.damage.accepted
    }

    pub fn take_accepted(&mut self) -> AcceptedBlocks {
        std::mem::take(&mut self.damage.accepted)
    }

    /// Notes that an unproven block is accepted without a word from the members that are not in sync.
    pub(super) fn note_accepted(&mut self, block: Range<u64>) {
        let absent = self.present().filter(|&member| !self.remaining().contains(member));
        let absent: Vec<NodeName> =
            absent.map(|member| self.view.members[usize::from(member.0)].node.clone()).collect();
        let accepted = &mut self.damage.accepted;
        accepted.add(block);
        accepted.absent.retain(|node| !absent.contains(node));
        accepted.absent.extend(absent);
    }

    /// The part of a range that has the blocks which were accepted while a member was not in sync.
    pub(super) fn accepted_without(&self, member: MemberIndex, range: Range<u64>) -> Option<Range<u64>> {
        let node = &self.view.members[usize::from(member.0)].node;
        let recorded = self.damage.pending.accepted.as_ref().unwrap_or(&self.view.upkeep.accepted);
        let records = [recorded, &self.damage.accepted].into_iter().filter(|record| record.absent.contains(node));
        let parts = records.filter_map(|record| record.within(range.clone()));
        parts.reduce(|one, other| one.start.min(other.start)..one.end.max(other.end))
    }

    /// Counts bytes that are about to be saved. Returns false if this writer has had enough of them saved.
    pub(super) fn may_save(&mut self, bytes: u64) -> bool {
        self.damage.saved_bytes = self.damage.saved_bytes.saturating_add(bytes);
        self.damage.saved_bytes <= SAVED_BYTES_MAX
    }

    /// Reports whether some copy has bytes that no sum protects. If so, a planned replacement that begins from now on
    /// ends only after a comparison of the copies.
    pub fn set_has_unchecked_bytes(&mut self, has_unchecked_bytes: bool) {
        self.damage.has_unchecked_bytes = has_unchecked_bytes;
    }

    pub(super) fn has_unchecked_bytes(&self) -> bool {
        self.damage.has_unchecked_bytes
    }

    /// Has the next view keep these records.
    pub fn record(&mut self, now: Time, records: UpkeepRecords) {
        if !self.enter(now) || self.phase != Phase::Serving {
            return;
        }
        let earlier = std::mem::take(&mut self.damage.pending);
        self.damage.pending = UpkeepRecords {
            lost: records.lost.or(earlier.lost),
            accepted: records.accepted.or(earlier.accepted),
            damage: records.damage.or(earlier.damage),
            scrub: records.scrub.or(earlier.scrub),
            scrub_due_s: records.scrub_due_s.or(earlier.scrub_due_s),
            comparison: records.comparison.or(earlier.comparison),
            renewal: records.renewal.or(earlier.renewal),
            zeroed: records.zeroed.or(earlier.zeroed),
        };
        self.forget_stored_records();
        self.consider_change();
        self.advance();
    }

    /// Whether the view in force has all that was given to [`record`](Self::record).
    pub fn has_stored_records(&self) -> bool {
        self.damage.pending == UpkeepRecords::default()
    }

    /// The view in force, with the records that are yet to be stored.
    pub fn view_with_records(&self) -> View {
        let mut view = self.view.clone();
        self.apply_records(&mut view);
        view
    }

    pub(super) fn apply_records(&self, next: &mut View) {
        self.damage.pending.apply_to(next);
        next.upkeep.accepted.absent.retain(|node| self.view.member_on(node).is_some() && !self.view.is_in_sync(node));
    }

    /// Follows a view that has come into force.
    pub(super) fn damage_adopted(&mut self) {
        if !self.damage.lost.is_empty() {
            self.damage.lost.follow(&self.view.layers().collect::<Vec<_>>());
        }
        self.forget_stored_records();
    }

    fn forget_stored_records(&mut self) {
        // A view that is being stored may have earlier records, which these are to replace.
        let is_stored = |view: &View| {
            let mut wanted = view.clone();
            self.apply_records(&mut wanted);
            wanted == *view
        };
        if !self.has_stored_records() && is_stored(&self.view) && self.change.next().is_none_or(is_stored) {
            self.damage.pending = UpkeepRecords::default();
        }
    }

    /// Notes the result of a check.
    pub(super) fn note_finding(&mut self, finding: &Finding) {
        let range =
            LostRange { layer: finding.layer.unwrap_or(Layer::LOWEST), offset: finding.offset, len: finding.len };
        if finding.is_lost() {
            return self.damage.lost.add(range);
        }
        self.note_readable(range);
        if finding.outcome != Outcome::Repaired {
            return;
        }
        for member in finding.wrong().iter() {
            let before = self.damage.last_healed.insert(member, finding.offset);
            let node = self.view.members[usize::from(member.0)].node.clone();
            let healed = self.damage.healed.entry(node).or_default();
            healed.blocks += 1;
            healed.places += u32::from(before.is_none_or(|before| before.abs_diff(finding.offset) >= PLACE_BYTES));
        }
    }

    /// Notes that some copy can read a range.
    pub(super) fn note_readable(&mut self, range: LostRange) {
        if !self.damage.lost.is_empty() {
            self.damage.lost.remove(range);
        }
    }

    /// Notes that the guest has written a range, which replaces the lost blocks of the top layer there.
    pub(super) fn note_rewritten(&mut self, offset: u64, len: u64) {
        if self.damage.lost.is_empty() {
            return;
        }
        let block = u64::from(self.settings.scrub_block_bytes);
        let start = offset.next_multiple_of(block);
        let end = (offset + len) / block * block;
        if let Some(layer) = self.view.layers().next_back().filter(|_| start < end) {
            self.damage.lost.remove(LostRange { layer, offset: start, len: end - start });
        }
    }
}

/// How much one writer has the copies save of blocks that are probably wrong. Blocks in dispute do not count.
const SAVED_BYTES_MAX: u64 = 56 << 20;
/// Blocks that are healed one after the other within this distance count as one place.
const PLACE_BYTES: u64 = 1 << 20;
