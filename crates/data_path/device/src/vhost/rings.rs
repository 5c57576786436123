//! The rings of a session: their settings, and a worker for each ring that runs.
//!
//! A ring runs while it has memory, addresses and a kick eventfd, and is enabled (vhost-user, "Ring states"). A change
//! of any of these first stops its worker, which finishes the requests in flight. So a stopped ring has none in flight.
//! A ring that the front end never starts has no thread and no I/O engine.

mod cache;
mod departure;
mod reclaim;

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use uuid::Uuid;
use virtio_queue::{Queue, QueueT};
use vm_memory::{GuestAddress, GuestMemoryBackend as _, GuestMemoryRegion as _};
use vmm_sys_util::eventfd::EventFd;

use super::SessionError;
use super::memory::MemoryTable;
use super::waiting::has_left;
use crate::Disk;
use crate::cache_mode::CacheMode;
use crate::dirty_log::{DirtyLog, RingLog};
use crate::features::{self, EVENT_IDX};
use crate::refusal::SHARE_MEMORY;
use crate::ring as split;
use crate::worker::{Notifier, Start, Worker};
use block_io::Detached;
use block_io::adaptive_poll::AdaptivePoll;
use cache::GuestHistory;
pub use device_layout::QUEUE_SIZE_MAX;
use device_layout::flush_record::{Effect, FlushRecord};
use device_layout::inflight_memory::InflightMemory;
use ownership::contract::{ClaimError, Guest, GuestWrites};
use process::locks::lock;
use volume::attachment::Attachment;

/// The most queues: messages that carry an eventfd have 8 bits for the queue's number. By default QEMU starts a queue
/// for each processor of its guest, and refuses a disk with fewer.
pub const QUEUES_MAX: u16 = 256;

/// All rings of a session.
pub struct Rings {
    disk: Arc<Disk>,
    /// The connection with the front end.
    pub(super) front_end: UnixStream,
    table: MemoryTable,
    pub(super) rings: Vec<RingState>,
    pub(super) inflight: Option<InflightMemory>,
    /// The claim under which a ring of this front end has run last.
    last_claim: Option<Uuid>,
    /// The log of what the device writes to guest memory.
    log: Option<Arc<DirtyLog>>,
    /// Whether the front end wants that log now, during live migration.
    pub(super) is_logging: bool,
    poll: AdaptivePoll,
    /// True once the front end has shared memory, or the warning about unshared memory has been logged.
    memory_noted: bool,
    history: GuestHistory,
}

/// The parts of a ring, as virtual addresses of the front end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingAddresses {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
    /// The guest physical address that the log has for the used ring, if it is not that of the used ring itself.
    pub used_in_log: Option<u64>,
}

pub(super) struct RingState {
    pub(super) size: u16,
    pub(super) addresses: Option<RingAddresses>,
    pub(super) next_available: u16,
    pub(super) kick: Option<EventFd>,
    pub(super) call: Arc<Notifier>,
    pub(super) error: Arc<Notifier>,
    pub(super) enabled: bool,
    worker: Option<Worker>,
    /// True if the ring's worker has failed, so that the ring's indices mean nothing.
    is_broken: bool,
    /// True if the ring's worker has lost the volume, and may have left requests unfinished.
    is_detached: bool,
    /// True once the ring has started on this connection.
    has_run: bool,
    /// True if the ring has started since the front end has last stopped all rings.
    has_run_since_rest: bool,
    /// True if the guest has changed the cache mode since the ring started last.
    is_mark_outdated: bool,
}

impl Rings {
    /// One stopped ring for each queue that the disk may have.
    pub fn new(disk: Arc<Disk>, poll: AdaptivePoll, front_end: UnixStream) -> Self {
        let rings = (0..disk.queues_max()).map(|_| RingState::new()).collect();
        Self {
            disk,
            front_end,
            table: MemoryTable::default(),
            rings,
            inflight: None,
            last_claim: None,
            log: None,
            is_logging: false,
            poll,
            memory_noted: false,
            history: GuestHistory::default(),
        }
    }

