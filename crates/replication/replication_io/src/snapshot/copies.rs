//! Reads a snapshot of a replicated volume from any copy in sync: preferably this node's, and another after a failure.
//!
//! The reading threads share a few **lanes**. Each lane reads from one copy until that copy fails. A read fails when
//! the snapshot is known to be deleted, or when no copy has served it within the reader's patience.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::local::LocalSnapshot;
use super::own::OwnSnapshot;
use super::remote::{self, ChangesQuestion, CopyFailure, RemoteSnapshot, is_as_whole};
use super::{DirectSnapshot, LostBlock, ReadError};
use crate::own_drive::OwnDrive;
use crate::wire::{Order, Sought, Withheld};
use block_io::buffer::BUFFER_ALIGN;
use block_io::sums::UNPROVEN;
use crypto::derive::WriterKey;
use disk_format::layers::ChangeSearch;
use model::{Member, NodeName, Snapshot, View};
use process::locks::{lock, try_lock};
use process::wait;
use tls::Reloading;

/// What a process needs to reach the copies of a volume: its identity, its credentials and its timeouts.
pub struct Reach {
    /// The name of this node.
    pub node: NodeName,
    /// The folder in which this node may have a copy.
    pub dir: Option<PathBuf>,
    pub tls: Arc<Reloading>,
    /// The key that proves to a replica that this process has the volume's key.
    pub signer: Option<WriterKey>,
    /// How long a replica may take for one answer.
    pub timeout: Duration,
    /// How long a read keeps trying while all copies fail.
    pub patience: Duration,
    /// True if a read outlasts its patience while the drive of this node's copy hangs.
    pub awaits_own_drive: bool,
    /// True if different processes should prefer different remote copies, to spread their load.
    pub spreads: bool,
    /// Lets the reader find copies that were added after it began.
    pub stored_view: Option<StoredView>,
}

/// A function that reads the stored view of the volume, or returns `None` if that fails.
pub type StoredView = Box<dyn Fn() -> Option<View> + Send + Sync>;

/// Reads a snapshot from the copies of its volume. Thread-safe.
pub struct SnapshotCopies {
    snapshot: Snapshot,
    /// The newest stored view that the reader knows. It contains the snapshot.
    view: Mutex<Arc<View>>,
    reach: Reach,
    lanes: [Mutex<Option<Lane>>; LANES],
    /// Picks the lane to wait for when all are busy.
    turn: AtomicUsize,
    /// The nodes that have failed to answer. All lanes try them last, so that a hanging node costs only one timeout.
    silent: Mutex<BTreeSet<NodeName>>,
}

/// An open reader of one copy, used by one thread at a time.
struct Lane {
    node: NodeName,
    reader: CopyReader,
}

/// What to do when all copies have failed, and one of them because of its disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnDamage {
    Repeat,
    /// Repeat, and fail with `EIO` in the end if no copy was out of reach. Fail at once if all copies have lost the
    /// block at this offset.
    FailIfEverywhere {
        offset: u64,
    },
    /// Fail at once: with [`UNPROVEN`] if some copy has unproven blocks, and else with `EIO`.
    Fail,
}

enum CopyReader {
    Local(OwnSnapshot),
    Remote(Box<RemoteSnapshot>),
}

impl SnapshotCopies {
    /// Finds a copy that serves `snapshot`, which must be committed in the stored `view`.
    ///
    /// It retries for a second only, for copies that have not learned of a new snapshot yet.
    pub fn open(view: View, snapshot: Snapshot, reach: Reach) -> Result<SnapshotCopies, ReadError> {
        let copies = SnapshotCopies {
            snapshot,
            view: Mutex::new(Arc::new(view)),
            reach,
            lanes: Default::default(),
            turn: AtomicUsize::new(0),
            silent: Mutex::default(),
        };
        copies.on_any_copy(OPENING_PATIENCE, |_| Ok(()))?;
        Ok(copies)
    }

    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(super) fn all_snapshots(&self) -> Vec<Snapshot> {
        lock(&self.view).snapshots.clone()
    }

