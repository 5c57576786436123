//! Creates a replicated volume.
//!
//! Each member makes an empty copy. Then all copies are equal, and the first view says that they are in sync. If a
//! member fails, no view is stored, the volume does not exist, and the copies that were made are deleted. The error names
//! the nodes that may still have one.
//!
//! In a cluster a call of the driver that was interrupted at any point can be made again.
//! [`create_in_cluster`] makes three things: the `Volume` object, the copies, the first view. The volume's id is the UID of the
//! object. So a later call that finds an object without a view knows the names of the copies that there may be. It
//! [withdraws](NewVolume::withdraw) the volume, copies first, and begins anew.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::delete::delete_copies;
use super::{ManagerError, origin, reasons};
use crypto::derive::WriterKey;
use crypto::xts::XtsKey;
use disk_format::{SectorSize, Superblock};
use model::{DiskName, Incarnation, Member, MemberState, NewMember, NodeName, View, ViewNumber, WriterId};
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
    /// The name in its certificate, if it is none of the members'. The volume needs a key then.
    pub name: Option<&'a NodeName>,
    pub configs: &'a Configs,
    /// How long a node may take to make or delete its copy.
    pub time_each: Duration,
}

/// Creates a volume of a cluster, which has no object yet.
///
/// # Errors
///
/// [`ManagerError`]. After [`ManagerError::FirstView`] the volume may exist, and a later call finds it. Otherwise nothing is
/// left of it but copies on nodes that do not answer.
pub fn create_in_cluster(
    object: &ClusterVolume,
    spec: &Spec,
    key: &XtsKey,
    origin: Option<&NewOrigin>,
    maker: Maker<'_>,
) -> Result<View, ManagerError> {
    object.create(spec)?;
    let found = object.find()?.ok_or_else(|| ViewStoreError::NotFound { place: object.name.to_string() })?;
    let new = NewVolume::plan(found.uid, spec, Some(key), maker).and_then(|new| new.cloning(origin, Some(key)));
    let created = new.and_then(|new| new.create(&mut *object.views(found.uid)));
    if !matches!(created, Ok(_) | Err(ManagerError::FirstView { .. })) {
        remove_object(object)?;
    }
    created
}

/// A volume that can be created, or whose creation was interrupted.
pub struct NewVolume<'a> {
    superblock: Superblock,
    /// Proves to the replicas that this process has the volume's key. `None` for a volume without encryption.
    signer: Option<WriterKey>,
    /// The view that new copies get. In it none is in sync, so that no process can serve the volume with it.
    pub(super) announced: View,
    maker: Maker<'a>,
}

