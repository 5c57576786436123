//! What the writer knows about each member, and the states that a member goes through.

use std::collections::BTreeSet;

use super::dispute::Dispute;
use super::health::AnswerTime;
use super::idle_intents::Settled;
use super::last_flush::Lag;
use super::probe::Probe;
use super::read_routing::ReadTime;
use super::resync::Backlog;
use super::scrub::Absence;
use super::silence::Silence;
use super::unflushed::Replay;
use super::{Time, is_no_room};
use crate::region::{RegionIndex, Row};
use model::{Checkpoint, FlushNumber, Incarnation, MEMBERS_MAX, MemberIndex, ViewNumber};

/// A set of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberSet(u8);

const _: () = assert!(MEMBERS_MAX <= u8::BITS as usize);

impl MemberSet {
    pub const EMPTY: MemberSet = MemberSet(0);

    pub fn only(member: MemberIndex) -> Self {
        Self(1 << member.0)
    }

    pub fn insert(&mut self, member: MemberIndex) {
        self.0 |= 1 << member.0;
    }

    /// Removes a member, and returns whether it was in the set.
    pub fn remove(&mut self, member: MemberIndex) -> bool {
        let had = self.contains(member);
        self.0 &= !(1 << member.0);
        had
    }

    pub fn contains(self, member: MemberIndex) -> bool {
        self.0 & 1 << member.0 != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The members, in the order of their indices.
    pub fn iter(self) -> impl Iterator<Item = MemberIndex> {
        let end = (u8::BITS - self.0.leading_zeros()) as u8;
        (0..end).map(MemberIndex).filter(move |&member| self.contains(member))
    }
}

impl FromIterator<MemberIndex> for MemberSet {
    fn from_iter<I: IntoIterator<Item = MemberIndex>>(members: I) -> Self {
        let mut set = Self::default();
        for member in members {
            set.insert(member);
        }
        set
    }
}

/// One member, as the writer sees it.
#[derive(Debug)]
pub struct MemberEntry {
    pub link: Link,
    /// How far the member is. Only [`enter`](Self::enter) and [`enter_stage`](Self::enter_stage) change it.
    state: JoinState,
    /// When the session was interrupted, if the member has kept its state. It has the peer timeout to resume.
    pub interrupted: Option<Time>,
    /// Set while the copy is in sync and overdue.
    pub silence: Option<Silence>,
    pub probe: Probe,
    /// True if the replica has ended the last session on purpose, and no new one is up.
    pub has_said_goodbye: bool,
    /// True while the node makes its copy anew.
    pub is_set_aside: bool,
    /// The number of its newest session.
    pub session: u64,
    /// The incarnation in which the copy has every write that it has acknowledged.
    pub incarnation: Option<Incarnation>,
    /// The last checkpoint that the copy has noted.
    pub checkpoint: Checkpoint,
    /// The last flush or durable write that the copy has carried out. `None` for a replica of an earlier release.
    pub last_flush: Option<FlushNumber>,
    /// Set from when the copy has returned without that flush, until the other copies have answered.
    pub lag: Option<Lag>,
    /// The last checkpoint of this writer that the copy has noted while it was in sync.
    pub settled: Option<Settled>,
    /// The first row that the copy in sync has not been asked for since its session began.
    pub unseen_row: Option<RegionIndex>,
    /// True if the replica keeps its cache after a failed flush, so that its digests may cover bytes that are lost.
    pub may_show_lost_bytes: bool,
    /// True if the replica knows [`Request::Save`](crate::message::Request::Save) and
    /// [`Request::Recall`](crate::message::Request::Recall).
    pub knows_sums: bool,
    /// True if the replica knows [`Request::Extents`](crate::message::Request::Extents).
    pub knows_extents: bool,
    /// True if the replica knows [`Request::Lose`](crate::message::Request::Lose).
    pub takes_losses: bool,
    /// True if the replica knows [`HashFunction::Blake3`](crate::message::HashFunction::Blake3).
    pub knows_blake3: bool,
    /// How the member has last left the in-sync set, if that was under this writer.
    pub absence: Option<Absence>,
    /// Set from when the copy has left with writes that the others may lack, until it is in sync again.
    pub dispute: Option<Dispute>,
    /// True if the copy was [too old](model::CopyState::RolledBack) to be in sync when it last connected.
    pub is_too_old: bool,
    /// True from when the copy was seen to have gone back in time, until it is in sync again.
    pub has_gone_back: bool,
    /// The last view that the copy had accepted before those of this writer.
    pub found: ViewNumber,
    /// The view that the copy had accepted when it last came back.
    pub greeted_in: ViewNumber,
    /// The last view that the member has accepted in this session.
    pub accepted: ViewNumber,
    /// When the writer sent the newest message that the member has answered: its lease counts from then.
    pub heard: Time,
    /// How many commands the member has not answered, without pings and abandoned reads.
    pub outstanding: usize,
    pub reading: ReadTime,
    pub answers: AnswerTime,
    /// Why and when the writer last gave the member up.
    pub last_loss: Option<(Loss, Time)>,
    backoff: ReconnectDelay,
}

/// The state of the session with a member.
#[derive(Debug)]
pub enum Link {
    Down {
        retry_at: Time,
    },
    Connecting {
        since: Time,
    },
    /// The copy restarted, and the writer sends it the unflushed writes again. Everything else waits.
    Replaying(Replay),
    Up {
        /// The copy's new incarnation, if it restarted while a view was being announced. The replay begins when that
        /// view is in force.
        restarted: Option<Incarnation>,
    },
}

/// How far a member is on its way into the in-sync set.
///
/// ```text
///   ┌─────────► Absent
///   │             │ is connected
///   │             ▼
///   │           Greeted ◄────────────┐
///   │             │                  │
///   │             ▼                  │
///   │           Accepting ───────────┤ another view
///   │             │ accepts the view │ is in force
///   │             ▼                  │
///   │           Fetching ────────────┘
///   │             │ sends its region table
///   │             ▼
///   │           Prepared ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ┐
///   │             │ a new view is in force
///   │             ▼                                  │
///   │           Resyncing ◄──────────┐
///   │             │ little is left   │ no copy can    │
///   │             ▼                  │ read the rest    stages of
///   │           CatchingUp ──────────┘                │ `Syncing`
///   │             │ has everything
///   │             ▼                                  │
///   │           Finishing
///   │             │ has flushed                      │
///   │             ▼
///   │           Joining ─ ─ ─ ─ ─ ─ ─┬─ ─ ─ ─ ─ ─ ─ ─ ┘
///   │             │ a view with the  │ fails, is too slow,
///   │             ▼ copy is in force │ restarts, is removed
///   │           InSync ──────────────┤
///   │                                ▼
///   └────────────────────────────── Lost
///    a view without the copy is in force
/// ```
///
/// While the writer attaches, a copy that the view calls in sync goes from `Fetching` to `InSync` directly. It goes
/// from any state to `Lost` if it fails before that, or is not there in time.
///
/// When a session ends, a member in sync keeps its state (see `silence`), and any other goes back to `Absent`.
/// `Lost` is for copies that the stored view may call in sync: these must leave it before the guest's writes go on
/// without them. A copy that was joining is `Absent` again as soon as it is known that the view with the copy was not
/// stored.
#[derive(Debug)]
pub enum JoinState {
    /// The writer knows nothing about the copy.
    Absent,
    /// The member is connected.
    Greeted,
    /// The member was asked to accept the view.
    Accepting,
    /// The member was asked for its region table; these rows have come.
    Fetching(Vec<Row>),
    /// The copy lacks something, or did until a moment ago.
    Syncing(Stage, Backlog),
    InSync,
    /// The member must leave the in-sync set. The writer sends it nothing more.
    Lost,
}

impl JoinState {
    /// Whether the diagram above has a way from this state to `next`.
    fn leads_to(&self, next: &JoinState) -> bool {
        match (self, next) {
            (Self::InSync, Self::Absent) => false,
            (_, Self::Absent) => true,
            (Self::Absent, Self::Greeted)
            | (Self::Greeted, Self::Accepting)
            | (Self::Accepting, Self::Fetching(_) | Self::Greeted)
            | (Self::Fetching(_), Self::Syncing(Stage::Prepared, _) | Self::Greeted | Self::InSync)
            | (Self::Syncing(Stage::Joining, _), Self::InSync) => true,
            (Self::Syncing(stage, _), Self::Lost) => *stage == Stage::Joining,
            (from, Self::Lost) => !matches!(from, Self::Lost),
            _ => false,
        }
    }
}

/// The stages of a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The writer knows what the copy lacks. A new view must come first, so that regions written during the resync have
    /// a later stamp than those written before it.
    Prepared,
    /// The guest's writes do not wait for the member.
    Resyncing,
    /// The guest's writes go to the member too, and wait for it as for a copy in sync.
    CatchingUp,
    /// The copy has everything, and flushes.
    Finishing,
    /// The next view may call the copy in sync.
    Joining,
}

