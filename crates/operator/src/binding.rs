//! Gives a PVC the key of the volume that it is bound to.
//!
//! A volume of the CSI driver has its key in the **volume's Secret**, beside its `Volume` object. Nodes open the volume with that
//! one, whichever PVC has the volume. The **PVC's Secret** has the same key, for tenants to back up and shred. CDI and Velero fill
//! a volume under a PVC of their own, often in another namespace, and then bind it to the user's PVC. So the controller
//!
//! 1. finds the PVC's Secret, or makes it from the volume's key;
//! 2. deletes the Secret of the PVC that had the volume before, and notes the new PVC in the `Volume`;
//! 3. has the PVC name its Secret.
//!
//! A PVC gets only a key that was made for its volume alone. One that a StorageClass or a person has named may open other disks, too.
//!
//! If one of the two Secrets is lost, it is made again from the other. [`earlier`](super::earlier) has the volumes of earlier
//! versions.

use k8s_openapi::api::core::v1::Namespace as NamespaceObject;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

use super::encryption::Form;
use super::protection;
use super::pvc::{Key, KeyState, Pvc};
use super::reconciler::{FAILURE_DELAY, Failure, PATIENCE, Reconciler, found_text};
use super::volume_keys::{VersionedKeys, VolumeKeys, may_pass};
use super::volumes::{VolumeObject, is_key};
use crypto::xts::XtsKey;
use keys::manifest::Secret;
use keys::names::{Namespace, ObjectName, key_secret_of};
use keys::{KeyError, secret};
use view_store::kubernetes::Holder;

/// Why a PVC does not get its volume's key.
pub(super) enum Obstacle {
    /// The controller tries again.
    Failure(Failure),
    /// A person has to act on this sentence.
    Lasting(String),
}

impl From<Failure> for Obstacle {
    fn from(failure: Failure) -> Obstacle {
        Obstacle::Failure(failure)
    }
}

impl Obstacle {
    pub(super) fn of_key(pvc: &Pvc<'_>, error: KeyError) -> Obstacle {
        match may_pass(&error) {
            true => Failure::Key { pvc: pvc.to_string(), source: error.into() }.into(),
            false => Obstacle::Lasting(error.to_string()),
        }
    }
}

/// The names under which a PVC may find a volume's key, or get it.
pub(super) struct Names {
    /// The Secret that has had this very key, if it is the PVC's to name.
    known: Option<ObjectName>,
    /// For a PVC whose own Secret has another key.
    spare: Option<ObjectName>,
    /// Whether the PVC may get the key if it has not got it already.
    may_get: bool,
}

impl Names {
    /// For a key that was made for one volume, which has this UID.
    pub(super) fn of_own_key(uid: Option<String>) -> Names {
        Names { known: None, spare: uid.and_then(|uid| key_secret_of(&uid)), may_get: true }
    }

    fn of(pvc: &Pvc<'_>, volume: &VolumeObject, has_own_key: bool) -> Names {
        let holder = volume.spec.pvc.as_ref();
        let secret = holder.and_then(|holder| holder.secret_name.as_deref()?.parse::<ObjectName>().ok());
        let has_had = secret.is_some() && volume.spec.is_held_by(pvc);
        let is_named = pvc.key().is_ok_and(|key| Some(key.name()) == secret.as_ref());
        // A person's Secret stays the one for all PVCs of its namespace.
        let is_beside = !has_own_key && holder.is_some_and(|holder| holder.namespace == pvc.namespace.as_str());
        let known = secret.filter(|_| is_named || is_beside);
        Names { known, may_get: has_own_key || has_had, ..Names::of_own_key(volume.uid()) }
    }
}

