//! Adds and removes members, and changes the settings in the view, while the volume is served.
//!
//! A new node first becomes a member, and then creates its copy. The successful change of the view proves that this
//! process is still the writer, and that no view calls an older copy on that node in sync, which an empty one would
//! replace. If the copy cannot be created, the node is removed again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connector::Connector;
use super::damage_watch::{DamageWatch, await_records, schedule_early_scrub};
use super::local_replica::LocalReplica;
use super::shared::Shared;
use crate::each;
use crate::transport::{OpenError, create, describe, newest_version};
use crate::wire::ProtocolVersion;
use disk_format::Superblock;
use model::{Member, MemberState, NewMember, NodeName, View};
use replication::writer::{EditRefusal, MemberEdit, StopReason, ViewSettings};
use view_store::{MemberCheck, ViewStoreError};

/// Changes the members and the settings of a served volume.
pub(crate) struct Members {
    pub(crate) connector: Arc<Connector>,
    /// The copy in this process.
    pub(super) local: Option<Arc<LocalReplica>>,
    pub(super) watch: Arc<DamageWatch>,
    /// The superblock of new copies.
    pub(crate) superblock: Superblock,
    /// Decides which nodes may become members, if the view's store does.
    pub(crate) check: Option<MemberCheck>,
    /// True if the store of views can keep a volume's name.
    pub(crate) keeps_names: bool,
}

impl Members {
    /// Adds a node as a member, creates its copy if it has none, and begins the resync.
    ///
    /// After an error the node is not a member, unless the error says so.
    pub(crate) fn add(&self, shared: &Arc<Shared>, new: &NewMember) -> Result<(), MembersError> {
        let node = &new.node;
        // This finds no member that was removed.
        let before = shared.look(|state| member_on(state.writer.view(), node));
        if let Some(member) = &before
            && member.address != new.address
            && member.state != MemberState::Added
        {
            // With a wrong address in the view, the writer could not reach the last copy in sync to correct it.
            let found = self.connector.find_copy(new, Instant::now() + FIND_TIME);
            found.map_err(|source| MembersError::Address { node: node.clone(), source: Box::new(source) })?;
        }
        self.check_new_member(node)?;
        self.keep_old_copy(shared, new)?;
        let add = || self.connector.while_adding(node, || self.add_with_copy(shared, new, before.clone()));
        match &before {
            Some(member) => self.connector.while_moving(member, &new.address, add),
            None => add(),
        }
    }

    /// Fails unless the store of views lets a node become a member.
    pub(super) fn check_new_member(&self, node: &NodeName) -> Result<(), MembersError> {
        // An encrypted volume needs no check, because a member without the key can neither read nor change it.
        if self.connector.right.is_certificate()
            && let Some(check) = &self.check
        {
            check(node)?;
        }
        Ok(())
    }

    /// Fails if a connected replica is so old that it refuses a view with fields that it does not know.
    pub(super) fn check_replicas_take_new_fields(&self, shared: &Arc<Shared>) -> Result<(), MembersError> {
        let configs = self.connector.tls.current();
        let deadline = Instant::now() + FIND_TIME;
        let mut others = shared.look(|state| state.linked_members());
        others.retain(|member| member.node != self.connector.writer.node);
        let check = |Member { node, address, .. }| match newest_version(&address, &node, &configs, deadline) {
            Ok(version) if version < ProtocolVersion::V5 => Err(MembersError::TooOldForUpkeep { node }),
            Ok(_) | Err(_) => Ok(()),
        };
        each(others, check).into_iter().collect()
    }

