//! The I/O of the writer: serves a volume's guest, and sends every write to every copy.
//!
//! [`ReplicatedVolume`] runs the [`Writer`] state machine on real sockets, disks and clocks. Its work is divided into
//! **channels**. Each queue of the device has one, driven by the queue's own thread, so that a write goes from the
//! guest's ring to the sockets, and the answers come back, without waking another thread. One more channel is for
//! control. The state machine decides for all of them behind one lock, which is never held while bytes are moved. The
//! drive of this node may hang, so only threads that nothing else depends on wait for it.
//!
//! | file | what it does |
//! | --- | --- |
//! | `shared` | keeps the writer behind its lock and hands out what it decides |
//! | `channel`, `channel_event` | one channel: takes the writer's events, sends requests, passes replies back |
//! | `peer` | a channel's connection with a member on another node |
//! | `take_copy` | opens the copy on this node, which another process may have open |
//! | `local_replica`, `local_channel` | the copy in this process, and a channel's connection with it |
//! | `disk_thread` | does the disk operations of such a connection |
//! | `memory` | the bytes of a channel's requests |
//! | `engine` | the requests of a queue, as an engine |
//! | `control` | the thread of the control channel, and the passing of time |
//! | `connector` | makes connections with members |
//! | `certificate_watch` | checks the members' certificates for as long as sessions last |
//! | `view_updates` | changes the stored view |
//! | `members` | adds and removes members |
//! | `repairs` | carries out the orders of upkeep |
//! | `renewal`, `mirror` | has a member make its copy anew, or move it to another drive |
//! | `old_copies` | saves what only old copies have |
//! | `snapshots` | takes and deletes snapshots |
//! | `tickets` | tells which guests may go on |
//! | `answers` | what the writer answers on the admin socket |
//! | `scrub`, `scrub_schedule` | compares the copies, on request and from time to time |
//! | `event_log`, `slow_copies` | log lines for operators |
//! | `status`, `last_errors` | the state of the volume, for people and programs |
//!
//! How it ends: [`ReplicatedVolume`] is released or dropped; or the writer stops, because another has taken its place
//! or because something acknowledged may be lost. Then it answers no request any more.

mod answers;
mod certificate_watch;
mod channel;
mod channel_event;
mod comparison;
mod connector;
mod control;
mod damage_watch;
mod disk_thread;
mod engine;
mod error;
mod event_log;
mod jobs;
mod last_errors;
mod local_channel;
mod local_replica;
mod members;
mod memory;
mod mirror;
mod old_copies;
mod peer;
mod renewal;
mod repairs;
mod scrub;
mod scrub_schedule;
mod shared;
mod slow_copies;
pub(crate) mod snapshots;
mod status;
mod take_copy;
#[cfg(test)]
mod tests;
mod tickets;
mod view_updates;