    /// Sets the number of descriptors of a ring.
    pub fn set_size(&mut self, index: u32, size: u32) -> Result<(), SessionError> {
        let (index, ring) = self.stopped(index)?;
        match u16::try_from(size) {
            Ok(size) if size.is_power_of_two() && size <= QUEUE_SIZE_MAX => ring.size = size,
            _ => return Err(SessionError::QueueSize { index, size, max: QUEUE_SIZE_MAX }),
        }
        Ok(())
    }

    /// Sets the addresses of a ring. While the ring runs, only its address in the dirty log may change.
    pub fn set_addresses(&mut self, index: u32, addresses: RingAddresses) -> Result<(), SessionError> {
        let table = self.table.clone();
        let (number, ring) = self.ring(index)?;
        if let Some(present) = ring.addresses
            && ring.worker.is_some()
            && present.is_same_ring(&addresses)
        {
            if present.in_log(&table) != addresses.in_log(&table) {
                ring.halt();
            }
            ring.addresses = Some(addresses);
            if present.used_in_log.is_some() && addresses.used_in_log.is_none() && self.log.is_some() {
                // This is how Cloud Hypervisor ends a migration: it accepts LOG_ALL from the start and never withdraws
                // it.
                return self.pause(|rings| rings.log = None);
            }
            return self.start_if_ready(number);
        }
        let (index, ring) = self.stopped(index)?;
        // A front end may send the addresses before its memory table. Then they are checked when the ring starts.
        if table.memory().is_some() {
            ring.queue(index, addresses, &table)?;
        }
        ring.addresses = Some(addresses);
        self.start_if_ready(index)
    }

    /// Sets the index of the next available element.
    pub fn set_base(&mut self, index: u32, next_available: u32) -> Result<(), SessionError> {
        let (_, ring) = self.stopped(index)?;
        ring.next_available = next_available as u16;
        Ok(())
    }

    /// Stops a ring, and returns the index of the next available element.
    pub fn stop(&mut self, index: u32) -> Result<u16, SessionError> {
        let (index, ring) = self.ring(index)?;
        let was_running = ring.worker.is_some();
        ring.halt();
        // Only a new kick eventfd may start the ring again.
        ring.kick = None;
        let next_available = ring.next_available;
        self.rest_if_stopped();
        if was_running {
            self.mark_departure(index);
        }
        self.check()?;
        Ok(next_available)
    }

    /// Sets the driver's kick eventfd, and starts the ring if it is enabled. Without an eventfd the back end would have
    /// to poll the ring, and keep a core busy for an idle disk. That is refused.
    pub fn set_kick(&mut self, index: u32, kick: Option<File>) -> Result<(), SessionError> {
        let (index, ring) = self.ring(index)?;
        let kick = event(index, kick.ok_or(SessionError::NoKick { index })?)?;
        ring.halt();
        ring.kick = Some(kick);
        self.start_if_ready(index)
    }

    /// Sets the eventfd that notifies the driver, also while the ring runs. Without one the driver polls.
    pub fn set_call(&mut self, index: u32, call: Option<File>) -> Result<(), SessionError> {
        let (index, ring) = self.ring(index)?;
        ring.call.set(call.map(|file| event(index, file)).transpose()?);
        if ring.worker.is_some() {
            // A notification during the change may have gone to the old eventfd.
            ring.call.notify();
        }
        Ok(())
    }

    /// Sets the eventfd that tells the front end that a ring is broken and no longer served.
    pub fn set_error(&mut self, index: u32, error: Option<File>) -> Result<(), SessionError> {
        let (index, ring) = self.ring(index)?;
        ring.error.set(error.map(|file| event(index, file)).transpose()?);
        Ok(())
    }

    /// Starts or pauses a ring. When this returns, a paused ring has nothing in flight.
    pub fn enable(&mut self, index: u32, enabled: bool) -> Result<(), SessionError> {
        let (index, ring) = self.ring(index)?;
        ring.enabled = enabled;
        if !enabled {
            let was_running = ring.worker.is_some();
            ring.halt();
            self.rest_if_stopped();
            if was_running {
                self.mark_departure(index);
            }
            return Ok(());
        }
        self.start_if_ready(index)
    }

