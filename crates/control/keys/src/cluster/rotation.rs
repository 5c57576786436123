//! Replaces a namespace's key while its volumes are in use.
//!
//! 1. Write a new key into the field `next` of the namespace's Secret. From here on, readers try both keys, and new
//!    volume keys are wrapped under `next`.
//! 2. Rewrap every volume key under `next`, and repeat until a pass over all of them changes nothing.
//! 3. Move `next` to `key`, and drop the old key.
//!
//! A volume key that does not open, or whose Secret cannot be changed (it is immutable, or a policy refuses), does not
//! hold up the others. The namespace keys that may open it stay in the field `old`, and every rotation tries it again.
//!
//! Every step changes one Secret, and only if it has not changed since it was read. So a rotation can be interrupted,
//! repeated, or run twice at the same time. The controller may read the namespace's key before step 1 and store a new
//! volume key after step 2: it then reads the namespace's Secret again, sees the change, and rewraps.
//!
//! The copies that nodes get from the kubelet ([`ClusterClient::store_text`]) follow each step at once.
//!
//! Invariant: at any moment, the keys in the namespace's Secret open every volume key, and those in its copy every
//! copy.

use subtle::ConstantTimeEq;

use super::error::ClusterError;
use super::session::ClusterClient;
use super::{Cluster, wiped_thread};
use crate::error::{KeyError, KeyOrigin};
use crate::manifest::Secret;
use crate::names::{KEY_FIELD, NEXT_KEY_FIELD, Namespace, OLD_KEYS_FIELD, ObjectName, namespace_key_secret};
use crate::secret::{self, NamespaceKey, NamespaceKeys, OLD_KEYS_MAX};
use kubernetes::RequestError;

#[derive(Debug, Default)]
pub struct Rotation {
    /// How many volume keys it has rewrapped under the new namespace key.
    pub wrapped_anew: usize,
    /// Whether it finished an earlier rotation that had been interrupted.
    pub resumed: bool,
    /// Volume keys that could not be rewrapped, and why.
    pub left: Vec<(ObjectName, KeyError)>,
}

/// Replaces the key of a namespace.
///
/// # Errors
///
/// [`KeyError`] when the rotation cannot finish; a failure of single volume keys is no error. All volumes can still be
/// attached, and the next call continues where this one stopped.
pub fn rotate(namespace: &Namespace, cluster: &Cluster<'_>) -> Result<Rotation, KeyError> {
    let namespace = namespace.clone();
    let access = cluster.access.clone();
    let patience = cluster.patience;
    wiped_thread::run(cluster.stop, move || async move {
        let session = ClusterClient::open(&access, patience).await?;
        Rotator { session, namespace, done: Rotation::default() }.run().await
    })
}

struct Rotator {
    session: ClusterClient,
    namespace: Namespace,
    done: Rotation,
}

/// A volume key that could not be rewrapped.
struct Left {
    name: ObjectName,
    secret: Secret,
    reason: KeyError,
}

impl Rotator {
    async fn run(mut self) -> Result<Rotation, KeyError> {
        let name = namespace_key_secret();
        for attempt in 0..ATTEMPTS_MAX {
            let read = self.session.secret(&self.namespace, &name).await?;
            let keys = secret::open_namespace_keys(&read)?;
            let begun = match keys.next {
                Some(_) => {
                    self.done.resumed |= attempt == 0;
                    Some((read, keys))
                }
                None => self.begin(&name, &read, keys).await?,
            };
            let Some((read, keys)) = begun else { continue };
            self.session.refresh_text(&self.namespace, &name, &read, false).await?;
            let left = self.wrap_all_anew(&keys).await?;
            let old = still_needed(&keys, &left);
            if old.len() > OLD_KEYS_MAX {
                return Err(self.stuck(left));
            }
            if self.finish(&name, &read, &keys, &old).await? {
                let finished = self.session.secret(&self.namespace, &name).await?;
                self.session.refresh_text(&self.namespace, &name, &finished, false).await?;
                self.done.left = left.into_iter().map(|left| (left.name, left.reason)).collect();
                return Ok(self.done);
            }
        }
        let object = KeyOrigin::cluster(&self.namespace, &name).to_string();
        Err(ClusterError::Contended { object }.into())
    }

    /// Step 1. None if the Secret has changed since it was read.
    async fn begin(
        &mut self,
        name: &ObjectName,
        read: &Secret,
        keys: NamespaceKeys,
    ) -> Result<Option<(Secret, NamespaceKeys)>, KeyError> {
        let next = NamespaceKey::generate()?;
        let fields = [(NEXT_KEY_FIELD, Some(&next.bytes()[..]))];
        let changed = self.session.change_secret(&self.namespace, name, read, &fields).await;
        Ok(unless_overtaken(changed)?.map(|changed| (changed, NamespaceKeys { next: Some(next), ..keys })))
    }