impl Stage {
    fn leads_to(self, next: Stage) -> bool {
        matches!(
            (self, next),
            (Self::Prepared, Self::Resyncing)
                | (Self::Resyncing, Self::CatchingUp)
                | (Self::CatchingUp, Self::Resyncing | Self::Finishing)
                | (Self::Finishing, Self::Joining)
        )
    }
}

/// A summary of `JoinState` for the status of a volume, in the order in which a member gets there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncState {
    /// Not connected, or given up.
    Absent,
    Greeted,
    Accepting,
    Fetching,
    Prepared,
    Resyncing,
    CatchingUp,
    Finishing,
    Joining,
    InSync,
}

/// Why the writer gave a member up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    #[error("it cannot be reached")]
    Unreachable,
    /// An answer is overdue. The writer cannot tell a slow drive from a dead node or a cut cable.
    #[error("it does not answer in time: check the node, the network and the drive")]
    Slow,
    /// The copy is in a new incarnation, and may have lost what it had not flushed.
    #[error("it has restarted")]
    Restarted,
    /// Its disk reported this error number.
    #[error("it failed: {}{}", std::io::Error::from_raw_os_error(*.0), if is_no_room(*.0) { ": its disk is full" } else { "" })]
    Failed(i32),
    /// A write found no room, and the copies may have stored different parts of it.
    #[error("it has to be resynced where a write found no room")]
    Torn,
    #[error("it disconnected while it was joining")]
    Left,
    #[error("it has returned to an earlier state, as after restoring a backup")]
    WentBack,
    #[error("its copy was removed when the volume was recovered")]
    GivenUp,
    #[error("its directory was deleted")]
    Deleted,
    #[error("it is made anew on another drive")]
    Renewed,
    /// An operator removed the member.
    #[error("it was removed")]
    Removed,
}

