//! Makes the webhook's certificate, and renews it after two thirds of its life.
//!
//! All replicas run the same loop: read the webhook configuration and the Secret, take at most one step, and look again
//! later. Every write names the version that the replica has read, so that of two replicas that take the same step one
//! fails and reads again.
//!
//! During a renewal, API servers never see a certificate that they do not trust:
//!
//! 1. The next certificate is stored beside the current one.
//! 2. The webhook configuration trusts both.
//! 3. After API servers have had time to read it, the next certificate replaces the current one.
//! 4. The old authority stays trusted as long as a replica may still present the old certificate.
//!
//! Invariant: the trusted authorities never go back to an older state. The configuration is read before the Secret, so
//! a replica that computes them from an old Secret also names an old version of the configuration, and its write fails.

use std::convert::Infallible;
use std::time::{Duration, Instant, SystemTime};

use kube::Client;
use serde_json::json;

use super::issue::issue;
use super::stored::{RenewalStep, StoredSecret, fields};
use super::webhooks::{REQUEST_TIME_MAX, Webhooks};
use super::{CertificateError, CertificateSlot};
use keys::names::{COMPONENT_LABEL, MANAGED_BY_LABEL, NAME_LABEL, Namespace, ObjectName, SEALBLK};
use kubernetes::request::{self, RequestError};

pub use super::stored::Requirements;

#[derive(Clone, Debug)]
pub struct RenewalSettings {
    /// The controller's own namespace, which has the Secret.
    pub namespace: Namespace,
    pub secret: ObjectName,
    /// The name of the ValidatingWebhookConfiguration and of the MutatingWebhookConfiguration.
    pub configuration: ObjectName,
    pub required: Requirements,
}

/// Keeps a certificate in the slot.
pub struct Renewal {
    client: Client,
    settings: RenewalSettings,
    /// The authorities that the configuration trusts, and when this replica first saw them there.
    trusted: Option<(String, Instant)>,
}

impl Renewal {
    pub fn new(client: Client, settings: RenewalSettings) -> Renewal {
        Renewal { client, settings, trusted: None }
    }

