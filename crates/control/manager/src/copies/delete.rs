//! Deletes the view and the copies of a replicated volume. The [plan](crate::plan) decides when.
//!
//! 1. [`Deletion::begin`] asks the copies for their writer. While there is one, nothing is deleted.
//! 2. [`Deletion::mark`] stores a view by which no process can claim or clone the volume.
//! 3. [`Deletion::destroy`] stores a view without copies in sync, and has each node delete its copy. That view stays,
//!    so that a copy that cannot be reached now does not bring the volume back later.
//!
//! The store may have gone back in time, and a copy that is away may then have the snapshot of a clone. So a deletion skips no view
//! numbers: such a copy contradicts the last view, and stays.
//!
//! After a crash, or if some nodes could not be reached, all of this can be done again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::open::writer_key;
use super::{ManagerError, lookup};
use crate::catalog::Life;
use crate::deeds::{Doubt, Registry};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::Superblock;
use model::{ClaimKind, Member, MemberIndex, NodeName, View};
use process::wait;
use replication::presence::{Availability, Presence};
use replication_io::recovery::{self, NodeAnswer};
use replication_io::transport::OpenError;
use replication_io::{each, transport, view_signature};
use tls::Configs;
use view_store::{Swap, ViewStore};
use volume::Volume;

/// The deletion of a volume that no process uses. The volume may be deleted already, perhaps not on all nodes.
pub(crate) struct Deletion {
    /// The view in the store, as far as this deletion knows.
    pub stored: View,
    /// `None` if no node answers.
    pub superblock: Option<Superblock>,
    /// The newest view among the stored one and those of the copies that have answered.
    newest: View,
    signer: Option<WriterKey>,
    /// True once this process has been asked to delete the volume. Otherwise it only finishes what the view says.
    is_asked_for: bool,
    members: Members,
}

/// The way to the members of a volume that is being deleted.
pub(super) struct Members {
    pub configs: Arc<Configs>,
    /// How long a node may take to answer, or to delete its copy.
    pub time_each: Duration,
    /// The nodes that no longer exist. They get a moment, in case their replicas still run, and may fail.
    pub gone: Vec<NodeName>,
}

impl Members {
    fn deadline(&self, node: &NodeName) -> Instant {
        let time = if self.gone.contains(node) { self.time_each.min(GONE_TIME) } else { self.time_each };
        Instant::now() + time
    }
}

impl Deletion {
    /// Asks the copies of a volume, and waits a moment for the end of a writer that was just stopped. A node may take as
    /// long as `time_each` to answer, and later to delete its copy.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Served`] while the volume has a writer, and [`ManagerError::NoCopyAnswers`] if that is not known.
    pub fn begin(
        stored: View,
        views: &mut dyn ViewStore,
        configs: Arc<Configs>,
        time_each: Duration,
    ) -> Result<Deletion, ManagerError> {
        let nodes = stored.members.iter().map(|member| member.node.clone());
        let members = Members { configs, time_each, gone: nodes.filter(|node| views.is_gone(node)).collect() };
        let deadline = Instant::now() + END_PATIENCE;
        let mut asked = ask(&stored, &members);
        // A deleted volume has no writer, and its copies may be gone.
        while Life::of_view(&stored) == Life::Live && has_writer(&stored, &asked, &members.gone)? {
            if Instant::now() >= deadline {
                let node = match &stored.writer {
                    Some(writer) => writer.node.to_string(),
                    None => "another node".to_owned(),
                };
                return Err(ManagerError::Served { volume: stored.volume, node });
            }
            wait::pause(RETRY);
            asked = ask(&stored, &members);
        }
        let superblock = asked.iter().find_map(|asked| asked.superblock.clone());
        let answers: Vec<NodeAnswer> = asked.into_iter().map(|asked| asked.answer).collect();
        check_view_is_current(&stored, &answers, views)?;
        let newest = recovery::newest_view(None, &answers).filter(|view| view.number > stored.number);
        let newest = newest.unwrap_or(&stored).clone();
        Ok(Deletion { stored, superblock, newest, signer: None, is_asked_for: false, members })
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
        self.members.time_each
    }

    /// The view that destroys the volume. Its history has all writers that this deletion has seen.
    pub fn last_view(&self) -> View {
        View { history: self.newest.history.clone(), ..self.stored.clone() }.deleted(self.newest.number)
    }

