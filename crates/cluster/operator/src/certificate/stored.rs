//! The Secret in which the controller's replicas share their certificate, and the steps of its renewal.
//!
//! | field | contents |
//! | --- | --- |
//! | `tls.crt`, `tls.key`, `ca.crt` | the current certificate, its key and its authority |
//! | `next-tls.crt`, `next-tls.key`, `next-ca.crt` | during a renewal: the next certificate |
//! | `previous-ca.crt` | after a renewal: the authority of the certificate before |
//!
//! API servers have to trust all of these authorities.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::Identity;
use super::issue::IssuedPem;

/// The Secret as it was read.
pub struct StoredSecret {
    resource_version: String,
    current: Option<StoredCertificate>,
    next: Option<StoredCertificate>,
    previous_authority: Option<String>,
}

/// A usable certificate in the Secret.
struct StoredCertificate {
    identity: Arc<Identity>,
    pem: IssuedPem,
}

/// The next step of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalStep {
    Keep,
    /// Replace an unusable certificate at once.
    Replace,
    /// Store the next certificate beside the current one, so that API servers can learn to trust it.
    Stage,
    /// Make the next certificate the current one.
    Promote,
}

/// Properties that the certificate must have.
#[derive(Clone, Debug)]
pub struct Requirements {
    /// DNS names and IP addresses.
    pub names: Vec<String>,
    /// How long it is valid.
    pub life: Duration,
}

impl StoredSecret {
    /// Parses the API server's answer. None if it is not a Secret.
    pub fn parse(answer: &[u8], now: SystemTime) -> Option<StoredSecret> {
        let object: Object = serde_json::from_slice(answer).ok().filter(|object: &Object| object.kind == "Secret")?;
        let field = |prefix: &str, name: &str| {
            let text = object.data.get(&format!("{prefix}{name}"))?;
            String::from_utf8(STANDARD.decode(text).ok()?).ok()
        };
        let kept = |prefix: &str| {
            let key = Zeroizing::new(field(prefix, KEY)?);
            let pem = IssuedPem { certificate: field(prefix, CERTIFICATE)?, key, authority: field(prefix, AUTHORITY)? };
            let identity = Identity::from_pem(pem.certificate.as_bytes(), pem.key.as_bytes(), now).ok()?;
            Some(StoredCertificate { identity: Arc::new(identity), pem })
        };
        Some(StoredSecret {
            current: kept(""),
            next: kept(NEXT),
            previous_authority: field(PREVIOUS, AUTHORITY),
            resource_version: object.metadata.resource_version,
        })
    }

    pub fn current(&self) -> Option<Arc<Identity>> {
        self.current.as_ref().map(|kept| kept.identity.clone())
    }

    /// The authorities that API servers have to trust, in PEM. Their order does not depend on which certificate is
    /// current.
    pub fn bundle(&self) -> String {
        let kept = self.current.iter().chain(&self.next).map(|kept| kept.pem.authority.as_str());
        let all: BTreeSet<&str> = kept.chain(self.previous_authority.as_deref()).collect();
        all.into_iter().collect()
    }

    /// The next step, if the webhook configuration has had [`StoredSecret::bundle`] for `trusted_for`.
    pub fn step(&self, required: &Requirements, trusted_for: Option<Duration>, now: SystemTime) -> RenewalStep {
        let Some(current) = &self.current else { return RenewalStep::Replace };
        match &self.next {
            Some(next) if required.fits(&next.identity) => match trusted_for {
                Some(time) if time >= required.trust_time() => RenewalStep::Promote,
                _ => RenewalStep::Keep,
            },
            _ if !required.fits(&current.identity) || required.renewal(&current.identity) <= now => RenewalStep::Stage,
            _ => RenewalStep::Keep,
        }
    }

    /// A merge patch that takes a step. It fails if another replica has changed the Secret.
    pub fn patch(&self, step: RenewalStep, issued: Option<&IssuedPem>) -> Value {
        let none = || [CERTIFICATE, KEY, AUTHORITY].map(|name| (format!("{NEXT}{name}"), Value::Null));
        let previous = |authority: Value| (format!("{PREVIOUS}{AUTHORITY}"), authority);
        let mut data = serde_json::Map::new();
        match (step, issued) {
            (RenewalStep::Replace, Some(issued)) => {
                data.extend(fields("", issued));
                data.extend(none());
                data.extend([previous(Value::Null)]);
            }
            // The previous authority can go: its certificate has expired, and no replica presents it.
            (RenewalStep::Stage, Some(issued)) => {
                data.extend(fields(NEXT, issued));
                data.extend([previous(Value::Null)]);
            }
            (RenewalStep::Promote, _) => {
                data.extend(self.next.iter().flat_map(|next| fields("", &next.pem)));
                data.extend(none());
                let authority = self.current.as_ref().map(|current| STANDARD.encode(&current.pem.authority));
                data.extend([previous(authority.into())]);
            }
            _ => {}
        }
        json!({ "metadata": { "resourceVersion": self.resource_version }, "data": data })
    }
}

impl Requirements {
    /// How long API servers have to read a new authority before a certificate of it is presented.
    fn trust_time(&self) -> Duration {
        (self.life / 30).clamp(TRUST_TIME_MIN, TRUST_TIME_MAX)
    }

    fn fits(&self, identity: &Identity) -> bool {
        self.names.iter().all(|name| identity.is_for(name))
    }

    /// The time at which two thirds of its life are over.
    fn renewal(&self, identity: &Identity) -> SystemTime {
        identity.end() - self.life / 3
    }
}

/// The fields of the Secret for a certificate, whose names begin with `prefix`.
pub fn fields(prefix: &str, issued: &IssuedPem) -> [(String, Value); 3] {
    let content = [(CERTIFICATE, &issued.certificate), (KEY, &*issued.key), (AUTHORITY, &issued.authority)];
    content.map(|(name, text)| (format!("{prefix}{name}"), STANDARD.encode(text).into()))
}

#[derive(Deserialize)]
struct Object {
    kind: String,
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITY: &str = "ca.crt";
const NEXT: &str = "next-";
const PREVIOUS: &str = "previous-";

const TRUST_TIME_MIN: Duration = Duration::from_millis(100);
const TRUST_TIME_MAX: Duration = Duration::from_secs(60);