impl Reconciler {
    /// Gives a PVC the key of the volume whose object and Secret have this name.
    pub(super) async fn follow_volume(&self, pvc: &Pvc<'_>, name: &ObjectName) -> Result<Action, Failure> {
        let volume = match self.volumes.seen(name.as_str()) {
            Some(volume) => Some(volume),
            None => self.volumes.get(name).await.map_err(Failure::of_volume(pvc))?.map(Into::into),
        };
        // A backup may restore the PersistentVolume first.
        let Some(volume) = volume else { return Ok(Action::requeue(FAILURE_DELAY)) };
        let given = async {
            let key = self.key_of_volume(pvc, name, &volume).await?;
            let is_shared = self.volumes.note_shared_key(&volume).await.map_err(Failure::of_volume(pvc))?;
            let names = Names::of(pvc, &volume, volume.spec.has_own_key && !is_shared);
            let given = self.give_key(pvc, &key, &names).await?;
            let secret = given.as_ref().map(|(name, _)| name);
            self.note_holder(pvc, (name, &volume), secret, &key).await?;
            if let Some(secret) = secret {
                self.name_key(pvc, secret).await?;
            }
            Ok(given)
        };
        self.tell_given(pvc, given.await).await
    }

    /// Tells on the PVC whether it has got the key of its volume.
    pub(super) async fn tell_given(
        &self,
        pvc: &Pvc<'_>,
        given: Result<Option<(ObjectName, Secret)>, Obstacle>,
    ) -> Result<Action, Failure> {
        match given {
            Ok(Some((name, secret))) => self.tell(pvc, KeyState::Found, &found_text(&name, &secret)).await,
            Ok(None) => match pvc.key() {
                // Its StorageClass has named the key, and asks for none of the PVC's.
                Ok(Key::New(_)) if !pvc.is_told() && !pvc.has_adopted_volume() => Ok(Action::await_change()),
                Ok(Key::New(_)) | Err(_) => self.tell(pvc, KeyState::Refused, SHARED_KEY).await,
                Ok(key) => self.tell(pvc, key.state_without(), &format!("{}: {NOT_THE_KEY}", key.name())).await,
            },
            Err(Obstacle::Failure(failure)) => Err(failure),
            Err(Obstacle::Lasting(reason)) => {
                let key = pvc.key().unwrap_or_else(|_| Key::New(pvc.own_secret.clone()));
                self.tell(pvc, key.state_without(), &format!("{}: {reason}", key.name())).await
            }
        }
    }

    /// The key in the volume's Secret. If that is lost, it is made again from the PVC's.
    async fn key_of_volume(&self, pvc: &Pvc<'_>, name: &ObjectName, volume: &VolumeObject) -> Result<XtsKey, Obstacle> {
        let (home, of_key) = (&self.volumes.namespace, |error| Obstacle::of_key(pvc, error));
        let mut keys = VolumeKeys::new(self.client.clone(), home, PATIENCE);
        if let Some(key) = keys.clear_key(name).await.map_err(of_key)? {
            return match is_key(volume, &key) {
                Some(false) => Err(Obstacle::Lasting(format!("Secret {home}/{name} {OTHER_KEY}"))),
                Some(true) | None => Ok(key),
            };
        }
        let lost = || Obstacle::Lasting(format!("Secret {home}/{name} {LOST}"));
        let Ok(Key::Known(own) | Key::Named(own)) = pvc.key() else { return Err(lost()) };
        let mut own_keys = VolumeKeys::new(self.client.clone(), &pvc.namespace, PATIENCE);
        let secret = own_keys.find(&own).await.map_err(of_key)?.ok_or_else(lost)?;
        let key = secret::open_volume_key(&secret, None).map_err(of_key)?;
        let is_noted = volume.spec.pvc.as_ref().is_some_and(|holder| {
            holder.uid.as_deref() == Some(pvc.uid) && holder.secret_name.as_deref() == Some(own.as_str())
        });
        if !is_key(volume, &key).unwrap_or(is_noted) {
            return Err(lost());
        }
        // The deletion of a volume removes its Secret after its copies, and before its object.
        let now = self.volumes.get(name).await.map_err(Failure::of_volume(pvc))?;
        if now.and_then(|now| now.status).is_none_or(|status| status.is_deleted()) {
            return Err(Obstacle::Lasting("the PVC's volume was deleted".to_owned()));
        }
        keys.restore_for_volume(name, &secret).await.map_err(of_key)?;
        Ok(key)
    }

