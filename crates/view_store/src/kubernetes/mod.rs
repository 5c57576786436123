//! Views in a Kubernetes cluster, each in the status of a custom resource `Volume`.
//!
//! | module | contents |
//! | --- | --- |
//! | `name` | the name of a `Volume` |
//! | `status` | its status: the view, and a summary for people |
//! | `object` | gets and changes the object |
//! | `snapshots` | what snapshots need of the object |
//! | `origin`, `holds` | the origin of a clone, and the holds of clones on their parent |
//! | `events` | the events that `kubectl describe` shows |
//!
//! A change is a compare-and-swap by resource version: read the object, compare its view with the one that is to be
//! replaced, and patch the status on condition that the object has not changed since. If it has, but its view is the
//! same (a new label, say), the change is tried again.
//!
//! The server may fail, or run out of time, after etcd has stored a change. So a change that the server has not clearly
//! refused has an unknown result. If it is carried out late, it does no harm, because its condition is still checked.
//!
//! An object that was deleted and created again, or restored from a backup, may be older than the views that the copies
//! know. So this process remembers the object's UID and the highest view number, and refuses to go back.
//!
//! Nodes may change the status, and so the view, but not the spec. A member can read and write all of a volume without
//! encryption. So the view of such a volume is accepted only if the spec names each of its members, too.

mod events;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/volume_object.rs"]
pub mod fuzz;
mod holds;
mod name;
mod object;
mod origin;
mod snapshots;
mod status;

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use uuid::Uuid;

pub use crate::spec::{BelowMinimum, Holder, KeyPlace, Limits, Size, Source, Spec};
use events::Events;
pub use holds::HELD_LABEL;
pub use name::{VolumeName, VolumeNameError};
pub use object::{AccessError, list, list_labelled};
use object::{Conversation, FINALIZER, VolumeObject};
pub use status::SnapshotRefusal;
use status::Status;

use super::{
    MemberCheck, RecordDamage, Swap, ViewStore, ViewStoreError, block_on, check_next, check_storable, check_usable,
};
use block_io::statistics::PvcRef;
use disk_format::holds::Hold;
use kubernetes::name::system_namespace;
use kubernetes::{Access, RequestError};
use model::{Member, NewMember, View, ViewNumber};
use process::backoff::Backoff;

/// A `Volume` object, and how to reach it.
#[derive(Clone, Debug)]
pub struct ClusterVolume {
    pub name: VolumeName,
    pub access: Access,
    /// How long to repeat reads while the API server is down or busy.
    pub timeout: Duration,
}

/// The view of one volume in a cluster.
#[derive(Debug)]
pub struct KubernetesViews {
    at: ClusterVolume,
    volume: Uuid,
    /// The UID of the object, and the highest view number that was read there.
    seen: Option<(String, ViewNumber)>,
    backoff: Backoff,
    events: Events,
}

/// A `Volume` object as it was found.
#[derive(Clone, Debug)]
pub struct Found {
    /// No other object has it, also no later one of the same name.
    pub uid: Uuid,
    pub spec: Spec,
    /// None until the copies are made.
    pub view: Option<View>,
    pub snapshot_refusal: Option<SnapshotRefusal>,
}

impl ClusterVolume {
    /// The store of the view of `volume`, which is in this object.
    pub fn views(&self, volume: Uuid) -> Box<dyn ViewStore> {
        Box::new(KubernetesViews::new(self.clone(), volume))
    }

    /// Reads the object if there is one, also that of a deleted volume.
    pub fn find(&self) -> Result<Option<Found>, ViewStoreError> {
        let object = match self.get() {
            Err(ViewStoreError::NotFound { .. }) => return Ok(None),
            object => object?,
        };
        let uid = object.uid.parse();
        let uid = uid.map_err(|_| self.damaged(RecordDamage::Field { what: "its UID is no UUID".to_owned() }))?;
        let (spec, view) = self.parts(&object)?;
        let snapshot_refusal = object.status().ok().and_then(|status| status.snapshot_refusal);
        Ok(Some(Found { uid, spec, view, snapshot_refusal }))
    }

