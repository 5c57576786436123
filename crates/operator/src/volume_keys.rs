//! Finds, makes and checks the Secrets with a namespace's keys.
//!
//! Many PVCs can be created at the same time, through several replicas of the controller, while the namespace's key is
//! rotated. The API server creates a Secret of a given name only once; a replica that comes second reads it. A rotation
//! may pass over all volume keys after this code has read the namespace's key and before it has created the volume's
//! Secret. So it reads the namespace's Secret again afterwards, and rewraps the volume key if that has changed
//! (`keys::cluster::rotation` has the other half of this).

use std::time::Duration;

use kube::Client;
use serde_json::Value;

use super::encryption::Form;
use super::pvc::Pvc;
use crypto::xts::XtsKey;
use keys::cluster::{ClusterClient, ClusterError};
use keys::generate;
use keys::manifest::Secret;
use keys::names::{Namespace, ObjectName, SECRET_FINALIZER_PREFIX, namespace_key_secret};
use keys::secret::{self, NamespaceKey, NamespaceKeys};
use keys::{KeyError, KeyOrigin};
use kubernetes::RequestError;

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
    /// A key that is stored nowhere, for a namespace whose own may yet be restored. It suits only Secrets that have their key in the
    /// clear as well: [`VolumeKeys::find`] wraps those anew once the namespace has a key.
    ///
    /// # Errors
    ///
    /// [`KeyError::Random`] and [`KeyError::Memory`].
    pub fn stand_in() -> Result<VersionedKeys, KeyError> {
        Ok(VersionedKeys { keys: NamespaceKey::generate()?.into(), version: None })
    }

    fn open(secret: &Secret) -> Result<VersionedKeys, KeyError> {
        let version = secret.resource_version().map(str::to_owned);
        Ok(VersionedKeys { keys: secret::open_namespace_keys(secret)?, version })
    }
}

