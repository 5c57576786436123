//! Gives a PVC the key of the volume that it is bound to.
//!
//! A volume of the CSI driver keeps its key in the **volume's Secret**, beside its `Volume` object. Nodes open the
//! volume with that Secret, whichever PVC is bound to the volume. The **PVC's Secret** contains the same key, for
//! tenants to back up and to shred. CDI and Velero fill a volume through a temporary PVC, often in another namespace,
//! and then bind the volume to the user's PVC. So the operator
//!
//! 1. finds the PVC's Secret, or makes it from the volume's key;
//! 2. deletes the Secret of the previous PVC, and notes the new PVC in the `Volume`;
//! 3. names the Secret in the PVC's annotations.
//!
//! A second PersistentVolume, as a restore drill makes it, gives a volume two PVCs. Step 2 then waits until the first PVC is gone.
//!
//! A PVC gets only a key that was made for its volume alone. A key that a StorageClass or a person has named may open
//! other disks, too. If one of the two Secrets is lost, the operator makes it again from the other.
//!
//! [`earlier`](crate::earlier) does the same for volumes of earlier versions.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace as NamespaceObject;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

use crate::context::{Context, FAILURE_DELAY};
use crate::encryption::Form;
use crate::failure::{Failure, Obstacle};
use crate::protection;
use crate::pvc::{Key, Pvc};
use crate::volume_keys::{OwnSecret, VersionedKeys, may_pass};
use crate::volumes::{VolumeObject, is_key, is_secret_noted};
use crypto::xts::XtsKey;
use keys::manifest::Secret;
use keys::names::{Namespace, ObjectName, key_secret_of};
use keys::{KeyError, secret};
use view_store::kubernetes::Holder;

/// The Secret in a PVC's namespace that contains the key of the PVC's volume.
pub struct Given {
    pub name: ObjectName,
    secret: Secret,
}

/// The names, beside the PVC's own, under which a PVC may find or get a volume's key.
pub struct Names {
    /// The Secret in which the volume's last PVC had this key, if this PVC may use that name.
    known: Option<ObjectName>,
    /// The name for a PVC whose own Secret contains another key. It follows from the volume's UID.
    spare: Option<ObjectName>,
    /// Whether the operator may make a Secret with the key, if the PVC has none.
    may_get: bool,
    /// True if another PVC has had the volume last. The operator itself may then have deleted this PVC's Secret, and its end must not
    /// pass for the tenant's wish to shred.
    is_successor: bool,
}

impl Names {
    /// The names for a key that was made for one volume, which has this UID.
    pub fn of_own_key(uid: Option<String>) -> Names {
        Names { known: None, spare: uid.and_then(|uid| key_secret_of(&uid)), may_get: true, is_successor: false }
    }

    fn of(pvc: &Pvc<'_>, volume: &VolumeObject, has_own_key: bool) -> Names {
        let mut names = Names { may_get: has_own_key, ..Names::of_own_key(volume.uid()) };
        let Some(holder) = &volume.spec.pvc else { return names };
        names.is_successor = holder.uid.as_deref() != Some(pvc.uid);
        let Some(secret) = secret_of(holder) else { return names };
        // This PVC has had the key before.
        names.may_get |= volume.spec.is_held_by(pvc);
        let is_named = matches!(pvc.key(), Ok(key) if *key.name() == secret);
        // A person's Secret stays the Secret of all PVCs in its namespace.
        let is_beside = !has_own_key && holder.namespace == pvc.namespace.as_str();
        if is_named || is_beside {
            names.known = Some(secret);
        }
        names
    }
}

/// Gives a PVC the key of the volume whose object and Secret have this name, and reports the result.
pub async fn follow_volume(context: &Context, pvc: &Pvc<'_>, name: &ObjectName) -> Result<Action, Failure> {
    let volume = match context.volumes.seen(name.as_str()) {
        Some(volume) => Some(volume),
        None => context.volumes.get(name).await.map_err(Failure::of_volume(pvc))?.map(Arc::new),
    };
    // A backup may restore the PersistentVolume before the `Volume`.
    let Some(volume) = volume else { return Ok(Action::requeue(FAILURE_DELAY)) };
    let binding = Binding { context, pvc, name, volume: &volume };
    report(context, pvc, binding.carry_out().await).await
}

