//! Creates a replicated volume.
//!
//! Each member makes an empty copy. Then all copies are equal, and the first view says that they are in sync. If a
//! member fails, no view is stored, the volume does not exist, and the copies that were made are deleted. The error
//! names the nodes that may still have a copy.
//!
//! The CSI driver repeats a call that was interrupted at any point. [`create_in_cluster`] makes three things in this
//! order: the `Volume` object, the copies, the first view. The volume's id is the UID of the object. So a later call
//! that finds an object without a view knows which copies may exist. That call [withdraws](NewVolume::withdraw) the
//! volume, copies first, and begins anew.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::delete::{Members, delete_copies};
use super::open::writer_key;
use super::{ManagerError, origin, reasons};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::{SectorSize, Superblock};
use model::{
    DiskName, DriveClass, Incarnation, Member, MemberState, NewMember, NodeName, Upkeep, View, ViewNumber, WriterId,
};
use replication_io::each;
use replication_io::transport::{self, OpenError};
use tls::Configs;
use view_store::kubernetes::Spec;
use view_store::{ClusterVolume, RecordDamage, ViewStore, ViewStoreError};
use volume::origin::NewOrigin;
use volume::{Creation, Volume, VolumeError};

/// The process that creates a volume.
#[derive(Clone, Copy)]
pub struct Maker<'a> {
    /// The name in the certificate of the process, or `None` if the process runs on a member. A process on another
    /// node can create only encrypted volumes.
    pub name: Option<&'a NodeName>,
    pub configs: &'a Configs,
    /// How long a node may take to make or delete its copy.
    pub time_each: Duration,
}

/// Creates a volume in a cluster, together with its `Volume` object. The `absent` members get their copies later.
///
/// After [`ManagerError::FirstView`] the volume may exist, and a later call finds it. After any other error only
/// copies on nodes that do not answer are left.
pub fn create_in_cluster(
    object: &ClusterVolume,
    spec: &Spec,
    class: DriveClass,
    absent: Vec<NodeName>,
    key: &XtsKey,
    origin: Option<&NewOrigin>,
    maker: Maker<'_>,
) -> Result<View, ManagerError> {
    object.create(spec)?;
    let Some(found) = object.find()? else {
        return Err(ViewStoreError::NotFound { place: object.name.to_string() }.into());
    };
    let create = || {
        if found.spec.kind != spec.kind {
            let what = "the cluster has dropped its kind: apply deploy/volumes.yaml of this version".to_owned();
            return Err(ManagerError::Spec { volume: object.name.clone(), what });
        }
        let new = NewVolume::plan(found.uid, spec, Some(key), maker)?;
        let new = new.of_class(class).without(absent).cloning(origin, Some(key))?;
        new.create(&mut *object.views(found.uid))
    };
    let created = create();
    if !matches!(created, Ok(_) | Err(ManagerError::FirstView { .. })) {
        remove_object(object)?;
    }
    created
}

/// A replicated volume that is planned, or whose creation was interrupted.
pub struct NewVolume<'a> {
    superblock: Superblock,
    /// Proves to the replicas that this process has the volume's key. `None` for a volume without encryption.
    signer: Option<WriterKey>,
    /// The view that new copies get. No copy is in sync in this view, so no process can serve the volume with it.
    pub(crate) announced: View,
    /// The members that get no copy now.
    absent: Vec<NodeName>,
    maker: Maker<'a>,
}

