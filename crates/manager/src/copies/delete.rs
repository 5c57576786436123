//! Deletes the view and the copies of a replicated volume. The [plan](crate::plan) decides when.
//!
//! 1. [`Deletion::begin`] asks the copies for their writer. While there is one, nothing is deleted.
//! 2. [`Deletion::mark`] stores a view by which no process can claim or clone the volume.
//! 3. [`Deletion::destroy`] stores a view without copies in sync, and has each node delete its copy. That view stays,
//!    so that a copy that cannot be reached now does not bring the volume back later.
//!
//! After a crash, or if some nodes could not be reached, all of this can be done again.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::{ManagerError, lookup};
use crate::catalog::Life;
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::Superblock;
use model::{Member, MemberIndex, NodeName, View, ViewNumber};
use replication::presence::{Availability, Presence};
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport::OpenError;
use replication_io::{each, transport};
use tls::Configs;
use view_store::{Swap, ViewStore};
use volume::Volume;

/// The deletion of a volume that no process uses. The volume may be deleted already, perhaps not on all nodes.
pub(crate) struct Deletion {
    /// The view in the store, as far as this deletion knows.
    pub stored: View,
    /// `None` if no node answers.
    pub superblock: Option<Superblock>,
    /// The highest view number that any copy may know.
    known: ViewNumber,
    signer: Option<WriterKey>,
    configs: Arc<Configs>,
    time_each: Duration,
}

impl Deletion {
    /// Asks the copies of a volume, and waits a moment for the end of a writer that was just stopped. A node may take as
    /// long as `time_each` to answer, and later to delete its copy.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Served`] while the volume has a writer, and [`ManagerError::NoCopyAnswers`] if that is not known.
    pub fn begin(stored: View, configs: Arc<Configs>, time_each: Duration) -> Result<Deletion, ManagerError> {
        let deadline = Instant::now() + END_PATIENCE;
        let mut asked = ask(&stored, &configs, time_each);
        // A deleted volume has no writer, and its copies may be gone.
        while Life::of_view(&stored) == Life::Live && has_writer(&stored, &asked)? {
            if Instant::now() >= deadline {
                let node = match &stored.writer {
                    Some(writer) => writer.node.to_string(),
                    None => "another node".to_owned(),
                };
                return Err(ManagerError::Served { volume: stored.volume, node });
            }
            thread::sleep(RETRY);
            asked = ask(&stored, &configs, time_each);
        }
        let superblock = asked.iter().find_map(|asked| asked.superblock.clone());
        let answers: Vec<NodeAnswer> = asked.into_iter().map(|asked| asked.answer).collect();
        let known = recovery::known(Some(&stored), &answers);
        Ok(Deletion { stored, superblock, known, signer: None, configs, time_each })
    }

    /// Checks and takes the volume's key. Without this call, the replicas keep the copies of an encrypted volume.
    pub fn unlock(&mut self, key: Option<&XtsKey>) -> Result<(), ManagerError> {
        if let Some(superblock) = &self.superblock {
            Volume::elsewhere(superblock.clone(), key)?;
        }
        if let Some(key) = key {
            self.signer = Some(WriterKey::derive(key, self.stored.volume)?);
        }
        Ok(())
    }

    /// How long a node may take to answer.
    pub fn time_each(&self) -> Duration {
        self.time_each
    }

    /// Stores that the volume is deleted.
    pub fn mark(&mut self, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        if Life::of_view(&self.stored) == Life::Deleted {
            return Ok(());
        }
        // A kept view still names the snapshots and the parent. Programs before 0.6 cannot read one, so a volume without
        // relatives goes without.
        let has_relatives = self.stored.committed_snapshots().next().is_some() || self.stored.parent().is_some();
        let next = if has_relatives { self.stored.kept(self.known) } else { self.stored.deleted(self.known) };
        self.stored = match views.swap(self.stored.number, &next)? {
            Swap::Stored => next,
            Swap::Conflict(other) if Life::of_view(&other) == Life::Deleted => other,
            Swap::Conflict(_) => return Err(self.changed()),
        };
        Ok(())
    }

    /// Has the nodes delete the copies of a marked volume. Returns the nodes that had a copy.
    ///
    /// # Errors
    ///
    /// After [`ManagerError::CopiesLeft`] the volume is destroyed, and some nodes may still have a copy.
    pub fn destroy(mut self, views: &mut dyn ViewStore) -> Result<Vec<NodeName>, ManagerError> {
        // A salvage has brought the volume back.
        if Life::of_view(&self.stored) != Life::Deleted {
            return Err(self.changed());
        }
        if !self.stored.is_deleted() {
            let next = self.stored.deleted(self.known);
            self.stored = match views.swap(self.stored.number, &next)? {
                Swap::Stored => next,
                Swap::Conflict(other) if other.is_deleted() => other,
                Swap::Conflict(_) => return Err(self.changed()),
            };
        }
        delete_copies(&self.stored, &self.configs, self.signer.as_ref(), self.time_each)
    }

    fn changed(&self) -> ManagerError {
        ManagerError::Changed { volume: self.stored.volume }
    }
}

/// Whether a writer is connected to the copies, even if no virtual machine uses the volume.
fn has_writer(stored: &View, asked: &[Asked]) -> Result<bool, ManagerError> {
    let is_in_sync = |node: &NodeName| stored.in_sync().any(|index| stored.place_of(node) == Some(index));
    // Only a copy in sync can tell that the volume has no writer.
    let is_known = asked.iter().any(|asked| asked.answer.result.is_ok() && is_in_sync(&asked.answer.node));
    // A backup of the views may have brought a deleted volume back.
    let is_gone = asked.iter().all(|asked| asked.answer.result.as_ref().is_err_and(OpenError::is_absent));
    if !is_known && !is_gone {
        return Err(ManagerError::NoCopyAnswers { volume: stored.volume });
    }
    let availability = Availability::judge(stored, asked.iter().filter_map(|asked| asked.presence));
    Ok(matches!(availability, Availability::AtRest | Availability::Running))
}

/// What a member says of the volume.
struct Asked {
    answer: NodeAnswer,
    presence: Option<(MemberIndex, Presence)>,
    superblock: Option<Superblock>,
}

/// Asks all members at the same time.
fn ask(stored: &View, configs: &Configs, time: Duration) -> Vec<Asked> {
    let deadline = Instant::now() + time;
    each((0..).zip(&stored.members).collect(), |(index, member)| {
        let node = member.node.clone();
        match transport::examine(&member.address, &node, configs, stored.volume, deadline) {
            Ok((examination, presence)) => Asked {
                answer: NodeAnswer { node, result: Ok(examination) },
                presence: Some((MemberIndex(index), presence)),
                superblock: lookup::ask_one(member, stored.volume, configs, deadline).ok(),
            },
            Err(error) => Asked { answer: NodeAnswer { node, result: Err(error) }, presence: None, superblock: None },
        }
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
    let mut done = Vec::new();
    let mut left = Vec::new();
    for result in each(deleted.members.iter().collect(), delete) {
        match result {
            Ok(node) => done.push(node),
            Err(error) if error.is_absent() => {}
            Err(error) => left.push(error),
        }
    }
    if left.is_empty() { Ok(done) } else { Err(ManagerError::CopiesLeft { volume: deleted.volume, done, left }) }
}

/// How long the copies may take to notice that their writer has ended.
const END_PATIENCE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