    /// Enables every ring, for front ends that did not accept protocol features and cannot send SET_VRING_ENABLE.
    pub fn enable_all(&mut self) -> Result<(), SessionError> {
        (0..self.disk.queues_max()).try_for_each(|index| self.enable(index.into(), true))
    }

    /// Fails if a ring has left requests in flight, because the volume was taken over. The connection has to end then:
    /// to the front end that looks like a crash, after which these requests are done again.
    pub fn check(&self) -> Result<(), SessionError> {
        if self.rings.iter().any(|ring| ring.is_broken || ring.is_detached) { Err(Detached.into()) } else { Ok(()) }
    }

    /// Whether the front end has started its rings: at least one runs, and so does every ring that has a kick eventfd.
    pub fn are_running(&self) -> bool {
        let has_worker = self.rings.iter().any(|ring| ring.worker.is_some());
        has_worker && self.rings.iter().all(|ring| ring.worker.is_some() || ring.kick.is_none())
    }

    pub fn memory_table(&self) -> &MemoryTable {
        &self.table
    }

    /// Replaces the memory table. Running rings pause meanwhile. A ring that the new table does not cover stays
    /// stopped.
    pub fn set_memory_table(&mut self, table: MemoryTable) -> Result<(), SessionError> {
        self.pause(|rings| {
            rings.table = table;
            rings.disk.forget_requests();
            rings.memory_noted |= rings.table.memory().is_some();
        })
    }

    /// Sets the dirty log, in which the device marks its writes to guest memory while logging is on. When this returns,
    /// nothing more is marked in the previous log.
    pub fn set_log(&mut self, log: DirtyLog) -> Result<(), SessionError> {
        if !self.is_logging {
            self.log = Some(Arc::new(log));
            return Ok(());
        }
        let ran_without = self.log.is_none() && self.rings.iter().any(RingState::wants_log);
        self.pause(|rings| {
            if ran_without && let Some(memory) = rings.table.memory() {
                // QEMU has connected again during a migration, and sends the log last. Any page may have changed.
                memory.iter().for_each(|region| log.mark(region.start_addr().0, region.len()));
            }
            rings.log = Some(Arc::new(log));
        })
    }

    /// Whether the guest is moving to another host: writes are logged, or the front end has begun to ask for that.
    /// Cloud Hypervisor accepts LOG_ALL for good, so that feature alone says nothing.
    pub fn is_migrating(&self) -> bool {
        let wants_log = |ring: &RingState| ring.addresses.is_some_and(|addresses| addresses.used_in_log.is_some());
        self.log.is_some() || self.rings.iter().any(wants_log)
    }

    /// Starts or ends the use of the log. When it ends, the log is released.
    pub fn set_logging(&mut self, is_logging: bool) -> Result<(), SessionError> {
        if self.is_logging == is_logging {
            return Ok(());
        }
        log::debug!("live migration: the log of written pages is in use: {is_logging}");
        self.pause(|rings| {
            rings.is_logging = is_logging;
            if !is_logging {
                rings.log = None;
            }
        })
    }

    /// Changes what all rings depend on. Running rings finish their requests in flight, and go on after the change.
    fn pause(&mut self, change: impl FnOnce(&mut Self)) -> Result<(), SessionError> {
        self.halt_all();
        change(self);
        let mut result = Ok(());
        for index in 0..self.disk.queues_max() {
            result = result.and(self.start_if_ready(index));
        }
        result
    }

    /// Records requests in flight in `memory` from now on. A ring that starts first redoes the requests that an earlier
    /// process has left there. Also restores write through from the memory.
    pub fn set_inflight(&mut self, memory: InflightMemory) -> Result<(), SessionError> {
        for index in 0..self.disk.queues_max() {
            self.stopped(index.into())?;
        }
        if memory.is_write_through() {
            self.disk.cache_mode().set(CacheMode::WriteThrough);
        }
        self.inflight = Some(memory);
        self.record_cache_mode();
        Ok(())
    }

