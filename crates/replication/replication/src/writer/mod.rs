//! The writer of a volume: the one process that serves the guest, and sends every write to every copy.
//!
//! It is a state machine: events go in, [`Action`]s come out. The caller has the sockets, disks, clocks, threads and
//! bytes.
//!
//! 1. A write is acknowledged when every copy has it that the view calls in sync, and a flush when all
//!    acknowledged writes are durable on each of these copies.
//! 2. A copy that lacks a write leaves the view, by compare-and-swap, before that write is acknowledged. A writer that
//!    finds another writer's view in the store stops.
//! 3. Overlapping writes are never in flight together, so that all copies apply them in the same order. Copying a range
//!    from one copy to another counts as a write.
//! 4. A read comes from a copy in sync, and only if every other copy in sync, or the store of views, has answered
//!    within the lease time. Then no other writer can have changed anything.
//!
//! Each part of the writer is a struct that owns its state, in a file of its own. [`Writer`] holds what they share: the
//! view, the members, and the requests that these have yet to answer.
//!
//! | module | contents |
//! | --- | --- |
//! | `action` | what the writer asks of its caller |
//! | `claim` | becoming the writer: claim the view, gather the copies, wait until the old lease is over |
//! | `continuation` | serving a guest that goes on where it was |
//! | `tickets` | recording which guests may go on |
//! | `member` | the states of a member |
//! | `sessions` | connecting to members, and giving them up |
//! | `silence` | copies in sync that do not answer, and when they leave the view |
//! | `probe` | the proof that the drives of the copies that stay work |
//! | `unreached` | copies in sync that have not answered the claim, and stay in the view |
//! | `commands` | requests to members, until they are answered |
//! | `guest_io` | reads, writes and flushes of the guest |
//! | `commits` | sparing the flush that follows each write of a database |
//! | `read_routing` | which copy a read goes to |
//! | `room` | writes that find no room on a copy |
//! | `view_change` | changes of the view, and their announcement |
//! | `membership` | adding and removing members |
//! | `replacement` | replacing one member by another |
//! | `snapshots` | taking a snapshot |
//! | `fill` | noting how far a clone is filled |
//! | `intents` | which regions may differ, and clearing their intents |
//! | `checkpoint_pace` | which checkpoints a busy guest is spared |
//! | `idle_intents` | intents of regions that a crashed copy had only kept open |
//! | `reconcile` | making regions equal that a crash left different |
//! | `resync` | sending members what they lack |
//! | `survey` | where the copies store nothing, so that no job reads there |
//! | `overwrites` | the blocks that a resync has saved first, and the lost ones that it carries |
//! | `layers` | which layers of a piece differ, and have to be copied |
//! | `hash_function` | the hash function by which copies are compared |
//! | `unflushed` | acknowledged writes that may not be durable, and their replay |
//! | `scrub` | comparing the copies, and repairing those that are wrong |
//! | `edition` | recording in the view that the bytes of a snapshot were corrected |
//! | `rollback` | copies and view stores that have gone back in time |
//! | `last_flush` | copies that have gone back by less than a checkpoint |
//! | `dispute` | copies that were away when that may have happened |
//! | `rate_limit` | how fast resyncs and scrubs may go |
//! | `health` | what an operator sees of a slow volume |
//! | `stop` | why a writer stops |

mod action;
mod checkpoint_pace;
mod claim;
mod commands;
mod commits;
mod continuation;
mod damage;
mod dispute;
mod edition;
mod extents;
mod fill;
mod guest_io;
mod hash_function;
mod health;
mod idle_intents;
mod intents;
mod last_flush;
mod layers;
mod member;
mod membership;
mod operation;
mod overwrites;
mod probe;
mod ranges;
mod rate_limit;
mod read_routing;
mod reconcile;
mod renewal;
mod replacement;
mod resync;
mod rollback;
mod room;
mod scrub;
mod sessions;
mod silence;
mod snapshots;
mod stop;
mod survey;
mod tickets;
mod unflushed;
mod unreached;
mod view_change;

