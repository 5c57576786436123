//! Reads a snapshot of a replicated volume from any copy in sync: that of this node first, and another one after a failure.
//!
//! Threads share a few lanes. Each lane reads from one copy, and keeps that until it fails. A read fails when the snapshot is known
//! to be deleted, or when no copy has served it for a while.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use super::ReadError;
use super::local::LocalSnapshot;
use super::remote::{CopyFailure, RemoteSnapshot, is_as_whole};
use crate::wire::{Sought, Withheld};
use crypto::derive::WriterKey;
use model::{Member, NodeName, Snapshot, View};
use process::locks::{lock, try_lock};
use tls::Reloading;

/// How a process gets to the copies of a volume.
pub struct Reach {
    /// The name of this node.
    pub node: NodeName,
    /// The folder of its copy, if it may have one.
    pub dir: Option<PathBuf>,
    pub tls: Arc<Reloading>,
    pub signer: Option<WriterKey>,
    /// How long a replica may take for one answer.
    pub timeout: Duration,
    /// How long a read goes on trying while all copies fail.
    pub patience: Duration,
    /// Whether other processes begin with other copies.
    pub spreads: bool,
    /// By this the reader finds copies that were added after it has begun.
    pub stored_view: Option<StoredView>,
}

/// Reads the stored view of the volume. Gives none if that fails.
pub type StoredView = Box<dyn Fn() -> Option<View> + Send + Sync>;

/// A snapshot on the copies of its volume.
pub struct SnapshotCopies {
    snapshot: Snapshot,
    /// The newest stored view that is known. It has the snapshot.
    view: Mutex<Arc<View>>,
    reach: Reach,
    lanes: [Mutex<Option<Lane>>; LANES],
    turn: AtomicUsize,
    /// Nodes that have not answered. All lanes ask them last, so that a node that hangs costs one wait.
    silent: Mutex<BTreeSet<NodeName>>,
}

struct Lane {
    node: NodeName,
    source: CopyReader,
}

enum CopyReader {
    Local(Box<LocalSnapshot>),
    Remote(Box<RemoteSnapshot>),
}

impl SnapshotCopies {
    /// Finds a copy that serves `snapshot`, which is committed in the stored `view`. Waits only a moment, for
    /// copies that have yet to learn of a new snapshot.
    pub fn open(view: View, snapshot: Snapshot, reach: Reach) -> Result<SnapshotCopies, ReadError> {
        let view = Mutex::new(Arc::new(view));
        let lanes = Default::default();
        let turn = AtomicUsize::new(0);
        let copies = SnapshotCopies { snapshot, view, reach, lanes, turn, silent: Mutex::default() };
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
        if offset.checked_add(bytes.len() as u64).is_none_or(|end| end > self.snapshot.size_bytes) {
            return Err(ReadError::Io(rustix::io::Errno::INVAL.into()));
        }
        self.on_any_copy(self.reach.patience, |source| match source {
            CopyReader::Local(local) => Ok(local.read(offset, bytes)?),
            CopyReader::Remote(remote) => remote.read(offset, bytes),
        })
    }

    pub(super) fn seek(&self, offset: u64, sought: Sought) -> Result<u64, ReadError> {
        self.on_any_copy(self.reach.patience, |source| match source {
            CopyReader::Local(local) => Ok(local.seek(offset, sought)?),
            CopyReader::Remote(remote) => remote.seek(offset, sought),
        })
    }

    /// Reads the stored view, and chooses copies anew by that.
    pub(super) fn refresh(&self) -> Result<(), ReadError> {
        let before = lock(&self.view).number;
        self.learn_view()?;
        if lock(&self.view).number > before {
            self.lanes.iter().for_each(|lane| *lock(lane) = None);
        }
        Ok(())
    }