    /// Stops all rings. When this returns, nothing is in flight, and others may claim the volume.
    ///
    /// # Errors
    ///
    /// Fails if the flush fails. Writes since the guest's last flush may then be lost.
    pub fn stop_all(&mut self) -> io::Result<()> {
        let was_running = self.rings.iter().any(|ring| ring.worker.is_some());
        self.halt_all();
        self.record_cache_mode();
        self.disk.service().rest().inspect_err(|error| log::error!("flushing the volume failed: {error}"))?;
        if was_running && self.disk.service().is_known_durable() && !has_left(&self.front_end) {
            self.clear_flush_record();
        }
        Ok(())
    }

    /// Starts the rings that [`stop_all`](Self::stop_all) has stopped.
    pub fn start_all(&mut self) -> Result<(), SessionError> {
        (0..self.disk.queues_max()).try_for_each(|index| self.start_if_ready(index))
    }

    fn halt_all(&mut self) {
        for ring in &mut self.rings {
            ring.halt();
        }
    }

    fn rest_if_stopped(&self) {
        if self.rings.iter().all(|ring| ring.worker.is_none())
            && let Err(error) = self.disk.service().rest()
        {
            log::error!("flushing the volume failed: {error}");
        }
    }

    fn ring(&mut self, index: u32) -> Result<(u16, &mut RingState), SessionError> {
        let max = self.disk.queues_max();
        let ring = self.rings.get_mut(index as usize).ok_or(SessionError::NoSuchQueue { index, max })?;
        Ok((index as u16, ring))
    }

    fn stopped(&mut self, index: u32) -> Result<(u16, &mut RingState), SessionError> {
        let (index, ring) = self.ring(index)?;
        if ring.worker.is_some() { Err(SessionError::Running { index }) } else { Ok((index, ring)) }
    }

    fn start_if_ready(&mut self, index: u16) -> Result<(), SessionError> {
        self.disk.service().volume().statistics().set_starting(true);
        let started = self.start(index);
        self.note_start(&started);
        if let Err(SessionError::Claim(error)) = &started {
            self.mark_refusal(index, error);
        }
        if started.is_err() {
            // The ring may have claimed the volume before it failed.
            self.rest_if_stopped();
        }
        started
    }

    /// Records for the disk's status how the start of a ring has ended.
    fn note_start(&self, started: &Result<(), SessionError>) {
        let service = self.disk.service();
        let statistics = service.volume().statistics();
        statistics.set_starting(false);
        match started {
            Ok(()) | Err(SessionError::Claim(ClaimError::Left)) => {}
            Err(error) => statistics.note_refusal(error.to_string()),
        }
    }

