//! The library's client for a bucket, set up to send its requests through the [`Transport`].

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::{HeaderMap, HeaderValue};
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{HttpConnector, ReqwestConnector};
use object_store::{ClientOptions, RetryConfig};

use super::failure::Failure;
use super::settings::{Setting, Settings};
use super::transport::Transport;
use crate::target::AnyError;
use crate::target::variables::Finding;

/// Makes the requests to one bucket.
pub struct Client {
    store: AmazonS3,
    /// Makes further stores, which share the connections and the credentials of `store`.
    builder: AmazonS3Builder,
    options: ClientOptions,
}

impl Client {
    pub fn new(settings: &Settings, bucket: &str) -> Result<Client, AnyError> {
        let silence_max = settings.silence_max()?;
        Client::build(settings, bucket, silence_max).map_err(|error| match refused_variable(settings) {
            Some(mistake) => mistake.into(),
            None => Failure::from(error).into(),
        })
    }

    fn build(settings: &Settings, bucket: &str, silence_max: Duration) -> object_store::Result<Client> {
        let mut options = ClientOptions::new();
        // A bundle that cannot be used is among the doubts of the settings.
        for authority in settings.authorities().unwrap_or_default() {
            options = options.with_root_certificate(authority);
        }
        let mut builder = AmazonS3Builder::new();
        for setting in settings.all() {
            match setting.key {
                Key::Client(key) => options = options.with_config(key, &setting.value),
                key => builder = builder.with_config(key, &setting.value),
            }
        }
        // A request may take hours on a slow line, so only silence ends it.
        options = options.with_timeout_disabled().with_read_timeout_disabled();
        // Objects are deleted one by one, and every server has the plain request for that.
        builder = builder.with_bucket_name(bucket).with_disable_bulk_delete(true);
        // The library repeats only its requests for credentials, and goes on with a download that has broken off.
        builder = builder.with_retry(RetryConfig { max_retries: 30, ..RetryConfig::default() });

        if !settings.has(Key::AccessKeyId) {
            // The services for credentials do not speak S3, so the library has to see their answers as they are.
            let plain = builder.clone().with_client_options(options.clone().with_read_timeout(silence_max)).build()?;
            builder = builder.with_credentials(plain.credentials().clone());
        }
        let transport = Transport::new(ReqwestConnector::default().connect(&options)?, silence_max);
        builder = builder.with_client_options(options.clone()).with_http_connector(transport);
        Ok(Client { store: builder.clone().build()?, builder, options })
    }

    pub fn store(&self) -> &AmazonS3 {
        &self.store
    }

    /// A store for the upload of these bytes, which sends their MD5.
    ///
    /// Object Lock demands a checksum, and far more servers know `Content-MD5` than `x-amz-checksum-*`. The header
    /// must be signed, and the library takes headers only for a whole store.
    pub fn store_with_md5(&self, content: &[u8]) -> object_store::Result<AmazonS3> {
        let md5 = BASE64_STANDARD.encode(Md5::digest(content));
        let mut headers = HeaderMap::new();
        headers.insert("content-md5", HeaderValue::from_str(&md5).expect("Base64 is ASCII"));
        let options = self.options.clone().with_default_headers(headers);
        self.builder.clone().with_client_options(options).build()
    }
}

/// Finds a variable whose value the library refuses. The library's own error has the value, and not the name.
pub fn refused_variable(settings: &Settings) -> Option<Finding> {
    let is_accepted = |settings: &Settings| Client::build(settings, ANY_BUCKET, Duration::MAX).is_ok();
    if is_accepted(settings) {
        return None;
    }
    // The cause lies elsewhere, as on a host without certificate authorities.
    if !is_accepted(&Settings::default()) {
        return None;
    }
    let is_only_mistake = |setting: &&Setting| is_accepted(&settings.without(setting));
    let is_refused_alone = |setting: &&Setting| !is_accepted(&Settings::only(setting));
    // Either key is refused without the other, and any text is accepted as a key.
    let suspects = || settings.all().filter(|setting| !matches!(setting.key, Key::AccessKeyId | Key::SecretAccessKey));
    let refused = suspects().find(is_only_mistake).or_else(|| suspects().find(is_refused_alone))?;
    Some(refused.invalid())
}

/// A name that suits a directory bucket, too.
const ANY_BUCKET: &str = "any--zone--x-s3";
