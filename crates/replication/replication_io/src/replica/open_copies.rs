//! Opens and closes the copies of one drive, and counts their connections.
//!
//! A copy is opened for its first connection. It is closed when it was idle for a while, when it has failed, or when
//! another process of this node is about to serve it. One thread at a time opens or closes a copy, outside the lock of
//! this list; others wait.
//!
//! Invariant: a connection counts for as long as it holds anything of the copy. So a copy without connections can be
//! synced and unlocked.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::create;
use super::error::ReplicaError;
use super::leftover::copies_in;
use super::refusal_log::Denied;
use super::takeover::{self, CLOSING_TIMEOUT, NEW_STEP, WriterRequest, held, live_holder, peek_accepted};
use crate::copy::OpenCopy;
use crate::copy::growth;
use crate::copy::shared_replica::SharedReplica;
use crate::copy::turned_away::TurnedAway;
use crate::wire::NewLength;
use admin::client::writer_presence;
use block_io::EngineKind;
use disk_format::node_root::{copy_dir, drive_of};
use disk_format::{LockMode, Store, StoreError};
use model::{DriveId, Incarnation, ViewNumber};
use replication::presence::Presence;

/// The table of a drive's open copies.
pub struct OpenCopies {
    root: PathBuf,
    /// The node's root, whose links say which copies on the drive count.
    node_root: PathBuf,
    drive: DriveId,
    engine: Option<EngineKind>,
    /// How many bytes of writes to one copy may be answered before its disk has done them.
    write_behind_bytes: u64,
    /// How many idle copies stay open.
    idle_max: usize,
    list: Mutex<CopyTable>,
    changed: Condvar,
}

#[derive(Default)]
struct CopyTable {
    volumes: BTreeMap<Uuid, CopySlot>,
    /// The writers that copies have turned away before they were closed.
    turned_away: BTreeMap<Uuid, TurnedAway>,
    /// The incarnations in which copies were synced and closed.
    synced: BTreeMap<Uuid, Incarnation>,
    connections: usize,
    stopping: bool,
    /// Copies whose last sync has failed while the process ends.
    unsynced: usize,
}

impl CopyTable {
    /// Returns the copy that has been idle for longest, if more than `count` are idle.
    fn longest_idle_beyond(&self, count: usize) -> Option<Uuid> {
        let idle = self.volumes.iter().filter_map(|(&volume, slot)| match slot {
            CopySlot::Open { connections: 0, closing: false, idle_since, .. } => Some((*idle_since, volume)),
            _ => None,
        });
        let mut idle: Vec<_> = idle.collect();
        idle.sort_unstable();
        if idle.len() <= count {
            return None;
        }
        let (_, volume) = idle[0];
        Some(volume)
    }

    /// Ends the reservation that began at this time, unless another thread has changed the slot meanwhile.
    fn end_reservation(&mut self, volume: Uuid, began: Instant) {
        if matches!(self.volumes.get(&volume), Some(CopySlot::Released { since, .. }) if *since == began) {
            self.volumes.remove(&volume);
        }
    }
}

/// The state of one volume's copy in the table.
enum CopySlot {
    /// A thread is opening or closing the copy.
    Busy,
    Open {
        replica: Arc<SharedReplica>,
        connections: usize,
        closing: bool,
        idle_since: Instant,
    },
    /// The copy was closed for another process, which is about to open it and to claim the volume. Writers in a higher
    /// view wait until that has happened, or while the copy [is reserved](OpenCopies::is_reserved).
    Released {
        since: Instant,
        /// The view that the copy had accepted. A higher one shows that the process has claimed the volume.
        accepted: ViewNumber,
    },
}

/// The state of an open copy.
pub struct OpenNow {
    /// The volume.
    pub volume: Uuid,
    /// The last view that the copy has accepted.
    pub accepted: ViewNumber,
    /// The copy's incarnation.
    pub incarnation: Incarnation,
    /// True if the copy has failed.
    pub has_failed: bool,
    /// The number of the copy's connections.
    pub connections: usize,
}

