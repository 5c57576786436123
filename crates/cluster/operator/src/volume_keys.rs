//! Finds, makes and checks the Secrets with a namespace's keys.
//!
//! Many PVCs can be created at the same time, through several operators, while the namespace's key is rotated:
//!
//! - The API server creates a Secret of a given name only once. An operator that comes second reads that Secret.
//! - A rotation may pass over all volume keys after the operator has read the namespace's key, and before it has
//!   created the volume's Secret. So the operator reads the namespace's Secret again afterwards, and wraps the volume
//!   key anew if that Secret has changed. `keys::cluster::rotation` is the other half of this.

use std::time::Duration;

use kube::Client;
use serde_json::Value;

use crate::encryption::Form;
use crate::pvc::Pvc;
use crypto::xts::XtsKey;
use keys::cluster::{ClusterClient, ClusterError};
use keys::generate;
use keys::manifest::Secret;
use keys::names::{Namespace, ObjectName, SECRET_FINALIZER_PREFIX, namespace_key_secret, text_copy};
use keys::secret::{self, NamespaceKey, NamespaceKeys};
use keys::{KeyError, KeyOrigin};
use kubernetes::RequestError;

/// The Secret that a volume has in the operator's namespace.
pub struct OwnSecret {
    pub uid: String,
    pub key: XtsKey,
}

/// The keys of one namespace. Its thread holds a [`Wiping`](process::alloc::Wiping) guard.
pub struct VolumeKeys<'a> {
    session: ClusterClient,
    namespace: &'a Namespace,
    namespace_secret: ObjectName,
}

/// A namespace's keys, and the version of the Secret that they were read from.
pub struct VersionedKeys {
    keys: NamespaceKeys,
    version: Option<String>,
}

impl VersionedKeys {
    /// Makes a key that is stored nowhere, for a namespace whose own key may yet be restored.
    ///
    /// It suits only Secrets that also contain their key in the clear: [`VolumeKeys::find`] wraps those anew once the
    /// namespace has a key.
    pub fn stand_in() -> Result<VersionedKeys, KeyError> {
        Ok(VersionedKeys { keys: NamespaceKey::generate()?.into(), version: None })
    }

    fn open(secret: &Secret) -> Result<VersionedKeys, KeyError> {
        let version = secret.resource_version().map(str::to_owned);
        Ok(VersionedKeys { keys: secret::open_namespace_keys(secret)?, version })
    }
}

