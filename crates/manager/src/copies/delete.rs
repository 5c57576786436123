//! Deletes a replicated volume.
//!
//! 1. [`Deletion::begin`] asks the copies for their writer. While there is one, nothing is deleted.
//! 2. [`Deletion::carry_out`] stores a view that says that the volume is deleted. From then on no process can claim the volume. The
//!    view stays, so that a copy that cannot be reached now does not bring the volume back later.
//! 3. It has each node delete its copy.
//!
//! A volume with snapshots is first [kept](View::kept), so that it gets no new clone. It stays so while clones need it.
//!
//! After a crash, or if some nodes could not be reached, all of this can be done again.

use std::thread;
use std::time::{Duration, Instant};

use super::{ManagerError, lookup};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::Superblock;
use model::{Member, MemberIndex, NodeName, View, ViewNumber};
use replication::presence::{Availability, Presence};
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport::OpenError;
use replication_io::{each, transport};
use tls::Configs;
use view_store::holds::is_held;
use view_store::{Swap, ViewStore};
use volume::Volume;

/// A volume that no process uses, or that is deleted already, perhaps not on all nodes.
pub struct Deletion<'a> {
    pub stored: View,
    /// `None` if no node answers.
    pub superblock: Option<Superblock>,
    /// The highest view number that any copy may know.
    known: ViewNumber,
    signer: Option<WriterKey>,
    configs: &'a Configs,
    time_each: Duration,
}

/// What became of a deleted volume.
#[derive(Debug, PartialEq, Eq)]
pub enum Deleted {
    /// These nodes had a copy.
    Gone(Vec<NodeName>),
    /// Its copies stay for its clones.
    Kept,
}

impl Deletion<'_> {
    /// Asks the copies of a volume, whose stored view is `stored`, and waits a moment for the end of a writer that was just
    /// stopped. A node may take as long as `time_each` to answer, and later to delete its copy.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Served`] and [`ManagerError::NoCopyAnswers`].
    pub fn begin(stored: View, configs: &Configs, time_each: Duration) -> Result<Deletion<'_>, ManagerError> {
        // Neither has a writer, and the copies of both may be gone.
        let (volume, is_deleted) = (stored.volume, stored.is_deleted() || stored.is_kept);
        let deadline = Instant::now() + END_PATIENCE;
        let asked = loop {
            let asked = ask(&stored, configs, time_each);
            let is_in_sync = |node: &NodeName| stored.in_sync().any(|index| stored.place_of(node) == Some(index));
            // Only copies in sync can tell that the volume has no writer.
            let is_known = asked.iter().any(|Asked { answer, .. }| answer.result.is_ok() && is_in_sync(&answer.node));
            // As when a backup of the views has brought a deleted volume back.
            let is_gone = asked.iter().all(|asked| asked.answer.result.as_ref().is_err_and(OpenError::is_absent));
            if !is_deleted && !is_known && !is_gone {
                return Err(ManagerError::NoCopyAnswers { volume });
            }
            let availability = Availability::judge(&stored, asked.iter().filter_map(|asked| asked.presence));
            // A writer is connected, although perhaps no virtual machine uses the volume.
            let is_served = matches!(availability, Availability::AtRest | Availability::Running);
            if is_deleted || !is_served {
                break asked;
            }
            if Instant::now() >= deadline {
                let node = stored.writer.as_ref().map_or("another node", |writer| writer.node.as_str()).to_owned();
                return Err(ManagerError::Served { volume, node });
            }
            thread::sleep(RETRY);
        };
        let superblock = asked.iter().find_map(|asked| asked.superblock.clone());
        let answers: Vec<NodeAnswer> = asked.into_iter().map(|asked| asked.answer).collect();
        let known = recovery::known(Some(&stored), &answers);
        Ok(Deletion { stored, superblock, known, signer: None, configs, time_each })
    }

    /// Takes the key, which shows the replicas that this process may delete the copies. None if the volume has none. Without this
    /// call replicas keep the copies of an encrypted volume.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Volume`] for another volume's key.
    pub fn unlock(&mut self, key: Option<&XtsKey>) -> Result<(), ManagerError> {
        if let Some(found) = &self.superblock {
            Volume::elsewhere(found.clone(), key)?;
        }
        self.signer = key.map(|key| WriterKey::derive(key, self.stored.volume)).transpose()?;
        Ok(())
    }

    /// Stores that the volume can neither be claimed nor cloned. Returns whether it has to stay for its clones.
    pub(super) fn keep(&mut self, views: &mut dyn ViewStore) -> Result<bool, ManagerError> {
        if !self.stored.is_kept {
            let kept = self.stored.kept(self.known);
            self.stored = match views.swap(self.stored.number, &kept)? {
                Swap::Stored => kept,
                Swap::Conflict(other) if other.is_kept || other.is_deleted() => other,
                Swap::Conflict(_) => return Err(ManagerError::Changed { volume: kept.volume }),
            };
        }
        Ok(self.stored.is_kept && is_held(views, &self.stored)?)
    }

    /// Stores that the volume is deleted, and has the nodes delete their copies. [`Host::delete`](super::origin::Host::delete) lets
    /// the parent of a clone go, too.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Views`] and [`ManagerError::Changed`] if the volume was not deleted, and
    /// [`ManagerError::CopiesLeft`].
    pub fn carry_out(mut self, views: &mut dyn ViewStore) -> Result<Deleted, ManagerError> {
        if self.stored.committed_snapshots().next().is_some() && self.keep(views)? {
            return Ok(Deleted::Kept);
        }
        let Deletion { stored, known, signer, configs, time_each, .. } = self;
        let deleted = match stored.is_deleted() {
            true => stored,
            false => match views.swap(stored.number, &stored.deleted(known))? {
                Swap::Stored => stored.deleted(known),
                Swap::Conflict(other) if other.is_deleted() => other,
                Swap::Conflict(_) => return Err(ManagerError::Changed { volume: stored.volume }),
            },
        };
        delete_copies(&deleted, configs, signer.as_ref(), time_each).map(Deleted::Gone)
    }
}