/// Keeps a copy open for one connection.
pub struct Lease {
    copies: Arc<OpenCopies>,
    volume: Uuid,
    replica: Option<Arc<SharedReplica>>,
}

impl Lease {
    /// The copy.
    pub fn replica(&self) -> &Arc<SharedReplica> {
        self.replica.as_ref().expect("a lease has its copy until it is dropped")
    }
}

impl OpenCopies {
    /// Creates the table for the copies in `root`, whose folders are named after their volumes.
    pub fn new(root: PathBuf, engine: Option<EngineKind>, write_behind_bytes: u64) -> OpenCopies {
        OpenCopies {
            node_root: root.clone(),
            drive: DriveId::ROOT,
            root,
            engine,
            write_behind_bytes,
            idle_max: IDLE_MAX,
            list: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// Makes this the table of a drive of the node with that root.
    pub fn on_drive(self, node_root: &Path, drive: DriveId) -> OpenCopies {
        OpenCopies { node_root: node_root.to_owned(), drive, ..self }
    }

    /// Fails if the node's copy of a volume is on another drive by now.
    fn check_present(&self, volume: Uuid) -> Result<(), Denied> {
        if drive_of(&copy_dir(&self.node_root, volume)) == self.drive { Ok(()) } else { Err(Denied::Busy) }
    }

    /// The folder of all copies.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The root of the node.
    pub fn node_root(&self) -> &Path {
        &self.node_root
    }

    /// The folder of a volume's copy.
    pub fn dir(&self, volume: Uuid) -> PathBuf {
        copy_dir(&self.root, volume)
    }

    /// Adds a connection to a copy, and opens the copy if it is closed.
    ///
    /// If another process of this node holds the copy, and the writer's view is higher than the accepted one, that
    /// process is ended. It first gets some time to claim the volume itself. Fails with [`Denied::Busy`] if `deadline`
    /// comes first.
    pub fn enter(self: &Arc<Self>, claim: WriterRequest<'_>, deadline: Instant) -> Result<Lease, Denied> {
        let lease = self.lease(claim, deadline)?;
        // A renewal turns the link, and then ends the sessions. So either it finds this lease, or this check fails.
        self.check_present(claim.volume)?;
        Ok(lease)
    }

    fn lease(self: &Arc<Self>, claim: WriterRequest<'_>, deadline: Instant) -> Result<Lease, Denied> {
        let WriterRequest { volume, view, .. } = claim;
        let mut list = self.lock();
        loop {
            if list.stopping || list.connections >= CONNECTIONS_MAX {
                return Err(Denied::Busy);
            }
            match list.volumes.get_mut(&volume) {
                Some(CopySlot::Open { replica, connections, closing: false, .. })
                    if !replica.copy().replica().has_failed() =>
                {
                    if *connections >= CONNECTIONS_PER_VOLUME_MAX {
                        return Err(Denied::Busy);
                    }
                    *connections += 1;
                    let replica = Some(replica.clone());
                    list.connections += 1;
                    return Ok(Lease { copies: self.clone(), volume, replica });
                }
                Some(slot @ (CopySlot::Busy | CopySlot::Open { .. })) => {
                    // A failed copy is opened again after its last connection has ended.
                    if let CopySlot::Open { replica, .. } = slot {
                        replica.close();
                    }
                    let left = deadline.saturating_duration_since(Instant::now());
                    if left.is_zero() {
                        return Err(Denied::Busy);
                    }
                    list = self.wait(list, left);
                }
                Some(&mut CopySlot::Released { since, accepted: before }) if since.elapsed() < RELEASED => {
                    // The disk may be slow, and other copies are on other disks.
                    drop(list);
                    let accepted = peek_accepted(&self.dir(volume), volume)?;
                    if view <= accepted {
                        return Err(held(view, accepted, None));
                    }
                    // The process has claimed the volume and was replaced since, or it has given up.
                    let is_over = accepted > before || !self.is_reserved(volume, since);
                    list = self.lock();
                    if is_over {
                        list.end_reservation(volume, since);
                        continue;
                    }
                    if Instant::now() >= deadline {
                        return Err(Denied::Busy);
                    }
                    list = self.wait(list, NEW_STEP);
                }
                Some(CopySlot::Released { .. }) | None => {
                    list.volumes.insert(volume, CopySlot::Busy);
                    drop(list);
                    let opened = self.open(claim);
                    list = self.lock();
                    list.volumes.remove(&volume);
                    self.changed.notify_all();
                    let replica = Arc::new(SharedReplica::new(opened?));
                    let slot = CopySlot::Open { replica, connections: 0, closing: false, idle_since: Instant::now() };
                    list.volumes.insert(volume, slot);
                }
            }
        }
    }

    /// Closes a copy in order, so that another process can open it. Its connections finish the requests in flight.
    ///
    /// Returns the incarnation if the copy was open and all its data is durable. Fails with [`Denied::Busy`] if it is
    /// still open at `deadline`.
    pub fn release(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Denied> {
        let incarnation = self.close(volume, deadline)?;
        // Without a copy there is nothing to wait for.
        let accepted = peek_accepted(&self.dir(volume), volume).unwrap_or_default();
        self.lock().volumes.insert(volume, CopySlot::Released { since: Instant::now(), accepted });
        self.changed.notify_all();
        Ok(incarnation)
    }

    /// Whether the process for which a copy was released has that copy, or may be about to take it.
    fn is_reserved(&self, volume: Uuid, released: Instant) -> bool {
        released.elapsed() < TAKING || live_holder(&self.dir(volume)).is_some()
    }

    /// Deletes a copy. Fails if another process of this node has it open, or a writer other than a repair.
    pub fn delete(&self, volume: Uuid, deadline: Instant) -> Result<(), Denied> {
        if self.is_in_use(volume) && !self.presence(volume).is_of_repair() {
            return Err(Denied::Served);
        }
        let dir = self.dir(volume);
        self.while_closed(volume, deadline, || match Store::open(&dir, LockMode::Exclusive) {
            Err(StoreError::InUse { .. }) => Err(Denied::InUse { pid: live_holder(&dir).map(|holder| holder.pid()) }),
            // A damaged copy can be deleted, too. The lock is held until that is done.
            _held => create::remove(&self.root, &dir),
        })
    }

    /// Closes a copy in order, and runs `work` before any thread can open it again.
    pub fn while_closed(
        &self,
        volume: Uuid,
        deadline: Instant,
        work: impl FnOnce() -> Result<(), Denied>,
    ) -> Result<(), Denied> {
        self.close(volume, deadline)?;
        let done = self.check_present(volume).and_then(|()| work());
        self.lock().volumes.remove(&volume);
        self.changed.notify_all();
        done
    }

    /// Tells the connections of a copy to end, and does not wait for them or for the drive.
    pub fn end_sessions(&self, volume: Uuid) {
        if let Some(CopySlot::Open { replica, closing, .. }) = self.lock().volumes.get_mut(&volume) {
            *closing = true;
            replica.close();
        }
    }

    /// Extends a copy to at least this length, closing it for that if it is shorter. Fails if it is still in use at
    /// `deadline`.
    pub fn lengthen(&self, volume: Uuid, length: NewLength, deadline: Instant) -> Result<(), Denied> {
        let NewLength { size_bytes, completeness } = length;
        let dir = self.dir(volume);
        if Store::open(&dir, LockMode::Inspect)?.length_bytes()? >= size_bytes {
            return Ok(());
        }
        // The writer has just closed its connections. A repair makes way for the writer that enlarges the volume.
        while self.is_in_use(volume) && !self.presence(volume).is_of_repair() {
            if Instant::now() >= deadline {
                return Err(Denied::Served);
            }
            drop(self.wait(self.lock(), NEW_STEP));
        }
        self.while_closed(volume, deadline, || {
            let store = Store::open(&dir, LockMode::Exclusive)?;
            Ok(growth::lengthen(&store, size_bytes, completeness)?)
        })?;
        log::info!("{}: room for {}", dir.display(), block_io::size::rounded(size_bytes));
        Ok(())
    }

    /// Closes a copy in order, and leaves its slot [busy](CopySlot::Busy), so that no other thread opens it.
    ///
    /// Returns the incarnation if the copy was open and all its data is durable.
    fn close(&self, volume: Uuid, deadline: Instant) -> Result<Option<Incarnation>, Denied> {
        let mut list = self.lock();
        let mut incarnation = None;
        loop {
            match list.volumes.get_mut(&volume) {
                None | Some(CopySlot::Released { .. }) => {
                    // Another process may go on in that incarnation.
                    list.synced.remove(&volume);
                    list.volumes.insert(volume, CopySlot::Busy);
                    return Ok(incarnation);
                }
                Some(CopySlot::Open { connections: 0, .. }) => {
                    (list, incarnation) = self.shut(list, volume);
                    continue;
                }
                Some(CopySlot::Open { replica, closing: closing @ false, .. }) => {
                    *closing = true;
                    replica.close();
                }
                Some(CopySlot::Busy | CopySlot::Open { .. }) => {}
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Denied::Busy);
            }
            list = self.wait(list, left);
        }
    }

    /// Closes a copy whose folder was deleted, before a new copy is created in its place.
    ///
    /// Fails with [`Denied::Busy`] if it is still open at `deadline`.
    pub fn close_gone(&self, volume: Uuid, deadline: Instant) -> Result<(), Denied> {
        if self.dir(volume).symlink_metadata().is_ok() && drive_of(&self.dir(volume)).is_root() {
            return Ok(());
        }
        if matches!(self.lock().volumes.get(&volume), Some(CopySlot::Open { .. })) {
            log::warn!("{}: the directory was removed while the copy was open", self.dir(volume).display());
            self.release(volume, deadline)?;
        }
        // No process waits for this copy any more.
        let mut list = self.lock();
        if matches!(list.volumes.get(&volume), Some(CopySlot::Released { .. })) {
            list.volumes.remove(&volume);
        }
        self.changed.notify_all();
        Ok(())
    }

    /// Opens the copies that have deleted snapshots to merge, unless another process has them open.
    pub fn open_for_merges(&self) {
        for (volume, dir) in copies_in(&self.root).unwrap_or_default() {
            if self.check_present(volume).is_err()
                || !disk_format::layers::needs_merge(&dir)
                || live_holder(&dir).is_some()
            {
                continue;
            }
            let mut list = self.lock();
            if list.stopping || list.volumes.contains_key(&volume) {
                continue;
            }
            list.volumes.insert(volume, CopySlot::Busy);
            drop(list);
            let opened = OpenCopy::open(&dir, self.engine).inspect_err(|error| log::debug!("{error}"));
            let mut list = self.lock();
            list.volumes.remove(&volume);
            if let Ok(copy) = opened {
                log::info!("{}: opened to merge deleted snapshots", dir.display());
                copy.write_behind(self.write_behind_bytes);
                let replica = Arc::new(SharedReplica::new(copy));
                let slot = CopySlot::Open { replica, connections: 0, closing: false, idle_since: Instant::now() };
                list.volumes.insert(volume, slot);
            }
            self.changed.notify_all();
        }
    }

    /// Closes copies that have been idle for a while, and have no work in the background.
    pub fn close_idle(&self, now: Instant) {
        let mut list = self.lock();
        let idle = |slot: &CopySlot| match slot {
            CopySlot::Open { connections: 0, closing: true, idle_since, .. } => {
                now.saturating_duration_since(*idle_since) >= CLOSING_TIMEOUT
            }
            CopySlot::Open { connections: 0, idle_since, replica, .. } => {
                let limit = if replica.copy().has_missed_file() { IDLE_WITH_DELETED_FILES } else { IDLE };
                now.saturating_duration_since(*idle_since) >= limit && !replica.copy().has_background_work()
            }
            _ => false,
        };
        while let Some(volume) = list.volumes.iter().find(|(_, slot)| idle(slot)).map(|(volume, _)| *volume) {
            list = self.shut(list, volume).0;
        }
        list.volumes.retain(|_, slot| !matches!(slot, CopySlot::Released { since, .. } if *since + RELEASED <= now));
        list.turned_away.retain(|_, writer| !writer.is_outdated());
    }

    /// Asks every connection to free the memory that it does not use.
    pub fn free_memory(&self) {
        for slot in self.lock().volumes.values() {
            if let CopySlot::Open { replica, .. } = slot {
                replica.free_memory();
            }
        }
    }

    /// Refuses new connections, and closes all copies.
    ///
    /// Fails with [`ReplicaError::Stuck`] if `deadline` comes first, and with [`ReplicaError::Unsynced`] if a last sync
    /// has failed.
    pub fn close_all(&self, deadline: Instant) -> Result<(), ReplicaError> {
        let mut list = self.lock();
        list.stopping = true;
        loop {
            let mut idle = None;
            for (volume, slot) in &mut list.volumes {
                match slot {
                    CopySlot::Open { connections: 0, .. } => idle = Some(*volume),
                    CopySlot::Open { replica, closing: closing @ false, .. } => {
                        *closing = true;
                        replica.close();
                    }
                    _ => {}
                }
            }
            list.volumes.retain(|_, slot| !matches!(slot, CopySlot::Released { .. }));
            if let Some(volume) = idle {
                list = self.shut(list, volume).0;
                continue;
            }
            if list.volumes.is_empty() {
                let copies = list.unsynced;
                return if copies == 0 { Ok(()) } else { Err(ReplicaError::Unsynced { copies }) };
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(ReplicaError::Stuck);
            }
            list = self.wait(list, left);
        }
    }

    /// Whether a copy has connections.
    pub fn is_in_use(&self, volume: Uuid) -> bool {
        matches!(self.lock().volumes.get(&volume), Some(CopySlot::Open { connections: 1.., .. }))
    }

    /// The open copy of a volume, if that has connections.
    pub fn connected(&self, volume: Uuid) -> Option<Arc<SharedReplica>> {
        match self.lock().volumes.get(&volume) {
            Some(CopySlot::Open { replica, connections: 1.., .. }) => Some(replica.clone()),
            _ => None,
        }
    }

    /// Whether a copy has connections, or another process of this node has it open.
    pub fn has_user(&self, volume: Uuid) -> bool {
        match self.lock().volumes.get(&volume) {
            Some(CopySlot::Open { connections, .. }) => return *connections > 0,
            Some(CopySlot::Busy | CopySlot::Released { .. }) | None => {}
        }
        live_holder(&self.dir(volume)).is_some_and(|holder| !holder.is_self())
    }

    /// Returns what a copy knows of its writer: from its session with a remote writer, or from the local process that
    /// has it open.
    ///
    /// A writer that the copy has [turned away](TurnedAway) also counts between its sessions.
    pub fn presence(&self, volume: Uuid) -> Presence {
        let list = self.lock();
        let mut turned_away = list.turned_away.get(&volume).copied();
        let known = match list.volumes.get(&volume) {
            Some(CopySlot::Open { replica, connections, .. }) => {
                turned_away = replica.turned_away().or(turned_away);
                let connected = if *connections > 0 { Some(replica.clone()) } else { None };
                drop(list);
                connected.map(|replica| replica.presence())
            }
            _ => {
                drop(list);
                writer_presence(&self.dir(volume)).ok().flatten()
            }
        };
        match turned_away {
            Some(writer) => writer.presence(known),
            None => known.unwrap_or(Presence::NONE),
        }
    }

    /// The last incarnation of a copy in this process, unless a write of that incarnation may be lost.
    pub fn intact_incarnation(&self, volume: Uuid) -> Option<Incarnation> {
        let list = self.lock();
        match list.volumes.get(&volume) {
            Some(CopySlot::Open { replica, .. }) if replica.copy().replica().has_failed() => None,
            Some(CopySlot::Open { replica, .. }) => Some(replica.copy().incarnation()),
            _ => list.synced.get(&volume).copied(),
        }
    }

    /// Returns the state of each open copy.
    pub fn open_now(&self) -> Vec<OpenNow> {
        let list = self.lock();
        let open = list.volumes.iter().filter_map(|(&volume, slot)| match slot {
            CopySlot::Open { replica, connections, .. } => {
                let replica = replica.copy().replica();
                let connections = *connections;
                let accepted = replica.accepted();
                let incarnation = replica.incarnation();
                Some(OpenNow { volume, accepted, incarnation, has_failed: replica.has_failed(), connections })
            }
            _ => None,
        });
        open.collect()
    }

    /// Syncs and closes a copy that has no connections, releasing the lock meanwhile. Returns its incarnation if all
    /// its data is durable.
    fn shut<'a>(
        &'a self,
        mut list: MutexGuard<'a, CopyTable>,
        volume: Uuid,
    ) -> (MutexGuard<'a, CopyTable>, Option<Incarnation>) {
        let slot = list.volumes.insert(volume, CopySlot::Busy);
        if let Some(CopySlot::Open { replica, .. }) = &slot
            && let Some(writer) = replica.turned_away()
        {
            list.turned_away.insert(volume, writer);
        }
        drop(list);
        let mut incarnation = None;
        let mut is_unsynced = false;
        if let Some(CopySlot::Open { replica, .. }) = slot {
            let had_failed = replica.copy().replica().has_failed();
            incarnation = replica.sync();
            is_unsynced = incarnation.is_none() && !had_failed;
            log::info!("{}: closed", replica.copy().dir().display());
        }
        let mut list = self.lock();
        list.synced.remove(&volume);
        if let Some(incarnation) = incarnation {
            list.synced.insert(volume, incarnation);
        }
        if list.stopping && is_unsynced {
            list.unsynced += 1;
        }
        list.volumes.remove(&volume);
        self.changed.notify_all();
        (list, incarnation)
    }

    /// Opens a copy for a writer, also if a replaced process of this node holds it.
    fn open(&self, claim: WriterRequest<'_>) -> Result<Arc<OpenCopy>, Denied> {
        self.check_present(claim.volume)?;
        let dir = self.dir(claim.volume);
        let copy = takeover::open(&dir, self.engine, claim)?;
        copy.write_behind(self.write_behind_bytes);
        let engine = match copy.engine() {
            Some(engine) => format!(", {engine} engine"),
            None => String::new(),
        };
        log::info!("{}: opened, in incarnation {}{engine}", dir.display(), copy.incarnation().0);
        Ok(copy)
    }

    fn lock(&self) -> MutexGuard<'_, CopyTable> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, list: MutexGuard<'a, CopyTable>, time: Duration) -> MutexGuard<'a, CopyTable> {
        self.changed.wait_timeout(list, time).unwrap_or_else(PoisonError::into_inner).0
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(replica) = self.replica.take() else { return };
        let failed = replica.copy().replica().has_failed();
        drop(replica);
        let mut list = self.copies.lock();
        list.connections -= 1;
        let mut shut = false;
        if let Some(CopySlot::Open { connections, idle_since, .. }) = list.volumes.get_mut(&self.volume) {
            *connections -= 1;
            *idle_since = Instant::now();
            shut = *connections == 0 && failed;
        }
        if shut {
            list = self.copies.shut(list, self.volume).0;
        }
        while let Some(volume) = list.longest_idle_beyond(self.copies.idle_max) {
            list = self.copies.shut(list, volume).0;
        }
        drop(list);
        self.copies.changed.notify_all();
    }
}