impl VolumeKeys<'_> {
    /// All requests through this value together may take [`PATIENCE`].
    pub fn new(client: Client, namespace: &Namespace) -> VolumeKeys<'_> {
        let session = ClusterClient::over(client, "the API server", PATIENCE);
        VolumeKeys { session, namespace, namespace_secret: namespace_key_secret() }
    }

    /// Reads the Secret with a volume's key, and checks that the key opens. `None` if the Secret does not exist.
    ///
    /// A clear key that comes from another namespace is wrapped anew.
    pub async fn find(&mut self, name: &ObjectName) -> Result<Option<Secret>, KeyError> {
        let Some(volume) = found(self.session.secret(self.namespace, name).await)? else { return Ok(None) };
        let keys = self.namespace_key().await?.map(|read| read.keys);
        let Err(error) = secret::open_volume_key(&volume, keys.as_ref()) else { return Ok(Some(volume)) };
        if matches!(error, KeyError::UnwrapMismatch { .. })
            && !secret::is_wrapped(&volume)
            && let Some(keys) = keys
        {
            return self.wrap_anew(name, volume, &keys).await.map(Some);
        }
        Err(error)
    }

    /// Wraps the clear key of a Secret under this namespace's key.
    async fn wrap_anew(&mut self, name: &ObjectName, volume: Secret, keys: &NamespaceKeys) -> Result<Secret, KeyError> {
        let key = secret::open_volume_key(&volume, None)?;
        let wrapping = secret::wrap(&key, keys.for_wrapping())?;
        match self.session.change_secret(self.namespace, name, &volume, &wrapping.fields()).await {
            Ok(changed) => Ok(changed),
            // An immutable Secret stays as it is: its clear key is enough.
            Err(ClusterError::Action { source: RequestError::Refused { .. }, .. }) => Ok(volume),
            Err(error) => Err(error.into()),
        }
    }

    /// Stores the text copy of a volume key's Secret, which Kubernetes hands to the driver, unless the copy exists.
    ///
    /// If the key is only wrapped, the namespace's Secret gets a text copy, too. A Secret that `is_new` has no copy
    /// yet.
    pub async fn store_text(&mut self, name: &ObjectName, volume: &Secret, is_new: bool) -> Result<(), KeyError> {
        if secret::is_wrapped(volume) {
            let namespace_key = self.session.secret(self.namespace, &self.namespace_secret).await?;
            self.session.refresh_text(self.namespace, &self.namespace_secret, &namespace_key, true).await?;
        }
        if is_new {
            return self.session.store_text(self.namespace, name, volume).await;
        }
        self.session.refresh_text(self.namespace, name, volume, true).await
    }

    /// Brings the text copy of a Secret up to date, if there is a copy.
    pub async fn refresh_text(&mut self, name: &ObjectName, volume: &Secret) -> Result<(), KeyError> {
        self.session.refresh_text(self.namespace, name, volume, false).await
    }

    /// Stores a text copy of a volume key's Secret in another namespace, for another `owner` than the Secret.
    ///
    /// Returns the copy's name. `None` if the Secret does not exist, or if its key is only wrapped and so opens nothing
    /// by itself.
    pub async fn copy_text(
        &mut self,
        name: &ObjectName,
        to_namespace: &Namespace,
        to_name: &ObjectName,
        owner: &Value,
    ) -> Result<Option<ObjectName>, KeyError> {
        match found(self.session.secret(self.namespace, name).await)? {
            Some(secret) if !secret::is_wrapped(&secret) => {
                self.session.store_text_for(to_namespace, to_name, owner, &secret).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Reads the namespace's keys. `None` if their Secret does not exist.
    pub async fn namespace_key(&mut self) -> Result<Option<VersionedKeys>, KeyError> {
        let read = found(self.session.secret(self.namespace, &self.namespace_secret).await)?;
        read.as_ref().map(VersionedKeys::open).transpose()
    }

    /// Makes the namespace's keys. If another operator has just done so, returns those keys.
    pub async fn make_namespace_key(&mut self) -> Result<VersionedKeys, KeyError> {
        let name = &self.namespace_secret;
        match self.session.create_secret(self.namespace, name, generate::namespace_secret()?).await? {
            Some(secret) => {
                log::info!("created Secret {}/{name}", self.namespace);
                VersionedKeys::open(&secret)
            }
            None => VersionedKeys::open(&self.session.secret(self.namespace, name).await?),
        }
    }

    /// Reads a volume's Secret, whichever namespace key its key is also wrapped under. `None` if the Secret does not exist.
    pub async fn own_secret(&mut self, name: &ObjectName) -> Result<Option<OwnSecret>, KeyError> {
        let Some(secret) = found(self.session.secret(self.namespace, name).await)? else { return Ok(None) };
        let key = secret::open_volume_key(&secret, None)?;
        Ok(Some(OwnSecret { uid: secret.uid().unwrap_or_default().to_owned(), key }))
    }

    /// Opens the key in a Secret of this namespace, in either form.
    pub async fn open(&mut self, secret: &Secret) -> Result<XtsKey, KeyError> {
        let keys = if secret::is_wrapped(secret) { self.namespace_key().await? } else { None };
        secret::open_volume_key(secret, keys.as_ref().map(|read| &read.keys))
    }

    /// Deletes the text copy of a Secret that is gone. Kubernetes leaves a copy that was restored without its owner.
    pub async fn remove_text(&mut self, name: &ObjectName) -> Result<(), KeyError> {
        let Some(copy) = text_copy(name) else { return Ok(()) };
        match found(self.session.secret(self.namespace, &copy).await)? {
            Some(secret) if secret.is_text() => Ok(self.session.delete_secret(self.namespace, &copy, &secret).await?),
            _ => Ok(()),
        }
    }

    /// Makes a volume's Secret again, from the Secret of its PVC.
    pub async fn restore_for_volume(&mut self, name: &ObjectName, from: &Secret, key: &XtsKey) -> Result<(), KeyError> {
        let object = generate::copy_for_volume(name, from, key)?;
        if self.session.create_secret(self.namespace, name, object).await?.is_some() {
            log::info!("restored Secret {}/{name} from {}", self.namespace, from.origin());
        }
        Ok(())
    }

    /// Deletes a volume's Secret.
    pub async fn remove_for_volume(&mut self, name: &ObjectName) -> Result<(), KeyError> {
        self.session.remove_secret_of_volume(self.namespace, name).await
    }

    /// Deletes the Secret of the PVC with this UID, unless another PVC uses the Secret or it contains another key.
    pub async fn remove_unshared(&mut self, name: &ObjectName, uid: &str, key: &XtsKey) -> Result<(), KeyError> {
        let Some(secret) = found(self.session.secret(self.namespace, name).await)? else { return Ok(()) };
        let mut users = secret.finalizers().filter_map(|finalizer| finalizer.strip_prefix(SECRET_FINALIZER_PREFIX));
        if !secret::is_of_key(&secret, key) || users.any(|user| user != uid) || secret.is_being_deleted() {
            return Ok(());
        }
        self.session.delete_secret(self.namespace, name, &secret).await?;
        log::info!("deleted Secret {}/{name}, whose volume has another PVC now", self.namespace);
        Ok(())
    }

    /// Makes a PVC's Secret with a new random key: see [`make`](Self::make).
    pub async fn make_with_new_key(
        &mut self,
        name: &ObjectName,
        pvc: &Pvc<'_>,
        form: Form,
        wrapping: VersionedKeys,
    ) -> Result<Secret, KeyError> {
        let key = generate::new_volume_key()?;
        self.make(name, pvc, &key, form, wrapping).await
    }

    /// Makes a PVC's Secret with this key and the PVC's finalizer. If another operator has just made the Secret,
    /// returns that one.
    pub async fn make(
        &mut self,
        name: &ObjectName,
        pvc: &Pvc<'_>,
        key: &XtsKey,
        form: Form,
        wrapping: VersionedKeys,
    ) -> Result<Secret, KeyError> {
        let VersionedKeys { keys, version } = wrapping;
        let label = pvc.label_value();
        let finalizer = pvc.secret_finalizer();
        let object = generate::volume_secret(name, label.as_ref(), &finalizer, key, form == Form::Wrapped, &keys)?;
        let Some(secret) = self.session.create_secret(self.namespace, name, object).await? else {
            let gone = || ClusterError::Contended { object: KeyOrigin::cluster(self.namespace, name).to_string() };
            return Ok(self.find(name).await?.ok_or_else(gone)?);
        };
        log::info!("created Secret {}/{name}", self.namespace);
        // A stand-in has no version, and no rotation replaces it.
        if version.is_none() {
            return Ok(secret);
        }
        self.keep_up(name, secret, keys, version).await
    }

    /// Wraps a volume key anew that was wrapped under `keys`, until the namespace's keys no longer change.
    async fn keep_up(
        &mut self,
        name: &ObjectName,
        mut volume: Secret,
        mut keys: NamespaceKeys,
        mut version: Option<String>,
    ) -> Result<Secret, KeyError> {
        for _ in 0..ROTATIONS_MAX {
            let read = self.session.secret(self.namespace, &self.namespace_secret).await?;
            if read.resource_version() == version.as_deref() {
                return Ok(volume);
            }
            let now = secret::open_namespace_keys(&read)?;
            if !secret::is_wrapped_under(&volume, now.for_wrapping()) {
                let key = secret::open_volume_key(&volume, Some(&keys))?;
                let wrapping = secret::wrap(&key, now.for_wrapping())?;
                volume = match self.session.change_secret(self.namespace, name, &volume, &wrapping.fields()).await {
                    Ok(changed) => changed,
                    // The rotation has rewrapped it.
                    Err(ClusterError::Action { source: RequestError::Conflict { .. }, .. }) => {
                        self.session.secret(self.namespace, name).await?
                    }
                    Err(error) => return Err(error.into()),
                };
            }
            version = read.resource_version().map(str::to_owned);
            keys = now;
        }
        let object = KeyOrigin::cluster(self.namespace, &self.namespace_secret).to_string();
        Err(ClusterError::Contended { object }.into())
    }
}

/// Whether the same request may succeed later.
pub fn may_pass(error: &KeyError) -> bool {
    match error {
        KeyError::Cluster(ClusterError::Request { source, .. } | ClusterError::Action { source, .. }) => {
            source.may_pass() || matches!(source, RequestError::Conflict { .. })
        }
        KeyError::Cluster(ClusterError::Contended { .. }) => true,
        _ => false,
    }
}

/// Turns the error for a missing Secret into `None`.
fn found(secret: Result<Secret, KeyError>) -> Result<Option<Secret>, KeyError> {
    match secret {
        Ok(secret) => Ok(Some(secret)),
        Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// How long the requests for one key may take, repetitions included.
const PATIENCE: Duration = Duration::from_secs(10);
/// More rotations than can begin while one key is made.
const ROTATIONS_MAX: usize = 4;
