//! Surveys: where the copies store nothing, so that a resync, a scrub and a reconciliation cost only their data.
//!
//! Before such a job begins a piece, it asks what [`Stretch`] lies ahead. A **survey** answers that for a window of the volume,
//! from one [`Request::Extents`] to each of the job's copies. A range is passed over only if every copy says that it has no
//! data there. So a hole on one copy is compared with the data of another.
//!
//! A survey holds no range, and the guest never waits for one. The copies answer at different times, so a survey is true only
//! where nothing has been written since before it began:
//!
//! - A range that is held counts as data from then on (see `ranges`). So does each piece of a resync, which may hold nothing.
//! - A survey ends with its view, and with the session of any of its copies.
//!
//! If a replica does not know the request, as in release 0.8.0, everything counts as data.

use std::collections::BTreeMap;
use std::ops::Range;

use super::extents::Extents;
use super::{ChannelId, MemberSet, Payload, Phase, Purpose, Time, Writer};
use crate::message::{Reply, Request};
use model::{ExtentKind, ExtentList, Layer, MemberIndex, StoredExtent, ViewNumber};

/// The survey of each job that has one.
#[derive(Debug, Default)]
pub struct Surveys(BTreeMap<Surveyor, Survey>);

/// A job that passes over holes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Surveyor {
    Scrub,
    Reconcile,
    Resync(MemberIndex),
    /// A job of the caller, such as an export.
    Caller,
}

/// What the copies of a job have from some offset up to `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stretch {
    /// No copy has data, and all copies have the range cleared in the same layers.
    Empty { end: u64 },
    /// No copy has data, and the target of a resync only has to clear the range in these layers.
    Cleared { end: u64, layers: Vec<Layer> },
    /// The copies have to be read.
    Data { end: u64 },
}

#[derive(Debug)]
struct Survey {
    number: u64,
    view: ViewNumber,
    window: Range<u64>,
    members: MemberSet,
    unanswered: MemberSet,
    /// The ranges that each member has cleared in each layer.
    cleared: BTreeMap<Layer, BTreeMap<MemberIndex, Extents>>,
}

impl Survey {
    /// Compares the cleared layers at the start of a range without data.
    fn stretch_without_data(&self, job: Surveyor, range: Range<u64>) -> Stretch {
        let mut end = range.end;
        let mut layers = Vec::new();
        let mut needs_reads = false;
        for (&layer, of_members) in &self.cleared {
            let mut lacking = self.members;
            for (&member, cleared) in of_members {
                end = cleared.next_border(range.start..end);
                if cleared.contains(range.start) {
                    lacking.remove(member);
                }
            }
            match job {
                _ if lacking.is_empty() || lacking == self.members => {}
                Surveyor::Resync(target) if lacking == MemberSet::only(target) => layers.push(layer),
                _ => needs_reads = true,
            }
        }
        match () {
            () if needs_reads => Stretch::Data { end },
            () if layers.is_empty() => Stretch::Empty { end },
            () => Stretch::Cleared { end, layers },
        }
    }
}

impl Writer {
    /// Reports whether a member's replica knows [`Request::Extents`] and [`Request::Hide`].
    pub fn set_knows_extents(&mut self, member: MemberIndex, knows_extents: bool) {
        self.member_mut(member).knows_extents = knows_extents;
    }

    /// An offset up to which no copy in sync has data in any layer, from `offset` on. That is `offset` itself where there may
    /// be data, and while not all copies can be asked. Returns `None` while a survey is awaited.
    pub fn end_of_hole(&mut self, now: Time, offset: u64) -> Option<u64> {
        if !self.enter(now) || self.phase != Phase::Serving || offset >= self.regions.size_bytes() {
            return Some(offset);
        }
        if self.is_held() || !self.are_all_here() {
            return Some(offset);
        }
        match self.stretch_at(Surveyor::Caller, self.in_sync(), offset)? {
            Stretch::Empty { end } if self.may_read(now) => Some(end),
            _ => Some(offset),
        }
    }