const CONNECTIONS_MAX: usize = 4096;
/// The most connections of one volume: 256 queues and the control channel, twice, because a new session may begin
/// before the old one has ended.
const CONNECTIONS_PER_VOLUME_MAX: usize = 2 * (256 + 1);
/// How long an idle copy stays open.
const IDLE: Duration = Duration::from_secs(30);
/// The same for a copy with deleted files, which may have the last data of a volume.
const IDLE_WITH_DELETED_FILES: Duration = Duration::from_secs(7 * 24 * 3600);
/// The most idle copies that stay open.
const IDLE_MAX: usize = 1024;
/// The longest time for which a released copy is reserved for the process that asked for it.
const RELEASED: Duration = Duration::from_secs(5);
/// The time for that process to take the copy. It is shorter than a lease, after which a writer goes on without the copy.
const TAKING: Duration = Duration::from_millis(1500);

#[cfg(test)]
mod tests {
    use super::*;
    use disk_format::{SectorSize, Superblock};

    #[test]
    fn copy_with_deleted_data_stays_open_without_its_writer() {
        let root = tempfile::tempdir().unwrap();
        let copies = Arc::new(OpenCopies::new(root.path().to_owned(), Some(EngineKind::Inline), 0));
        let volume = Uuid::new_v4();
        let superblock = Superblock::plain(volume, 1 << 20, SectorSize::Bytes512).unwrap();
        drop(Store::create(&copies.dir(volume), &superblock, None).unwrap());
        let claim = WriterRequest { volume, node: &"node-a".parse().unwrap(), view: ViewNumber(1), has_key: false };
        let lease = copies.enter(claim, Instant::now() + Duration::from_secs(10)).unwrap();
        std::fs::remove_file(copies.dir(volume).join("data")).unwrap();
        assert!(lease.replica().copy().persist(&[], Some(model::Checkpoint(0)), None).is_err());
        drop(lease);
        copies.close_idle(Instant::now() + IDLE);
        assert_eq!(copies.open_now().len(), 1);
        copies.close_idle(Instant::now() + IDLE_WITH_DELETED_FILES);
        assert!(copies.open_now().is_empty());
    }