    fn start(&mut self, index: u16) -> Result<(), SessionError> {
        self.check()?;
        let guest = self.guest();
        let event_idx = features::has(self.disk.accepted_features(), EVENT_IDX);
        let ring = &mut self.rings[usize::from(index)];
        if ring.worker.is_some() || !ring.enabled {
            return Ok(());
        }
        let (Some(addresses), Some(kick)) = (ring.addresses, &ring.kick) else { return Ok(()) };
        let Some(memory) = self.table.memory().cloned() else {
            // The memory table may still come. But QEMU starts without a warning when its memory cannot be shared.
            if !std::mem::replace(&mut self.memory_noted, true) {
                log::warn!(
                    "queue {index} is set up, but the guest's memory is not shared with sealblk: {SHARE_MEMORY}"
                );
            }
            return Ok(());
        };
        let host = |source| SessionError::Host { index, source };
        let mut queue = ring.queue(index, addresses, &self.table)?;
        queue.set_event_idx(event_idx);
        let inflight = match &self.inflight {
            Some(inflight) => Some(inflight.of_queue(index).ok_or_else(|| no_room(index))?),
            None => None,
        };
        if inflight.as_ref().is_some_and(|inflight| inflight.entries() < ring.size) {
            return Err(no_room(index));
        }
        let served = split::Ring::new(queue, memory.clone(), inflight);
        let is_there = || !has_left(&self.front_end);
        let attachment = claim(&self.disk, self.inflight.as_ref(), guest, &is_there)?;
        // The claim may have taken long, and the front end may have left. Its guest may continue on another host, and
        // must find the disk unchanged there.
        if !is_there() {
            return Err(ClaimError::Left.into());
        }
        self.last_claim = Some(attachment.claim());
        if attachment.copies().is_some() {
            let activity = attachment.volume().statistics().activity();
            lock(&self.disk.absent_guests).arrive(attachment.claim(), self.inflight.as_ref(), &activity);
        }
        // A restored guest has new in-flight memory.
        if guest.departure.is_some()
            && guest.writes == GuestWrites::Unflushed
            && let Some(record) = self.inflight.as_ref().and_then(InflightMemory::flush_record)
        {
            record.apply(Effect::Write);
        }
        if let Some(inflight) = &self.inflight {
            inflight.note_claim(attachment.volume().id(), attachment.claim());
        }
        let mut served = served.map_err(|error| SessionError::Inflight(format!("queue {index}: {error}")))?;
        let kick = kick.try_clone().map_err(host)?;
        self.share_cache_mode(index, &served).map_err(|_| SessionError::RingAddress { index })?;
        let ring = &mut self.rings[usize::from(index)];
        ring.has_run_since_rest = true;
        if self.is_logging
            && let Some(log) = &self.log
            && let Some(used) = addresses.in_log(&self.table)
        {
            served = served.with_log(RingLog::new(log.clone(), memory.clone(), used));
        }
        let start = Start {
            index,
            ring: served,
            kick,
            call: ring.call.clone(),
            error: ring.error.clone(),
            poll: self.poll.clone(),
            inflight: self.inflight.clone(),
        };
        ring.worker = Some(Worker::start(self.disk.clone(), attachment, start).map_err(host)?);
        if self.inflight.is_some() {
            // An earlier process may have ended after it had completed requests and before it notified the driver.
            ring.call.notify();
        }
        self.disk.connection_log.served();
        log::debug!("queue {index}: running, size {}", ring.size);
        Ok(())
    }

    /// The guest that a ring is about to start for. It may have used only some of its queues before.
    fn guest(&self) -> Guest {
        let goes_on = self.rings.iter().any(|ring| ring.kick.is_some() && ring.next_available != 0);
        let remembered = || self.inflight.as_ref().and_then(InflightMemory::last_claim);
        let queues = self.rings.iter().filter(|ring| ring.kick.is_some() && ring.addresses.is_some()).count();
        let last_claim = self.last_claim.or_else(remembered);
        let mark = if goes_on && last_claim.is_none() { self.find_departure() } else { None };
        let departure = mark.map(|mark| mark.departure);
        let writes = match mark {
            Some(mark) if mark.has_unflushed_writes => GuestWrites::Unflushed,
            _ => self.flush_record().map(FlushRecord::writes).unwrap_or_default(),
        };
        Guest { goes_on, last_claim, departure, writes, queues, is_program: false }
    }

    fn flush_record(&self) -> Option<FlushRecord<'_>> {
        self.inflight.as_ref()?.flush_record()
    }
}

impl RingAddresses {
    fn is_same_ring(&self, other: &Self) -> bool {
        Self { used_in_log: other.used_in_log, ..*self } == *other
    }

    /// The guest physical address that the log has for the used ring.
    fn in_log(&self, table: &MemoryTable) -> Option<u64> {
        self.used_in_log.or_else(|| table.guest_address(self.used))
    }
}

impl Drop for Rings {
    fn drop(&mut self) {
        // `stop_all` logs its own error.
        let _ = self.stop_all();
    }
}

impl RingState {
    fn new() -> Self {
        Self {
            size: QUEUE_SIZE_MAX,
            addresses: None,
            next_available: 0,
            kick: None,
            call: Arc::default(),
            error: Arc::default(),
            enabled: false,
            worker: None,
            is_broken: false,
            is_detached: false,
            has_run: false,
            has_run_since_rest: false,
            is_mark_outdated: false,
        }
    }