    /// Stores that the volume is deleted, and signs that if the key is known.
    pub fn mark(&mut self, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        self.is_asked_for = true;
        let mut registry = Registry::of_store(views)?;
        if let (Some(registry), Some(signer)) = (&mut registry, &self.signer) {
            self.check_is_not_contradicted(registry, signer)?;
            registry.sign_deletion(&self.stored, signer, self.last_view().number)?;
        }
        self.store_mark(views)?;
        if let (Some(registry), Some(signer)) = (&mut registry, &self.signer) {
            registry.sign_deletion(&self.stored, signer, self.stored.number)?;
            registry.confirm(&self.stored, signer, None)?;
        }
        Ok(())
    }

    fn store_mark(&mut self, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        if Life::of_view(&self.stored) == Life::Deleted {
            return Ok(());
        }
        // A kept view still names the snapshots and the parent. Programs before 0.6 cannot read one, so a volume without
        // relatives goes without.
        let may_have_clones =
            self.stored.committed_snapshots().next().is_some() || self.stored.may_get_snapshots_back();
        let has_relatives = may_have_clones || self.stored.parent().is_some();
        let next = if has_relatives { self.stored.kept(self.newest.number) } else { self.last_view() };
        let next = self.signed(next, views);
        self.stored = match views.swap(self.stored.number, &next)? {
            Swap::Stored => next,
            Swap::Conflict(other) if Life::of_view(&other) == Life::Deleted => other,
            // A repair makes way for a deletion, but stores its progress until it learns of that.
            Swap::Conflict(other)
                if other.writer == self.stored.writer && other.claim_kind() == Some(ClaimKind::Repair) =>
            {
                self.newest.clone_from(&other);
                self.stored = other;
                return self.store_mark(views);
            }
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
        let mut registry = Registry::of_store(views)?;
        if !self.is_asked_for
            && let Some(registry) = &mut registry
            && self.is_denied(registry)?
        {
            return Err(ManagerError::UnsignedDeletion { volume: self.stored.volume });
        }
        if !self.stored.is_deleted() {
            if let (Some(registry), Some(signer)) = (&mut registry, &self.signer) {
                self.check_is_not_contradicted(registry, signer)?;
            }
            let next = self.signed(self.last_view(), views);
            self.stored = match views.swap(self.stored.number, &next)? {
                Swap::Stored => next,
                Swap::Conflict(other) if other.is_deleted() => other,
                Swap::Conflict(_) => return Err(self.changed()),
            };
        }
        if let (Some(registry), Some(signer)) = (&mut registry, &self.signer) {
            registry.note_view(views, &self.stored, signer, &self.members.configs)?;
        }
        delete_copies(&self.stored, &self.members, self.signer.as_ref())
    }

    /// Whether no holder of the key is known to have asked for the deletion that the view has.
    fn is_denied(&self, registry: &mut Registry) -> Result<bool, ManagerError> {
        let volume = self.stored.volume;
        let public = self.signer.as_ref().map(WriterKey::public);
        Ok(match (registry.statement(volume, public)?, public) {
            (Some(statement), _) => statement.contradicts_deletion(&self.stored),
            (None, Some(public)) => {
                !view_signature::is_signed(&self.stored, &public) && !registry.was_deleted_earlier(volume)
            }
            (None, None) => false,
        })
    }

    /// Fails for a forged view, which may lack the snapshots that clones need.
    fn check_is_not_contradicted(&self, registry: &mut Registry, signer: &WriterKey) -> Result<(), ManagerError> {
        let witnesses = registry.witnesses_by_key(self.stored.volume, signer.public())?;
        match witnesses.check(&self.stored, &self.members.configs) {
            Err(doubt @ Doubt::Contradicted { .. }) => Err(doubt.about(&self.stored).into()),
            Ok(()) | Err(Doubt::Unconfirmed) => Ok(()),
        }
    }

    fn signed(&self, mut view: View, views: &dyn ViewStore) -> View {
        if views.site().is_some()
            && let Some(signer) = &self.signer
        {
            view_signature::sign(&mut view, signer);
        }
        view
    }

    fn changed(&self) -> ManagerError {
        ManagerError::Changed { volume: self.stored.volume }
    }
}

/// Fails if the store of views has gone back in time, and so has forgotten a reason to keep the volume: a snapshot, or
/// that a deleted volume was brought back.
fn check_view_is_current(stored: &View, answers: &[NodeAnswer], views: &mut dyn ViewStore) -> Result<(), ManagerError> {
    let has_new_snapshot =
        |view: &View| view.committed_snapshots().any(|new| !stored.snapshots.iter().any(|old| old.is(new)));
    let is_back = |view: &View| {
        view.number >= stored.number && Life::of_view(stored) != Life::Live && Life::of_view(view) == Life::Live
    };
    let copies = answers.iter().flat_map(|answer| &answer.result);
    let mut later = copies.filter(|copy| stored.is_contradicted_by(copy.shown()));
    if !later.any(|copy| has_new_snapshot(&copy.view) || is_back(&copy.view)) {
        return Ok(());
    }
    Err(outdated(stored, views))
}

/// The error for a `stored` view that a copy contradicts. Another process may just have replaced that view.
pub(crate) fn outdated(stored: &View, views: &mut dyn ViewStore) -> ManagerError {
    match views.read() {
        Ok(now) if now.number == stored.number => ManagerError::StaleView { volume: stored.volume },
        Ok(_) => ManagerError::Changed { volume: stored.volume },
        Err(error) => error.into(),
    }
}

/// Whether a writer is connected to the copies, even if no virtual machine uses the volume.
fn has_writer(stored: &View, asked: &[Asked], gone: &[NodeName]) -> Result<bool, ManagerError> {
    let is_in_sync = |node: &NodeName| stored.in_sync().any(|index| stored.place_of(node) == Some(index));
    // Only a copy in sync can tell that the volume has no writer.
    let is_known = asked.iter().any(|asked| asked.answer.result.is_ok() && is_in_sync(&asked.answer.node));
    // The copies in sync may have been lost with their nodes, or a backup of the views has brought a deleted volume back.
    let shows_loss = |error: &OpenError| error.is_absent() || error.drive_fault().is_some();
    let is_lost = |answer: &NodeAnswer| gone.contains(&answer.node) || answer.result.as_ref().is_err_and(shows_loss);
    let are_all_lost = asked.iter().all(|asked| is_lost(&asked.answer) || !is_in_sync(&asked.answer.node));
    if !is_known && !are_all_lost {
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
fn ask(stored: &View, members: &Members) -> Vec<Asked> {
    let configs = &members.configs;
    each((0..).zip(&stored.members).collect(), |(index, member)| {
        let node = member.node.clone();
        let deadline = members.deadline(&node);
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

/// Has these nodes delete their copies of a destroyed volume, whether or not its view still names them. Without the key
/// this only shows that they have none.
///
/// # Errors
///
/// [`ManagerError::CopiesLeft`].
pub(crate) fn delete_copies_on(
    nodes: Vec<Member>,
    deleted: &View,
    views: &mut dyn ViewStore,
    configs: Arc<Configs>,
    key: Option<&XtsKey>,
) -> Result<(), ManagerError> {
    let gone = nodes.iter().map(|member| member.node.clone()).filter(|node| views.is_gone(node)).collect();
    let members = Members { configs, time_each: CHECK_TIME, gone };
    let signer = writer_key(key, deleted.volume)?;
    delete_copies(&View { members: nodes, ..deleted.clone() }, &members, signer.as_ref())?;
    Ok(())
}

/// Has every node that may have a copy of a deleted volume delete it. Returns the nodes that have done so. A node without a copy
/// is neither among them nor an error.
///
/// # Errors
///
/// [`ManagerError::CopiesLeft`].
pub(super) fn delete_copies(
    deleted: &View,
    members: &Members,
    signer: Option<&WriterKey>,
) -> Result<Vec<NodeName>, ManagerError> {
    let delete = |Member { node, address, .. }: &Member| {
        let result = transport::delete(address, node, &members.configs, deleted, signer, members.deadline(node));
        (node.clone(), result)
    };
    let mut done = Vec::new();
    let mut left = Vec::new();
    for (node, result) in each(deleted.members.iter().collect(), delete) {
        match result {
            Ok(()) => done.push(node),
            Err(error) if error.is_absent() || members.gone.contains(&node) => {}
            Err(error) => left.push(error),
        }
    }
    if left.is_empty() { Ok(done) } else { Err(ManagerError::CopiesLeft { volume: deleted.volume, done, left }) }
}

/// How long the copies may take to notice that their writer has ended.
const END_PATIENCE: Duration = Duration::from_secs(1);
/// How long a node that no longer exists may take to answer.
const GONE_TIME: Duration = Duration::from_secs(1);
/// How long a node may take to delete a copy that should be gone already.
const CHECK_TIME: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(50);