    #[test]
    fn longest_idle_copies_are_closed_beyond_a_limit() {
        let root = tempfile::tempdir().unwrap();
        let copies = OpenCopies { idle_max: 2, ..OpenCopies::new(root.path().to_owned(), Some(EngineKind::Inline), 0) };
        let copies = Arc::new(copies);
        let volumes: Vec<_> = (0..4).map(|_| Uuid::new_v4()).collect();
        let enter = |volume: Uuid| {
            let claim = WriterRequest { volume, node: &"node-a".parse().unwrap(), view: ViewNumber(1), has_key: false };
            copies.enter(claim, Instant::now() + Duration::from_secs(10)).unwrap()
        };
        for &volume in &volumes {
            let superblock = Superblock::plain(volume, 1 << 20, SectorSize::Bytes512).unwrap();
            drop(Store::create(&copies.dir(volume), &superblock, None).unwrap());
        }
        let used = enter(volumes[0]);
        for &volume in &volumes[1..] {
            drop(enter(volume));
        }
        let open = |volume: &Uuid| copies.open_now().iter().any(|copy| copy.volume == *volume);
        assert_eq!(volumes.iter().map(open).collect::<Vec<_>>(), [true, false, true, true]);
        drop(used);
        assert_eq!(volumes.iter().map(open).collect::<Vec<_>>(), [true, false, false, true]);
    }
}