use crate::open_limit::OpenLimit;
use crate::region::Regions;
use crate::region::Stamp;
pub use action::{Action, Payload};
pub use claim::LocalCache;
use claim::Phase;
pub use claim::Swapped;
use commands::{Command, Commands, Purpose};
use commits::Commits;
use continuation::Continuation;
use damage::Damage;
pub use damage::{Comparison, Healed, UpkeepRecords};
use edition::Correction;
use fill::Fill;
use guest_io::GuestIo;
pub use health::Obstacle;
use intents::Intents;
use layers::{Comparisons, LayersToCopy, TopLayer};
use member::{JoinState, Link, MemberEntry, Stage};
pub use member::{Loss, MemberSet, SyncState};
use membership::Membership;
pub use membership::{EditRefusal, MemberEdit, ViewSettings};
use model::{MemberIndex, View, WriterId};
pub use operation::GuestOperation;
use ranges::Ranges;
use rate_limit::RateLimit;
pub use rate_limit::ResyncRate;
use read_routing::ReadRouting;
use reconcile::Reconcile;
pub use renewal::Renewal;
pub use replacement::{Hindrance, ReplaceMember, check_end_of_replacement};
use resync::Resync;
use room::{Room, is_no_room};

use scrub::Scrub;
pub use scrub::{Finding, OfferedBlock, Outcome, Repair, ScrubPass, ScrubPlan, ScrubRefusal};
use silence::{RollCall, StoreWatch};
pub use stop::StopReason;
use survey::{Stretch, Surveyor, Surveys};
use tickets::TicketState;
use unflushed::UnflushedLog;
use unreached::Unreached;
use view_change::ViewChange;

/// Microseconds on the caller's clock, which never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

impl Time {
    pub fn after_us(self, us: u64) -> Time {
        Time(self.0 + us)
    }

    /// The time since `earlier`; 0 if that is in the future.
    pub fn since_us(self, earlier: Time) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

#[derive(Clone, Debug)]
pub struct WriterSettings {
    /// How long a member may take to answer, or to come back, before it leaves the in-sync set.
    pub peer_timeout_us: u64,
    /// How often an idle member is pinged.
    pub ping_interval_us: u64,
    pub below_min: BelowMin,
    /// How long to wait before the view's store is tried again.
    pub store_retry_us: u64,
    /// How often intents of quiet regions are cleared.
    pub intent_flush_interval_us: u64,
    /// From how many writes in that interval on a guest counts as busy, so that checkpoints may be postponed.
    pub busy_writes: u64,
    /// How many regions may have intents before writes to others wait.
    pub open_limit: OpenLimit,
    /// How many bytes of unflushed writes are kept before new ones wait. It matters only without a copy in this
    /// process.
    pub unflushed_bytes_max: u64,
    /// The size of the pieces in which copies are reconciled, resynced and compared: a power of two.
    pub copy_chunk_bytes: u32,
    /// How many pieces may be on their way from one copy to another.
    pub copies_in_flight_max: usize,
    /// The smallest range that is reported as wrong and repaired: a multiple of the sector size, and a power of two.
    pub scrub_block_bytes: u32,
    pub resync_rate: ResyncRate,
}

impl WriterSettings {
    /// How many ranges are checked at the same time. Checks that were given up count until their answers have come, so
    /// there is always room for several.
    pub fn checks_max(&self) -> usize {
        self.copies_in_flight_max.max(scrub::CHECKS_BESIDE_GUEST)
    }
}

/// What happens to writes and flushes when fewer copies are in sync than the failure mode asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BelowMin {
    /// They wait.
    Suspend,
    /// They fail.
    Error,
}

/// A channel: one of the connections of each session, either for control or for one of the guest's queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChannelId(pub u16);

impl ChannelId {
    /// The channel for everything that no queue of the guest asks for.
    pub const CONTROL: ChannelId = ChannelId(0);
}

pub struct Writer {
    me: WriterId,
    /// The member whose copy is in this process, until that is removed.
    local: Option<MemberIndex>,
    regions: Regions,
    settings: WriterSettings,
    now: Time,
    phase: Phase,
    /// The guest to serve, if it goes on where it was.
    continuation: Option<Continuation>,
    tickets: TicketState,
    /// The view in force. While the guest is served, every copy in sync has accepted it.
    view: View,
    /// The copies that `view` calls in sync. Each request of the guest asks for them several times.
    in_sync: MemberSet,
    members: Vec<MemberEntry>,
    commands: Commands,
    /// Ranges that are being written or copied.
    ranges: Ranges,
    guest: GuestIo,
    commits: Commits,
    /// When the guest has last made a request.
    guest_seen: Option<Time>,
    read_routing: ReadRouting,
    room: Room,
    change: ViewChange,
    roll_call: RollCall,
    store_watch: StoreWatch,
    unreached: Unreached,
    membership: Membership,
    fill: Fill,
    intents: Intents,
    unflushed: UnflushedLog,
    local_cache: LocalCache,
    /// When the writer has begun to serve.
    serving_since: Option<Time>,
    reconcile: Reconcile,
    resync: Resync,
    comparisons: Comparisons,
    surveys: Surveys,
    scrub: Scrub,
    correction: Option<Correction>,
    damage: Damage,
    /// The number of the next piece that is copied or compared.
    next_piece: u64,
    actions: Vec<Action>,
}

