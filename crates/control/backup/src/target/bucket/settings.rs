//! The environment variables that begin with `AWS_`, and what can be wrong with them.
//!
//! Any value may be a secret, also one in the wrong variable. So no finding shows a value.

use std::fs;
use std::time::Duration;

use http::Uri;
use object_store::aws::AmazonS3ConfigKey as Key;
use object_store::{Certificate, ClientConfigKey as ClientKey};
use url::Url;

use crate::target::variables::{Finding, Severity, Variable};

/// The variables that have a meaning for S3.
#[derive(Clone, Default)]
pub struct Settings {
    /// The variables that the library knows, in the order of the environment.
    known: Vec<Setting>,
    /// The path of a file with further certificate authorities.
    bundle: Option<String>,
    has_profile: bool,
}

impl Settings {
    pub fn new(variables: &[Variable]) -> Settings {
        let mut settings = Settings::default();
        for (name, value) in variables {
            if let Some(key) = key_of(name) {
                settings.known.push(Setting { key, name: name.clone(), value: value.clone() });
            } else if name == BUNDLE && !value.is_empty() {
                settings.bundle = Some(value.clone());
            } else if name == PROFILE && !value.is_empty() {
                settings.has_profile = true;
            }
        }
        settings
    }

    pub fn only(setting: &Setting) -> Settings {
        Settings { known: vec![setting.clone()], ..Settings::default() }
    }

    pub fn without(&self, setting: &Setting) -> Settings {
        let mut rest = self.clone();
        rest.known.retain(|other| other.name != setting.name);
        rest
    }

    pub fn is_empty(&self) -> bool {
        self.known.is_empty() && self.bundle.is_none() && !self.has_profile
    }

    pub fn all(&self) -> impl Iterator<Item = &Setting> {
        self.known.iter()
    }

    pub fn has(&self, key: Key) -> bool {
        self.get(key).is_some()
    }

    /// Whether the user has chosen a checksum, which the library then sends.
    pub fn names_checksum(&self) -> bool {
        self.has(Key::Checksum)
    }

    /// How long a request may go without any progress.
    pub fn silence_max(&self) -> Result<Duration, Finding> {
        let Some(setting) = self.get(Key::Client(ClientKey::ReadTimeout)) else { return Ok(SILENCE_MAX) };
        match humantime::parse_duration(&setting.value) {
            Ok(duration) if !duration.is_zero() => Ok(duration),
            _ => Err(setting.invalid()),
        }
    }

    /// The certificate authorities that are trusted besides those of the system.
    pub fn authorities(&self) -> Result<Vec<Certificate>, Finding> {
        let Some(path) = &self.bundle else { return Ok(Vec::new()) };
        let pem =
            fs::read(path).map_err(|error| doubt(BUNDLE, format!("names a file that cannot be read: {error}")))?;
        match Certificate::from_pem_bundle(&pem) {
            Ok(authorities) if !authorities.is_empty() => Ok(authorities),
            _ => Err(doubt(BUNDLE, "names a file without certificates in the format PEM")),
        }
    }

    /// Fails for a value with which no request can succeed. The library checks the other values.
    pub fn check(&self) -> Result<(), Finding> {
        for setting in self.signing().chain(self.endpoint()) {
            if setting.value.contains(char::is_control) {
                return Err(mistake(&setting.name, LINE_END));
            }
        }
        match (self.has(Key::AccessKeyId), self.has(Key::SecretAccessKey)) {
            (true, false) => return Err(mistake("AWS_SECRET_ACCESS_KEY", "is not set, but AWS_ACCESS_KEY_ID is")),
            (false, true) => return Err(mistake("AWS_ACCESS_KEY_ID", "is not set, but AWS_SECRET_ACCESS_KEY is")),
            _ => {}
        }
        self.silence_max()?;
        match self.endpoint() {
            Some(endpoint) => self.check_endpoint(endpoint),
            None => self.check_region_of_amazon(),
        }
    }

