//! The authorities in the webhook configurations, which API servers trust.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::Client;
use serde_json::{Value, json};

use super::CertificateError;
use kubernetes::request::{self, RequestError};

/// The ValidatingWebhookConfiguration and the MutatingWebhookConfiguration of one name, as they were read. The second
/// one is not there before Kubernetes 1.30.
pub struct Webhooks {
    configurations: Vec<Configuration>,
}

struct Configuration {
    kind: &'static str,
    name: String,
    object: Value,
}

impl Webhooks {
    pub async fn read(client: &Client, name: &str) -> Result<Webhooks, CertificateError> {
        let validating = Configuration::read(client, "ValidatingWebhookConfiguration", name).await?;
        let mutating = match Configuration::read(client, "MutatingWebhookConfiguration", name).await {
            Ok(configuration) => Some(configuration),
            Err(CertificateError::Configuration {
                source: source @ (RequestError::NotFound { .. } | RequestError::Forbidden { .. }),
                ..
            }) => {
                log::debug!("going on without MutatingWebhookConfiguration {name}: {source}");
                None
            }
            Err(error) => return Err(error),
        };
        Ok(Webhooks { configurations: [validating].into_iter().chain(mutating).collect() })
    }

    /// Whether all webhooks trust exactly this bundle of authorities.
    pub fn trust(&self, bundle: &str) -> bool {
        let encoded = STANDARD.encode(bundle);
        self.configurations.iter().all(|configuration| configuration.trusts(&encoded))
    }

    /// Makes all webhooks trust this bundle. Fails if a configuration has changed since it was read.
    pub async fn set_trust(&self, client: &Client, bundle: &str) -> Result<(), CertificateError> {
        let encoded = STANDARD.encode(bundle);
        for configuration in self.configurations.iter().filter(|configuration| !configuration.trusts(&encoded)) {
            configuration.set_trust(client, &encoded).await?;
        }
        Ok(())
    }
}

impl Configuration {
    async fn read(client: &Client, kind: &'static str, name: &str) -> Result<Configuration, CertificateError> {
        let mut configuration = Configuration { kind, name: name.to_owned(), object: Value::Null };
        let answer = request::get(client, &configuration.path(), REQUEST_TIME_MAX).await;
        let answer = answer.map_err(configuration.failed("get"))?;
        let object: Option<Value> = serde_json::from_slice(&answer).ok();
        let not_it = || CertificateError::NotTheObject { object: format!("{kind} {name}") };
        configuration.object = object.filter(|object| object["kind"] == kind).ok_or_else(not_it)?;
        Ok(configuration)
    }

    fn trusts(&self, encoded: &str) -> bool {
        let mut webhooks = self.object["webhooks"].as_array().into_iter().flatten();
        webhooks.all(|webhook| webhook["clientConfig"]["caBundle"] == encoded)
    }

    async fn set_trust(&self, client: &Client, encoded: &str) -> Result<(), CertificateError> {
        let mut webhooks = self.object["webhooks"].clone();
        for webhook in webhooks.as_array_mut().into_iter().flatten() {
            webhook["clientConfig"]["caBundle"] = encoded.into();
        }
        let version = &self.object["metadata"]["resourceVersion"];
        let patch = json!({ "metadata": { "resourceVersion": version }, "webhooks": webhooks });
        let patch = patch.to_string().into_bytes();
        let changed = request::merge_patch(client, &self.path(), patch, REQUEST_TIME_MAX).await;
        changed.map_err(self.failed("patch")).map(|_| ())
    }

    fn path(&self) -> String {
        format!("/apis/admissionregistration.k8s.io/v1/{}s/{}", self.kind.to_lowercase(), self.name)
    }

    fn failed(&self, verb: &'static str) -> impl FnOnce(RequestError) -> CertificateError + use<> {
        let configuration = format!("{} {}", self.kind, self.name);
        move |source| CertificateError::Configuration { verb, configuration, source }
    }
}

/// Timeout of one request. The next look retries it.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