impl Writer {
    /// Becomes the writer of a volume whose stored view is `stored`. `local` is the member whose copy is in this
    /// process, if any.
    ///
    /// # Errors
    ///
    /// [`StopReason::View`] if no copy is in sync in the view, or its number is too high, and
    /// [`StopReason::Diverged`] if the view says so.
    pub fn attach(
        me: WriterId,
        local: Option<MemberIndex>,
        regions: Regions,
        settings: WriterSettings,
        stored: View,
        now: Time,
    ) -> Result<Self, StopReason> {
        if stored.in_sync().next().is_none() || stored.number.0 >= Stamp::VIEW_MAX.0 >> 1 {
            return Err(StopReason::View("no copy is in sync in it, or its number is too high"));
        }
        if let Some(node) = stored.diverged().cloned() {
            return Err(StopReason::Diverged { node });
        }
        let mut writer = Self {
            damage: Damage::new(&stored),
            me,
            local,
            regions,
            now,
            phase: Phase::Claiming { retry_at: None },
            continuation: None,
            tickets: TicketState::default(),
            members: stored.members.iter().map(|_| MemberEntry::new(now)).collect(),
            in_sync: stored.in_sync().collect(),
            view: stored,
            commands: Commands::default(),
            ranges: Ranges::default(),
            guest: GuestIo::default(),
            commits: Commits::default(),
            guest_seen: None,
            read_routing: ReadRouting::default(),
            room: Room::default(),
            change: ViewChange::new(now),
            roll_call: RollCall::default(),
            store_watch: StoreWatch::default(),
            unreached: Unreached::default(),
            membership: Membership::default(),
            fill: Fill::default(),
            intents: Intents::new(regions, now.after_us(settings.intent_flush_interval_us)),
            unflushed: UnflushedLog::default(),
            local_cache: LocalCache::MaybeLost,
            serving_since: None,
            reconcile: Reconcile::default(),
            resync: Resync::new(settings.resync_rate, now),
            comparisons: Comparisons::default(),
            surveys: Surveys::default(),
            scrub: Scrub::default(),
            correction: None,
            next_piece: 0,
            settings,
            actions: Vec::new(),
        };
        writer.ask_copies();
        Ok(writer)
    }

    /// Takes the actions that the caller has to carry out now, in order.
    #[expect(clippy::drain_collect, reason = "the list keeps its capacity for the next request")]
    pub fn take_actions(&mut self) -> Vec<Action> {
        self.actions.drain(..).collect()
    }

    /// Handles timeouts and periodic work. The caller must call this several times within each of the intervals in
    /// [`WriterSettings`].
    pub fn tick(&mut self, now: Time) {
        if !self.enter(now) {
            return;
        }
        self.check_attach();
        self.note_waiting_reads();
        self.hedge_reads();
        self.check_links();
        self.check_probes();
        self.check_snapshot_time();
        self.check_change();
        self.check_intents();
        self.advance();
    }

    /// Notes the time of an event. Returns false if the writer has stopped and ignores events.
    fn enter(&mut self, now: Time) -> bool {
        self.now = self.now.max(now);
        self.phase != Phase::Stopped
    }

    /// Does everything that an event may have made possible. Every event ends with this.
    fn advance(&mut self) {
        self.check_lags();
        self.check_silence();
        self.decide_refused_writes();
        self.announce_if_drained();
        let are_all_in_sync = self.members.iter().all(MemberEntry::is_in_sync);
        if !are_all_in_sync {
            self.advance_members();
        }
        self.look_for_idle_intents();
        self.pump_reconcile();
        if !are_all_in_sync {
            self.pump_resync();
        }
        self.pump_checks();
        self.dispatch();
        self.settle_at_rest();
    }

    fn stop(&mut self, reason: StopReason) {
        if self.phase != Phase::Stopped {
            self.phase = Phase::Stopped;
            self.actions.push(Action::Stop(reason));
        }
    }

