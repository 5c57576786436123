//! Views in a Kubernetes cluster, each in the status of a custom resource `Volume`.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | [`ClusterVolume`]: creates, reads, changes and deletes the object |
//! | `views` | [`KubernetesViews`]: changes the view by compare-and-swap |
//! | `snapshots` | what snapshots need of the object |
//! | `holds` | the holds of clones on their parent |
//! | `events` | the events that `kubectl describe` shows |
//! | `object` | the requests to the API server |
//! | `status`, `origin` | the object's status: the view with a clone's origin, and a summary for people |
//! | `observed` | what the nodes have answered, for that summary |
//! | `verdict`, `backup_note` | the conditions that say what is proven of the volume, and its last backup |
//! | `marks` | the annotations that say what is to become of the volume's key |
//! | `name` | the name of a `Volume` |
//!
//! Nodes may change the status, and so the view, but not the spec. A member can read and write all of an unencrypted
//! volume. So the view of such a volume is accepted only if the spec names each of its members, too.

mod backup_note;
mod events;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../../fuzz/harness/volume_object.rs"]
pub mod fuzz;
mod holds;
mod marks;
mod name;
mod object;
mod observed;
mod origin;
mod snapshots;
mod status;
mod verdict;
mod views;

use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use uuid::Uuid;

pub use crate::spec::{BelowMinimum, Holder, KeyPlace, Limits, ReplicasLabel, Size, Source, Spec, VolumeKind};
pub use backup_note::BackupNote;
pub use marks::{Mark, Marks};
pub use name::{VolumeName, VolumeNameError};
pub use object::{AccessError, ORDER_ADDRESS, list, list_parents};
use object::{Conversation, FINALIZER, VolumeObject};
pub use observed::{Observed, Viewless, WatchedVolume};
pub use status::SnapshotRefusal;
use status::Status;
pub use verdict::Verdict;
pub use views::KubernetesViews;

use crate::{RecordDamage, ViewStore, ViewStoreError, block_on, check_usable};
use block_io::statistics::PvcRef;
use kubernetes::name::system_namespace;
use kubernetes::{Access, RequestError};
use model::{DriveClass, Member, NewMember, NodeName, View};

/// A `Volume` object, and how to reach it.
#[derive(Clone, Debug)]
pub struct ClusterVolume {
    pub name: VolumeName,
    pub access: Access,
    /// How long to repeat reads while the API server is down or busy.
    pub timeout: Duration,
}

/// A `Volume` object as it was found.
#[derive(Clone, Debug)]
pub struct Found {
    /// The object's UID. A later object of the same name gets another UID.
    pub uid: Uuid,
    pub spec: Spec,
    /// `None` until the copies are made.
    pub view: Option<View>,
    pub snapshot_refusal: Option<SnapshotRefusal>,
    pub marks: Marks,
}

/// The fields of a spec that a VolumeAttributesClass sets. Those that are `None` stay as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attributes {
    pub limits: Limits,
    pub copies: Option<usize>,
    pub drive_class: Option<DriveClass>,
}

/// The outcome of a request. The outer error says that no runtime could be started, so nothing was sent.
type Outcome<T> = io::Result<Result<T, AccessError>>;

/// Reading, which nodes may do, too.
impl ClusterVolume {
    /// The address at which the driver of a node takes orders, if it has published one.
    pub fn order_address(&self, node: &NodeName) -> Result<Option<String>, ViewStoreError> {
        self.ask(async |conversation| conversation.order_address(node).await)
    }

    /// Whether the CSI driver looks after this object, whose volume has this id.
    pub fn is_of_driver(&self, volume: Uuid) -> Result<bool, ViewStoreError> {
        Ok(self.name.is_of_driver(&self.get()?.uid, volume))
    }

    /// The store of the view of `volume`, which is in this object.
    pub fn views(&self, volume: Uuid) -> Box<dyn ViewStore> {
        Box::new(KubernetesViews::new(self.clone(), volume))
    }

    /// Reads the object, also that of a deleted volume. `None` if there is no object.
    pub fn find(&self) -> Result<Option<Found>, ViewStoreError> {
        let object = match self.get() {
            Err(ViewStoreError::NotFound { .. }) => return Ok(None),
            object => object?,
        };
        let Ok(uid) = object.uid.parse() else {
            return Err(self.damaged(RecordDamage::Field { what: "its UID is no UUID".to_owned() }));
        };
        let (spec, view) = self.parts(&object)?;
        let snapshot_refusal = object.status().ok().and_then(|status| status.snapshot_refusal);
        Ok(Some(Found { uid, spec, view, snapshot_refusal, marks: Marks::among(&object.annotations) }))
    }