    /// What lies ahead of a job at `offset`. Returns `None` while the job has to wait for a survey of `members`.
    pub(super) fn stretch_at(&mut self, job: Surveyor, members: MemberSet, offset: u64) -> Option<Stretch> {
        if members.iter().any(|member| !self.member(member).knows_extents) {
            return Some(Stretch::Data { end: self.regions.size_bytes() });
        }
        if let Some(survey) = self.surveys.0.get(&job) {
            if !survey.unanswered.is_empty() {
                return None;
            }
            if survey.view == self.view.number
                && survey.window.contains(&offset)
                && let Some(without_data) = self.ranges.untouched(job)
            {
                let end = without_data.next_border(offset..survey.window.end);
                if without_data.contains(offset) {
                    return Some(survey.stretch_without_data(job, offset..end));
                }
                return Some(Stretch::Data { end });
            }
        }
        if members.iter().all(|member| self.member(member).is_up()) {
            self.begin_survey(job, members, offset);
        }
        None
    }

    fn begin_survey(&mut self, job: Surveyor, members: MemberSet, from: u64) {
        let unit_bytes = self.survey_unit_bytes(job);
        let offset = from / unit_bytes * unit_bytes;
        let len = (self.regions.region_bytes() * WINDOW_REGIONS).min(self.regions.size_bytes() - offset);
        let window = offset..offset + len;
        self.ranges.watch(job, window.clone(), unit_bytes);
        let number = self.next_piece_number();
        let view = self.view.number;
        self.surveys
            .0
            .insert(job, Survey { number, view, window, members, unanswered: members, cleared: BTreeMap::new() });
        for member in members.iter() {
            self.issue(
                member,
                ChannelId::CONTROL,
                Purpose::Survey(number),
                Request::Extents { offset, len },
                Payload::None,
            );
        }
    }

    /// Each stretch ends at a multiple of this size, or with the volume.
    fn survey_unit_bytes(&self, job: Surveyor) -> u64 {
        match job {
            Surveyor::Scrub | Surveyor::Reconcile => self.piece_bytes(),
            Surveyor::Resync(_) | Surveyor::Caller => self.settings.scrub_block_bytes.into(),
        }
    }

    pub(super) fn surveyed(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        let Some((&job, survey)) = self.surveys.0.iter().find(|(_, survey)| survey.number == number) else { return };
        match reply {
            Reply::Extents(list) => self.note_extents(job, member, list),
            // The reads will show what is wrong with the copy.
            Reply::Failed(_) => self.note_extents(job, member, ExtentList::all_data(survey.window.clone())),
            _ => {
                self.end_survey(job);
                self.protocol_error(member);
            }
        }
    }

    fn note_extents(&mut self, job: Surveyor, member: MemberIndex, list: ExtentList) {
        let unit_bytes = self.survey_unit_bytes(job);
        let Some(survey) = self.surveys.0.get_mut(&job) else { return };
        survey.unanswered.remove(member);
        let Range { start, end } = survey.window;
        self.ranges.touch_for(job, list.end..end);
        // The window keeps its first unit, so that the job goes on whatever the answer is.
        survey.window.end = list.end.clamp(start + 1, end).next_multiple_of(unit_bytes).min(end);
        for StoredExtent { range, kind } in list.extents {
            let range = range.start.min(end)..range.end.min(end);
            let is_whole = range.start.is_multiple_of(unit_bytes) && range.end.is_multiple_of(unit_bytes);
            match kind {
                _ if range.is_empty() => {}
                ExtentKind::Cleared(layer) if is_whole && self.view.layers().any(|own| own == layer) => {
                    survey.cleared.entry(layer).or_default().entry(member).or_default().add(range.start, range.end);
                }
                ExtentKind::Cleared(_) | ExtentKind::Data => self.ranges.touch_for(job, range),
            }
        }
    }

    /// Forgets the survey of a job. Answers that are still on their way are ignored.
    pub(super) fn end_survey(&mut self, job: Surveyor) {
        self.surveys.0.remove(&job);
        self.ranges.unwatch(job);
    }

    /// Ends the surveys of a member whose session has ended. Its replica may come back with other data, or of another release.
    pub(super) fn end_surveys_of(&mut self, member: MemberIndex) {
        self.cancel_commands(|command| command.member == member && matches!(command.purpose, Purpose::Survey(_)));
        let concerned = self.surveys.0.iter().filter(|(_, survey)| survey.members.contains(member));
        let jobs: Vec<Surveyor> = concerned.map(|(&job, _)| job).collect();
        for job in jobs {
            self.end_survey(job);
        }
    }
}

/// The most regions that one survey covers. The guest waits while the writer passes over them.
const WINDOW_REGIONS: u64 = 4096;