/// Reports in the PVC's condition whether the PVC has got the key of its volume.
pub async fn report(
    context: &Context,
    pvc: &Pvc<'_>,
    given: Result<Option<Given>, Obstacle>,
) -> Result<Action, Failure> {
    let pvcs = &context.pvcs;
    match given {
        Ok(Some(given)) => pvcs.report_found(pvc, &given.name, &given.secret).await,
        Ok(None) => match pvc.key() {
            // The StorageClass has named the key, and asks for no key of the PVC's own.
            Ok(Key::New(_)) if !pvc.is_told() && !pvc.has_adopted_volume() => Ok(Action::await_change()),
            Ok(Key::New(_)) | Err(_) => pvcs.report_refused(pvc, SHARED_KEY).await,
            Ok(key) => pvcs.report_unusable(pvc, &key, NOT_THE_KEY).await,
        },
        Err(Obstacle::Failure(failure)) => Err(failure),
        Err(Obstacle::Lasting(reason)) => {
            let key = pvc.key().unwrap_or_else(|_| Key::New(pvc.own_secret.clone()));
            pvcs.report_unusable(pvc, &key, &reason).await
        }
    }
}

/// A PVC and the volume that it is bound to.
struct Binding<'a> {
    context: &'a Context,
    pvc: &'a Pvc<'a>,
    /// The name of the `Volume`, and of the volume's Secret.
    name: &'a ObjectName,
    /// The `Volume` at the start of this comparison.
    volume: &'a VolumeObject,
}