    /// Step 2. Returns the volume keys that cannot be rewrapped.
    async fn wrap_all_anew(&mut self, keys: &NamespaceKeys) -> Result<Vec<Left>, KeyError> {
        for _ in 0..PASSES_MAX {
            let mut changed = 0;
            let mut left = Vec::new();
            for (name, mut secret) in self.session.volume_secrets(&self.namespace).await? {
                self.session.renew_patience();
                let wrapped = match self.wrap_anew(&name, &mut secret, keys).await {
                    Ok(wrapped) => {
                        self.session.refresh_text(&self.namespace, &name, &secret, false).await.map(|()| wrapped)
                    }
                    Err(error) => Err(error),
                };
                match wrapped {
                    Ok(true) => changed += 1,
                    Ok(false) => {}
                    Err(reason) if is_of_one_secret(&reason) => left.push(Left { name, secret, reason }),
                    Err(error) => return Err(error),
                }
            }
            self.done.wrapped_anew += changed;
            if changed == 0 {
                return Ok(left);
            }
        }
        let object = format!("the volume keys of namespace {}", self.namespace);
        Err(ClusterError::Contended { object }.into())
    }

    /// Rewraps one volume key under the next namespace key. Returns false if it was already, or is gone.
    async fn wrap_anew(
        &mut self,
        name: &ObjectName,
        secret: &mut Secret,
        keys: &NamespaceKeys,
    ) -> Result<bool, KeyError> {
        for _ in 0..ATTEMPTS_MAX {
            if secret::is_wrapped_under(secret, keys.for_wrapping()) {
                return Ok(false);
            }
            // A clear key is enough. If its `vuk` was wrapped under another namespace's key, this repairs it.
            let key = secret::open_volume_key(secret, secret::is_wrapped(secret).then_some(keys))?;
            let wrapping = secret::wrap(&key, keys.for_wrapping())?;
            if let Some(changed) =
                unless_overtaken(self.session.change_secret(&self.namespace, name, secret, &wrapping.fields()).await)?
            {
                *secret = changed;
                return Ok(true);
            }
            *secret = match self.session.secret(&self.namespace, name).await {
                Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => return Ok(false),
                secret => secret?,
            };
        }
        let object = KeyOrigin::cluster(&self.namespace, name).to_string();
        Err(ClusterError::Contended { object }.into())
    }

    /// Step 3. Whether the next key is now the namespace's key, whichever run wrote it.
    async fn finish(
        &mut self,
        name: &ObjectName,
        read: &Secret,
        keys: &NamespaceKeys,
        old: &[&NamespaceKey],
    ) -> Result<bool, KeyError> {
        let next = keys.for_wrapping().bytes();
        // Not `Zeroizing`: this thread wipes all memory that it frees.
        let old: Vec<u8> = old.iter().flat_map(|key| key.bytes()).copied().collect();
        let old = (!old.is_empty()).then_some(&old[..]);
        let fields = [(KEY_FIELD, Some(&next[..])), (NEXT_KEY_FIELD, None), (OLD_KEYS_FIELD, old)];
        let changed = self.session.change_secret(&self.namespace, name, read, &fields).await;
        if unless_overtaken(changed)?.is_some() {
            return Ok(true);
        }
        // Another run may have finished the same rotation.
        let now = secret::open_namespace_keys(&self.session.secret(&self.namespace, name).await?)?;
        Ok(bool::from(now.current.bytes().ct_eq(next)))
    }

    fn stuck(&self, left: Vec<Left>) -> KeyError {
        let namespace = self.namespace.clone();
        let count = left.len();
        let first = left.into_iter().next().map_or(KeyError::Stopped, |left| left.reason);
        ClusterError::RotationStuck { namespace, count, first: first.into() }.into()
    }
}

/// The replaced keys that some volume key still needs. If a volume key opens under none of them, all are kept: its
/// backup may need any.
fn still_needed<'a>(keys: &'a NamespaceKeys, left: &[Left]) -> Vec<&'a NamespaceKey> {
    let opens = |key: &NamespaceKey, left: &Left| secret::is_wrapped_under(&left.secret, key);
    let is_any_damaged = left.iter().any(|left| !keys.replaced().any(|key| opens(key, left)));
    keys.replaced().filter(|key| is_any_damaged || left.iter().any(|left| opens(key, left))).collect()
}

/// Whether an error concerns only one volume key (it is damaged, or its Secret may not be changed), so that the
/// rotation can go on with the others.
fn is_of_one_secret(error: &KeyError) -> bool {
    match error {
        KeyError::Cluster(ClusterError::Action { source, .. }) => {
            matches!(source, RequestError::Refused { .. } | RequestError::Forbidden { .. })
        }
        KeyError::Cluster(_) | KeyError::Memory(_) | KeyError::Random(_) => false,
        _ => true,
    }
}

/// Turns a conflict into None: another client has changed or deleted the Secret since it was read.
fn unless_overtaken(changed: Result<Secret, ClusterError>) -> Result<Option<Secret>, ClusterError> {
    match changed {
        Ok(secret) => Ok(Some(secret)),
        Err(ClusterError::Action { source: RequestError::Conflict { .. } | RequestError::NotFound { .. }, .. }) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// How often a change of one Secret is tried before the rotation gives up because other clients keep changing it.
const ATTEMPTS_MAX: usize = 8;

/// The most passes over the volume keys. The second pass finds keys that were made during the first.
const PASSES_MAX: usize = 16;