    /// Fails unless the settings say where the credentials come from. The library would ask the metadata address of a
    /// cloud, and wait for minutes on any other host.
    pub fn check_credentials(&self) -> Result<(), Finding> {
        let has_source = self.has(Key::AccessKeyId)
            || (self.has(Key::WebIdentityTokenFile) && self.has(Key::RoleArn))
            || self.has(Key::ContainerCredentialsRelativeUri)
            || (self.has(Key::ContainerCredentialsFullUri) && self.has(Key::ContainerAuthorizationTokenFile))
            || self.has(Key::MetadataEndpoint);
        if has_source {
            Ok(())
        } else if self.has_profile {
            Err(mistake(PROFILE, "is not supported: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))
        } else {
            Err(mistake("AWS_ACCESS_KEY_ID", "and AWS_SECRET_ACCESS_KEY are not set, so no credentials are given"))
        }
    }

    /// What looks wrong, although some servers accept it.
    pub fn doubts(&self) -> Vec<Finding> {
        let mut doubts = Vec::new();
        for setting in self.signing() {
            if setting.value.contains(|c: char| c.is_whitespace() && !c.is_control()) {
                doubts.push(doubt(&setting.name, "contains a space: write nothing before or after the value"));
            } else if setting.value.is_empty() && matches!(setting.key, Key::AccessKeyId | Key::SecretAccessKey) {
                doubts.push(doubt(&setting.name, "is empty"));
            }
        }
        doubts.extend(self.authorities().err());
        doubts
    }

    fn check_endpoint(&self, endpoint: &Setting) -> Result<(), Finding> {
        // The library gives the text to both parsers.
        let (Ok(url), Ok(_)) = (Url::parse(&endpoint.value), endpoint.value.parse::<Uri>()) else {
            return Err(endpoint.invalid());
        };
        match url.scheme() {
            "https" => Ok(()),
            "http" if self.forbids_http() => {
                Err(mistake(&endpoint.name, "is not encrypted: use https, or set AWS_ALLOW_HTTP=true"))
            }
            "http" => Ok(()),
            _ => Err(endpoint.invalid()),
        }
    }

    fn forbids_http(&self) -> bool {
        let Some(allow_http) = self.get(Key::Client(ClientKey::AllowHttp)) else { return true };
        ["0", "false", "off", "no", "n"].contains(&allow_http.value.to_lowercase().as_str())
    }

    /// Without an endpoint, the region becomes a part of the server's name.
    fn check_region_of_amazon(&self) -> Result<(), Finding> {
        let Some(region) = self.region() else { return Ok(()) };
        let is_name = region.value.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        if region.value.is_empty() || !is_name {
            return Err(region.invalid());
        }
        Ok(())
    }

    /// The settings that go into the signature of a request.
    fn signing(&self) -> impl Iterator<Item = &Setting> {
        let credentials = [Key::AccessKeyId, Key::SecretAccessKey, Key::Token];
        credentials.into_iter().filter_map(|key| self.get(key)).chain(self.region())
    }

    fn endpoint(&self) -> Option<&Setting> {
        self.get(Key::S3Endpoint).or(self.get(Key::Endpoint))
    }

    fn region(&self) -> Option<&Setting> {
        self.get(Key::Region).or(self.get(Key::DefaultRegion))
    }

    /// Several names can have one key. The last variable counts then.
    fn get(&self, key: Key) -> Option<&Setting> {
        self.known.iter().rfind(|setting| setting.key == key)
    }
}

/// A variable that the library knows.
#[derive(Clone)]
pub struct Setting {
    pub key: Key,
    pub value: String,
    name: String,
}

impl Setting {
    /// The mistake of a value that does not have the right form.
    pub fn invalid(&self) -> Finding {
        let problem = match self.key {
            _ if self.value.ends_with(char::is_whitespace) => "ends with a space or a line end: remove that",
            Key::Endpoint | Key::S3Endpoint | Key::Client(ClientKey::ProxyUrl) => {
                "is not a URL such as https://s3.example.com"
            }
            Key::Region | Key::DefaultRegion => "is not a region such as eu-central-1",
            Key::Client(ClientKey::ReadTimeout | ClientKey::ConnectTimeout | ClientKey::PoolIdleTimeout) => {
                "is not a duration such as 90s or 10m"
            }
            Key::Client(ClientKey::AllowHttp | ClientKey::AllowInvalidCertificates)
            | Key::VirtualHostedStyleRequest
            | Key::UnsignedPayload => "is neither true nor false",
            Key::Checksum => "is neither sha256 nor crc64nvme",
            _ => "has a value that cannot be used",
        };
        mistake(&self.name, problem)
    }
}

/// The variables that look as if they were meant for S3, but have no effect.
pub fn unknown_names(variables: &[Variable]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (name, _) in variables {
        let is_known = key_of(name).is_some() || name == BUNDLE || OF_OTHER_PROGRAMS.contains(&name.as_str());
        if !is_known && name.to_uppercase().starts_with("AWS_") {
            findings.push(doubt(name, "has no effect: check the spelling and the capitals of that name"));
        }
    }
    findings
}

fn key_of(name: &str) -> Option<Key> {
    if !name.starts_with("AWS_") {
        return None;
    }
    name.to_ascii_lowercase().parse().ok()
}

fn mistake(variable: &str, problem: impl Into<String>) -> Finding {
    Finding { variable: variable.to_owned(), problem: problem.into(), severity: Severity::Mistake }
}

fn doubt(variable: &str, problem: impl Into<String>) -> Finding {
    Finding { variable: variable.to_owned(), problem: problem.into(), severity: Severity::Doubt }
}

const BUNDLE: &str = "AWS_CA_BUNDLE";
const PROFILE: &str = "AWS_PROFILE";
const SILENCE_MAX: Duration = Duration::from_secs(60);
const LINE_END: &str = "contains a line end or another control character: remove that";

/// Variables of Amazon's own programs, which may share a file with sealblk.
const OF_OTHER_PROGRAMS: &[&str] = &[
    PROFILE,
    "AWS_CONFIG_FILE",
    "AWS_CREDENTIAL_EXPIRATION",
    "AWS_DEFAULT_OUTPUT",
    "AWS_DEFAULT_PROFILE",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_MAX_ATTEMPTS",
    "AWS_PAGER",
    "AWS_REQUEST_CHECKSUM_CALCULATION",
    "AWS_RESPONSE_CHECKSUM_VALIDATION",
    "AWS_RETRY_MODE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_STS_REGIONAL_ENDPOINTS",
];

#[cfg(test)]
mod tests {
    use super::super::check_variables;
    use super::*;

    /// The findings for keys and these further variables.
    fn findings(further: &[(&str, &str)]) -> Vec<Finding> {
        let keys = [("AWS_ACCESS_KEY_ID", "tester"), ("AWS_SECRET_ACCESS_KEY", "hush")];
        check_variables(&variables(&[&keys, further].concat()))
    }

    fn variables(pairs: &[(&str, &str)]) -> Vec<Variable> {
        pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn wrong_variable_is_named_without_its_value() {
        for (name, value, severity) in [
            ("AWS_ENDPOINT_URL", "hush.example:9000", Severity::Mistake),
            ("AWS_ENDPOINT_URL", "https://hush.example:port", Severity::Mistake),
            ("AWS_ENDPOINT_URL", "https://hush.example ", Severity::Mistake),
            ("AWS_ENDPOINT_URL_S3", "http://hush.example", Severity::Mistake),
            ("AWS_ENDPOINT", "", Severity::Mistake),
            ("AWS_SECRET_ACCESS_KEY", "hush\r", Severity::Mistake),
            ("AWS_SESSION_TOKEN", "hush\n", Severity::Mistake),
            ("AWS_DEFAULT_REGION", "hush/1", Severity::Mistake),
            ("AWS_READ_TIMEOUT", "60", Severity::Mistake),
            ("AWS_CONNECT_TIMEOUT", "hush", Severity::Mistake),
            ("AWS_ALLOW_HTTP", "true\r", Severity::Mistake),
            ("AWS_CHECKSUM_ALGORITHM", "hush", Severity::Mistake),
            ("AWS_SERVER_SIDE_ENCRYPTION", "hush", Severity::Mistake),
            ("AWS_SECRET_ACCESS_KEY", "hush ", Severity::Doubt),
            ("AWS_CA_BUNDLE", "/hush", Severity::Doubt),
            ("AWS_CA_BUNDLE", "/dev/null", Severity::Doubt),
            ("AWS_ENDPOINT_ULR", "hush", Severity::Doubt),
            ("aws_region", "hush", Severity::Doubt),
        ] {
            let found = findings(&[(name, value)]);
            let [finding] = &found[..] else { panic!("{name}={value}: {found:?}") };
            assert_eq!((finding.variable.as_str(), finding.severity), (name, severity));
            assert!(!finding.to_string().contains("hush"), "{finding}");
        }
    }

    #[test]
    fn one_of_two_wrong_variables_is_named() {
        let found = findings(&[("AWS_CONNECT_TIMEOUT", "5"), ("AWS_UNSIGNED_PAYLOAD", "maybe")]);
        assert_eq!(found[0].variable, "AWS_CONNECT_TIMEOUT");
    }

    #[test]
    fn variables_that_are_overridden_or_for_other_programs_are_accepted() {
        let found = findings(&[
            ("AWS_PROFILE", "work"),
            ("AWS_ENDPOINT_URL", "unused"),
            ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:9000/"),
            ("AWS_ALLOW_HTTP", "YES"),
            ("AWS_REGION", ""),
            ("AWS_SESSION_TOKEN", ""),
            ("AWS_READ_TIMEOUT", "1h 30min"),
            ("AWS_TIMEOUT", "unused"),
            ("https_proxy", "unused"),
        ]);
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn missing_credentials_are_named() {
        for (given, named) in [
            ("AWS_PROFILE", "AWS_PROFILE"),
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ACCESS_KEY_ID"),
        ] {
            assert_eq!(check_variables(&variables(&[(given, "any")]))[0].variable, named);
        }
    }
}