    /// The volume of the PVC that has this name, if there is one and it is bound to a volume of the driver.
    pub fn of_pvc(&self) -> Result<Option<ClusterVolume>, ViewStoreError> {
        let read = block_on(async { Conversation::open(&self.access, &self.name).await?.volume_of_pvc().await });
        let Some(name) = self.unchanged(read)? else { return Ok(None) };
        let pvc = PvcRef { namespace: self.name.namespace().to_owned(), name: self.name.name().to_owned() };
        // Earlier versions have made their volumes beside the PVC.
        for namespace in [system_namespace(), self.name.parts().0] {
            let volume = ClusterVolume { name: (namespace, name.clone()).into(), ..self.clone() };
            // A PVC may name any volume, also one that is not for it.
            if volume.find()?.is_some_and(|found| found.spec.pvc_of(&volume.name).as_ref() == Some(&pvc)) {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }

    /// Deletes the object if its copies have not been made. This needs an administrator's rights.
    pub fn withdraw(&self) -> Result<(), ViewStoreError> {
        let object = self.get()?;
        let (spec, None) = self.parts(&object)? else { return Err(ViewStoreError::Exists { place: self.place() }) };
        // The driver's volumes have the UID as their id.
        object.uid.parse().iter().try_for_each(|id| self.let_parent_go(&spec, *id))?;
        let deleted = block_on(async { Conversation::open(&self.access, &self.name).await?.delete(&object).await });
        self.changed(deleted)?;
        self.release(|object| matches!(self.parts(object), Ok((_, None))))
    }

    /// Makes the size in the spec larger. The volume grows when it is served next. This needs an administrator's rights.
    pub fn enlarge(&self, size_bytes: u64) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| Ok((spec.size.0 < size_bytes).then(|| json!({"size": Size(size_bytes)}))))
    }

