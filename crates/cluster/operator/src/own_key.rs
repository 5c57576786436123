//! Gives a PVC the key that it names, or a new key if it names none and asks for encryption.
//!
//! For a new PVC, the requests have this order:
//!
//! 1. The PVC gets a finalizer, so that it cannot vanish before the operator has released its key.
//! 2. The Secret is created, with a finalizer of this PVC.
//! 3. The Secret's copy is stored. From here on a volume can be provisioned.
//! 4. The PVC gets its annotations, of which one tells the provisioner to make the volume: see
//!    [`provisioning`](crate::provisioning).
//! 5. The PVC gets the condition that makes this its key for good.

use k8s_openapi::api::core::v1::Secret as SecretObject;
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};

use crate::context::Context;
use crate::encryption::{self, Form, Storage};
use crate::failure::{Failure, Obstacle};
use crate::protection;
use crate::pvc::{Key, Pvc};
use crate::volume_keys::{VersionedKeys, VolumeKeys, may_pass};
use keys::KeyError;
use keys::manifest::Secret;
use keys::names::{ENCRYPTION, OLD_PROVISIONER_ANNOTATION, OLD_SECRET_FINALIZER, ObjectName, PROVISIONER_ANNOTATION};

/// What a PVC without a key asks for.
enum Request {
    /// No encryption, as far as can be told now.
    Nothing,
    /// A new key. The provisioner, if there is one, waits for the key before it makes the volume.
    Key { form: Form, provisioner: Option<String> },
    /// Something that the PVC cannot have, for this reason.
    Impossible(String),
}

/// Gives a PVC its key, unless a volume decides on that, and reports the result in the PVC's condition.
pub async fn provide(context: &Context, pvc: &Pvc<'_>) -> Result<Action, Failure> {
    let mut key = match pvc.key() {
        Ok(key) => key,
        Err(error) => return context.pvcs.report_refused(pvc, &format!("the PVC's annotation is {error}")).await,
    };
    if !matches!(key, Key::Known(_)) && pvc.is_populated() && is_pending_for_driver(context, pvc).await? {
        return context.pvcs.report_populated(pvc, &key).await;
    }
    if let Key::Named(name) = &key
        && is_copied(context, pvc, name).await?
    {
        key = Key::New(pvc.own_secret.clone());
    }
    if !matches!(key, Key::New(_)) {
        return give_existing(context, pvc, &key).await;
    }
    match request_of(context, pvc).await? {
        Request::Key { form, provisioner } => give(context, pvc, &key, form, provisioner).await,
        Request::Nothing if pvc.is_bound() => Ok(Action::await_change()),
        // The PVC's StorageClass may be created later.
        Request::Nothing => Ok(context.pvcs.resync()),
        Request::Impossible(reason) => context.pvcs.report_refused(pvc, &reason).await,
    }
}

/// Gives a PVC a key whose Secret the operator does not make.
pub async fn give_existing(context: &Context, pvc: &Pvc<'_>, key: &Key) -> Result<Action, Failure> {
    give(context, pvc, key, Form::Clear, None).await
}

/// Gives a PVC this key, and tells the `provisioner` to make the volume. A new key is stored in this `form`.
async fn give(
    context: &Context,
    pvc: &Pvc<'_>,
    key: &Key,
    form: Form,
    provisioner: Option<String>,
) -> Result<Action, Failure> {
    let secret = match find_or_make(context, pvc, key, form).await {
        Ok(secret) => secret,
        Err(Obstacle::Failure(failure)) => return Err(failure),
        Err(Obstacle::Lasting(reason)) => return context.pvcs.report_unusable(pvc, key, &reason).await,
    };
    if let Some(mut patch) = pvc.mark(Some(key.name())) {
        if let Some(provisioner) = provisioner {
            for annotation in [PROVISIONER_ANNOTATION, OLD_PROVISIONER_ANNOTATION] {
                patch["metadata"]["annotations"][annotation] = provisioner.as_str().into();
            }
        }
        context.pvcs.patch(pvc, &patch).await?;
    }
    context.pvcs.report_found(pvc, key.name(), &secret).await
}

/// Whether the PVC is yet to get a volume of sealblk's driver.
async fn is_pending_for_driver(context: &Context, pvc: &Pvc<'_>) -> Result<bool, Failure> {
    if pvc.has_volume() {
        return Ok(false);
    }
    Ok(context.storage(pvc).await?.is_of_driver())
}

/// Whether a PVC for a new volume names this Secret only because a program has copied the annotations of another PVC.
/// CDI, KubeVirt and Velero do that.
async fn is_copied(context: &Context, pvc: &Pvc<'_>, name: &ObjectName) -> Result<bool, Failure> {
    if pvc.is_bound() || *name == pvc.own_secret {
        return Ok(false);
    }
    Ok(belongs_to_other(context, pvc, name).await && is_pending_for_driver(context, pvc).await?)
}

/// Whether the Secret that a PVC names is the Secret of another PVC, in this namespace or in that PVC's.
async fn belongs_to_other(context: &Context, pvc: &Pvc<'_>, name: &ObjectName) -> bool {
    if pvc.is_foreign_helper() || pvc.is_restored() || context.pvcs.is_secret_of_other(pvc, name) {
        return true;
    }
    let has_operators_annotations = pvc.named_uid().is_some() && pvc.names_namespace();
    if has_operators_annotations && context.pvcs.is_secret_in_use(pvc, name) {
        return true;
    }
    if !pvc.names_foreign_secret() {
        return false;
    }
    let secrets = Api::<SecretObject>::namespaced(context.client.clone(), pvc.namespace.as_str());
    matches!(secrets.get_metadata_opt(name.as_str()).await, Ok(None))
}

