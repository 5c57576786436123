//! Checks that the volume keys of a namespace can be opened, without showing any of them.

use serde::Serialize;

use super::session::ClusterClient;
use super::{Cluster, wiped_thread};
use crate::error::KeyError;
use crate::names::{KEY_FORM_CLEAR, KEY_FORM_WRAPPED, Namespace, namespace_key_secret};
use crate::secret;

/// The result for one namespace.
#[derive(Debug, Serialize)]
pub struct KeyReport {
    pub namespace: String,
    /// Whether a rotation of the namespace's key was interrupted or is still running.
    pub rotation_unfinished: bool,
    /// How many earlier keys the namespace keeps for volume keys that could not be rewrapped.
    pub old_namespace_keys: usize,
    /// One entry for each Secret with a volume key, in order of their names.
    pub volume_keys: Vec<KeyFinding>,
}

/// The result for one volume key.
#[derive(Debug, Serialize)]
pub struct KeyFinding {
    pub secret: String,
    /// [`KEY_FORM_CLEAR`] if the Secret has the key in the clear and wrapped, [`KEY_FORM_WRAPPED`] if it has only the
    /// wrapped form. `missing` for a Secret that a PVC names in vain.
    pub form: &'static str,
    /// Why it does not open; none when it does.
    pub problem: Option<String>,
}

impl KeyReport {
    /// How many volume keys do not open.
    pub fn problems(&self) -> usize {
        self.volume_keys.iter().filter(|finding| finding.problem.is_some()).count()
    }
}

/// Opens every volume key of a namespace: the clear key must match its `hmac`, and `vuk` must open to the same key
/// under the namespace's key.
///
/// # Errors
///
/// [`KeyError`] when the namespace's key or its Secrets cannot be read. A volume key that does not open is reported as
/// a [`KeyFinding`] instead.
pub fn verify(namespace: &Namespace, cluster: &Cluster<'_>) -> Result<KeyReport, KeyError> {
    let namespace = namespace.clone();
    let access = cluster.access.clone();
    let patience = cluster.patience;
    wiped_thread::run(cluster.stop, move || async move {
        let mut session = ClusterClient::open(&access, patience).await?;
        // The volume keys are read before the namespace's keys. If a rotation drops the old namespace key in between, a
        // volume key that was read before its rewrapping does not open. It is read again below.
        let mut volumes = session.volume_secrets(&namespace).await?;
        let name = namespace_key_secret();
        let keys = secret::open_namespace_keys(&session.secret(&namespace, &name).await?)?;
        let mut volume_keys = Vec::new();
        for (name, volume) in &mut volumes {
            let mut opened = secret::open_volume_key(volume, Some(&keys));
            if let Err(KeyError::UnwrapMismatch { .. }) = opened {
                session.renew_patience();
                *volume = session.secret(&namespace, name).await?;
                opened = secret::open_volume_key(volume, Some(&keys));
            }
            volume_keys.push(KeyFinding {
                secret: name.to_string(),
                form: if secret::is_wrapped(volume) { KEY_FORM_WRAPPED } else { KEY_FORM_CLEAR },
                problem: opened.err().map(|error| error.to_string()),
            });
        }
        volume_keys.extend(find_missing(&mut session, &namespace, &volume_keys).await?);
        Ok(KeyReport {
            namespace: namespace.to_string(),
            rotation_unfinished: keys.next.is_some(),
            old_namespace_keys: keys.old.len(),
            volume_keys,
        })
    })
}

/// Finds the PVCs whose Secrets are not among those that were `listed`.
async fn find_missing(
    session: &mut ClusterClient,
    namespace: &Namespace,
    listed: &[KeyFinding],
) -> Result<Vec<KeyFinding>, KeyError> {
    let named = match session.secrets_of_pvcs(namespace).await {
        Err(error) if error.is_forbidden() => {
            log::warn!("a PVC that has lost its Secret goes unseen: {error}");
            return Ok(Vec::new());
        }
        named => named?,
    };
    let mut missing = Vec::new();
    for (pvc, name) in named {
        if listed.iter().any(|finding| finding.secret == name.as_str()) {
            continue;
        }
        // The PVC and its Secret may be newer than the list.
        match session.secret(namespace, &name).await {
            Ok(found) if secret::is_of_volume(&name, &found) => continue,
            Err(KeyError::Cluster(error)) if !error.is_no_secret() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        let problem = format!("PVC {pvc} names this Secret, which does not exist or has no key");
        missing.push(KeyFinding { secret: name.to_string(), form: "missing", problem: Some(problem) });
    }
    Ok(missing)
}