    /// Replaces the limits in the spec. This needs an administrator's rights.
    pub fn limit(&self, limits: Limits) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| Ok((spec.limits != limits).then(|| json!({"limits": limits.as_patch()}))))
    }

    /// Reads the spec, and the view if there is one.
    pub fn read(&self) -> Result<(Spec, Option<View>), ViewStoreError> {
        let (spec, view) = self.parts(&self.get()?)?;
        view.as_ref().map(check_usable).transpose()?;
        Ok((spec, view))
    }

    /// Reads the spec, also of a deleted volume.
    pub fn spec(&self) -> Result<Spec, ViewStoreError> {
        Ok(self.parts(&self.get()?)?.0)
    }

    /// The id of the volume, also of a deleted one. `None` if its copies have not been made.
    pub fn volume_id(&self) -> Result<Option<Uuid>, ViewStoreError> {
        Ok(self.parts(&self.get()?)?.1.map(|view| view.volume))
    }

    /// Keeps the object from being deleted before its copies. This needs an administrator's rights.
    ///
    /// # Errors
    ///
    /// As those of [`ViewStore::read`], and [`ViewStoreError::Unknown`].
    pub fn protect(&self) -> Result<(), ViewStoreError> {
        self.change(|object| {
            let present: Vec<&str> = object.finalizers.iter().map(String::as_str).collect();
            (!present.contains(&FINALIZER)).then(|| [&present[..], &[FINALIZER]].concat())
        })?;
        Ok(())
    }

    /// Deletes the object of a deleted volume, whose copies are gone. This needs an administrator's rights.
    pub fn delete(&self, volume: Uuid) -> Result<(), ViewStoreError> {
        let object = self.get()?;
        let (spec, view) = self.parts(&object)?;
        if !view.is_some_and(|view| view.volume == volume && view.is_deleted()) {
            return Err(ViewStoreError::Exists { place: self.place() });
        }
        self.let_parent_go(&spec, volume)?;
        // First the deletion: without the finalizer, a crash in between would leave an object that looks whole.
        let deleted = block_on(async { Conversation::open(&self.access, &self.name).await?.delete(&object).await });
        self.changed(deleted)?;
        self.release(|_| true)
    }

    /// Removes the finalizer from an object that is being deleted, if it still `may` go.
    fn release(&self, may: impl Fn(&VolumeObject) -> bool) -> Result<(), ViewStoreError> {
        let released = self.change(|object| {
            let others = object.finalizers.iter().map(String::as_str).filter(|name| *name != FINALIZER);
            let is_held = object.finalizers.iter().any(|name| name == FINALIZER);
            (is_held && may(object)).then(|| others.collect())
        });
        match released {
            // It had no finalizer.
            Err(ViewStoreError::NotFound { .. }) => Ok(()),
            released => released,
        }
    }

    /// Replaces the finalizers by those that `wanted` returns, unless there is nothing to change.
    fn change(&self, wanted: impl Fn(&VolumeObject) -> Option<Vec<&str>>) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let object = self.get()?;
            let Some(finalizers) = wanted(&object) else { return Ok(()) };
            let changed = block_on(async {
                Conversation::open(&self.access, &self.name).await?.replace_finalizers(&object, &finalizers).await
            });
            match changed {
                Ok(Err(error)) if matches!(error.request(), Some(RequestError::Conflict { .. })) => {}
                changed => return self.changed(changed).map(|_| ()),
            }
        }
        Err(self.busy())
    }

    fn get(&self) -> Result<VolumeObject, ViewStoreError> {
        self.run(async {
            let conversation = Conversation::open(&self.access, &self.name).await?;
            conversation.get_within(self.timeout).await
        })
    }

    /// Creates the object without a view.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::Exists`] if there is an object of that name.
    pub fn create(&self, spec: &Spec) -> Result<(), ViewStoreError> {
        let made = block_on(async { Conversation::open(&self.access, &self.name).await?.create(spec).await });
        match made {
            Ok(Err(error)) if matches!(error.request(), Some(RequestError::Exists { .. })) => {
                Err(ViewStoreError::Exists { place: self.place() })
            }
            made => {
                let is_whole = self.changed(made)?.spec().is_ok_and(|made| made == *spec);
                if is_whole { Ok(()) } else { Err(self.incomplete()) }
            }
        }
    }

    /// Copies the members of the view to the spec. This needs an administrator's rights, as nodes may not change a
    /// spec.
    ///
    /// # Errors
    ///
    /// As those of [`ViewStore::load`], and [`ViewStoreError::Unknown`].
    pub fn adopt_members(&self) -> Result<(), ViewStoreError> {
        self.change_members(|_, view| view.present().map(Member::as_new).collect())
    }

    /// Copies the failure mode of the view to the spec.
    pub fn adopt_failure_mode(&self) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, view| {
            let mode = view.ok_or_else(|| ViewStoreError::NotFound { place: self.place() })?.failure_mode;
            Ok((spec.failure_mode != mode).then(|| json!({"failureMode": mode})))
        })
    }

    /// Adds a node to the members of the spec, if it needs that to become a member.
    pub fn declare_member(&self, new: &NewMember) -> Result<(), ViewStoreError> {
        self.change_members(|spec, _| {
            let declared = (!spec.may_be_member(&new.node)).then(|| new.clone());
            spec.members.iter().cloned().chain(declared).collect()
        })
    }

    fn change_members(&self, wanted: impl Fn(&Spec, &View) -> Vec<NewMember>) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, view| {
            let view = view.ok_or_else(|| ViewStoreError::NotFound { place: self.place() })?;
            let members = wanted(spec, view);
            Ok((spec.members != members).then(|| json!({"members": members})))
        })
    }

    /// Changes the spec by the JSON merge patch that `wanted` returns, unless there is nothing to change.
    fn change_spec(
        &self,
        wanted: impl Fn(&Spec, Option<&View>) -> Result<Option<Value>, ViewStoreError>,
    ) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let object = self.get()?;
            let (spec, view) = self.parts(&object)?;
            let Some(change) = wanted(&spec, view.as_ref())? else { return Ok(()) };
            let changed = block_on(async {
                Conversation::open(&self.access, &self.name).await?.change_spec(&object, &change).await
            });
            match changed {
                Ok(Err(error)) if matches!(error.request(), Some(RequestError::Conflict { .. })) => {}
                changed => {
                    let (spec, view) = self.parts(&self.changed(changed)?)?;
                    let is_whole = wanted(&spec, view.as_ref())?.is_none();
                    return if is_whole { Ok(()) } else { Err(self.incomplete()) };
                }
            }
        }
        Err(self.busy())
    }

    /// The spec and the view of an object. Fails if the view has a member that the spec does not allow.
    fn parts(&self, object: &VolumeObject) -> Result<(Spec, Option<View>), ViewStoreError> {
        let field = |what| self.damaged(RecordDamage::Field { what });
        let spec = object.spec().map_err(field)?;
        let view = self.view_of(&object.status().map_err(field)?)?;
        let stranger = view.iter().flat_map(View::present).find(|member| !spec.may_be_member(&member.node));
        if let Some(Member { node, .. }) = stranger {
            return Err(ViewStoreError::NotInSpec { place: self.place(), node: node.clone() });
        }
        Ok((spec, view))
    }

    /// The result of a change.
    fn changed<T>(&self, result: std::io::Result<Result<T, AccessError>>) -> Result<T, ViewStoreError> {
        match result {
            Ok(Err(error)) if error.may_have_changed() => {
                Err(ViewStoreError::Unknown { place: self.place(), source: error.into() })
            }
            result => self.unchanged(result),
        }
    }

    /// Runs requests that change nothing.
    fn run<T>(&self, conversation: impl Future<Output = Result<T, AccessError>>) -> Result<T, ViewStoreError> {
        self.unchanged(block_on(conversation))
    }

    fn unchanged<T>(&self, result: std::io::Result<Result<T, AccessError>>) -> Result<T, ViewStoreError> {
        match result {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(self.unavailable(error)),
            Err(error) => Err(ViewStoreError::Unavailable { place: self.place(), source: error.into() }),
        }
    }

    fn view_of(&self, status: &Status) -> Result<Option<View>, ViewStoreError> {
        status.checked_view().map_err(|reason| self.damaged(reason))
    }

    fn place(&self) -> String {
        format!("volume {} of the cluster", self.name)
    }

    fn unavailable(&self, error: AccessError) -> ViewStoreError {
        match error.request() {
            Some(RequestError::NotFound { .. }) => ViewStoreError::NotFound { place: self.place() },
            _ => ViewStoreError::Unavailable { place: self.place(), source: error.into() },
        }
    }

    fn busy(&self) -> ViewStoreError {
        let busy = std::io::Error::other("other processes keep changing it");
        ViewStoreError::Unavailable { place: self.place(), source: busy.into() }
    }

    /// The error for a change of which a part is missing: the API server drops fields that its definition of a `Volume` does
    /// not have.
    fn incomplete(&self) -> ViewStoreError {
        let what = "the API server drops some fields: apply the manifests of this version of sealblk";
        ViewStoreError::Unknown { place: self.place(), source: std::io::Error::other(what).into() }
    }

    fn damaged(&self, reason: RecordDamage) -> ViewStoreError {
        ViewStoreError::of_record(self.place(), reason)
    }
}