impl Binding<'_> {
    /// Takes the three steps. `None` if the PVC has no Secret with the key, and may not get one.
    async fn carry_out(&self) -> Result<Option<Given>, Obstacle> {
        let Binding { context, pvc, volume, .. } = *self;
        let own = self.secret_of_volume().await?;
        let is_shared = context.volumes.note_shared_key(volume).await.map_err(Failure::of_volume(pvc))?;
        let names = Names::of(pvc, volume, volume.spec.has_own_key && !is_shared);
        let given = give_key(context, pvc, &own.key, &names).await?;
        let secret = given.as_ref().map(|given| &given.name);
        self.note_holder(secret, &own).await?;
        if let Some(secret) = secret {
            name_key(context, pvc, secret).await?;
        }
        Ok(given)
    }

    /// Reads the volume's Secret. If that is lost, makes it again.
    async fn secret_of_volume(&self) -> Result<OwnSecret, Obstacle> {
        let Binding { context, pvc, name, volume } = *self;
        let home = &context.volumes.namespace;
        let read = async || context.keys(home).own_secret(name).await.map_err(|error| obstacle(pvc, error));
        let mut found = read().await?;
        if found.is_none() {
            self.restore_secret_of_volume().await?;
            found = read().await?;
        }
        let own = found.ok_or_else(|| Obstacle::Lasting(format!("Secret {home}/{name} {LOST}")))?;
        match is_key(volume, &own.key) {
            Some(false) => Err(Obstacle::Lasting(format!("Secret {home}/{name} {OTHER_KEY}"))),
            Some(true) | None => Ok(own),
        }
    }

    /// Makes the volume's Secret again from the PVC's Secret.
    async fn restore_secret_of_volume(&self) -> Result<(), Obstacle> {
        let Binding { context, pvc, name, volume } = *self;
        let home = &context.volumes.namespace;
        let obstacle = |error| obstacle(pvc, error);
        let lost = || Obstacle::Lasting(format!("Secret {home}/{name} {LOST}"));
        let Ok(Key::Known(own) | Key::Named(own)) = pvc.key() else { return Err(lost()) };
        let secret = context.keys(&pvc.namespace).find(&own).await.map_err(obstacle)?.ok_or_else(lost)?;
        let key = context.keys(&pvc.namespace).open(&secret).await.map_err(obstacle)?;
        // Without a check value in the `Volume`, only the Secret that the `Volume` names for this PVC is trusted.
        let is_noted = match &volume.spec.pvc {
            Some(holder) => holder.uid.as_deref() == Some(pvc.uid) && secret_of(holder) == Some(own),
            None => false,
        };
        if !is_key(volume, &key).unwrap_or(is_noted) {
            return Err(lost());
        }
        // The deletion of a volume removes its Secret after its copies, and before its object.
        let now = context.volumes.get(name).await.map_err(Failure::of_volume(pvc))?;
        match now.and_then(|now| now.status) {
            Some(status) if !status.is_deleted() => {}
            _ => return Err(Obstacle::Lasting("the PVC's volume was deleted".to_owned())),
        }
        context.keys(home).restore_for_volume(name, &secret, &key).await.map_err(obstacle)
    }

    /// Notes the PVC and its `secret` in the `Volume`, and removes the Secret of the previous PVC.
    async fn note_holder(&self, secret: Option<&ObjectName>, own: &OwnSecret) -> Result<(), Obstacle> {
        let Binding { context, pvc, .. } = *self;
        let is_noted = |volume: &VolumeObject| {
            let noted = volume.spec.pvc.as_ref().and_then(|holder| holder.secret_name.as_deref());
            volume.spec.is_held_by(pvc) && noted == secret.map(ObjectName::as_str) && is_secret_noted(volume, &own.uid)
        };
        if is_noted(self.volume) {
            return Ok(());
        }
        let failed = Failure::of_volume(pvc);
        let Some(volume) = context.volumes.get(self.name).await.map_err(&failed)? else { return Ok(()) };
        // The volume may have got its next PVC since this comparison began. That PVC must not count as the previous.
        if is_noted(&volume) || context.persistent_volume(pvc).await?.is_none() {
            return Ok(());
        }
        if let Some(previous) = &volume.spec.pvc
            && previous.uid.as_deref() != Some(pvc.uid)
        {
            if context.is_bound_to(previous, self.name).await? {
                return Ok(());
            }
            self.remove_secret_of(previous, secret, &own.key).await?;
        }
        let namespaces = Api::<NamespaceObject>::all(context.client.clone());
        let namespace = namespaces.get_metadata_opt(pvc.namespace.as_str()).await.map_err(&failed)?;
        let holder = Holder {
            namespace: pvc.namespace.to_string(),
            name: pvc.object.name_any(),
            uid: Some(pvc.uid.to_owned()),
            secret_name: secret.map(ObjectName::to_string),
            namespace_uid: namespace.and_then(|namespace| namespace.uid()),
        };
        Ok(context.volumes.note_holder(&volume, &holder, own).await.map_err(&failed)?)
    }

    /// Deletes the Secret that the operator has made for the `previous` PVC of the volume. A Secret that a person has
    /// made only loses its label. `kept` is the Secret of the present PVC.
    async fn remove_secret_of(
        &self,
        previous: &Holder,
        kept: Option<&ObjectName>,
        key: &XtsKey,
    ) -> Result<(), Obstacle> {
        let Binding { context, pvc, .. } = *self;
        let Ok(namespace) = previous.namespace.parse::<Namespace>() else { return Ok(()) };
        let Some(uid) = &previous.uid else { return Ok(()) };
        let Some(name) = secret_of(previous) else { return Ok(()) };
        let is_taken_over = namespace == pvc.namespace && kept == Some(&name);
        // Deleting the Secret would shred these volumes.
        let failed = Failure::of_volume(pvc);
        if is_taken_over || context.volumes.is_shared(self.name.as_str(), previous).await.map_err(failed)? {
            return Ok(());
        }
        if key_secret_of(uid).as_ref() == Some(&name) {
            match context.keys(&namespace).remove_unshared(&name, uid, key).await {
                Ok(()) => {}
                Err(error) if may_pass(&error) => return Err(obstacle(pvc, error)),
                // The present PVC works all the same.
                Err(error) => log::warn!("the key of PVC {pvc} stays in {namespace}/{name} as well: {error}"),
            }
        }
        Ok(protection::unlabel(&context.client, &namespace, &name, &previous.name).await?)
    }
}