/// Finds out what the labels and the StorageClass of a PVC without a key ask for.
async fn request_of(context: &Context, pvc: &Pvc<'_>) -> Result<Request, Failure> {
    let labels = pvc.object.labels();
    // Most PVCs of a cluster end here: their volumes were made without a key.
    if pvc.is_bound() && !labels.contains_key(ENCRYPTION) {
        return Ok(Request::Nothing);
    }
    let storage = context.storage(pvc).await?;
    let form = match encryption::requested_form(labels, &storage, &context.provisioners) {
        Ok(Some(form)) => form,
        Ok(None) => return Ok(Request::Nothing),
        Err(error) => return Ok(Request::Impossible(error.to_string())),
    };
    let Storage::Class(class) = storage else { return Ok(Request::Key { form, provisioner: None }) };
    if !pvc.is_bound() {
        return Ok(Request::Key { form, provisioner: Some(class.provisioner) });
    }
    if !pvc.has_volume() {
        // The PVC names a volume to which Kubernetes has not bound it yet.
        return Ok(Request::Nothing);
    }
    Ok(Request::Impossible(MADE_WITHOUT_KEY.to_owned()))
}

/// Finds or makes the key's Secret, protects it, and stores its copy.
async fn find_or_make(context: &Context, pvc: &Pvc<'_>, key: &Key, form: Form) -> Result<Secret, Obstacle> {
    let mut keys = context.keys(&pvc.namespace);
    let name = key.name();
    let obstacle = |error| obstacle(pvc, key, error);
    let may_make = matches!(key, Key::New(_));
    // Without the PVC's finalizer, no operator has begun to make the key.
    let found = if may_make && !pvc.is_held() { None } else { keys.find(name).await.map_err(obstacle)? };
    match &found {
        None if !may_make => return Err(Obstacle::Lasting(MISSING.to_owned())),
        Some(secret) if is_about_to_go(secret, pvc) => return Err(Obstacle::Lasting(GOING.to_owned())),
        _ => {}
    }
    match context.pvcs.hold(pvc).await {
        // The operator may be limited to other namespaces.
        Err(Failure::Pvc { source: kube::Error::Api(status), .. }) if status.is_forbidden() => {
            return Err(Obstacle::Lasting(status.message.clone()));
        }
        result => result?,
    }

    let is_new = found.is_none();
    let secret = match found {
        Some(secret) => {
            protection::protect(context, pvc, name, &secret).await?;
            secret
        }
        None => {
            let wrapping = wrapping_key(context, &mut keys, pvc, form).await.map_err(obstacle)?;
            let wrapping = wrapping.ok_or_else(|| Obstacle::Lasting(NAMESPACE_KEY_LOST.to_owned()))?;
            keys.make_with_new_key(name, pvc, form, wrapping).await.map_err(obstacle)?
        }
    };
    keys.store_text(name, &secret, is_new).await.map_err(obstacle)?;
    Ok(secret)
}

/// The key under which a PVC's new key is wrapped. `None` if the namespace's key is lost.
async fn wrapping_key(
    context: &Context,
    keys: &mut VolumeKeys<'_>,
    pvc: &Pvc<'_>,
    form: Form,
) -> Result<Option<VersionedKeys>, KeyError> {
    let key = context.namespace_key(keys, pvc).await?;
    // A helper PVC does not wait for a key that its namespace may never have had.
    let is_helper = pvc.names_foreign_secret() || pvc.is_foreign_helper();
    if key.is_none() && is_helper && form == Form::Clear {
        return VersionedKeys::stand_in().map(Some);
    }
    Ok(key)
}

/// Whether a Secret is being deleted, and no finalizer keeps it for this PVC.
fn is_about_to_go(secret: &Secret, pvc: &Pvc<'_>) -> bool {
    let is_kept = secret.has_finalizer(&pvc.secret_finalizer()) || secret.has_finalizer(OLD_SECRET_FINALIZER);
    secret.is_being_deleted() && !is_kept
}

fn obstacle(pvc: &Pvc<'_>, key: &Key, error: KeyError) -> Obstacle {
    match error {
        // A key that was found before is not lost because it cannot be read at the moment.
        error if matches!(key, Key::Known(_)) && may_pass(&error) => Failure::of_key(pvc, error).into(),
        KeyError::Wrapped { .. } => Obstacle::Lasting(NO_NAMESPACE_KEY.to_owned()),
        KeyError::UnwrapMismatch { .. } => Obstacle::Lasting(FOREIGN_KEY.to_owned()),
        error => Obstacle::Lasting(error.to_string()),
    }
}

const MISSING: &str = "this Secret does not exist: restore it from a backup, or correct the PVC's annotation";
const GOING: &str = "this Secret is being deleted: make it again under the same name, or name another";
const NO_NAMESPACE_KEY: &str = "this Secret has its key only wrapped, and Secret storageos-namespace-key, which opens \
                                it, does not exist: restore that from a backup";
const FOREIGN_KEY: &str = "this Secret's key is wrapped under another key than the one in Secret \
                           storageos-namespace-key: add the old namespace's key to the field `old` there, or restore \
                           a backup";
const NAMESPACE_KEY_LOST: &str = "Secret storageos-namespace-key does not exist, and other PVCs of the namespace have \
                                  keys that are wrapped under it: restore it from a backup, or delete those PVCs";
const MADE_WITHOUT_KEY: &str = "the PVC asks for encryption, but its volume was made without a key and is not \
                                encrypted: copy the data to a new PVC";