    /// Finds or makes the PVC's Secret with this key, and protects it. `None` if the PVC has none and may not get one. A name that
    /// the PVC has only copied is not used for a new Secret: a backup may have another key under it.
    pub(super) async fn give_key(
        &self,
        pvc: &Pvc<'_>,
        key: &XtsKey,
        names: &Names,
    ) -> Result<Option<(ObjectName, Secret)>, Obstacle> {
        let of_key = |error| Obstacle::of_key(pvc, error);
        let mut keys = VolumeKeys::new(self.client.clone(), &pvc.namespace, PATIENCE);
        let named = pvc.key().ok().map(|key| key.name().clone());
        let named = named.filter(|name| !names.may_get || !self.is_of_other_pvc(pvc, name));
        let usable = [names.known.clone(), Some(pvc.own_secret.clone()), names.spare.clone()];
        let mut candidates: Vec<ObjectName> = Vec::new();
        for name in named.into_iter().chain(usable.iter().flatten().cloned()) {
            if !candidates.contains(&name) {
                candidates.push(name);
            }
        }
        let mut free = None;
        for name in candidates {
            match keys.find(&name).await {
                Ok(Some(found)) if secret::is_of_key(&found, key) && is_there_to_stay(&found, pvc) => {
                    self.hold(pvc).await?;
                    protection::protect(&self.client, pvc, &name, &found).await?;
                    if name != pvc.own_secret {
                        protection::relabel(&self.client, pvc, &name, names.spare.as_ref() == Some(&name)).await?;
                    }
                    keys.refresh_text(&name, &found).await.map_err(of_key)?;
                    return Ok(Some((name, found)));
                }
                Ok(None) if usable.contains(&Some(name.clone())) => {
                    free.get_or_insert(name);
                }
                Err(error) if may_pass(&error) || is_unread(&error) => return Err(of_key(error)),
                Ok(_) | Err(_) => {}
            }
        }
        if !names.may_get {
            return Ok(None);
        }
        let name = free.ok_or_else(|| Obstacle::Lasting(NO_NAME.to_owned()))?;
        self.hold(pvc).await?;
        let made = async {
            let wrapping = self.namespace_key(&mut keys, pvc).await?.map_or_else(VersionedKeys::stand_in, Ok)?;
            keys.make(&name, pvc, (Form::Clear, Some(key)), wrapping).await
        };
        let made = made.await.map_err(of_key)?;
        // Another controller may have made a new key under this name, from an older state of the PVC.
        match secret::is_of_key(&made, key) {
            true => Ok(Some((name, made))),
            false => Err(Obstacle::Lasting(format!("Secret {name} has got another key meanwhile"))),
        }
    }

    /// Has the PVC name this Secret, and gives up the others that it has named. They stay: something else may have their keys.
    pub(super) async fn name_key(&self, pvc: &Pvc<'_>, kept: &ObjectName) -> Result<(), Obstacle> {
        let Some(patch) = pvc.mark(Some(kept)) else { return Ok(()) };
        protection::leave_others(&self.client, pvc, kept).await?;
        Ok(self.patch(pvc, &patch).await?)
    }