    /// Does `work` with the copy of a lane, and after a failure with the others.
    fn on_any_copy<T>(
        &self,
        patience: Duration,
        mut work: impl FnMut(&mut CopyReader) -> Result<T, CopyFailure>,
    ) -> Result<T, ReadError> {
        // From before the wait for a lane, so that the waits of a guest's requests do not add up.
        let deadline = Instant::now() + patience;
        let mut lane = self.lane();
        lane.take_if(|lane| matches!(&lane.source, CopyReader::Remote(remote) if remote.is_idle()));
        lane.take_if(|lane| lock(&self.silent).contains(&lane.node));
        let mut failed = None;
        if let Some(Lane { node, source }) = &mut *lane {
            let failure = match work(source) {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            failed = Some((node.clone(), failure));
            *lane = None;
        }
        if let Some((node, failure)) = &failed {
            self.rule_out_deletion(failure)?;
            self.note_silence(node, failure);
            log::warn!("snapshot {}: node {node} no longer serves it: {failure}", self.snapshot.name);
        }
        loop {
            let (view, mut reasons) = (lock(&self.view).clone(), Vec::new());
            for member in self.candidates(&view, failed.as_ref().map(|(node, _)| node)) {
                match self.connect(member, &view).and_then(|mut source| Ok((work(&mut source)?, source))) {
                    Ok((done, source)) => {
                        lock(&self.silent).remove(&member.node);
                        *lane = Some(Lane { node: member.node.clone(), source });
                        return Ok(done);
                    }
                    Err(failure) => {
                        self.rule_out_deletion(&failure)?;
                        self.note_silence(&member.node, &failure);
                        reasons.push(format!("{}: {failure}", member.node));
                    }
                }
            }
            let is_last = Instant::now() >= deadline;
            self.learn_view()?;
            if is_last {
                return Err(ReadError::NoCopy { name: self.snapshot.name.clone(), reasons: reasons.join("; ") });
            }
            thread::sleep(RETRY);
        }
    }

    /// The first free lane, so that one thread needs one connection.
    fn lane(&self) -> MutexGuard<'_, Option<Lane>> {
        let next = || lock(&self.lanes[self.turn.fetch_add(1, Ordering::Relaxed) % LANES]);
        self.lanes.iter().find_map(try_lock).unwrap_or_else(next)
    }

    /// The members in sync, in the order in which they are asked.
    fn candidates<'a>(&self, view: &'a View, failed: Option<&NodeName>) -> Vec<&'a Member> {
        let mut members: Vec<&Member> = view.in_sync().map(|index| &view.members[usize::from(index.0)]).collect();
        // The clones of one snapshot do not all ask the same node.
        let first = std::process::id() as usize % members.len().max(1);
        members.rotate_left(if self.reach.spreads { first } else { 0 });
        let silent = lock(&self.silent);
        members.sort_by_key(|Member { node, .. }| {
            (Some(node) == failed || silent.contains(node), *node != self.reach.node)
        });
        members
    }

    fn note_silence(&self, node: &NodeName, failure: &CopyFailure) {
        if matches!(failure, CopyFailure::Timeout | CopyFailure::Open(_)) {
            lock(&self.silent).insert(node.clone());
        }
    }

    fn connect(&self, member: &Member, view: &View) -> Result<CopyReader, CopyFailure> {
        let snapshot = view.snapshots.iter().find(|stored| stored.is(&self.snapshot)).unwrap_or(&self.snapshot);
        if let Some(dir) =
            self.reach.dir.as_ref().filter(|dir| member.node == self.reach.node && disk_format::is_volume(dir))
        {
            let local = LocalSnapshot::open(dir, view.volume, &member.node, self.snapshot.layer)?;
            let is_it = is_as_whole(local.snapshot(), snapshot);
            return if is_it { Ok(CopyReader::Local(Box::new(local))) } else { Err(CopyFailure::OtherSnapshot) };
        }
        Ok(CopyReader::Remote(Box::new(RemoteSnapshot::open(member, view, snapshot, &self.reach)?)))
    }

    /// Fails if a later view than one with the snapshot lacks it. No copy needs to be asked then.
    fn rule_out_deletion(&self, failure: &CopyFailure) -> Result<(), ReadError> {
        match failure {
            CopyFailure::Withheld(Withheld::Unknown { view }) if *view > lock(&self.view).number => Err(self.deleted()),
            _ => Ok(()),
        }
    }

    /// Goes on with the members of the stored view. Fails if that lacks the snapshot.
    fn learn_view(&self) -> Result<(), ReadError> {
        let Some(stored) = self.reach.stored_view.as_ref().and_then(|read| read()) else { return Ok(()) };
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