    /// Whether the ring runs, and the front end has asked for its writes to be logged.
    fn wants_log(&self) -> bool {
        self.worker.is_some() && self.addresses.is_some_and(|addresses| addresses.used_in_log.is_some())
    }

    fn halt(&mut self) {
        let Some(worker) = self.worker.take() else { return };
        match worker.stop() {
            Ok(stopped) => {
                self.next_available = stopped.next_available;
                self.is_detached = stopped.is_detached;
            }
            Err(error) => {
                log::error!("stopping a queue: {error}");
                self.is_broken = true;
            }
        }
    }

    /// The queue with the present settings, if they are valid.
    fn queue(&self, index: u16, addresses: RingAddresses, table: &MemoryTable) -> Result<Queue, SessionError> {
        let guest = |address| {
            let shared = table.guest_address(address).map(GuestAddress);
            shared.ok_or(SessionError::RingUnshared { index, address })
        };
        let descriptors = guest(addresses.descriptors)?;
        let available = guest(addresses.available)?;
        let used = guest(addresses.used)?;
        let set = || -> Option<Queue> {
            let mut queue = Queue::new(QUEUE_SIZE_MAX).ok()?;
            queue.try_set_size(self.size).ok()?;
            queue.try_set_desc_table_address(descriptors).ok()?;
            queue.try_set_avail_ring_address(available).ok()?;
            queue.try_set_used_ring_address(used).ok()?;
            queue.set_next_avail(self.next_available);
            queue.set_ready(true);
            let memory = table.memory()?;
            queue.is_valid(&**memory).then_some(())?;
            // No request is in flight, so the ring's own index is right.
            let used = queue.used_idx(&**memory, Ordering::Acquire).ok()?;
            queue.set_next_used(used.0);
            Some(queue)
        };
        set().ok_or(SessionError::RingAddress { index })
    }
}

/// Claims the volume for a guest. A guest that was migrated here expects its disk to be unused. If another guest uses
/// the disk, the migration has failed, and the migrated guest must not continue even after the other has stopped.
fn claim(
    disk: &Disk,
    inflight: Option<&InflightMemory>,
    guest: Guest,
    is_there: &dyn Fn() -> bool,
) -> Result<Arc<Attachment>, ClaimError> {
    let inflight = inflight.filter(|_| guest.goes_on);
    if inflight.is_some_and(InflightMemory::is_late) {
        return Err(ClaimError::Changed);
    }
    if let Some(used) = inflight.and_then(InflightMemory::last_volume)
        && used != disk.service().volume().id()
        && !disk.service().has_inherited(guest)
    {
        return Err(ClaimError::OtherVolume { used });
    }
    let claimed = disk.service().claim(guest, is_there);
    if let (Err(ClaimError::InUse { .. }), None, Some(inflight)) = (&claimed, guest.last_claim, inflight) {
        inflight.note_late();
    }
    if let (Err(error), Some(inflight)) = (&claimed, inflight)
        && error.is_final()
    {
        inflight.note_refused_for_good();
    }
    claimed
}

fn no_room(index: u16) -> SessionError {
    SessionError::Inflight(format!("there is no room for queue {index} in it"))
}

/// Takes an eventfd of the front end, and makes it non-blocking: the front end must not be able to block a worker.
fn event(index: u16, file: File) -> Result<EventFd, SessionError> {
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    let target = std::fs::read_link(link).map_err(|source| SessionError::Host { index, source })?;
    if target.as_os_str() != "anon_inode:[eventfd]" {
        return Err(SessionError::NotAnEventFd { index });
    }
    rustix::io::ioctl_fionbio(&file, true).map_err(|error| SessionError::Host { index, source: error.into() })?;
    // SAFETY: the descriptor is an eventfd, and its ownership moves into the EventFd.
    Ok(unsafe { EventFd::from_raw_fd(file.into_raw_fd()) })
}