use std::io;
use std::sync::mpsc::{channel, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use super::errands::Errands;
use super::measure::Measurement;
use super::permit::WriteRight;
use admin::volume_status::ReplicationStatus;
use admin::writer::WriterAdmin;
use answers::Answers;
use block_io::{Engine, EngineKind};
use channel::Channel;
use connector::Connector;
use control::Control;
use damage_watch::DamageWatch;
use disk_format::Superblock;
use disk_format::node_root::in_root;
use engine::ReplicatedEngine;
pub use error::AttachError;
use local_replica::LocalReplica;
use members::Members;
use model::{
    ClaimKind, Incarnation, LostRange, MemberIndex, NodeName, Origin, Shown, Ticket, View, ViewNumber, WriterId,
};
use process::locks::lock;
use replication::region::Regions;
use replication::writer::{self, BelowMin, ChannelId, StopReason, Writer};
pub use scrub_schedule::ScrubSchedule;
use shared::Shared;
pub use take_copy::{OwnCopy, take_copy};
use tls::Reloading;
use view_store::ViewStore;

/// A volume that this process serves to its guest and keeps on several copies.
pub struct ReplicatedVolume {
    claim: Uuid,
    engine_kind: Option<EngineKind>,
    shared: Arc<Shared>,
    connector: Arc<Connector>,
    members: Arc<Members>,
    copy: Option<Arc<LocalReplica>>,
    admin: Option<Arc<WriterAdmin>>,
    /// The thread that holds the copy on this node, until the volume is released.
    control: Mutex<Option<JoinHandle<()>>>,
    threads: Vec<JoinHandle<()>>,
}

/// The settings that all claims of a process share.
pub struct Setup {
    /// The node that this process runs on.
    pub node: NodeName,
    /// The engine for the copy when it is opened again after a failure; none for what suits it.
    pub engine: Option<EngineKind>,
    /// The superblock, the same in all copies.
    pub superblock: Superblock,
    /// This node's certificate, and those it trusts.
    pub tls: Arc<Reloading>,
    /// Shows to replicas that this process may write the volume.
    pub right: WriteRight,
    /// The most queues that are served at a time.
    pub queues: u16,
    /// The longest time that the thread which serves this node's copy to a queue polls before it sleeps.
    pub poll_limit: Duration,
    /// The longest time to make a connection.
    pub opening_time: Duration,
    /// When the copies are scrubbed; none for never.
    pub scrub: Option<ScrubSchedule>,
    /// Timeouts and limits of the writer.
    pub settings: writer::WriterSettings,
}

/// The inputs of one claim of a volume.
pub struct AttachOptions {
    /// The store of the volume's view.
    pub views: Box<dyn ViewStore>,
    /// The view that was read from the store.
    pub view: View,
    /// The last accepted views of the copies on other nodes that were asked since. The writer asks the other copies
    /// itself.
    pub shown: Vec<(MemberIndex, Shown)>,
    /// The copy on this node, if it has one.
    pub copy: Option<OwnCopy>,
    /// What the claim is for.
    pub kind: ClaimKind,
    /// The ticket of a guest that resumes. Unless it is valid, the writer stops with [`StopReason::Changed`].
    pub ticket: Option<Ticket>,
    /// False if the copies were asked, and have shown no intent.
    pub expects_intents: bool,
    /// See [`Writer::set_intact`].
    pub intact: Vec<MemberIndex>,
    /// How many queues start as soon as the guest is served.
    pub queues: usize,
    /// Answers `sealblk volume` commands; none for tests.
    pub admin: Option<Arc<WriterAdmin>>,
}

impl ReplicatedVolume {
    /// Claims the volume, and begins to connect to its copies.
    ///
    /// The guest may be served once [`wait_until_served`](Self::wait_until_served) returns true.
    pub fn attach(setup: &Setup, claim: AttachOptions) -> Result<ReplicatedVolume, AttachError> {
        let Setup { node, engine, superblock, tls, right, queues, poll_limit, opening_time, scrub, settings } = setup;
        let AttachOptions {
            mut views,
            view,
            mut shown,
            copy,
            kind,
            ticket,
            expects_intents,
            intact,
            queues: expected,
            admin,
        } = claim;
        let volume = superblock.id;
        if view.volume != volume {
            return Err(AttachError::OtherVolume { expected: volume, found: view.volume });
        }
        let index = view.member_on(node);
        let local = match (index, &copy) {
            (Some(index), Some(_)) => Some(index),
            // A member without `copy` reaches its own copy through the replica. A repair does so in order to keep no lock that
            // a machine would wait for, and any writer whose drive fails.
            (_, None) => None,
            (None, Some(copy)) => {
                return Err(AttachError::NotAMember { node: node.clone(), dir: copy.dir().to_owned() });
            }
        };
        let id = WriterId { node: node.clone(), attachment: kind.attachment(Uuid::new_v4()) };
        let channels = queues + 1;
        let pieces_max = settings.copies_in_flight_max * 4 + settings.checks_max() * 2;
        let tick = Duration::from_micros(settings.ping_interval_us.min(settings.store_retry_us) / 8);
        let tick = tick.clamp(TICK_MIN, TICK_MAX);
        let began = shared::uptime();
        let regions = Regions::of(view.size_bytes);
        let mut writer = Writer::attach(id.clone(), local, regions, settings.clone(), view, writer::Time(0))
            .map_err(AttachError::Stopped)?;
        if let Some(ticket) = ticket {
            writer.continue_guest(ticket);
        }
        if expects_intents {
            writer.expect_intents();
        }
        writer.set_intact(&intact);

        shown.retain(|(member, _)| Some(*member) != local);
        let opened = copy.as_ref().and_then(OwnCopy::opened);
        if let Some(local) = local
            && let Some(copy) = opened
        {
            writer.set_local_cache(copy.cache(&id.node));
            shown.push((local, copy.replica().welcome().shown()));
        }
        let opened_dir = opened.map(|copy| copy.dir().to_owned());
        let copy =
            copy.map(|copy| Arc::new(LocalReplica::new(copy, regions.size_bytes(), *engine, *poll_limit, channels)));
        let connector = Arc::new(Connector::new(volume, id.clone(), tls.clone(), right.clone(), *opening_time));
        let dir = opened_dir.as_deref().map(in_root);
        let watch = Arc::new(DamageWatch::new(connector.clone(), dir.clone(), copy.as_ref()));
        let members = Arc::new(Members {
            watch: watch.clone(),
            connector: connector.clone(),
            local: copy.clone(),
            superblock: superblock.clone(),
            check: views.member_check(),
            keeps_names: views.keeps_names(),
        });
        if members.must_stay_a_member() {
            writer.stay_a_member();
        }

        let (orders, ordered) = channel();
        let (calls, called) = channel();
        let mut shared = Shared::new(began, writer, local, shown, usize::from(channels), orders, calls);
        shared.view_signer = right.signer();
        let shared = Arc::new(shared);
        shared.expect_queues(expected);
        if let Some(dir) = &dir {
            shared.measure_jobs_by(dir);
        }
        let mut attached = ReplicatedVolume {
            claim: id.attachment,
            engine_kind: *engine,
            shared: shared.clone(),
            connector: connector.clone(),
            members,
            copy: copy.clone(),
            admin: admin.clone(),
            control: Mutex::default(),
            threads: Vec::new(),
        };
        if let Some(admin) = admin {
            let answers = Arc::new(attached.as_writer());
            admin.claimed(attached.claim, answers, opened_dir.as_deref())?;
            attached.listen_in_reopened_copy(Arc::downgrade(&admin));
        }
        if let Some(scrub) = *scrub {
            let theirs = shared.clone();
            let watch = watch.clone();
            attached.spawn("scrub", move || scrub_schedule::run(&theirs, &watch, dir, &scrub))?;
        }
        if kind != ClaimKind::Loan {
            let theirs = shared.clone();
            let rate = settings.resync_rate.max;
            // The thread ends with the claim. It is not joined, because it may be waiting for a node that hangs.
            thread::Builder::new().name("damage".to_owned()).spawn(move || watch.run(&theirs, rate))?;
        }
        let theirs = shared.clone();
        attached.spawn("view-store", move || view_updates::run(&theirs, &mut *views, &ordered))?;
        let theirs = shared.clone();
        attached.spawn("callers", move || connector.run(&theirs, &called))?;
        let (ready, begun) = sync_channel(1);
        let tls = tls.clone();
        let control = thread::Builder::new().name("control".to_owned()).spawn(move || {
            // An engine belongs to the thread that makes it.
            let channel = Channel::new(shared.clone(), copy.clone(), ChannelId::CONTROL, DEPTH, pieces_max);
            match channel.and_then(|channel| Control::new(shared, channel, copy, id, tls, tick)) {
                Ok(control) => {
                    let _ = ready.send(Ok(()));
                    control.run();
                }
                Err(error) => _ = ready.send(Err(error)),
            }
        })?;
        *lock(&attached.control) = Some(control);
        begun.recv().unwrap_or_else(|_| Err(io::Error::other("the control thread has ended")))?;
        // Dispatch the writer's first actions now, instead of at the next tick.
        attached.shared.with_writer(None, |_, _| ());
        Ok(attached)
    }

    /// Waits up to `time` until the guest can be served, and returns true if it can. Fails if the writer has stopped.
    pub fn wait_until_served(&self, time: Duration) -> Result<bool, StopReason> {
        let is_served = self.shared.wait(time, |state| state.is_served())?;
        // The claim was given up for another process, which has asked for the copy on this node.
        if !is_served && self.shared.is_closing() {
            return Err(StopReason::Replaced(None));
        }
        Ok(is_served)
    }

    /// The nodes whose copies are in sync and cannot be reached.
    pub fn missing(&self) -> Vec<String> {
        self.shared.look(|state| {
            let writer = &state.writer;
            let missing = writer.view().in_sync().filter(|&member| !writer.is_linked(member));
            missing.map(|member| state.node(member).to_string()).collect()
        })
    }

    /// Starts a thread that calls `then` if the writer stops. The guest's requests are not answered after that.
    pub fn when_stopped(&self, then: impl FnOnce(StopReason) + Send + 'static) -> io::Result<()> {
        let shared = self.shared.clone();
        let watch = move || {
            while !shared.is_closing() {
                if let Err(reason) = shared.wait(WATCH_TIME, |_| shared.is_closing()) {
                    return then(reason);
                }
            }
        };
        // It ends when the volume is released, which `then` may do.
        thread::Builder::new().name("watch".to_owned()).spawn(watch).map(drop)
    }

    /// The kind of engine that the user has chosen, if any.
    pub fn engine_kind(&self) -> Option<EngineKind> {
        self.engine_kind
    }

    /// Creates the engine for a queue that the calling thread serves, with at most `depth` operations in flight.
    ///
    /// Fails if all channels are in use, or if the process has no file descriptors left.
    pub fn engine(&self, depth: usize) -> io::Result<Box<dyn Engine>> {
        let Some(channel) = self.shared.occupy() else {
            return Err(io::Error::other("every channel is in use: there are more queues than were announced"));
        };
        match Channel::new(self.shared.clone(), self.copy.clone(), channel, depth, 0) {
            Ok(channel) => Ok(Box::new(ReplicatedEngine::new(self.shared.clone(), channel))),
            Err(error) => {
                self.shared.vacate(channel);
                Err(error)
            }
        }
    }

    /// Finds data or a hole in the copy on this node. `None` if there is no such copy, or if it may differ from others.
    pub fn seek(&self, place: SeekFrom) -> Option<Result<u64, Errno>> {
        let replica = self.copy.as_ref()?.replica()?;
        let is_equal = self.shared.with_writer(None, |state, now| {
            state.is_local_in_sync() && state.writer.is_quiet() && state.writer.may_read(now)
        });
        if !is_equal {
            return None;
        }
        Some(replica.copy().seek(place))
    }

    /// Measures the copies that are connected, which are those that writes go to.
    pub fn measure(&self) -> Vec<Measurement> {
        self.members.watch.measure(&self.shared)
    }

    /// Makes every acknowledged write durable on every copy in sync. Fails if one of them does not confirm it in time.
    pub fn flush(&self) -> io::Result<()> {
        self.shared.flush(FLUSH_TIME_MAX).map_err(|errno| match errno {
            libc::ETIMEDOUT => {
                let why = self.waits_for().unwrap_or_else(|| "the copies in sync take too long to answer".to_owned());
                io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!(
                        "some copies in sync have not flushed yet: writes \
                    {why}"
                    ),
                )
            }
            libc::ESHUTDOWN => io::Error::other("the volume is no longer served"),
            errno => io::Error::from_raw_os_error(errno),
        })
    }

    /// Tells the writer that the guest has stopped, and waits briefly until all copies have recorded that they are
    /// equal.
    ///
    /// The next claim then finds nothing to compare.
    pub fn guest_stopped(&self) {
        let deadline = Instant::now() + CLEAN_TIME_MAX;
        self.shared.expect_no_queue();
        self.shared.with_writer(None, |state, now| state.writer.guest_stopped(now));
        while matches!(self.shared.wait(CLEAN_LOOK, |state| state.writer.is_clean()), Ok(false))
            && Instant::now() < deadline
        {}
    }

    /// Whether the copies in sync have no intents, so that the next claim finds nothing to compare.
    pub fn is_clean(&self) -> bool {
        self.shared.look(|state| state.writer.is_clean())
    }

    /// Whether writes wait or fail while too few copies can take them.
    pub fn below_min(&self) -> BelowMin {
        self.shared.look(|state| state.writer.below_min())
    }

    /// Whether nothing has ever been written to the volume.
    pub fn is_unwritten(&self) -> bool {
        self.shared.look(|state| state.writer.is_unwritten())
    }

    /// The view in force.
    pub fn view(&self) -> View {
        self.shared.look(|state| state.writer.view().clone())
    }

    /// The origin of a clone, according to the view in force.
    pub fn origin(&self) -> Option<Origin> {
        self.shared.look(|state| state.writer.view().origin.as_deref().cloned())
    }

    /// Where a fill goes on: see [`Writer::filled_bytes`].
    pub fn filled_bytes(&self) -> u64 {
        self.shared.look(|state| state.writer.filled_bytes())
    }

    /// Reports the progress of a fill: see [`Writer::note_filled`].
    pub fn note_filled(&self, filled_bytes: u64) {
        self.shared.with_writer(None, |state, now| state.writer.note_filled(now, filled_bytes));
    }

    /// The node of some copy that would store the pattern of a lost block as data.
    ///
    /// A copy may connect at any time, so ask both before and after a write of that pattern.
    pub fn copy_that_cannot_mark_lost(&self) -> Option<NodeName> {
        let measurements = self.measure();
        let has_checksums = |node: &NodeName| measurements.iter().any(|copy| copy.node == *node && copy.space.has_sums);
        self.shared.look(|state| {
            let view = state.writer.view();
            if let Some(member) = view.present().find(|member| state.unaware_of_loss.contains(&member.node)) {
                return Some(member.node.clone());
            }
            state.linked_members().into_iter().map(|member| member.node).find(|node| !has_checksums(node))
        })
    }

    /// Lists a range that was written as lost, and waits briefly until the view has the list.
    pub fn note_lost(&self, range: LostRange) {
        self.shared.with_writer(None, |state, _| state.writer.note_lost(range));
        damage_watch::record_damage(&self.shared);
        damage_watch::await_records(&self.shared);
    }

    /// Drops a filled origin: see [`Writer::drop_origin`].
    pub fn drop_origin(&self) {
        self.shared.with_writer(None, |state, now| state.writer.drop_origin(now));
    }

    /// The attachment id of this claim.
    pub fn claim(&self) -> Uuid {
        self.claim
    }

    /// The changes of members and settings, and the scrub, as the admin socket offers them.
    pub fn as_writer(&self) -> impl admin::writer::Writer + use<> {
        Answers { shared: self.shared.clone(), members: self.members.clone() }
    }

    /// The present status of the volume and its copies.
    pub fn status(&self) -> ReplicationStatus {
        self.shared.status()
    }

    /// Describes what the oldest write or flush waits for, as "wait until ...". `None` if none waits, or the reason is
    /// unknown.
    pub fn waits_for(&self) -> Option<String> {
        let status = self.status();
        if status.oldest_write_seconds == 0 {
            return None;
        }
        status.writes
    }

    /// The number of the view in force.
    pub fn view_number(&self) -> ViewNumber {
        self.shared.look(|state| state.writer.view().number)
    }

    /// Whether the guest may be served.
    pub fn is_served(&self) -> bool {
        self.shared.look(|state| state.is_served())
    }

    /// Waits briefly for resyncs and checkpoints, because the next attach is faster if the copies are known to be
    /// equal. No queue may be left.
    pub fn settle(&self) {
        damage_watch::record_damage(&self.shared);
        self.shared.with_writer(None, |state, now| state.writer.guest_stopped(now));
        let deadline = Instant::now() + SETTLE_TIME_MAX;
        let is_settled = |writer: &Writer| writer.is_quiet() && writer.are_tickets_stored();
        while matches!(self.shared.wait(CLEAN_LOOK, |state| is_settled(&state.writer)), Ok(false))
            && Instant::now() < deadline
        {}
    }

    /// Gives the volume up: closes every connection, and then syncs and closes the local copy, so that others can open
    /// it.
    ///
    /// The guest's requests in flight are never answered. Returns the copy's incarnation if all its data is durable.
    /// Does nothing if the volume was already released.
    pub fn release(&self) -> Option<Incarnation> {
        if !self.disconnect() {
            return None;
        }
        let admin = self.admin.clone();
        let copy = self.copy.clone();
        let claim = self.claim;
        let close = move || {
            if let Some(copy) = &copy {
                copy.await_unused(DISK_THREADS_TIME_MAX);
            }
            if let Some(admin) = admin {
                admin.released(claim);
            }
            copy?.close()
        };
        // The drive may hang, and only the last copy in sync is worth a long wait.
        let has_others = self.view().is_in_sync_beside(&self.connector.writer.node);
        if self.copy.is_some() && has_others { Errands::new().run(close)? } else { close() }
    }

    /// Stops the writer, and ends its sessions with the copies. Returns false if that was done before.
    pub fn disconnect(&self) -> bool {
        let Some(control) = lock(&self.control).take() else { return false };
        self.shared.close();
        if control.join().is_err() {
            log::error!("the control thread of the writer has panicked");
        }
        true
    }

    /// Makes the admin socket in the copy's folder follow a copy that is made anew.
    fn listen_in_reopened_copy(&self, admin: Weak<WriterAdmin>) {
        let Some(copy) = &self.copy else { return };
        let claim = self.claim;
        copy.on_reopening(move |dir| {
            if let Some(admin) = admin.upgrade()
                && let Err(error) = admin.reopened(claim, dir)
            {
                log::warn!("commands cannot reach this process by {}: {error}", dir.display());
            }
        });
    }

    fn spawn(&mut self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(work)?);
        Ok(())
    }
}

impl Drop for ReplicatedVolume {
    fn drop(&mut self) {
        self.release();
        // If it could not be attached, there is no control thread, and nothing was released.
        self.shared.close();
        if let Some(admin) = &self.admin {
            admin.released(self.claim);
        }
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                log::error!("a thread of the writer has panicked");
            }
        }
    }
}

/// The most disk operations in flight on the control channel.
const DEPTH: usize = 64;
const FLUSH_TIME_MAX: Duration = Duration::from_secs(30);
/// The longest wait for the copies to become clean. The VMM waits this long when it stops its last ring.
const CLEAN_TIME_MAX: Duration = Duration::from_millis(500);
const CLEAN_LOOK: Duration = Duration::from_millis(1);
const SETTLE_TIME_MAX: Duration = Duration::from_secs(3);
/// How long the disk threads may take to let go of the copy. Only a hanging drive delays them.
const DISK_THREADS_TIME_MAX: Duration = Duration::from_secs(4);
/// How often the thread that watches for a stop looks again. Normally it is woken earlier.
const WATCH_TIME: Duration = Duration::from_secs(60);
const TICK_MIN: Duration = Duration::from_millis(5);
const TICK_MAX: Duration = Duration::from_millis(250);