impl MemberEntry {
    pub fn new(now: Time) -> Self {
        Self {
            link: Link::Down { retry_at: now },
            state: JoinState::Absent,
            interrupted: None,
            silence: None,
            probe: Probe::default(),
            has_said_goodbye: false,
            is_set_aside: false,
            session: 0,
            incarnation: None,
            checkpoint: Checkpoint::default(),
            last_flush: None,
            lag: None,
            settled: None,
            unseen_row: None,
            may_show_lost_bytes: false,
            knows_sums: false,
            knows_extents: false,
            takes_losses: false,
            knows_blake3: false,
            absence: None,
            dispute: None,
            is_too_old: false,
            has_gone_back: false,
            greeted_in: ViewNumber::NONE,
            found: ViewNumber::NONE,
            accepted: ViewNumber::NONE,
            heard: now,
            outstanding: 0,
            reading: ReadTime::default(),
            answers: AnswerTime::default(),
            last_loss: None,
            backoff: ReconnectDelay { delay_us: BACKOFF_US_MIN, failures: 0, in_sync_since: Some(now) },
        }
    }

    /// Resets the entry for another node that takes the member's place. Session numbers go on, so that no late message
    /// of the old member passes for one of the new member.
    pub fn replace(&mut self, now: Time) {
        let session = self.session;
        *self = Self { session, ..Self::new(now) };
    }