    /// How many pieces of a job may be in flight: `most`, but no more than `beside_guest` while the guest's requests would wait
    /// behind them.
    fn depth(&self, most: usize, beside_guest: usize) -> usize {
        const BUSY_US: u64 = 100_000;
        if self.guest_seen.is_some_and(|seen| self.now.since_us(seen) < BUSY_US) {
            most.min(beside_guest)
        } else {
            most
        }
    }

    fn next_piece_number(&mut self) -> u64 {
        self.next_piece += 1;
        self.next_piece - 1
    }

    fn member(&self, member: MemberIndex) -> &MemberEntry {
        &self.members[usize::from(member.0)]
    }

    fn member_mut(&mut self, member: MemberIndex) -> &mut MemberEntry {
        &mut self.members[usize::from(member.0)]
    }

    fn everyone(&self) -> impl Iterator<Item = MemberIndex> + use<> {
        (0..self.members.len() as u8).map(MemberIndex)
    }

    /// All members except those that were removed.
    fn present(&self) -> impl Iterator<Item = MemberIndex> {
        self.everyone().filter(|&member| !self.view.is_retired(member))
    }

    /// The copies that the view calls in sync.
    fn in_sync(&self) -> MemberSet {
        self.in_sync
    }

    /// Replaces the view, and returns the one before.
    fn replace_view(&mut self, view: View) -> View {
        self.in_sync = view.in_sync().collect();
        std::mem::replace(&mut self.view, view)
    }

    fn lost(&self) -> MemberSet {
        self.everyone().filter(|&member| self.member(member).is_lost()).collect()
    }

    /// The copies in sync that are neither lost nor about to leave: the guest could be served from any of them.
    fn remaining(&self) -> MemberSet {
        self.in_sync().without(self.lost()).without(self.retiring()).without(self.change.leaving())
    }
}

/// The state of the writer, for callers.
impl Writer {
    /// The view in force.
    pub fn view(&self) -> &View {
        &self.view
    }

    pub fn regions(&self) -> &Regions {
        &self.regions
    }

    /// How far a member is on its way into the in-sync set.
    pub fn sync_state(&self, member: MemberIndex) -> SyncState {
        self.member(member).sync_state()
    }

    pub fn is_linked(&self, member: MemberIndex) -> bool {
        self.member(member).is_up()
    }

    /// Whether a member has to leave the view, which may still call its copy in sync.
    pub fn is_given_up(&self, member: MemberIndex) -> bool {
        self.members.get(usize::from(member.0)).is_some_and(MemberEntry::is_lost)
    }

    /// How many requests a member has yet to answer, without pings, and how many bytes they move.
    pub fn in_flight(&self, member: MemberIndex) -> (usize, u64) {
        let requests = self.commands.to(member).filter(|command| command.purpose != Purpose::Ping);
        (requests.count(), self.commands.bytes_in_flight(member))
    }

    pub fn is_stopped(&self) -> bool {
        self.phase == Phase::Stopped
    }

    /// Whether every copy is in sync, and nothing is under way except requests of the guest.
    pub fn is_settled(&self) -> bool {
        self.is_quiet() && self.present().all(|member| self.member(member).is_in_sync())
    }

    /// Whether nothing is under way except requests of the guest. Members may be absent.
    pub fn is_quiet(&self) -> bool {
        let is_minor =
            |command: &Command| matches!(command.purpose, Purpose::Ping | Purpose::Digest(_) | Purpose::Survey(_));
        self.phase == Phase::Serving
            && !self.change.is_under_way()
            && self.silent().is_empty()
            && !self.membership.is_changing()
            && self.intents.is_clear()
            && self.intents.is_confirmed()
            && !self.may_have_idle_intents()
            && self.reconcile.pending_count() == 0
            && !self.room.has_torn_ranges()
            && self.commands.iter().all(|(_, command)| is_minor(command))
            && self.present().all(|member| matches!(self.member(member).state(), JoinState::InSync | JoinState::Absent))
    }

    /// The whole state, to print it when something is wrong.
    pub fn describe(&self) -> impl std::fmt::Debug + '_ {
        (
            (&self.phase, &self.change, &self.roll_call, &self.store_watch, &self.membership, &self.correction),
            (&self.unreached, &self.members, &self.commands, &self.guest, &self.room, &self.ranges, &self.surveys),
            (&self.intents, &self.unflushed, &self.reconcile, &self.resync, &self.comparisons, &self.scrub),
        )
    }
}

#[cfg(test)]
mod tests;