impl VolumeKeys<'_> {
    /// `patience` limits the time of all requests together.
    pub fn new(client: Client, namespace: &Namespace, patience: Duration) -> VolumeKeys<'_> {
        let session = ClusterClient::over(client, "the API server", patience);
        VolumeKeys { session, namespace, namespace_secret: namespace_key_secret() }
    }

    /// The Secret with a volume's key, if it exists. A clear key from another namespace is wrapped anew.
    ///
    /// # Errors
    ///
    /// [`KeyError`] when its key does not open.
    pub async fn find(&mut self, name: &ObjectName) -> Result<Option<Secret>, KeyError> {
        let Some(volume) = found(self.session.secret(self.namespace, name).await)? else {
            return Ok(None);
        };
        let keys = match found(self.session.secret(self.namespace, &self.namespace_secret).await)? {
            Some(secret) => Some(secret::open_namespace_keys(&secret)?),
            None => None,
        };
        match (secret::open_volume_key(&volume, keys.as_ref()), keys) {
            (Err(KeyError::UnwrapMismatch { .. }), Some(keys)) if !secret::is_wrapped(&volume) => {
                let key = secret::open_volume_key(&volume, None)?;
                let wrapping = secret::wrap(&key, keys.for_wrapping())?;
                let changed = self.session.change_secret((self.namespace, name), &volume, &wrapping.fields()).await;
                match changed {
                    Ok(changed) => Ok(Some(changed)),
                    // An immutable Secret stays as it is: its clear key is enough.
                    Err(ClusterError::Action { source: RequestError::Refused { .. }, .. }) => Ok(Some(volume)),
                    Err(error) => Err(error.into()),
                }
            }
            (opened, _) => opened.map(|_| Some(volume)),
        }
    }

    /// Stores the copy of a volume key's Secret with which a volume is made, unless it is there. If the key is only wrapped, also the
    /// one of the namespace's key. A new Secret has no copy yet.
    pub async fn store_text(&mut self, name: &ObjectName, volume: &Secret, is_new: bool) -> Result<(), KeyError> {
        if secret::is_wrapped(volume) {
            let namespace_key = self.session.secret(self.namespace, &self.namespace_secret).await?;
            self.session.refresh_text((self.namespace, &self.namespace_secret), &namespace_key, true).await?;
        }
        if is_new {
            return self.session.store_text((self.namespace, name), volume).await;
        }
        self.session.refresh_text((self.namespace, name), volume, true).await
    }

    /// Brings that copy up to date if there is one.
    pub async fn refresh_text(&mut self, name: &ObjectName, volume: &Secret) -> Result<(), KeyError> {
        self.session.refresh_text((self.namespace, name), volume, false).await
    }

    /// Stores a copy of a volume key's Secret elsewhere, for another owner than the Secret. Returns the copy's name, or `None` if
    /// there is no such Secret, or if it has its key only wrapped: that opens nothing by itself.
    pub async fn copy_text(
        &mut self,
        name: &ObjectName,
        place: (&Namespace, &ObjectName),
        owner: &Value,
    ) -> Result<Option<ObjectName>, KeyError> {
        match found(self.session.secret(self.namespace, name).await)? {
            Some(secret) if !secret::is_wrapped(&secret) => {
                self.session.store_text_for(place, owner, &secret).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// The namespace's keys, if it has them.
    pub async fn namespace_key(&mut self) -> Result<Option<VersionedKeys>, KeyError> {
        let read = found(self.session.secret(self.namespace, &self.namespace_secret).await)?;
        read.as_ref().map(VersionedKeys::open).transpose()
    }

    /// Makes the namespace's keys. If another replica has just done so, returns those.
    pub async fn make_namespace_key(&mut self) -> Result<VersionedKeys, KeyError> {
        let at = (self.namespace, &self.namespace_secret);
        match self.session.create_secret(at, generate::namespace_secret()?).await? {
            Some(secret) => {
                log::info!("created Secret {}/{}", at.0, at.1);
                VersionedKeys::open(&secret)
            }
            None => VersionedKeys::open(&self.session.secret(at.0, at.1).await?),
        }
    }

    /// The key of a Secret that has it in the clear, whichever namespace key it is wrapped under. `None` if there is no such Secret.
    pub async fn clear_key(&mut self, name: &ObjectName) -> Result<Option<XtsKey>, KeyError> {
        let secret = found(self.session.secret(self.namespace, name).await)?;
        secret.map(|secret| secret::open_volume_key(&secret, None)).transpose()
    }

    /// Makes a volume's Secret again, from the Secret of its PVC.
    pub async fn restore_for_volume(&mut self, name: &ObjectName, from: &Secret) -> Result<(), KeyError> {
        if self.session.create_secret((self.namespace, name), generate::copy_for_volume(name, from)?).await?.is_some() {
            log::info!("restored Secret {}/{name} from {}", self.namespace, from.origin());
        }
        Ok(())
    }

    /// Deletes a volume's Secret.
    pub async fn remove_for_volume(&mut self, name: &ObjectName) -> Result<(), KeyError> {
        self.session.remove_secret_of_volume(self.namespace, name).await
    }

    /// Deletes the Secret of the PVC with this UID, unless another PVC uses it or it has another key than the given one.
    pub async fn remove_unshared(&mut self, name: &ObjectName, uid: &str, key: &XtsKey) -> Result<(), KeyError> {
        let Some(secret) = found(self.session.secret(self.namespace, name).await)? else { return Ok(()) };
        let mut users = secret.finalizers().filter_map(|finalizer| finalizer.strip_prefix(SECRET_FINALIZER_PREFIX));
        if !secret::is_of_key(&secret, key) || users.any(|user| user != uid) || secret.is_being_deleted() {
            return Ok(());
        }
        self.session.delete_secret((self.namespace, name), &secret).await?;
        log::info!("deleted Secret {}/{name}, whose volume has another PVC now", self.namespace);
        Ok(())
    }

    /// Makes a PVC's Secret with its finalizer: with a new key, unless one is given. If another replica has just made it, returns
    /// that one.
    pub async fn make(
        &mut self,
        name: &ObjectName,
        pvc: &Pvc<'_>,
        (form, key): (Form, Option<&XtsKey>),
        VersionedKeys { keys, version }: VersionedKeys,
    ) -> Result<Secret, KeyError> {
        let new;
        let key = match key {
            Some(key) => key,
            None => {
                new = generate::new_volume_key()?;
                &new
            }
        };
        let (label, finalizer) = (pvc.label_value(), pvc.secret_finalizer());
        let object = generate::volume_secret(name, label.as_ref(), &finalizer, (key, form == Form::Wrapped), &keys)?;
        match self.session.create_secret((self.namespace, name), object).await? {
            Some(secret) => {
                log::info!("created Secret {}/{name}", self.namespace);
                if version.is_none() { Ok(secret) } else { self.keep_up(name, secret, keys, version).await }
            }
            None => {
                let found = self.find(name).await?;
                let gone = || ClusterError::Contended { object: KeyOrigin::cluster(self.namespace, name).to_string() };
                Ok(found.ok_or_else(gone)?)
            }
        }
    }

    /// Rewraps a volume key that was wrapped under `keys`, until the namespace's keys no longer change.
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
                let at = (self.namespace, name);
                volume = match self.session.change_secret(at, &volume, &wrapping.fields()).await {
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

fn found(secret: Result<Secret, KeyError>) -> Result<Option<Secret>, KeyError> {
    match secret {
        Ok(secret) => Ok(Some(secret)),
        Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// More rotations than can begin while one key is made.
const ROTATIONS_MAX: usize = 4;