    /// Adds the member to the view, and creates its copy. `before` is the node's entry if it already is a member.
    fn add_with_copy(&self, shared: &Arc<Shared>, new: &NewMember, before: Option<Member>) -> Result<(), MembersError> {
        let node = &new.node;
        shared.change_members(MemberEdit::Add(new.clone()), EDIT_TIME)?;
        // Earlier errors are those of a removed copy, or of the old address.
        if before.as_ref().is_none_or(|member| member.address != new.address) {
            shared.forget_errors(node);
            self.connector.forget_failure(node);
        }
        let view = shared.look(|state| state.writer.view().clone());
        let added = member_on(&view, node);
        // Another operator may have removed the node again. And one that was a member before has its copy: only its
        // address or zone has changed.
        let Some(peer) = added.filter(|member| member.state == MemberState::Added) else { return Ok(()) };
        let made = self.connector.make_copy(&peer, &self.superblock, &view, Instant::now() + COPY_TIME);
        let Err(source) = made else {
            log::info!("added a copy on node {node}");
            return Ok(());
        };
        let source = Box::new(source);
        if let Some(Member { address, zone, .. }) = before {
            // Restores the member's old address and zone.
            let old = NewMember { node: node.clone(), address, zone };
            shared.change_members(MemberEdit::Add(old), EDIT_TIME)?;
            return Err(MembersError::Address { node: node.clone(), source });
        }
        match shared.change_members(MemberEdit::Remove { node: node.clone() }, EDIT_TIME) {
            Ok(_) => Err(MembersError::Copy { node: node.clone(), source }),
            Err(error) => {
                log::warn!("node {node} cannot be removed again: {error}");
                Err(MembersError::CopyAndMember { node: node.clone(), source })
            }
        }
    }

    /// Removes a member for good.
    pub(crate) fn remove(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        if *node == self.connector.writer.node && self.must_stay_a_member() {
            return Err(MembersError::OnlyMembers { node: node.clone() });
        }
        shared.change_members(MemberEdit::Remove { node: node.clone() }, EDIT_TIME)?;
        log::info!("removed the copy on node {node}");
        Ok(())
    }

    /// Whether this writer's node has to be a member. Without encryption, the copies accept no other writer unless the
    /// superblock names it.
    pub(super) fn must_stay_a_member(&self) -> bool {
        let own = self.connector.writer.node.as_str();
        self.connector.right.is_certificate() && !self.superblock.writers.iter().any(|writer| writer == own)
    }

    /// Changes the name, the failure mode, or whether the copies have sums.
    pub(crate) fn set(&self, shared: &Arc<Shared>, settings: ViewSettings) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        if settings.name.is_some() && view.name.is_none() {
            self.check_naming(&view)?;
        }
        if view.class().is_default() && settings.class.as_ref().is_some_and(|class| !class.is_default()) {
            self.check_versions(view.present().collect(), ProtocolVersion::V10, |node| {
                MembersError::TooOldForClasses { node }
            })?;
        }
        shared.change_members(MemberEdit::Set(settings.clone()), EDIT_TIME)?;
        if let Some(name) = &settings.name {
            log::info!("the volume has the name {name} now");
        }
        if let Some(has_sums) = settings.sums {
            log::info!("the volume has {} now", if has_sums { "checksums" } else { "no checksums" });
            // Small copies may have all their checksums before they are asked.
            if has_sums && view.upkeep.sums == Some(false) {
                shared.with_writer(None, schedule_early_scrub);
            }
            self.watch.follow_up(shared);
            await_records(shared);
        }
        if let Some(class) = &settings.class {
            log::info!("the volume has the class {class} now");
        }
        if let Some(mode) = settings.failure_mode {
            log::info!("the volume has the failure mode {mode} now");
        }
        Ok(())
    }

    /// Fails unless the store and the other members can take a view with a name. Replicas of version 0.1 refuse it.
    fn check_naming(&self, view: &View) -> Result<(), MembersError> {
        if !self.keeps_names {
            return Err(MembersError::NamedByCluster);
        }
        let others = view.present().filter(|member| member.node != self.connector.writer.node).collect();
        self.check_versions(others, ProtocolVersion::V5, |node| MembersError::TooOldForNames { node })
    }

    /// Fails unless all these members answer, and speak at least the `oldest` version.
    fn check_versions(
        &self,
        members: Vec<&Member>,
        oldest: ProtocolVersion,
        too_old: fn(NodeName) -> MembersError,
    ) -> Result<(), MembersError> {
        let configs = self.connector.tls.current();
        let deadline = Instant::now() + FIND_TIME;
        let check = |Member { node, address, .. }: &Member| match newest_version(address, node, &configs, deadline) {
            Ok(version) if version >= oldest => Ok(()),
            Ok(_) => Err(too_old(node.clone())),
            Err(source) => Err(MembersError::Unasked { source: Box::new(source) }),
        };
        each(members, check).into_iter().collect()
    }
}