impl NewVolume<'_> {
    /// Plans a volume, and stores nothing. No other volume may have the id. The spec also describes a volume outside
    /// of a cluster.
    pub fn plan<'a>(
        id: Uuid,
        spec: &Spec,
        key: Option<&XtsKey>,
        maker: Maker<'a>,
    ) -> Result<NewVolume<'a>, ManagerError> {
        let sector_size = SectorSize::try_from(spec.sector_size).map_err(VolumeError::from)?;
        let creation = Creation { size_bytes: spec.size.0, sector_size, device: None };
        let writers = spec.writers.iter().map(NodeName::to_string).collect();
        let superblock = Volume::plan_as(id, creation, key)?.with_writers(writers)?;
        let mut members = Vec::new();
        for NewMember { node, address, zone } in spec.members.clone() {
            members.push(Member { node, address, zone, state: MemberState::Behind });
        }
        let announced = View {
            volume: id,
            name: None,
            number: ViewNumber(1),
            history: Default::default(),
            writer: maker.name.map(|node| WriterId { node: node.clone(), attachment: id }),
            members,
            failure_mode: spec.failure_mode,
            size_bytes: superblock.size_bytes,
            lease_ms: spec.lease_milliseconds,
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
            signature: Default::default(),
            upkeep: Upkeep { sums: Some(true), ..Upkeep::default() },
        };
        Ok(NewVolume { superblock, signer: writer_key(key, id)?, announced, absent: Vec::new(), maker })
    }

    /// Plans further copies for an existing volume in one folder. `first` will be the volume's first view.
    pub(super) fn around<'a>(
        superblock: Superblock,
        key: Option<&XtsKey>,
        first: &View,
        maker: Maker<'a>,
    ) -> Result<NewVolume<'a>, ManagerError> {
        let signer = writer_key(key, superblock.id)?;
        let mut announced = first.clone();
        announced.number = ViewNumber(1);
        // Layers are numbered by the views that began them, so view 1 has no snapshot.
        announced.snapshots.clear();
        for member in &mut announced.members {
            member.state = MemberState::Behind;
        }
        Ok(NewVolume { superblock, signer, announced, absent: Vec::new(), maker })
    }

    /// Gives the volume a name.
    pub fn named(mut self, name: Option<DiskName>) -> Self {
        self.announced.name = name;
        self
    }

    /// Keeps the copies on drives of this class.
    pub fn of_class(mut self, class: DriveClass) -> Self {
        self.announced.upkeep.class = class;
        self
    }

    /// Leaves the copies of these members to upkeep, unless writes would have to wait for them.
    pub fn without(mut self, absent: Vec<NodeName>) -> Self {
        if self.announced.members.len() >= self.announced.in_sync_min() + absent.len() {
            for node in &absent {
                log::warn!(
                    "node {node} can take no copy now, and no other node can take its place: upkeep makes that copy later"
                );
            }
            self.absent = absent;
        }
        self
    }

    /// The members that get their copies now.
    fn present(&self) -> Vec<Member> {
        self.announced.members.iter().filter(|member| !self.absent.contains(&member.node)).cloned().collect()
    }

    /// Makes the volume a clone, if an origin is given. `key` is the key of the new volume.
    pub fn cloning(mut self, origin: Option<&NewOrigin>, key: Option<&XtsKey>) -> Result<Self, ManagerError> {
        let Some(origin) = origin else { return Ok(self) };
        let Superblock { id, size_bytes, sector_size, .. } = self.superblock;
        let record = origin.record(id, Creation { size_bytes, sector_size, device: None }, key)?;
        self.announced.origin = Some(Box::new(record));
        Ok(self)
    }

    /// Checks that all members answer, so that most failures come before any copy is made.
    pub fn check_nodes(&self) -> Result<(), ManagerError> {
        self.announced.check()?;
        let deadline = Instant::now() + self.maker.time_each;
        let ask =
            |member: &Member| transport::newest_version(&member.address, &member.node, self.maker.configs, deadline);
        let answers = each(self.present().iter().collect(), ask);
        let failures: Vec<OpenError> = answers.into_iter().filter_map(Result::err).collect();
        if !failures.is_empty() {
            return Err(ManagerError::Members(failures));
        }
        Ok(())
    }

    /// Makes the copies, and stores the first view. A clone stores its hold on the parent first.
    pub fn create(&self, views: &mut dyn ViewStore) -> Result<View, ManagerError> {
        self.announced.check()?;
        let Some(parent) = self.announced.parent() else {
            return self.create_copies(views);
        };
        let created = origin::hold(views, self.superblock.id, parent).and_then(|()| self.create_copies(views));
        if let Err(error) = &created
            && !error.may_have_created()
        {
            origin::withdraw_hold(views, self.superblock.id, parent);
        }
        created
    }

    fn create_copies(&self, views: &mut dyn ViewStore) -> Result<View, ManagerError> {
        let made = self.present();
        let incarnations = self.make_copies(&made)?;
        let mut first = self.announced.clone();
        first.number = self.announced.number.next();
        first.writer = None;
        let present = first.members.iter_mut().filter(|member| !self.absent.contains(&member.node));
        for (member, incarnation) in present.zip(incarnations) {
            member.state = MemberState::InSync(incarnation);
        }
        self.store_first_view(&first, &made, views)?;
        Ok(first)
    }

    /// Makes the copies of the members that are [added](MemberState::Added) in `first`, and stores that view.
    pub(super) fn create_added(&self, first: &View, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        let mut added = first.members.clone();
        added.retain(|member| member.state == MemberState::Added);
        // An earlier try may have made some of the copies. If one cannot be deleted, the next step fails.
        self.abandon(&added);
        self.make_copies(&added)?;
        self.store_first_view(first, &added, views)
    }

    /// Has each of these members make its copy. If a member fails, deletes the copies that were made.
    fn make_copies(&self, members: &[Member]) -> Result<Vec<Incarnation>, ManagerError> {
        let mut incarnations = Vec::new();
        for (index, member) in members.iter().enumerate() {
            match self.make_copy(member) {
                Ok(incarnation) => incarnations.push(incarnation),
                Err(source) => {
                    // A node that got the order may have made its copy, whatever became of its answer.
                    let asked = if is_unsent(&source) { &members[..index] } else { &members[..=index] };
                    return Err(ManagerError::Copy { abandoned: self.abandon(asked), source: source.into() });
                }
            }
        }
        Ok(incarnations)
    }

    fn make_copy(&self, member: &Member) -> Result<Incarnation, OpenError> {
        let welcome = transport::create(
            &member.address,
            &member.node,
            self.maker.configs,
            self.superblock.render(),
            &self.announced,
            self.signer.as_ref(),
            Instant::now() + self.maker.time_each,
        )?;
        Ok(welcome.incarnation)
    }

    /// Stores the first view. If the volume certainly does not exist after a failure, deletes the copies in `made`.
    fn store_first_view(&self, first: &View, made: &[Member], views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        let Err(source) = views.create(first) else { return Ok(()) };
        let may_exist = match source {
            ViewStoreError::Unknown { .. } => {
                // Only this call knows the incarnations of the new copies, so an equal view was stored by this call.
                if views.load().is_ok_and(|stored| stored == *first) {
                    return Ok(());
                }
                true
            }
            ViewStoreError::Exists { .. } => !has_other_volume(views),
            _ => false,
        };
        let abandoned = self.abandon(if may_exist { &[] } else { made });
        Err(ManagerError::FirstView { abandoned, source: source.into() })
    }

    /// Deletes the copies of these members. Returns the nodes that may still have a copy.
    fn abandon(&self, members: &[Member]) -> Abandoned {
        let deleted = self.announced.deleted(ViewNumber::NONE);
        let deadline = Instant::now() + self.maker.time_each;
        let node_with_copy = |Member { node, address, .. }: &Member| {
            let result = transport::delete(address, node, self.maker.configs, &deleted, self.signer.as_ref(), deadline);
            match result {
                Ok(()) => None,
                Err(error) if error.is_absent() => None,
                // A copy that has accepted a later view belongs to a volume that exists.
                Err(error) if error.superseded().is_some() => None,
                Err(_) => Some(node.clone()),
            }
        };
        let nodes = each(members.iter().collect(), node_with_copy).into_iter().flatten().collect();
        Abandoned { volume: deleted.volume, nodes }
    }

    /// Deletes what an interrupted creation has left: the copies, then the object. After an error the object is still
    /// there. If the volume is to be created `anew`, copies on nodes that do not answer are no error: other nodes will
    /// get the new copies.
    pub fn withdraw(&self, object: &ClusterVolume, anew: bool) -> Result<(), ManagerError> {
        match self.discard() {
            // A writer has used a copy, so the volume was made and its view is lost.
            Err(ManagerError::CopiesLeft { volume, left, .. })
                if anew && left.iter().any(|error| error.superseded().is_some()) =>
            {
                return Err(ManagerError::StaleView { volume });
            }
            Err(ManagerError::CopiesLeft { left, .. }) if anew => {
                log::warn!("copies of volume {} are left: {}; making the volume anew", object.name, reasons(&left));
            }
            discarded => discarded?,
        }
        remove_object(object)
    }

    /// Deletes the copies. The copies of a volume that was ever served stay, because they have accepted later views.
    pub(crate) fn discard(&self) -> Result<(), ManagerError> {
        let deleted = self.announced.deleted(ViewNumber::NONE);
        let configs = Arc::new(self.maker.configs.clone());
        let members = Members { configs, time_each: self.maker.time_each, gone: Vec::new() };
        delete_copies(&deleted, &members, self.signer.as_ref())?;
        Ok(())
    }
}