impl KubernetesViews {
    /// The view of `volume`, stored in the object `at`.
    pub fn new(at: ClusterVolume, volume: Uuid) -> KubernetesViews {
        KubernetesViews {
            at,
            volume,
            seen: None,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            events: Events::default(),
        }
    }

    /// Replaces the view of this number, or stores the first one.
    fn put(&mut self, current: Option<ViewNumber>, next: &View) -> Result<Swap, ViewStoreError> {
        // A view that is restored from copies may have a name.
        let next = &View { name: None, ..next.clone() };
        self.backoff.wait();
        let at = self.at.clone();
        let result = block_on(async {
            let conversation = Conversation::open(&at.access, &at.name).await.map_err(|error| self.failed(error))?;
            for _ in 0..TRIES_MAX {
                let object = conversation.get().await.map_err(|error| self.failed(error))?;
                let (status, stored) = self.examine(&object)?;
                match &stored {
                    Some(actual) if current.is_none_or(|current| actual.number != current) => {
                        // A view that this writer has stored itself needs no check.
                        if actual != next {
                            at.parts(&object)?;
                        }
                        return Ok(Swap::Conflict(actual.clone()));
                    }
                    None if current.is_some() => return Err(ViewStoreError::NotFound { place: at.place() }),
                    _ => {}
                }
                let status = status.next(next, object.generation, Timestamp::now());
                if next.has_layers() && stored.as_ref().is_none_or(|stored| !stored.has_layers()) {
                    match snapshots::would_keep(&conversation, &object, &status).await {
                        Ok(true) => {}
                        Ok(false) => return Err(ViewStoreError::DropsSnapshots { place: at.place() }),
                        Err(error) if matches!(error.request(), Some(RequestError::Conflict { .. })) => continue,
                        Err(error) => return Err(self.failed(error)),
                    }
                }
                match conversation.replace_status(&object, &status).await {
                    Ok(changed) if self.examine(&changed)?.1.as_ref() == Some(next) => {
                        self.events.send(&at, &object, stored, next);
                        return Ok(Swap::Stored);
                    }
                    // The view itself may be complete.
                    Ok(_) => return Err(at.incomplete()),
                    Err(error) if matches!(error.request(), Some(RequestError::Conflict { .. })) => {}
                    Err(error) if error.may_have_changed() => {
                        self.note(&error);
                        return Err(ViewStoreError::Unknown { place: at.place(), source: error.into() });
                    }
                    Err(error) => return Err(self.failed(error)),
                }
            }
            Err(at.busy())
        });
        let result =
            result.unwrap_or_else(|error| Err(ViewStoreError::Unavailable { place: at.place(), source: error.into() }));
        if result.is_ok() {
            self.backoff.succeeded();
        }
        result
    }

