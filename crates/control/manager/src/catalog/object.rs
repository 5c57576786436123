//! The catalog of a volume in a Kubernetes cluster: its `Volume` object, which contains the view and the holds, and the
//! Secrets of its key.

use std::error::Error;

use uuid::Uuid;

use super::{Catalog, Destroyed, Key, Life, Need, ObjectKey, Obstacle, Record, SnapshotRecord, ViewCatalog};
use crate::{ManagerError, in_cluster};
use admin::snapshots::SnapshotEdit;
use disk_format::holds::Hold;
use keys::{Cluster, Namespace};
use model::View;
use view_store::kubernetes::{Spec, VolumeName};
use view_store::{ClusterVolume, ViewStoreError};

/// The [`Catalog`] of a `Volume` object.
pub struct ObjectCatalog<'a> {
    object: ClusterVolume,
    views: ViewCatalog<'a>,
    access: ObjectAccess<'a>,
    /// The driver's turn for this volume, which the first change takes unless the caller has it.
    turn: Option<Box<dyn DriverTurn + 'a>>,
}

/// How a process reaches the objects of a cluster.
#[derive(Clone)]
pub struct ObjectAccess<'a> {
    pub cluster: Cluster<'static>,
    /// The CSI driver's controller, if this process is that.
    pub driver: Option<&'a dyn Driver>,
}

/// What the CSI driver's controller can do and a command cannot.
pub trait Driver {
    /// The namespace in which the driver makes objects and Secrets.
    fn namespace(&self) -> &Namespace;

    /// Keeps the driver's other calls away from a volume. Returns `None` if one of them is at work on the volume.
    fn try_turn(&self, volume: &VolumeName) -> Option<Box<dyn DriverTurn + '_>>;

    /// Records that a volume is being destroyed, so that a node which is away now deletes its copy when it returns.
    fn note_destruction(&self, view: &View);

    /// Has the volume's writer make a change, on whichever node that is.
    fn order(
        &self,
        volume: &VolumeName,
        spec: &Spec,
        view: View,
        edit: &SnapshotEdit,
    ) -> Result<(), Box<dyn Error + Send + Sync>>;
}

/// The right of one of the driver's calls to change a volume. It ends when it is dropped.
pub trait DriverTurn {}

/// Stands for a turn that the caller of [`ObjectCatalog::in_callers_turn`] has.
struct CallersTurn;

impl DriverTurn for CallersTurn {}

impl<'a> ObjectCatalog<'a> {
    /// The catalog of the object `name`, whose view `views` reaches. If the key of `views` is unknown, the catalog loads
    /// it from the volume's Secrets when a change needs it.
    pub fn new(name: &VolumeName, views: ViewCatalog<'a>, access: ObjectAccess<'a>) -> ObjectCatalog<'a> {
        ObjectCatalog { object: in_cluster(name, &access.cluster), views, access, turn: None }
    }

    /// The same catalog, for a call of the driver that has the volume's turn.
    pub fn in_callers_turn(self) -> ObjectCatalog<'a> {
        ObjectCatalog { turn: Some(Box::new(CallersTurn)), ..self }
    }

    /// Fails while a process serves the volume, and if the key is another volume's.
    pub(crate) fn check_deletable(&mut self) -> Result<(), ManagerError> {
        self.prepare_change()?;
        self.views.check_deletable()
    }

    /// Makes the volume's life [`Life::Retired`], which also keeps its key from being shredded.
    pub(crate) fn retire(&mut self) -> Result<(), ManagerError> {
        Ok(self.object.keep_for_snapshots()?)
    }

    /// Deletes the copies, the Secrets and the object.
    fn tear_down(&mut self) -> Result<Destroyed, ManagerError> {
        self.prepare_change()?;
        let view = self.stored_view()?;
        let id = view.volume;
        if let Some(driver) = self.access.driver {
            driver.note_destruction(&view);
        }
        let destroyed = self.views.destroy()?;
        // The key goes before the object, because nothing leads to the key once the object is gone.
        self.key_places(&self.object.spec()?, id).remove()?;
        self.object.delete(id)?;
        Ok(destroyed)
    }

    /// Takes the driver's turn and loads the key, unless that is done.
    fn prepare_change(&mut self) -> Result<(), ManagerError> {
        self.take_turn()?;
        if !matches!(self.views.key(), Key::Unknown) {
            return Ok(());
        }
        let spec = self.object.spec()?;
        let id = self.stored_view()?.volume;
        match self.key_places(&spec, id).find()? {
            Some(key) => self.views.set_key(Key::Owned(key)),
            // The driver has no other way to the key, so it is lost. A user may still have it in a file.
            None if self.access.driver.is_some() || !spec.encrypted => self.views.set_key(Key::Absent),
            None => {}
        }
        Ok(())
    }

    fn take_turn(&mut self) -> Result<(), ManagerError> {
        if let Some(driver) = self.access.driver
            && self.turn.is_none()
        {
            self.turn = Some(driver.try_turn(&self.object.name).ok_or(Obstacle::Busy)?);
        }
        Ok(())
    }

    /// Reads the view of a volume that a step is about to change.
    fn stored_view(&mut self) -> Result<View, ManagerError> {
        match self.views.read()? {
            Some(view) => Ok(view.clone()),
            // Another process has destroyed the volume since its record was read.
            None => Err(Obstacle::Busy.into()),
        }
    }

    fn key_places<'b>(&'b self, spec: &'b Spec, id: Uuid) -> ObjectKey<'b> {
        let driver_namespace = self.access.driver.map(Driver::namespace);
        ObjectKey { name: &self.object.name, spec, id, cluster: &self.access.cluster, driver_namespace }
    }
}