/// Whether an order certainly has not reached the node.
fn is_unsent(error: &OpenError) -> bool {
    matches!(error, OpenError::Unreachable { .. } | OpenError::Unresolved { .. } | OpenError::Tls(_))
}

/// Whether the store has the view of another volume, as an existing `Volume` object may.
fn has_other_volume(views: &mut dyn ViewStore) -> bool {
    matches!(views.read(), Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. }))
}

/// Deletes the object of a volume that has no view.
fn remove_object(object: &ClusterVolume) -> Result<(), ManagerError> {
    match object.withdraw() {
        Err(ViewStoreError::NotFound { .. }) => Ok(()),
        withdrawn => Ok(withdrawn?),
    }
}

/// The nodes that may still have a copy of a volume whose creation has failed. Displays as the end of an error.
#[derive(Debug)]
pub struct Abandoned {
    volume: Uuid,
    nodes: Vec<NodeName>,
}

impl std::fmt::Display for Abandoned {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nodes.is_empty() {
            return Ok(());
        }
        let nodes: Vec<&str> = self.nodes.iter().map(NodeName::as_str).collect();
        write!(
            f,
            "; an empty copy of volume {} may be left on {}: `sealblk replica clean --empty` deletes it there",
            self.volume,
            nodes.join(", ")
        )
    }
}