    pub(super) fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        if offset.saturating_add(bytes.len() as u64) > self.snapshot.size_bytes {
            return Err(ReadError::Io(rustix::io::Errno::INVAL.into()));
        }
        let len = bytes.len();
        // Each copy may have another bad block in the range. The halves have to be aligned as the whole is.
        let middle = (len / 2).next_multiple_of(BUFFER_ALIGN);
        let can_split = middle < len;
        let errno = match self.read_verified(offset, bytes, OnDamage::Fail) {
            Err(ReadError::Io(error)) if [Some(libc::EIO), Some(UNPROVEN.0)].contains(&error.raw_os_error()) => {
                error.raw_os_error()
            }
            read => return read,
        };
        if errno == Some(UNPROVEN.0) && self.read_agreed(offset, bytes, can_split) {
            return Ok(());
        }
        if !can_split {
            return self.read_verified(offset, bytes, OnDamage::FailIfEverywhere { offset });
        }
        let (first, second) = bytes.split_at_mut(middle);
        self.read(offset, first)?;
        self.read(offset + middle as u64, second)
    }

    fn read_verified(&self, offset: u64, bytes: &mut [u8], on_damage: OnDamage) -> Result<(), ReadError> {
        self.on_any_copy_with(self.reach.patience, on_damage, |reader| match reader {
            CopyReader::Local(local) => local.read_by(LocalSnapshot::read, offset, bytes),
            CopyReader::Remote(remote) => remote.read(offset, bytes),
        })
    }

    /// Reads a range that no copy has verified, and returns true if two copies have the same bytes there. With several
    /// blocks all copies have to agree, because one that differs may have verified the block in which it differs.
    fn read_agreed(&self, offset: u64, bytes: &mut [u8], has_several_blocks: bool) -> bool {
        let view = lock(&self.view).clone();
        let mut contents: Vec<Vec<u8>> = Vec::new();
        for member in self.candidates(&view, None) {
            if lock(&self.silent).contains(&member.node) {
                continue;
            }
            let read = self.connect(member, &view).and_then(|reader| match reader {
                CopyReader::Local(mut local) => local.read_by(LocalSnapshot::read_unproven, offset, bytes),
                CopyReader::Remote(mut remote) => remote.read_unproven(offset, bytes),
            });
            match read {
                Ok(()) => contents.push(bytes.to_vec()),
                Err(CopyFailure::Withheld(Withheld::Failed)) if has_several_blocks => return false,
                Err(_) => {}
            }
        }
        let needed = if has_several_blocks { contents.len().max(2) } else { 2 };
        let is_agreed = |content: &&Vec<u8>| contents.iter().filter(|other| other == content).count() >= needed;
        contents.iter().find(is_agreed).inspect(|agreed| bytes.copy_from_slice(agreed)).is_some()
    }

    pub(super) fn seek(&self, offset: u64, sought: Sought) -> Result<u64, ReadError> {
        self.on_any_copy(self.reach.patience, |reader| match reader {
            CopyReader::Local(local) => local.ask(move |local| local.seek(offset, sought)),
            CopyReader::Remote(remote) => remote.seek(offset, sought),
        })
    }

    pub(super) fn skip_marked(&self, range: Range<u64>) -> Result<u64, ReadError> {
        self.on_any_copy(self.reach.patience, |reader| match reader {
            CopyReader::Local(local) => local.ask(move |local| local.skip_marked(range.start..range.end)),
            CopyReader::Remote(_) => Ok(range.start),
        })
    }

    /// Asks one copy after the other for the changes in one search. Returns `None` if no copy tells them.
    pub(super) fn changes_since(&self, base: &Snapshot, search: ChangeSearch) -> Option<Vec<bool>> {
        let view = lock(&self.view).clone();
        let snapshot = view.snapshots.iter().find(|stored| stored.is(&self.snapshot))?;
        // A copy may be late in learning that `base` was deleted.
        view.snapshots.iter().find(|stored| stored.is(base))?;
        let question = ChangesQuestion { snapshot, base, search };
        for member in self.candidates(&view, None) {
            match self.ask_for_changes(member, &view, &question) {
                Ok(Some(changed)) => return Some(changed),
                Ok(None) => {}
                Err(failure) => {
                    self.note_silence(&member.node, &failure);
                    log::warn!("snapshot {}: node {} does not tell its changes: {failure}", snapshot.name, member.node);
                }
            }
        }
        None
    }

    fn ask_for_changes(
        &self,
        member: &Member,
        view: &View,
        question: &ChangesQuestion<'_>,
    ) -> Result<Option<Vec<bool>>, CopyFailure> {
        match self.open_local(member, view, question.snapshot)? {
            Some(mut local) => {
                let base = question.base.clone();
                let search = question.search;
                local.ask(move |local| local.changes_since(&base, search))
            }
            None => remote::changes_since(member, view, &self.reach, question),
        }
    }

    /// The units of one page that any copy in sync has written since the snapshot. Returns `None` unless all of them tell.
    ///
    /// One answer is not enough: after a crash, a write that only one copy has may still spread to the others.
    pub(super) fn later_writes(&self, page: u64) -> Option<Vec<u32>> {
        let view = lock(&self.view).clone();
        let snapshot = view.snapshots.iter().find(|stored| stored.is(&self.snapshot))?;
        let mut units = Vec::new();
        for member in view.present().filter(|member| view.is_in_sync(&member.node)) {
            match self.ask_for_later_writes(member, &view, snapshot, page) {
                Ok(told) => units.extend(told?),
                Err(failure) => {
                    log::debug!(
                        "node {} does not tell its writes since snapshot {}: {failure}",
                        member.node,
                        snapshot.name
                    );
                    return None;
                }
            }
        }
        Some(units)
    }

    fn ask_for_later_writes(
        &self,
        member: &Member,
        view: &View,
        snapshot: &Snapshot,
        page: u64,
    ) -> Result<Option<Vec<u32>>, CopyFailure> {
        if let Some(mut local) = self.open_local(member, view, snapshot)? {
            return local.ask(move |local| local.later_writes(page)).map(Some);
        }
        let order = Order::FindLaterWrites { node: member.node.clone(), layer: snapshot.layer, page };
        remote::ask_for_units(member, view, &self.reach, snapshot, order)
    }

    /// The files of this node's copy, if a free lane uses that copy.
    pub(super) fn direct(&self) -> Option<DirectSnapshot> {
        self.lanes.iter().filter_map(try_lock).find_map(|lane| match &lane.as_ref()?.reader {
            CopyReader::Local(local) => Some(local.direct()),
            CopyReader::Remote(_) => None,
        })
    }

    /// Reads the stored view. If it is newer, closes all lanes, so that they choose their copies again.
    pub(super) fn refresh(&self) -> Result<(), ReadError> {
        let before = lock(&self.view).number;
        self.learn_view()?;
        if lock(&self.view).number > before {
            for lane in &self.lanes {
                *lock(lane) = None;
            }
        }
        Ok(())
    }

    /// Runs `work` on the copy of a lane. If that fails, tries all copies in sync, again and again until `patience` is
    /// over.
    fn on_any_copy<T>(
        &self,
        patience: Duration,
        work: impl FnMut(&mut CopyReader) -> Result<T, CopyFailure>,
    ) -> Result<T, ReadError> {
        self.on_any_copy_with(patience, OnDamage::Repeat, work)
    }

    fn on_any_copy_with<T>(
        &self,
        patience: Duration,
        on_damage: OnDamage,
        mut work: impl FnMut(&mut CopyReader) -> Result<T, CopyFailure>,
    ) -> Result<T, ReadError> {
        // The deadline includes the wait for a lane, so that the waits of a guest's requests do not add up.
        let deadline = Instant::now() + patience;
        let mut lane = self.lane();
        lane.take_if(|lane| matches!(&lane.reader, CopyReader::Remote(remote) if remote.is_idle()));
        lane.take_if(|lane| lock(&self.silent).contains(&lane.node));
        let mut failed = None;
        if let Some(Lane { node, reader }) = &mut *lane {
            let failure = match work(reader) {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            // A lane that is rarely used would keep the files of a deleted copy open.
            for mut other in self.lanes.iter().filter_map(try_lock) {
                other.take_if(|other| other.node == *node && matches!(other.reader, CopyReader::Local(_)));
            }
            failed = Some((node.clone(), failure));
            *lane = None;
        }
        if let Some((node, failure)) = &failed {
            self.rule_out_deletion(failure)?;
            self.note_silence(node, failure);
            log::warn!("snapshot {}: node {node} no longer serves it: {failure}", self.snapshot.name);
        }
        loop {
            let view = lock(&self.view).clone();
            let mut reasons = Vec::new();
            let mut damaged = 0;
            let mut has_unproven = false;
            let mut own_drive_hangs = false;
            let mut lost = 0;
            let mut undecided = None;
            for member in self.candidates(&view, failed.as_ref().map(|(node, _)| node)) {
                let attempt = self.connect(member, &view).and_then(|mut reader| {
                    let done = work(&mut reader)?;
                    Ok((done, reader))
                });
                match attempt {
                    Ok((done, reader)) => {
                        lock(&self.silent).remove(&member.node);
                        *lane = Some(Lane { node: member.node.clone(), reader });
                        return Ok(done);
                    }
                    Err(failure) => {
                        self.rule_out_deletion(&failure)?;
                        self.note_silence(&member.node, &failure);
                        own_drive_hangs |= matches!(failure, CopyFailure::DriveHangs(_));
                        has_unproven |= matches!(failure, CopyFailure::Withheld(Withheld::Unproven));
                        damaged +=
                            usize::from(matches!(failure, CopyFailure::Withheld(Withheld::Failed | Withheld::Lost)));
                        match failure {
                            CopyFailure::Withheld(Withheld::Lost) => lost += 1,
                            _ => undecided = Some(member.node.clone()),
                        }
                        reasons.push(format!("{}: {failure}", member.node));
                    }
                }
            }
            if has_unproven && on_damage == OnDamage::Fail {
                return Err(ReadError::Io(std::io::Error::from_raw_os_error(UNPROVEN.0)));
            }
            if let OnDamage::FailIfEverywhere { offset } = on_damage
                && lost > 0
                && undecided.is_none()
            {
                self.learn_view()?;
                // A newer view may have further copies in sync.
                if lock(&self.view).in_sync().eq(view.in_sync()) {
                    let undecided = lock(&self.view).copy_out_of_sync().cloned();
                    return Err(ReadError::Lost(LostBlock { offset, undecided }));
                }
                continue;
            }
            let awaits_drive = own_drive_hangs && self.reach.awaits_own_drive;
            let is_last = Instant::now() >= deadline && !awaits_drive;
            let gives_up = match on_damage {
                OnDamage::Repeat => false,
                OnDamage::FailIfEverywhere { .. } => is_last && damaged == reasons.len(),
                OnDamage::Fail => true,
            };
            if let OnDamage::FailIfEverywhere { offset } = on_damage
                && lost > 0
                && gives_up
            {
                // Some copy fails without saying why, as a replica of 0.8.0 does.
                return Err(ReadError::Lost(LostBlock { offset, undecided }));
            }
            if damaged > 0 && gives_up {
                return Err(ReadError::Io(rustix::io::Errno::IO.into()));
            }
            self.learn_view()?;
            if is_last {
                return Err(ReadError::NoCopy { name: self.snapshot.name.clone(), reasons: reasons.join("; ") });
            }
            wait::pause(RETRY);
        }
    }

    /// Locks the first free lane, so that a single thread needs only one connection. Waits for a lane if none is free.
    fn lane(&self) -> MutexGuard<'_, Option<Lane>> {
        if let Some(free) = self.lanes.iter().find_map(try_lock) {
            return free;
        }
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        lock(&self.lanes[turn % LANES])
    }

    /// The members in sync, in the order in which to try them: this node first, and failed or silent nodes last.
    fn candidates<'a>(&self, view: &'a View, failed: Option<&NodeName>) -> Vec<&'a Member> {
        let mut members: Vec<&Member> = view.in_sync().map(|index| &view.members[usize::from(index.0)]).collect();
        if self.reach.spreads && !members.is_empty() {
            // This keeps the clones of one snapshot from all asking the same node.
            let first = std::process::id() as usize % members.len();
            members.rotate_left(first);
        }
        let silent = lock(&self.silent);
        members.sort_by_key(|Member { node, .. }| {
            let is_suspect = Some(node) == failed || silent.contains(node);
            let is_remote = *node != self.reach.node;
            (is_suspect, is_remote)
        });
        members
    }

    fn note_silence(&self, node: &NodeName, failure: &CopyFailure) {
        if matches!(failure, CopyFailure::Timeout | CopyFailure::DriveHangs(_) | CopyFailure::Open(_)) {
            lock(&self.silent).insert(node.clone());
        }
    }

    /// Opens the snapshot on one member: directly if its copy is on this node, and otherwise through its replica.
    fn connect(&self, member: &Member, view: &View) -> Result<CopyReader, CopyFailure> {
        let snapshot = view.snapshots.iter().find(|stored| stored.is(&self.snapshot)).unwrap_or(&self.snapshot);
        if let Some(local) = self.open_local(member, view, snapshot)? {
            return Ok(CopyReader::Local(local));
        }
        let remote = RemoteSnapshot::open(member, view, snapshot, &self.reach)?;
        Ok(CopyReader::Remote(Box::new(remote)))
    }

    /// Opens the snapshot in a member's copy. Returns `None` if this process cannot see that copy's files.
    fn open_local(
        &self,
        member: &Member,
        view: &View,
        snapshot: &Snapshot,
    ) -> Result<Option<OwnSnapshot>, CopyFailure> {
        let Some(dir) = &self.reach.dir else { return Ok(None) };
        if member.node != self.reach.node {
            return Ok(None);
        }
        let volume = view.volume;
        let node = member.node.clone();
        let layer = snapshot.layer;
        let open =
            move |dir: &Path| disk_format::is_volume(dir).then(|| LocalSnapshot::open(dir, volume, &node, layer));
        let has_other_copies = self.reach.signer.is_some() && view.is_in_sync_beside(&member.node);
        let drive = has_other_copies.then(|| OwnDrive::of(dir));
        let opened = match &drive {
            Some(drive) => {
                drive.check()?;
                drive.run(open)?
            }
            None => open(dir),
        };
        let Some(local) = opened.transpose()? else { return Ok(None) };
        if !is_as_whole(local.snapshot(), snapshot) {
            return Err(CopyFailure::OtherSnapshot);
        }
        Ok(Some(OwnSnapshot::new(local, drive)))
    }

    /// Fails if `failure` proves that the snapshot was deleted: the copy has a newer view than this reader, without the
    /// snapshot.
    fn rule_out_deletion(&self, failure: &CopyFailure) -> Result<(), ReadError> {
        match failure {
            CopyFailure::Withheld(Withheld::Unknown { view }) if *view > lock(&self.view).number => Err(self.deleted()),
            _ => Ok(()),
        }
    }

    /// Adopts the stored view if it is newer. Fails if that view no longer contains the snapshot.
    fn learn_view(&self) -> Result<(), ReadError> {
        let Some(read_view) = &self.reach.stored_view else { return Ok(()) };
        let Some(stored) = read_view() else { return Ok(()) };
        let mut known = lock(&self.view);
        if stored.number <= known.number {
            return Ok(());
        }
        if !stored.snapshots.iter().any(|snapshot| snapshot.is(&self.snapshot)) {
            return Err(self.deleted());
        }
        *known = Arc::new(stored);
        Ok(())
    }

    fn deleted(&self) -> ReadError {
        ReadError::Deleted(self.snapshot.name.clone())
    }
}

const LANES: usize = 4;
const OPENING_PATIENCE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(250);