    pub fn state(&self) -> &JoinState {
        &self.state
    }

    /// Goes to another state. The diagram at [`JoinState`] must have a way there.
    pub fn enter(&mut self, next: JoinState) {
        debug_assert!(self.state.leads_to(&next), "no member goes from {:?} to {next:?}", self.state);
        self.state = next;
        self.silence = None;
        self.probe = Probe::default();
        self.lag = None;
    }

    /// Goes to another stage of the resync, which goes on. The diagram at [`JoinState`] must have a way there.
    pub fn enter_stage(&mut self, next: Stage) {
        let is_next = self.stage().is_some_and(|stage| stage.leads_to(next));
        debug_assert!(is_next, "no member goes from {:?} to {next:?}", self.state);
        if let JoinState::Syncing(stage, _) = &mut self.state {
            *stage = next;
        }
    }

    /// The rows received so far, while the member's region table is being fetched.
    pub fn fetched(&mut self) -> Option<&mut Vec<Row>> {
        if let JoinState::Fetching(rows) = &mut self.state { Some(rows) } else { None }
    }

    /// The resync, if one is under way.
    pub fn syncing(&mut self) -> Option<(Stage, &mut Backlog)> {
        if let JoinState::Syncing(stage, backlog) = &mut self.state { Some((*stage, backlog)) } else { None }
    }

    /// Whether the member is on its way to being in sync.
    pub fn is_returning(&self) -> bool {
        matches!(self.state, JoinState::Fetching(_) | JoinState::Syncing(..))
    }

    pub fn is_up(&self) -> bool {
        matches!(self.link, Link::Up { .. })
    }

    pub fn is_down(&self) -> bool {
        matches!(self.link, Link::Down { .. })
    }

    pub fn is_lost(&self) -> bool {
        matches!(self.state, JoinState::Lost)
    }

    pub fn is_in_sync(&self) -> bool {
        matches!(self.state, JoinState::InSync)
    }

    /// The stage of the resync, if one is under way.
    pub fn stage(&self) -> Option<Stage> {
        if let JoinState::Syncing(stage, _) = self.state { Some(stage) } else { None }
    }

    /// Whether the guest's writes go to the member.
    pub fn receives(&self) -> bool {
        match self.state {
            JoinState::Syncing(stage, _) => stage >= Stage::CatchingUp,
            JoinState::InSync => true,
            _ => false,
        }
    }

    pub fn sync_state(&self) -> SyncState {
        match self.state {
            JoinState::Absent | JoinState::Lost => SyncState::Absent,
            JoinState::Greeted => SyncState::Greeted,
            JoinState::Accepting => SyncState::Accepting,
            JoinState::Fetching(_) => SyncState::Fetching,
            JoinState::Syncing(Stage::Prepared, _) => SyncState::Prepared,
            JoinState::Syncing(Stage::Resyncing, _) => SyncState::Resyncing,
            JoinState::Syncing(Stage::CatchingUp, _) => SyncState::CatchingUp,
            JoinState::Syncing(Stage::Finishing, _) => SyncState::Finishing,
            JoinState::Syncing(Stage::Joining, _) => SyncState::Joining,
            JoinState::InSync => SyncState::InSync,
        }
    }

    /// Marks the session as down; the writer connects again after a delay that doubles with each try.
    pub fn link_down(&mut self, now: Time) {
        let delay_us_max = if self.silence.is_some() { AWAITED_BACKOFF_US_MAX } else { BACKOFF_US_MAX };
        self.link = Link::Down { retry_at: now.after_us(self.backoff.delay_us.min(delay_us_max)) };
        self.backoff.delay_us = (self.backoff.delay_us * 2).min(BACKOFF_US_MAX);
    }