/// Finds or makes the PVC's Secret with this key, and protects it. `None` if the PVC has none and may not get one.
pub async fn give_key(
    context: &Context,
    pvc: &Pvc<'_>,
    key: &XtsKey,
    names: &Names,
) -> Result<Option<Given>, Obstacle> {
    let obstacle = |error| obstacle(pvc, error);
    let mut keys = context.keys(&pvc.namespace);
    // A new Secret gets one of these names. It never gets a name that the PVC has only copied: a backup may contain
    // another key under that name.
    let usable = [names.known.as_ref(), Some(&pvc.own_secret), names.spare.as_ref()];
    let mut candidates = Vec::new();
    if let Ok(named) = pvc.key()
        && !(names.may_get && context.pvcs.is_secret_of_other(pvc, named.name()))
    {
        candidates.push(named.name().clone());
    }
    for name in usable.into_iter().flatten() {
        if !candidates.contains(name) {
            candidates.push(name.clone());
        }
    }

    let mut free_name = None;
    for name in candidates {
        match keys.find(&name).await {
            Ok(Some(secret)) if secret::is_of_key(&secret, key) && is_there_to_stay(&secret, pvc, names) => {
                context.pvcs.hold(pvc).await?;
                protection::protect(context, pvc, &name, &secret).await?;
                if name != pvc.own_secret {
                    let is_of_volume = names.spare.as_ref() == Some(&name);
                    protection::relabel(&context.client, pvc, &name, is_of_volume).await?;
                }
                keys.refresh_text(&name, &secret).await.map_err(obstacle)?;
                return Ok(Some(Given { name, secret }));
            }
            Ok(None) if free_name.is_none() && usable.contains(&Some(&name)) => free_name = Some(name),
            // The Secret was not read at all, as without the permission. It may well contain the key.
            Err(error @ KeyError::Cluster(_)) => return Err(obstacle(error)),
            Ok(_) | Err(_) => {}
        }
    }
    if !names.may_get {
        return Ok(None);
    }

    let name = free_name.ok_or_else(|| Obstacle::Lasting(NO_NAME.to_owned()))?;
    context.pvcs.hold(pvc).await?;
    let made = match context.namespace_key(&mut keys, pvc).await.map_err(obstacle)? {
        Some(wrapping) => keys.make(&name, pvc, key, context.form_for(pvc).await?, wrapping).await,
        None => keys.make(&name, pvc, key, Form::Clear, VersionedKeys::stand_in().map_err(obstacle)?).await,
    };
    let secret = made.map_err(obstacle)?;
    // Another operator may have made a new key under this name, from an older state of the PVC.
    if !secret::is_of_key(&secret, key) {
        return Err(Obstacle::Lasting(format!("Secret {name} has got another key meanwhile")));
    }
    Ok(Some(Given { name, secret }))
}

/// Names this Secret in the PVC's annotations, and releases the Secrets that the PVC has named before. Those Secrets
/// stay, because something else may use their keys.
pub async fn name_key(context: &Context, pvc: &Pvc<'_>, secret: &ObjectName) -> Result<(), Failure> {
    let Some(patch) = pvc.mark(Some(secret)) else { return Ok(()) };
    protection::leave_others(&context.client, pvc, secret).await?;
    context.pvcs.patch(pvc, &patch).await
}

/// The obstacle for a key that was not read or stored.
pub fn obstacle(pvc: &Pvc<'_>, error: KeyError) -> Obstacle {
    if may_pass(&error) { Failure::of_key(pvc, error).into() } else { Obstacle::Lasting(error.to_string()) }
}

/// The name of the Secret that a `Volume` notes for its PVC.
fn secret_of(holder: &Holder) -> Option<ObjectName> {
    holder.secret_name.as_deref()?.parse().ok()
}

/// Whether a Secret stays for as long as the PVC.
fn is_there_to_stay(secret: &Secret, pvc: &Pvc<'_>, names: &Names) -> bool {
    !secret.is_being_deleted() || (secret.has_finalizer(&pvc.secret_finalizer()) && !names.is_successor)
}

const LOST: &str =
    "does not exist, and the PVC names no Secret with the volume's key: restore one of them from a backup";
const OTHER_KEY: &str = "has another key than its volume: replace it from a backup";
const SHARED_KEY: &str = "the volume's key was not made for it alone, so the PVC does not get it: the disk works, and \
                          the key's owner has to back it up";
const NOT_THE_KEY: &str = "this Secret does not exist, or has another key than the volume: restore it from a backup. \
                           The disk works all the same";
const NO_NAME: &str = "all Secrets that it could have exist with other keys or are being deleted: remove one of them";