    /// The status and the view of an object, which must not be older than what was read before.
    fn examine(&mut self, object: &VolumeObject) -> Result<(Status, Option<View>), ViewStoreError> {
        let status = object.status().map_err(|what| self.at.damaged(RecordDamage::Field { what }))?;
        let view = self.at.view_of(&status)?;
        if let Some((uid, _)) = &self.seen
            && *uid != object.uid
        {
            return Err(self.at.damaged(RecordDamage::OtherObject));
        }
        let number = view.as_ref().map_or(ViewNumber::NONE, |view| view.number);
        if let Some(view) = &view
            && view.volume != self.volume
        {
            return Err(self.at.damaged(RecordDamage::OtherVolume { found: view.volume }));
        }
        if let Some((_, seen)) = &self.seen
            && number < *seen
        {
            return Err(self.at.damaged(RecordDamage::WentBack { seen: *seen, found: number }));
        }
        self.seen = Some((object.uid.clone(), number));
        Ok((status, view))
    }

    fn failed(&mut self, error: AccessError) -> ViewStoreError {
        self.note(&error);
        self.at.unavailable(error)
    }

    /// Notes a failure, so that the next change waits.
    fn note(&mut self, error: &AccessError) {
        let asked = error.request().and_then(RequestError::retry_after).unwrap_or_default();
        self.backoff.failed(asked.min(ASKED_PAUSE_MAX));
    }
}

impl ViewStore for KubernetesViews {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        check_storable(self.volume, first)?;
        match self.put(None, first) {
            Ok(Swap::Stored) => Ok(()),
            Ok(Swap::Conflict(_)) | Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. }) => {
                Err(ViewStoreError::Exists { place: self.at.place() })
            }
            Err(error) => Err(error),
        }
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        let at = self.at.clone();
        let object = at.run(async { Conversation::open(&at.access, &at.name).await?.get_within(at.timeout).await })?;
        let (_, view) = self.examine(&object)?;
        at.parts(&object)?;
        view.ok_or_else(|| ViewStoreError::NotFound { place: at.place() })
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        check_next(self.volume, current, next)?;
        self.put(Some(current), next)
    }

    fn relative(&self, volume: Uuid, object: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        let name = object.and_then(|object| object.parse().ok());
        let name = name.ok_or_else(|| ViewStoreError::NotFound { place: format!("the object of volume {volume}") })?;
        Ok(Box::new(KubernetesViews::new(ClusterVolume { name, ..self.at.clone() }, volume)))
    }

    fn object(&self) -> Option<String> {
        Some(self.at.name.to_string())
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        self.at.holds()
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.at.add_hold(hold)
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.at.remove_hold(clone)
    }

    /// The object of a clone exists before its hold does, and goes only after it. One that is missing may come back from a backup.
    fn view_of_clone(&self, hold: &Hold) -> Result<Option<View>, ViewStoreError> {
        let Some(name) = hold.place.as_ref().and_then(|place| place.parse().ok()) else { return Ok(None) };
        let object = ClusterVolume { name, ..self.at.clone() };
        match object.find()? {
            // A later volume may have the clone's name.
            Some(Found { view: Some(view), .. }) if view.volume == hold.clone => Ok(Some(view)),
            _ => Ok(None),
        }
    }

    fn check_snapshots(&mut self) -> Result<(), ViewStoreError> {
        self.at.check_snapshots()
    }

    fn keeps_names(&self) -> bool {
        false
    }

    fn member_check(&self) -> Option<MemberCheck> {
        let at = self.at.clone();
        Some(Box::new(move |node| {
            let object = at.run(async { Conversation::open(&at.access, &at.name).await?.get().await })?;
            match at.parts(&object)?.0.may_be_member(node) {
                true => Ok(()),
                false => Err(ViewStoreError::NotInSpec { place: at.place(), node: node.clone() }),
            }
        }))
    }
}

/// How often a change is repeated if the object has changed and the view has not.
const TRIES_MAX: u32 = 5;
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A longer `Retry-After` is ignored, because the guest's writes may be waiting.
const ASKED_PAUSE_MAX: Duration = Duration::from_secs(10);