impl NewVolume<'_> {
    /// Plans a volume with this id, which no other may have, and stores nothing. The spec describes the volume, whether that is
    /// one of a cluster or not.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Volume`] and [`ManagerError::Writers`] for a wrong spec.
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
        let signer = key.map(|key| WriterKey::derive(key, id)).transpose()?;
        let behind = |NewMember { node, address, zone }| Member { node, address, zone, state: MemberState::Behind };
        let announced = View {
            volume: id,
            name: None,
            number: ViewNumber(1),
            history: Default::default(),
            writer: maker.name.map(|node| WriterId { node: node.clone(), attachment: id }),
            members: spec.members.iter().cloned().map(behind).collect(),
            failure_mode: spec.failure_mode,
            size_bytes: superblock.size_bytes,
            lease_ms: spec.lease_milliseconds,
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
        };
        Ok(NewVolume { superblock, signer, announced, maker })
    }

    /// Plans the other copies of a volume that has this superblock already, and whose first view will be `first`.
    pub(super) fn around<'a>(
        superblock: Superblock,
        key: Option<&XtsKey>,
        first: &View,
        maker: Maker<'a>,
    ) -> Result<NewVolume<'a>, ManagerError> {
        let signer = key.map(|key| WriterKey::derive(key, superblock.id)).transpose()?;
        let members = first.members.iter().map(|member| Member { state: MemberState::Behind, ..member.clone() });
        // Layers are numbered by the views that began them, so view 1 has none.
        let announced =
            View { number: ViewNumber(1), members: members.collect(), snapshots: Vec::new(), ..first.clone() };
        Ok(NewVolume { superblock, signer, announced, maker })
    }

    /// Gives the volume a name.
    pub fn named(mut self, name: Option<DiskName>) -> Self {
        self.announced.name = name;
        self
    }

    /// Makes the volume a clone, if there is an origin.
    ///
    /// # Errors
    ///
    /// [`VolumeError::Unfit`].
    pub fn cloning(mut self, origin: Option<&NewOrigin>, key: Option<&XtsKey>) -> Result<Self, ManagerError> {
        let Superblock { id, size_bytes, sector_size, .. } = self.superblock;
        let record = origin.map(|origin| origin.record(id, Creation { size_bytes, sector_size, device: None }, key));
        self.announced.origin = record.transpose()?.map(Box::new);
        Ok(self)
    }

    /// Checks that all members answer, so that most failures come before any copy is made.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Impossible`] and [`ManagerError::Members`].
    pub fn check_nodes(&self) -> Result<(), ManagerError> {
        self.announced.check()?;
        let (configs, deadline) = (self.maker.configs, Instant::now() + self.maker.time_each);
        let ask = |Member { node, address, .. }: &Member| transport::newest_version(address, node, configs, deadline);
        let failed = each(self.announced.members.iter().collect(), ask).into_iter().filter_map(Result::err);
        let failed: Vec<_> = failed.collect();
        if failed.is_empty() { Ok(()) } else { Err(ManagerError::Members(failed)) }
    }

    /// Makes the copies, and stores the first view.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Impossible`], [`ManagerError::Copy`] and [`ManagerError::FirstView`].
    pub fn create(&self, views: &mut dyn ViewStore) -> Result<View, ManagerError> {
        self.announced.check()?;
        let Some(parent) = self.announced.parent() else {
            return self.create_copies(views);
        };
        let created = origin::hold(views, self.superblock.id, parent).and_then(|()| self.create_copies(views));
        if created.as_ref().is_err_and(|error| !error.may_have_created()) {
            origin::withdraw_hold(views, self.superblock.id, parent);
        }
        created
    }

    fn create_copies(&self, views: &mut dyn ViewStore) -> Result<View, ManagerError> {
        let announced = &self.announced;
        let in_sync = |(member, incarnation)| Member { state: MemberState::InSync(incarnation), ..member };
        let members = announced.members.iter().cloned().zip(self.make_copies(&announced.members)?).map(in_sync);
        let first =
            View { number: announced.number.next(), writer: None, members: members.collect(), ..announced.clone() };
        self.store(&first, &first.members, views)?;
        Ok(first)
    }

    /// Makes the copies that `first` calls added, and stores that view.
    pub(super) fn create_added(&self, first: &View, views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        let added: Vec<Member> =
            first.members.iter().filter(|member| member.state == MemberState::Added).cloned().collect();
        // An earlier try may have made some. A copy that stays makes the next step fail.
        self.abandon(&added);
        self.make_copies(&added)?;
        self.store(first, &added, views)
    }

    /// Has each of these members make its copy. If one fails, deletes the copies.
    fn make_copies(&self, members: &[Member]) -> Result<Vec<Incarnation>, ManagerError> {
        let NewVolume { superblock, signer, announced, maker: Maker { configs, time_each, .. } } = self;
        let make = |(index, Member { node, address, .. }): (usize, &Member)| {
            let (superblock, deadline) = (superblock.render(), Instant::now() + *time_each);
            let made = transport::create(address, node, configs, superblock, announced, signer.as_ref(), deadline);
            made.map(|welcome| welcome.incarnation).map_err(|source| {
                // A node that got the order may have made its copy, whatever became of its answer.
                let is_unasked =
                    matches!(source, OpenError::Unreachable { .. } | OpenError::Unresolved { .. } | OpenError::Tls(_));
                let asked = if is_unasked { index } else { index + 1 };
                ManagerError::Copy { abandoned: self.abandon(&members[..asked]), source: source.into() }
            })
        };
        members.iter().enumerate().map(make).collect()
    }

    /// Stores the first view. If it is certain that the volume does not exist, deletes the copies that were `made`.
    fn store(&self, first: &View, made: &[Member], views: &mut dyn ViewStore) -> Result<(), ManagerError> {
        match views.create(first) {
            Ok(()) => Ok(()),
            // The stored view has the incarnations of these copies, so it is this one.
            Err(ViewStoreError::Unknown { .. }) if views.load().is_ok_and(|stored| stored == *first) => Ok(()),
            Err(source) => {
                // The object of a cluster that has a view may be that of another volume.
                let may_exist = match source {
                    ViewStoreError::Unknown { .. } => true,
                    ViewStoreError::Exists { .. } => !matches!(
                        views.read(),
                        Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. })
                    ),
                    _ => false,
                };
                let abandoned = self.abandon(if may_exist { &[] } else { made });
                Err(ManagerError::FirstView { abandoned, source: source.into() })
            }
        }
    }

    /// Deletes the copies of these members. Returns those that may be left.
    fn abandon(&self, members: &[Member]) -> Abandoned {
        let deleted = self.announced.deleted(ViewNumber::NONE);
        let (configs, deadline) = (self.maker.configs, Instant::now() + self.maker.time_each);
        let is_left = |Member { node, address, .. }: &Member| {
            let done = transport::delete(address, node, configs, &deleted, self.signer.as_ref(), deadline);
            // A copy that has accepted a later view belongs to a volume that exists.
            done.is_err_and(|error| !error.is_absent() && error.superseded().is_none()).then(|| node.clone())
        };
        let nodes = each(members.iter().collect(), is_left).into_iter().flatten().collect();
        Abandoned { volume: deleted.volume, nodes }
    }

    /// Deletes what an interrupted creation has left: the copies, then the object. If the volume is to be created `anew`, copies on
    /// nodes that do not answer are left, as others will have it.
    ///
    /// # Errors
    ///
    /// [`ManagerError::CopiesLeft`] and [`ManagerError::Views`]. The object is still there.
    pub fn withdraw(&self, object: &ClusterVolume, anew: bool) -> Result<(), ManagerError> {
        match self.discard() {
            Err(ManagerError::CopiesLeft { left, .. }) if anew => {
                log::warn!("copies of volume {} are left: {}; making the volume anew", object.name, reasons(&left));
            }
            discarded => discarded?,
        }
        remove_object(object)
    }

    /// Deletes the copies. Those of a volume that was ever served stay: they have accepted later views.
    pub(crate) fn discard(&self) -> Result<(), ManagerError> {
        let deleted = self.announced.deleted(ViewNumber::NONE);
        delete_copies(&deleted, self.maker.configs, self.signer.as_ref(), self.maker.time_each).map(drop)
    }
}

/// Deletes the object of a volume that has no view.
fn remove_object(object: &ClusterVolume) -> Result<(), ManagerError> {
    match object.withdraw() {
        Err(ViewStoreError::NotFound { .. }) => Ok(()),
        withdrawn => Ok(withdrawn?),
    }
}

/// Copies that may be left of a volume that does not exist.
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
        let (volume, nodes) = (self.volume, nodes.join(", "));
        write!(
            f,
            "; an empty copy of volume {volume} may be left on {nodes}: `sealblk replica clean --empty` deletes it there"
        )
    }
}
