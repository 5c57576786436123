//! The [`ViewStore`] for a volume whose view is in the status of its `Volume` object.
//!
//! A change is a compare-and-swap by resource version: read the object, compare its view with the view that is to be
//! replaced, and patch the status on condition that the object has not changed since. If the object has changed but its
//! view has not (it has got a label, say), the change is tried again.
//!
//! The server may fail, or run out of time, after etcd has stored a change. So a change that the server has not clearly
//! refused has an unknown result. If it is carried out late, it does no harm, because its condition is still checked.
//!
//! An object that was deleted and created again, or restored from a backup, may be older than the views that the copies
//! know. So this process remembers the object's UID and the highest view number, and refuses to go back.

use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use uuid::Uuid;

use super::events::Events;
use super::object::{AccessError, Conversation, VolumeObject};
use super::status::Status;
use super::{ClusterVolume, Found, TRIES_MAX, snapshots};
use crate::{MemberCheck, RecordDamage, Swap, ViewStore, ViewStoreError, block_on, check_next, check_storable};
use disk_format::holds::Hold;
use kubernetes::RequestError;
use model::{NodeName, View, ViewNumber};
use process::backoff::Backoff;

/// The view of one volume in a cluster.
#[derive(Debug)]
pub struct KubernetesViews {
    at: ClusterVolume,
    volume: Uuid,
    seen: Option<Seen>,
    backoff: Backoff,
    events: Events,
}

/// What this process has read last. Nothing older is accepted.
#[derive(Debug)]
struct Seen {
    /// The UID of the object.
    uid: String,
    number: ViewNumber,
}

impl KubernetesViews {
    /// The view of `volume`, stored in the object `at`.
    pub fn new(at: ClusterVolume, volume: Uuid) -> KubernetesViews {
        let backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        KubernetesViews { at, volume, seen: None, backoff, events: Events::default() }
    }

    /// Replaces the view numbered `current` by `next`. Without `current`, stores the first view.
    fn put(&mut self, current: Option<ViewNumber>, next: &View) -> Result<Swap, ViewStoreError> {
        // A view that is restored from copies may have a name, but a cluster keeps none.
        let next = View { name: None, ..next.clone() };
        self.backoff.wait();
        let swap = match block_on(self.put_with_retries(current, &next)) {
            Ok(result) => result?,
            Err(error) => return Err(ViewStoreError::Unavailable { place: self.at.place(), source: error.into() }),
        };
        self.backoff.succeeded();
        Ok(swap)
    }

    async fn put_with_retries(&mut self, current: Option<ViewNumber>, next: &View) -> Result<Swap, ViewStoreError> {
        let name = self.at.name.clone();
        let opened = Conversation::open(&self.at.access, &name).await;
        let conversation = opened.map_err(|error| self.failed(error))?;
        for _ in 0..TRIES_MAX {
            if let Some(swap) = self.try_put(&conversation, current, next).await? {
                return Ok(swap);
            }
        }
        Err(self.at.busy())
    }

    /// Reads the object, and patches its status. `None` if the object has changed in between.
    async fn try_put(
        &mut self,
        conversation: &Conversation<'_>,
        current: Option<ViewNumber>,
        next: &View,
    ) -> Result<Option<Swap>, ViewStoreError> {
        let object = conversation.get().await.map_err(|error| self.failed(error))?;
        let (status, stored) = self.examine(&object)?;
        match &stored {
            Some(actual) if Some(actual.number) != current => {
                // The members of a view that this writer has stored itself need no check against the spec.
                if actual != next {
                    self.at.parts(&object)?;
                }
                return Ok(Some(Swap::Conflict(actual.clone())));
            }
            None if current.is_some() => return Err(ViewStoreError::NotFound { place: self.at.place() }),
            _ => {}
        }

        let status = status.next(next, object.generation, Timestamp::now());
        let had_layers = stored.as_ref().is_some_and(View::has_layers);
        if next.has_layers() && !had_layers {
            match snapshots::would_keep(conversation, &object, &status).await {
                Ok(true) => {}
                Ok(false) => return Err(ViewStoreError::DropsSnapshots { place: self.at.place() }),
                Err(error) if error.is_conflict() => return Ok(None),
                Err(error) => return Err(self.failed(error)),
            }
        }

        let changed = match conversation.replace_status(&object, &status).await {
            Ok(changed) => changed,
            Err(error) if error.is_conflict() => return Ok(None),
            Err(error) if error.may_have_changed() => {
                self.note(&error);
                return Err(ViewStoreError::Unknown { place: self.at.place(), source: error.into() });
            }
            Err(error) => return Err(self.failed(error)),
        };
        let (_, now_stored) = self.examine(&changed)?;
        if now_stored.as_ref() != Some(next) {
            return Err(self.at.incomplete());
        }
        self.events.send(&self.at, &object, stored, next);
        Ok(Some(Swap::Stored))
    }

    /// Returns the status and the view of an object. Fails if the object is older than what was read before.
    fn examine(&mut self, object: &VolumeObject) -> Result<(Status, Option<View>), ViewStoreError> {
        let status = object.status().map_err(|what| self.at.damaged(RecordDamage::Field { what }))?;
        let view = self.at.view_of(&status)?;
        // A recovery gives a new object the newest view that the copies know, or a later one.
        if let Some(seen) = &self.seen
            && seen.uid != object.uid
            && view.as_ref().is_none_or(|view| view.number < seen.number)
        {
            return Err(self.at.damaged(RecordDamage::OtherObject));
        }
        let number = match &view {
            Some(view) if view.volume != self.volume => {
                return Err(self.at.damaged(RecordDamage::OtherVolume { found: view.volume }));
            }
            Some(view) => view.number,
            None => ViewNumber::NONE,
        };
        if let Some(seen) = &self.seen
            && number < seen.number
        {
            return Err(self.at.damaged(RecordDamage::WentBack { seen: seen.number, found: number }));
        }
        self.seen = Some(Seen { uid: object.uid.clone(), number });
        Ok((status, view))
    }

    /// Notes a request that has failed without changing anything, and returns its error.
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
        let object = self.at.get()?;
        let (_, view) = self.examine(&object)?;
        // This checks the members against the spec.
        self.at.parts(&object)?;
        view.ok_or_else(|| ViewStoreError::NotFound { place: self.at.place() })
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

    /// The object of a clone exists before its hold does, and goes only after it. One that is missing may come back
    /// from a backup.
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

    /// The members of a volume that a person has made need not be nodes of the cluster.
    fn is_gone(&mut self, node: &NodeName) -> bool {
        let asked = self.at.ask(async |conversation| {
            if conversation.has_node(node).await? {
                return Ok(false);
            }
            let object = conversation.get().await?;
            Ok(self.at.name.is_of_driver(&object.uid, self.volume))
        });
        asked.unwrap_or(false)
    }

    fn keeps_names(&self) -> bool {
        false
    }

    fn member_check(&self) -> Option<MemberCheck> {
        let at = self.at.clone();
        Some(Box::new(move |node| {
            let object = at.ask(async |conversation| conversation.get().await)?;
            let (spec, _) = at.parts(&object)?;
            if !spec.may_be_member(node) {
                return Err(ViewStoreError::NotInSpec { place: at.place(), node: node.clone() });
            }
            Ok(())
        }))
    }
}

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// A longer `Retry-After` is ignored, because the guest's writes may be waiting.
const ASKED_PAUSE_MAX: Duration = Duration::from_secs(10);