    /// Takes this name for the name of a PVC, and finds the driver's volume to which that PVC is bound.
    pub fn of_pvc(&self) -> Result<Option<ClusterVolume>, ViewStoreError> {
        let Some(name) = self.ask(async |conversation| conversation.volume_of_pvc().await)? else { return Ok(None) };
        if let Some(handle) = self.ask(async |conversation| Ok(conversation.handle_for_pvc(&name).await))? {
            return Ok(Some(ClusterVolume { name: handle, ..self.clone() }));
        }
        let pvc = PvcRef { namespace: self.name.namespace().to_owned(), name: self.name.name().to_owned() };
        // Earlier versions have made their volumes in the PVC's namespace.
        let (namespace_of_pvc, _) = self.name.parts();
        for namespace in [system_namespace(), namespace_of_pvc] {
            let volume = ClusterVolume { name: (namespace, name.clone()).into(), ..self.clone() };
            // A PVC may name any volume, also one that is not for it.
            if let Some(found) = volume.find()?
                && found.spec.pvc_of(&volume.name).as_ref() == Some(&pvc)
            {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }

    /// Reads the spec, and the view if there is one. Fails for a deleted volume.
    pub fn read(&self) -> Result<(Spec, Option<View>), ViewStoreError> {
        let (spec, view) = self.parts(&self.get()?)?;
        if let Some(view) = &view {
            check_usable(view)?;
        }
        Ok((spec, view))
    }

    /// Reads the spec, also of a deleted volume.
    pub fn spec(&self) -> Result<Spec, ViewStoreError> {
        let (spec, _) = self.parts(&self.get()?)?;
        Ok(spec)
    }

    /// Reads the id of the volume, also of a deleted one. `None` if its copies have not been made.
    pub fn volume_id(&self) -> Result<Option<Uuid>, ViewStoreError> {
        let (_, view) = self.parts(&self.get()?)?;
        Ok(view.map(|view| view.volume))
    }

    fn get(&self) -> Result<VolumeObject, ViewStoreError> {
        self.ask(async |conversation| conversation.get_within(self.timeout).await)
    }

    /// Parses the spec and the view of an object. Fails if the view has a member that the spec does not allow.
    fn parts(&self, object: &VolumeObject) -> Result<(Spec, Option<View>), ViewStoreError> {
        let field = |what| self.damaged(RecordDamage::Field { what });
        let spec = object.spec().map_err(field)?;
        let view = self.view_of(&object.status().map_err(field)?)?;
        for member in view.iter().flat_map(View::present) {
            if !spec.may_be_member(&member.node) {
                return Err(ViewStoreError::NotInSpec { place: self.place(), node: member.node.clone() });
            }
        }
        Ok((spec, view))
    }

    fn view_of(&self, status: &Status) -> Result<Option<View>, ViewStoreError> {
        status.checked_view().map_err(|reason| self.damaged(reason))
    }
}

/// Creating and deleting the object, which needs an administrator's rights.
impl ClusterVolume {
    /// Creates the object without a view. Fails with [`ViewStoreError::Exists`] if there is an object of this name.
    pub fn create(&self, spec: &Spec) -> Result<(), ViewStoreError> {
        let created = match self.send(async |conversation| conversation.create(spec).await) {
            Ok(Err(AccessError::Request { source: RequestError::Exists { .. }, .. })) => {
                return Err(ViewStoreError::Exists { place: self.place() });
            }
            outcome => self.changed(outcome)?,
        };
        if created.spec().as_ref() != Ok(spec) {
            return Err(self.incomplete());
        }
        Ok(())
    }

    /// Adds the finalizer that keeps the object from being deleted before its copies.
    pub fn protect(&self) -> Result<(), ViewStoreError> {
        self.change_finalizers(|_, finalizers| {
            if !finalizers.contains(&FINALIZER) {
                finalizers.push(FINALIZER);
            }
        })
    }

    /// Deletes the object of a volume whose copies have not been made.
    pub fn withdraw(&self) -> Result<(), ViewStoreError> {
        let object = self.get()?;
        let (spec, None) = self.parts(&object)? else { return Err(ViewStoreError::Exists { place: self.place() }) };
        // The id of a volume that the driver makes is the object's UID.
        if let Ok(id) = object.uid.parse() {
            self.let_parent_go(&spec, id)?;
        }
        // Another process may store a first view meanwhile.
        self.remove(&object, |now| matches!(self.parts(now), Ok((_, None))))
    }

    /// Deletes the object of a deleted volume, whose copies are gone.
    pub fn delete(&self, volume: Uuid) -> Result<(), ViewStoreError> {
        let object = self.get()?;
        let (spec, view) = self.parts(&object)?;
        match view {
            Some(view) if view.volume == volume && view.is_deleted() => {}
            _ => return Err(ViewStoreError::Exists { place: self.place() }),
        }
        self.let_parent_go(&spec, volume)?;
        self.remove(&object, |_| true)
    }

    /// Deletes the object, and then removes its finalizer if the object still `may_go`.
    ///
    /// In the other order, a crash in between would leave an object that looks whole.
    fn remove(&self, object: &VolumeObject, may_go: impl Fn(&VolumeObject) -> bool) -> Result<(), ViewStoreError> {
        self.changed(self.send(async |conversation| conversation.delete(object).await))?;
        let released = self.change_finalizers(|now, finalizers| {
            if may_go(now) {
                finalizers.retain(|name| *name != FINALIZER);
            }
        });
        match released {
            // The object had no finalizer, and is gone already.
            Err(ViewStoreError::NotFound { .. }) => Ok(()),
            released => released,
        }
    }

    /// Lets `edit` change the object's finalizers, and stores them if they have changed.
    fn change_finalizers(&self, edit: impl Fn(&VolumeObject, &mut Vec<&str>)) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let object = self.get()?;
            let mut finalizers: Vec<&str> = object.finalizers.iter().map(String::as_str).collect();
            edit(&object, &mut finalizers);
            if finalizers == object.finalizers {
                return Ok(());
            }
            match self.send(async |conversation| conversation.replace_finalizers(&object, &finalizers).await) {
                Ok(Err(error)) if error.is_conflict() => {}
                outcome => return self.changed(outcome).map(drop),
            }
        }
        Err(self.busy())
    }
}