/// What a member says of the volume.
struct Asked {
    answer: NodeAnswer,
    presence: Option<(MemberIndex, Presence)>,
    superblock: Option<Superblock>,
}

fn ask(stored: &View, configs: &Configs, time: Duration) -> Vec<Asked> {
    let deadline = Instant::now() + time;
    each((0..).zip(&stored.members).collect(), |(index, member)| {
        let Member { node, address, .. } = member;
        let (result, presence) = match transport::examine(address, node, configs, stored.volume, deadline) {
            Ok((examination, presence)) => (Ok(examination), Some((MemberIndex(index), presence))),
            Err(error) => (Err(error), None),
        };
        let superblock = presence.and_then(|_| lookup::ask_one(member, stored.volume, configs, deadline).ok());
        Asked { answer: NodeAnswer { node: node.clone(), result }, presence, superblock }
    })
}

/// Has every node that may have a copy of a deleted volume delete it. Returns the nodes that have done so. A node without a copy
/// is neither among them nor an error.
///
/// # Errors
///
/// [`ManagerError::CopiesLeft`].
pub(super) fn delete_copies(
    deleted: &View,
    configs: &Configs,
    signer: Option<&WriterKey>,
    time: Duration,
) -> Result<Vec<NodeName>, ManagerError> {
    let deadline = Instant::now() + time;
    let delete = |Member { node, address, .. }: &Member| {
        transport::delete(address, node, configs, deleted, signer, deadline).map(|()| node.clone())
    };
    let (done, failed): (Vec<_>, Vec<_>) =
        each(deleted.members.iter().collect(), delete).into_iter().partition(Result::is_ok);
    let done = done.into_iter().flatten().collect();
    let left: Vec<_> = failed.into_iter().filter_map(Result::err).filter(|error| !error.is_absent()).collect();
    if left.is_empty() { Ok(done) } else { Err(ManagerError::CopiesLeft { volume: deleted.volume, done, left }) }
}

/// How long the copies may take to notice that their writer has ended.
const END_PATIENCE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