    /// Runs the loop forever.
    pub async fn run(mut self, slot: &CertificateSlot) -> Infallible {
        let interval = (self.settings.required.life / 60).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let mut last_error: Option<String> = None;
        loop {
            let delay = match self.look(slot).await {
                Ok(()) => {
                    if last_error.take().is_some() {
                        log::info!("the certificate is valid again");
                    }
                    interval
                }
                Err(error) if error.is_conflict() => CONFLICT_DELAY,
                Err(error) => {
                    let text = error.to_string();
                    if last_error.as_ref() != Some(&text) {
                        log::warn!("{text}; trying again");
                    }
                    last_error = Some(text);
                    interval.min(FAILURE_DELAY)
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    async fn look(&mut self, slot: &CertificateSlot) -> Result<(), CertificateError> {
        let webhooks = Webhooks::read(&self.client, self.settings.configuration.as_str()).await;
        if let (Ok(webhooks), Some((trusted, _))) = (&webhooks, &self.trusted)
            && !webhooks.trust(trusted)
        {
            // Another program has changed the configuration, so API servers need time again to read ours.
            self.trusted = None;
        }
        let stored = match self.read().await? {
            None => self.create().await?,
            Some(stored) => self.advance(stored).await?,
        };
        let Some(current) = stored.current() else {
            return Err(CertificateError::NotTheObject { object: self.secret() });
        };
        let is_first = slot.readiness().is_err();
        // A replica that starts presents the certificate at once, since others may have made it trusted before. A
        // renewed certificate was trusted before it replaced the current one.
        slot.show(current);
        let webhooks = webhooks?;
        let bundle = stored.bundle();
        if !webhooks.trust(&bundle) {
            webhooks.set_trust(&self.client, &bundle).await?;
            self.trusted = None;
        }
        if self.trusted.as_ref().is_none_or(|(trusted, _)| *trusted != bundle) {
            self.trusted = Some((bundle, Instant::now()));
        }
        slot.note_trust();
        if is_first {
            log::info!("using the certificate in {}", self.secret());
        }
        Ok(())
    }

    /// Takes the step that is due, and returns the Secret after it.
    async fn advance(&self, stored: StoredSecret) -> Result<StoredSecret, CertificateError> {
        let bundle = stored.bundle();
        let trusted = self.trusted.as_ref().filter(|(trusted, _)| *trusted == bundle);
        let trusted_for = trusted.map(|(_, since)| since.elapsed());
        let now = SystemTime::now();
        let required = &self.settings.required;
        let step = stored.step(required, trusted_for, now);
        let issued = match step {
            RenewalStep::Keep => return Ok(stored),
            RenewalStep::Replace | RenewalStep::Stage => Some(issue(&required.names, required.life, now)?),
            RenewalStep::Promote => None,
        };
        let patch = stored.patch(step, issued.as_ref()).to_string().into_bytes();
        let path = format!("{}/{}", self.collection(), self.settings.secret);
        let answer = request::merge_patch(&self.client, &path, patch, REQUEST_TIME_MAX).await;
        let stored = self.parse(&answer.map_err(self.failed("patch"))?)?;
        match step {
            RenewalStep::Replace => log::warn!("replacing the certificate in {}, which cannot be used", self.secret()),
            RenewalStep::Stage => {
                log::info!(
                    "renewing the certificate in {}: adding the next authority to the webhook configuration",
                    self.secret()
                )
            }
            _ => log::info!("renewed the certificate in {}", self.secret()),
        }
        Ok(stored)
    }

    async fn read(&self) -> Result<Option<StoredSecret>, CertificateError> {
        let path = format!("{}/{}", self.collection(), self.settings.secret);
        match request::get(&self.client, &path, REQUEST_TIME_MAX).await {
            Ok(answer) => self.parse(&answer).map(Some),
            Err(RequestError::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("get")(error)),
        }
    }

    async fn create(&self) -> Result<StoredSecret, CertificateError> {
        let required = &self.settings.required;
        let issued = issue(&required.names, required.life, SystemTime::now())?;
        let data: serde_json::Map<_, _> = fields("", &issued).into_iter().collect();
        let labels = json!({ NAME_LABEL: SEALBLK, COMPONENT_LABEL: COMPONENT, MANAGED_BY_LABEL: SEALBLK });
        let object = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
            "metadata": { "name": self.settings.secret.as_str(), "labels": labels },
            "data": data,
        });
        let object = object.to_string().into_bytes();
        let answer = request::create(&self.client, &self.collection(), object, REQUEST_TIME_MAX).await;
        let stored = self.parse(&answer.map_err(self.failed("create"))?)?;
        log::info!("created {} for {}", self.secret(), required.names.join(", "));
        Ok(stored)
    }

    fn parse(&self, answer: &[u8]) -> Result<StoredSecret, CertificateError> {
        let not_it = || CertificateError::NotTheObject { object: self.secret() };
        StoredSecret::parse(answer, SystemTime::now()).ok_or_else(not_it)
    }

    fn failed(&self, verb: &'static str) -> impl FnOnce(RequestError) -> CertificateError {
        let secret = format!("{}/{}", self.settings.namespace, self.settings.secret);
        move |source| CertificateError::Secret { verb, secret, source }
    }

    fn secret(&self) -> String {
        format!("Secret {}/{}", self.settings.namespace, self.settings.secret)
    }

    fn collection(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.settings.namespace)
    }
}

/// The value of the Secret's component label.
const COMPONENT: &str = "webhook";

const INTERVAL_MIN: Duration = Duration::from_millis(200);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const CONFLICT_DELAY: Duration = Duration::from_millis(50);
const FAILURE_DELAY: Duration = Duration::from_secs(5);