/// Changing the spec, which needs an administrator's rights.
impl ClusterVolume {
    /// Raises the size in the spec. The volume grows when it is served next.
    pub fn enlarge(&self, size_bytes: u64) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| {
            if spec.size.0 >= size_bytes {
                return Ok(None);
            }
            Ok(Some(json!({"size": Size(size_bytes)})))
        })
    }

    /// Names another PVC as the last one of a retained volume. No Secret of that PVC is known.
    pub fn replace_holder(&self, holder: &Holder) -> Result<(), ViewStoreError> {
        let Holder { namespace, name, secret_name, .. } = holder;
        let claim =
            json!({"namespace": namespace, "name": name, "secretName": secret_name, "uid": null, "namespaceUid": null});
        self.change_spec(|spec, _| Ok((spec.pvc.as_ref() != Some(holder)).then(|| json!({ "claim": claim }))))
    }

    /// Stores attributes in the spec.
    pub fn modify(&self, attributes: &Attributes) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| {
            let copies = attributes.copies.or(spec.copies);
            let class = attributes.drive_class.as_ref().or(spec.drive_class.as_ref());
            if spec.limits == attributes.limits && spec.copies == copies && spec.drive_class.as_ref() == class {
                return Ok(None);
            }
            Ok(Some(json!({"limits": attributes.limits.as_patch(), "copies": copies, "driveClass": class})))
        })
    }

    /// Stores the number of copies and the class of drives that upkeep is to keep. What is `None` stays as it is.
    pub fn ask_for(&self, copies: Option<usize>, class: Option<DriveClass>) -> Result<(), ViewStoreError> {
        self.modify(&Attributes { limits: self.spec()?.limits, copies, drive_class: class })
    }

    /// Notes the label of the PVC, unless it is noted. `copies` returns the field of that name for the spec that it gets.
    pub fn note_replicas_label(
        &self,
        label: &ReplicasLabel,
        copies: impl Fn(&Spec) -> Option<usize>,
    ) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| {
            if spec.replicas_label.as_ref() == Some(label) {
                return Ok(None);
            }
            Ok(Some(json!({"replicasLabel": label, "copies": copies(spec)})))
        })
    }

    /// Copies the failure mode of the view to the spec.
    pub fn adopt_failure_mode(&self) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, view| {
            let view = view.ok_or_else(|| ViewStoreError::NotFound { place: self.place() })?;
            if spec.failure_mode == view.failure_mode {
                return Ok(None);
            }
            Ok(Some(json!({"failureMode": view.failure_mode})))
        })
    }

    /// Copies the members of the view to the spec.
    pub fn adopt_members(&self) -> Result<(), ViewStoreError> {
        self.change_members(|_, view| view.present().map(Member::as_new).collect())
    }

    /// Adds a node to the members in the spec, if the node could not become a member otherwise.
    pub fn declare_member(&self, new: &NewMember) -> Result<(), ViewStoreError> {
        self.change_members(|spec, _| {
            let mut members = spec.members.clone();
            if !spec.may_be_member(&new.node) {
                members.push(new.clone());
            }
            members
        })
    }

    fn change_members(&self, wanted: impl Fn(&Spec, &View) -> Vec<NewMember>) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, view| {
            let view = view.ok_or_else(|| ViewStoreError::NotFound { place: self.place() })?;
            let members = wanted(spec, view);
            if spec.members == members {
                return Ok(None);
            }
            Ok(Some(json!({"members": members})))
        })
    }

    /// Changes the spec by the JSON merge patch that `wanted` returns. `None` means that the spec is as it should be.
    fn change_spec(
        &self,
        wanted: impl Fn(&Spec, Option<&View>) -> Result<Option<Value>, ViewStoreError>,
    ) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let object = self.get()?;
            let (spec, view) = self.parts(&object)?;
            let Some(patch) = wanted(&spec, view.as_ref())? else { return Ok(()) };
            let changed = match self.send(async |conversation| conversation.change_spec(&object, &patch).await) {
                Ok(Err(error)) if error.is_conflict() => continue,
                outcome => self.changed(outcome)?,
            };
            let (spec, view) = self.parts(&changed)?;
            if wanted(&spec, view.as_ref())?.is_some() {
                return Err(self.incomplete());
            }
            return Ok(());
        }
        Err(self.busy())
    }
}