    /// Notes in the `Volume` that this PVC has it, and removes the Secret of the PVC that had it before.
    async fn note_holder(
        &self,
        pvc: &Pvc<'_>,
        (name, seen): (&ObjectName, &VolumeObject),
        secret: Option<&ObjectName>,
        key: &XtsKey,
    ) -> Result<(), Obstacle> {
        let is_noted = |volume: &VolumeObject| {
            let noted = volume.spec.pvc.as_ref().and_then(|holder| holder.secret_name.as_deref());
            volume.spec.is_held_by(pvc) && noted == secret.map(ObjectName::as_str)
        };
        if is_noted(seen) {
            return Ok(());
        }
        let of_volume = Failure::of_volume(pvc);
        let Some(volume) = self.volumes.get(name).await.map_err(&of_volume)? else { return Ok(()) };
        // The volume may have got its next PVC since this comparison began. That one must not be taken for the one before.
        if is_noted(&volume) || self.volume_of(pvc).await?.is_none() {
            return Ok(());
        }
        if let Some(before) = volume.spec.pvc.as_ref().filter(|holder| holder.uid.as_deref() != Some(pvc.uid)) {
            self.remove_secret_of(pvc, (name, before), secret, key).await?;
        }
        let namespaces = Api::<NamespaceObject>::all(self.client.clone());
        let namespace = namespaces.get_metadata_opt(pvc.namespace.as_str()).await.map_err(&of_volume)?;
        let holder = Holder {
            namespace: pvc.namespace.to_string(),
            name: pvc.object.name_any(),
            uid: Some(pvc.uid.to_owned()),
            secret_name: secret.map(ObjectName::to_string),
            namespace_uid: namespace.and_then(|namespace| namespace.uid()),
        };
        Ok(self.volumes.note_holder(&volume, &holder, key).await.map_err(&of_volume)?)
    }

    /// Deletes the Secret that the controller has made for an earlier PVC of the volume, unless the present PVC has taken it
    /// over. One that a person has made only loses its label.
    async fn remove_secret_of(
        &self,
        pvc: &Pvc<'_>,
        (volume, before): (&ObjectName, &Holder),
        kept: Option<&ObjectName>,
        key: &XtsKey,
    ) -> Result<(), Obstacle> {
        let name = before.secret_name.as_deref().and_then(|name| name.parse::<ObjectName>().ok());
        let (Ok(namespace), Some(uid), Some(name)) = (before.namespace.parse::<Namespace>(), &before.uid, name) else {
            return Ok(());
        };
        // The Secret stays if the PVC still needs it, or if deleting it would shred another volume.
        if (&namespace, Some(&name)) == (&pvc.namespace, kept)
            || !self.volumes.sharing(volume.as_str(), before).is_empty()
        {
            return Ok(());
        }
        if key_secret_of(uid).as_ref() == Some(&name) {
            let mut keys = VolumeKeys::new(self.client.clone(), &namespace, PATIENCE);
            match keys.remove_unshared(&name, uid, key).await {
                Err(error) if may_pass(&error) => return Err(Obstacle::of_key(pvc, error)),
                // The present PVC needs nothing of it.
                Err(error) => log::warn!("the key of PVC {pvc} stays in {namespace}/{name} as well: {error}"),
                Ok(()) => {}
            }
        }
        Ok(protection::unlabel(&self.client, (&namespace, &name), &before.name).await?)
    }
}

/// Whether a Secret stays as long as the PVC.
fn is_there_to_stay(secret: &Secret, pvc: &Pvc<'_>) -> bool {
    !secret.is_being_deleted() || secret.has_finalizer(&pvc.secret_finalizer())
}

/// Whether the Secret was not read at all, as without the permission. It may well have the key.
fn is_unread(error: &KeyError) -> bool {
    matches!(error, KeyError::Cluster(_))
}

const LOST: &str =
    "does not exist, and the PVC names no Secret with the volume's key: restore one of them from a backup";
const OTHER_KEY: &str = "has another key than its volume: replace it from a backup";
const SHARED_KEY: &str = "the volume's key was not made for it alone, so the PVC does not get it: the disk works, and the key's owner has to back it up";
const NOT_THE_KEY: &str = "this Secret does not exist, or has another key than the volume: restore it from a backup. The disk works all the same";
const NO_NAME: &str = "all Secrets that it could have exist with other keys or are being deleted: remove one of them";