impl Catalog for ObjectCatalog<'_> {
    fn label(&self) -> String {
        self.views.label()
    }

    fn record(&mut self) -> Result<Option<Record>, ManagerError> {
        let Some(found) = self.object.find()? else { return Ok(None) };
        let Some(view) = self.views.read()? else { return Ok(None) };
        let mut record = Record::of_view(view);
        record.snapshots = view.snapshots.iter().map(SnapshotRecord::in_cluster).collect();
        if record.life == Life::Live && found.spec.kept_for_snapshots {
            record.life = Life::Retired;
        }
        Ok(Some(record))
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ManagerError> {
        self.views.holds()
    }

    fn need(&self, hold: &Hold) -> Need {
        self.views.need(hold)
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ManagerError> {
        self.views.add_hold(hold)
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        self.views.remove_hold(clone)
    }

    fn delete_snapshot(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError> {
        let Some(driver) = self.access.driver else {
            self.prepare_change()?;
            return self.views.delete_snapshot(edit);
        };
        self.take_turn()?;
        let spec = self.object.spec()?;
        let view = self.stored_view()?.sized(spec.size.0);
        driver.order(&self.object.name, &spec, view, edit).map_err(ManagerError::Order)
    }

    fn mark_deleted(&mut self) -> Result<(), ManagerError> {
        self.prepare_change()?;
        self.views.mark_deleted()?;
        // No further hold can count now. If one does, the volume's key has to stay, too.
        let retired = match self.views.holds() {
            Ok(holds) if holds.is_empty() => Ok(()),
            Ok(_) => self.retire(),
            Err(error) => Err(error),
        };
        match retired {
            // Another process has destroyed the volume meanwhile.
            Err(ManagerError::Views(ViewStoreError::NotFound { .. })) => Ok(()),
            retired => retired,
        }
    }

    fn destroy(&mut self) -> Result<Destroyed, ManagerError> {
        match self.tear_down() {
            // Another process was faster.
            Err(_) if matches!(self.object.find(), Ok(None)) => Ok(Destroyed::default()),
            destroyed => destroyed,
        }
    }

    fn parent(&mut self) -> Result<Option<Box<dyn Catalog + '_>>, ManagerError> {
        let Some(parent) = self.views.parent_views()? else { return Ok(None) };
        let Some(name) = parent.object_name() else { return Ok(None) };
        Ok(Some(Box::new(ObjectCatalog::new(&name, parent, self.access.clone()))))
    }
}