/// Requests and their errors.
impl ClusterVolume {
    /// Connects to the API server, and sends requests on this thread.
    fn send<T>(&self, requests: impl AsyncFnOnce(Conversation<'_>) -> Result<T, AccessError>) -> Outcome<T> {
        block_on(async {
            let conversation = Conversation::open(&self.access, &self.name).await?;
            requests(conversation).await
        })
    }

    /// Sends requests that change nothing.
    fn ask<T>(
        &self,
        requests: impl AsyncFnOnce(Conversation<'_>) -> Result<T, AccessError>,
    ) -> Result<T, ViewStoreError> {
        self.unchanged(self.send(requests))
    }

    /// Converts the outcome of a request that was to change the object.
    fn changed<T>(&self, outcome: Outcome<T>) -> Result<T, ViewStoreError> {
        match outcome {
            Ok(Err(error)) if error.may_have_changed() => {
                Err(ViewStoreError::Unknown { place: self.place(), source: error.into() })
            }
            outcome => self.unchanged(outcome),
        }
    }

    /// Converts the outcome of a request that has changed nothing if it has failed.
    fn unchanged<T>(&self, outcome: Outcome<T>) -> Result<T, ViewStoreError> {
        match outcome {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(self.unavailable(error)),
            Err(error) => Err(ViewStoreError::Unavailable { place: self.place(), source: error.into() }),
        }
    }

    /// The object as errors name it.
    fn place(&self) -> String {
        format!("volume {} of the cluster", self.name)
    }

    fn unavailable(&self, error: AccessError) -> ViewStoreError {
        match error.request() {
            Some(RequestError::NotFound { .. }) => ViewStoreError::NotFound { place: self.place() },
            _ => ViewStoreError::Unavailable { place: self.place(), source: error.into() },
        }
    }

    /// The error after [`TRIES_MAX`] conflicts.
    fn busy(&self) -> ViewStoreError {
        let busy = io::Error::other("other processes keep changing it");
        ViewStoreError::Unavailable { place: self.place(), source: busy.into() }
    }

    /// The error for a change that was stored only in part: the API server drops the fields that its definition of a
    /// `Volume` lacks.
    fn incomplete(&self) -> ViewStoreError {
        let what = "the API server drops some fields: apply the manifests of this version of sealblk";
        ViewStoreError::Unknown { place: self.place(), source: io::Error::other(what).into() }
    }

    fn damaged(&self, reason: RecordDamage) -> ViewStoreError {
        ViewStoreError::of_record(self.place(), reason)
    }
}

/// How often a change is tried while other processes change the object at the same time.
const TRIES_MAX: u32 = 5;