pub(super) fn member_on(view: &View, node: &NodeName) -> Option<Member> {
    view.member_on(node).map(|index| view.members[usize::from(index.0)].clone())
}

/// The reason why the members or settings could not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MembersError {
    #[error(transparent)]
    Refused(#[from] EditRefusal),
    #[error(transparent)]
    Unchecked(#[from] ViewStoreError),
    #[error(
        "node {node} serves the volume, and without encryption only a member may do that: serve it on another node first"
    )]
    OnlyMembers { node: NodeName },
    #[error("the volume is no longer served: {0}")]
    Stopped(#[from] StopReason),
    #[error("the process that serves the volume is stopping")]
    Closing,
    #[error(
        "the list of copies could not be changed within {} s, and sealblk keeps trying: see `sealblk disk status`",
        EDIT_TIME.as_secs()
    )]
    Slow,
    #[error("no copy of node {node} was found at the new address, so its old one was kept: {source}")]
    Address { node: NodeName, source: Box<OpenError> },
    #[error("node {node} could not create its copy, and was not added: {source}")]
    Copy { node: NodeName, source: Box<OpenError> },
    #[error(
        "node {node} could not create its copy, and has to be removed again with `sealblk disk remove-member`: {source}"
    )]
    CopyAndMember { node: NodeName, source: Box<OpenError> },
    #[error(
        "node {node} keeps an old copy that may have data which the others lack, and has no room beside it: see `sealblk replica \
         clean --given-up` there"
    )]
    OldCopyInTheWay { node: NodeName },
    #[error(
        "node {node} runs sealblk 0.9 or older, and would overwrite an old copy that may have data which the others lack: \
         upgrade it, or run `sealblk replica clean --given-up` there"
    )]
    TooOldToKeep { node: NodeName },
    #[error("node {node} could not create its copy: {source}")]
    NewCopy { node: NodeName, source: Box<OpenError> },
    #[error("node {node} runs sealblk 0.2 or older: upgrade it, so that copies can be replaced")]
    TooOldForUpkeep { node: NodeName },
    #[error("the copy on node {node} has left that drive already")]
    OtherDrive { node: NodeName },
    #[error("node {node} runs sealblk 0.8 or older: upgrade it before the volume gets a class")]
    TooOldForClasses { node: NodeName },
    #[error("a volume of a Kubernetes cluster has the name of its PVC, or of its Volume object")]
    NamedByCluster,
    #[error("node {node} runs sealblk 0.2 or older: upgrade it before the volume gets a name")]
    TooOldForNames { node: NodeName },
    #[error("all nodes have to answer when a volume gets its first name or class: {source}")]
    Unasked { source: Box<OpenError> },
}

impl Connector {
    /// Fails unless a member can be reached at an address and has a copy of the volume there.
    pub(super) fn find_copy(&self, at: &NewMember, deadline: Instant) -> Result<(), OpenError> {
        describe(&at.address, &at.node, &self.tls.current(), self.volume, deadline).map(|_| ())
    }

    /// Orders a member to create its copy, unless it has one.
    pub(super) fn make_copy(
        &self,
        peer: &Member,
        superblock: &Superblock,
        view: &View,
        deadline: Instant,
    ) -> Result<(), OpenError> {
        let Member { node, address, .. } = peer;
        let configs = self.tls.current();
        match create(address, node, &configs, superblock.render(), view, &self.right, deadline) {
            // Its region table says what it lacks.
            Err(error) if error.is_existing() => {
                log::info!("node {node} has an old copy of the volume, which will be synced");
                Ok(())
            }
            result => result.map(|_| ()),
        }
    }
}

/// How long a change of the view may take.
pub(super) const EDIT_TIME: Duration = Duration::from_secs(30);
/// How long a node may take to show its copy.
pub(super) const FIND_TIME: Duration = Duration::from_secs(5);
/// How long a node may take to make a copy.
pub(super) const COPY_TIME: Duration = Duration::from_secs(20);