    /// Sets the time of the next attempt to connect, if the session is down.
    pub fn retry_at(&mut self, time: Time) {
        if let Link::Down { retry_at } = &mut self.link {
            *retry_at = time;
        }
    }

    /// Connects again at once if the copy was lost for lack of room. Called when a snapshot was deleted: the copy frees
    /// that space only once it has the new view.
    pub fn retry_if_full(&mut self, now: Time) {
        if matches!(self.last_loss, Some((Loss::Failed(errno), _)) if is_no_room(errno)) {
            self.backoff.failures = 0;
            self.retry_at(now);
        }
    }

    /// Resets the delay between attempts to connect. Called only for a copy in sync: any other has yet to show that it
    /// stays.
    pub fn forget_failed_connects(&mut self) {
        self.backoff.delay_us = BACKOFF_US_MIN;
    }

    /// Marks the member as in sync, now that the view in force says so. Returns the regions whose intents remain on its
    /// copy.
    pub fn joined(&mut self, now: Time) -> BTreeSet<RegionIndex> {
        let open = self.syncing().map(|(_, backlog)| backlog.take_open()).unwrap_or_default();
        self.enter(JoinState::InSync);
        self.has_gone_back = false;
        self.dispute = None;
        self.backoff.in_sync_since = Some(now);
        self.backoff.delay_us = BACKOFF_US_MIN;
        open
    }

    /// Delays the next connection after a loss.
    ///
    /// The delay for a copy that failed or was too slow doubles each time, until the copy has been in sync for a while.
    /// Its disk or network is likely to fail again, and each try costs a change of the view.
    pub fn back_off(&mut self, now: Time, loss: Loss) {
        if self.backoff.in_sync_since.take().is_some_and(|since| now.since_us(since) >= STEADY_US) {
            self.backoff.failures = 0;
        }
        if matches!(loss, Loss::Failed(_) | Loss::Slow | Loss::GivenUp) {
            let doublings = self.backoff.failures.min(FAILED_DOUBLINGS_MAX);
            let pause_us = (FAILED_PAUSE_US_MIN << doublings).min(FAILED_PAUSE_US_MAX);
            self.backoff.failures += 1;
            self.link = Link::Down { retry_at: now.after_us(pause_us) };
        }
    }
}

/// When to connect to a member again.
#[derive(Debug)]
struct ReconnectDelay {
    delay_us: u64,
    /// How often the copy has failed since it was last in sync for [`STEADY_US`].
    failures: u32,
    in_sync_since: Option<Time>,
}

const BACKOFF_US_MIN: u64 = 50_000;
const BACKOFF_US_MAX: u64 = 5_000_000;
/// For a silent copy that is still in sync. Writes wait for that copy, and a snapshot would drop it.
const AWAITED_BACKOFF_US_MAX: u64 = 1_000_000;
/// The time in sync after which the earlier failures of a copy no longer count.
const STEADY_US: u64 = 60_000_000;
const FAILED_PAUSE_US_MIN: u64 = 1_000_000;
const FAILED_PAUSE_US_MAX: u64 = 60_000_000;
const FAILED_DOUBLINGS_MAX: u32 = 6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_numbers_go_on_when_a_member_is_replaced() {
        let mut member = MemberEntry::new(Time::default());
        member.session = 7;
        member.replace(Time::default());
        assert_eq!(member.session, 7, "a late message of the old session would pass for one of the new");
    }

    #[test]
    #[should_panic(expected = "no member goes from Greeted to Fetching([])")]
    fn transition_outside_the_diagram_panics() {
        let mut member = MemberEntry::new(Time::default());
        member.enter(JoinState::Greeted);
        member.enter(JoinState::Fetching(Vec::new()));
    }

    #[test]
    #[should_panic(expected = "to Joining")]
    fn stage_outside_the_diagram_panics() {
        let mut member = MemberEntry::new(Time::default());
        member.enter_stage(Stage::Joining);
    }
}
