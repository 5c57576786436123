//! Why a request has failed, whether another attempt can help, and what the failure means for a backup.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, iter};

use http::StatusCode;
use object_store::client::{HttpError, HttpErrorKind};
use quick_xml::events::Event;
use serde::Deserialize;

/// The failure of one attempt. Its text is one line without secrets.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    Answer(Answer),
    #[error("the server was silent for {}: if it is only slow, raise AWS_READ_TIMEOUT", humantime::format_duration(*.0))]
    Silence(Duration),
    #[error("no connection to {host}: {}", first_cause(.cause))]
    NoConnection { host: String, cause: Cause },
    #[error("{host} is not trusted: {}. Name the file of its authority in AWS_CA_BUNDLE", first_cause(.cause))]
    Untrusted { host: String, cause: Cause },
    /// The connection has ended too early, or an answer is not whole.
    #[error("the exchange with the server broke off: {}", first_cause(.0))]
    Broken(Cause),
    #[error("the server does not answer as S3 does, because {0}: check AWS_ENDPOINT_URL")]
    NotS3(&'static str),
    #[error("the bucket does not list the object")]
    Unlisted,
    /// The library has not made the request, for example because it got no credentials.
    #[error("{}", with_first_cause(.0))]
    Library(Cause),
}

type Cause = Arc<dyn Error + Send + Sync>;

/// What a failure means if it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// The bucket does not have the object.
    Absent,
    /// The bucket has no room.
    Full,
    /// The server refuses this request, and may serve others.
    Refused,
    /// Requests for other objects would fail, too.
    Unusable,
}

impl Failure {
    /// The failure of a request that got no answer.
    pub fn of_request(host: String, error: HttpError) -> Failure {
        let kind = error.kind();
        let cause: Cause = Arc::new(error);
        match kind {
            HttpErrorKind::InvalidRequest => Failure::Library(cause),
            // The error of TLS is wrapped in errors that do not give it as their source.
            _ if first_cause(&cause).contains("invalid peer certificate") => Failure::Untrusted { host, cause },
            HttpErrorKind::Connect | HttpErrorKind::Timeout => Failure::NoConnection { host, cause },
            _ => Failure::Broken(cause),
        }
    }

    pub fn broken(error: impl Error + Send + Sync + 'static) -> Failure {
        Failure::among_sources(&error).unwrap_or_else(|| Failure::Broken(Arc::new(error)))
    }

    /// Whether the same request may succeed a little later.
    pub fn may_pass(&self) -> bool {
        match self {
            Failure::Answer(answer) => answer.may_pass(),
            Failure::Silence(_) | Failure::NoConnection { .. } | Failure::Broken(_) => true,
            Failure::Untrusted { .. } | Failure::NotS3(_) | Failure::Unlisted | Failure::Library(_) => false,
        }
    }

    pub fn meaning(&self) -> Meaning {
        match self {
            Failure::Answer(answer) => answer.meaning(),
            Failure::Unlisted => Meaning::Absent,
            _ => Meaning::Unusable,
        }
    }

    /// Whether the server may just not know the kind of the request, or one of its headers.
    pub fn may_be_unsupported(&self) -> bool {
        let Failure::Answer(answer) = self else { return false };
        matches!(answer.status.as_u16(), 400 | 405 | 501) && answer.meaning() == Meaning::Refused && !answer.may_pass()
    }

    /// Whether this is a 404 without a code of S3. A proxy gives such answers while the server behind it restarts.
    pub fn is_bare_404(&self) -> bool {
        matches!(self, Failure::Answer(answer) if answer.is_bare_404())
    }

    /// Whether the server no longer knows an upload in parts.
    pub fn is_lost_upload(&self) -> bool {
        matches!(self, Failure::Answer(answer) if answer.code == "NoSuchUpload")
    }

    fn among_sources(error: &(dyn Error + 'static)) -> Option<Failure> {
        sources(error).find_map(|source| source.downcast_ref::<Failure>()).cloned()
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        Failure::among_sources(&error).unwrap_or_else(|| Failure::Library(Arc::new(error)))
    }
}

/// An answer by which the server reports an error. The rest of its document is dropped, as it may repeat a token.
#[derive(Clone, Debug)]
pub struct Answer {
    status: StatusCode,
    /// Such as `NoSuchKey`. Empty if the server has sent none.
    code: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorDocument {
    code: String,
    message: String,
}

impl Answer {
    pub fn new(status: StatusCode, document: &[u8]) -> Answer {
        let error: ErrorDocument = quick_xml::de::from_str(&String::from_utf8_lossy(document)).unwrap_or_default();
        Answer { status, code: one_line(&error.code), message: one_line(&error.message) }
    }

    /// The error that a document reports in spite of a good status.
    pub fn in_document(status: StatusCode, document: &[u8]) -> Option<Answer> {
        (root_name(document)? == "Error").then(|| Answer::new(status, document))
    }

    fn may_pass(&self) -> bool {
        if self.is_full() {
            return false;
        }
        let is_passing_status = matches!(self.status.as_u16(), 408 | 429 | 500 | 502..);
        is_passing_status || self.is_bare_404() || PASSING.contains(&self.code.as_str())
    }

    fn is_bare_404(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && !self.code.starts_with("NoSuch")
    }

    fn meaning(&self) -> Meaning {
        if self.is_full() {
            return Meaning::Full;
        }
        if self.advice().is_some() || self.is_bare_404() {
            return Meaning::Unusable;
        }
        match self.status.as_u16() {
            404 => Meaning::Absent,
            // The server is busy, or a proxy answers in its place.
            407 | 408 | 429 | 502.. => Meaning::Unusable,
            _ => Meaning::Refused,
        }
    }

    /// Amazon has no quotas, so each of the other servers has its own words for them.
    fn is_full(&self) -> bool {
        // With these, a quota is one of requests.
        if matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            return false;
        }
        let text = format!("{} {}", self.code, self.message).to_lowercase();
        self.status == StatusCode::INSUFFICIENT_STORAGE || FULL.iter().any(|words| text.contains(words))
    }

    /// What the user can do about an error that concerns all requests.
    fn advice(&self) -> Option<&'static str> {
        match self.code.as_str() {
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidSecurity" => Some(CHECK_KEYS),
            "ExpiredToken" | "InvalidToken" | "InvalidTokenId" | "TokenRefreshRequired" => {
                Some("renew the credentials and AWS_SESSION_TOKEN")
            }
            "RequestTimeTooSkewed" | "RequestExpired" => Some("set the clock of this host"),
            "AuthorizationHeaderMalformed" | "InvalidRegion" | "IllegalLocationConstraintException" => {
                Some(CHECK_REGION)
            }
            "NoSuchBucket" | "InvalidBucketName" => Some("check the bucket's name, or create the bucket"),
            "AccountProblem" | "AllAccessDisabled" | "UserSuspended" => Some("check your account with the provider"),
            // The words of Garage.
            "AccessDenied" if self.message.contains("Invalid signature") || self.message.contains("No such key") => {
                Some(CHECK_KEYS)
            }
            _ if self.status == StatusCode::UNAUTHORIZED => Some(CHECK_KEYS),
            _ if self.status.is_redirection() => Some(CHECK_REGION),
            _ if self.is_bare_404() => Some("check AWS_ENDPOINT_URL, and the server behind a proxy"),
            _ => None,
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code.as_str() {
            "" => write!(f, "the server answers {}", self.status)?,
            code => write!(f, "the server answers {} {code}", self.status.as_u16())?,
        }
        if !self.message.is_empty() {
            write!(f, " ({})", self.message.trim_end_matches('.'))?;
        }
        match self.advice() {
            Some(advice) => write!(f, ": {advice}"),
            None => Ok(()),
        }
    }
}

/// The name of the outermost element of an XML document.
pub fn root_name(document: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(document);
    let mut reader = quick_xml::Reader::from_str(&text);
    loop {
        match reader.read_event().ok()? {
            Event::Start(element) | Event::Empty(element) => return Some(element.local_name().as_ref().to_owned()),
            Event::Eof => return None,
            _ => {}
        }
    }
}

/// An error and its sources.
fn sources<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

/// The text of the innermost source. The outer errors only name the layers of the HTTP client.
fn first_cause(error: &Cause) -> String {
    let first = sources(&**error).last().expect("the error itself is among them");
    one_line(&first.to_string())
}

/// The text of an error, and that of its innermost source unless the error repeats it.
fn with_first_cause(error: &Cause) -> String {
    let text = one_line(&error.to_string());
    let first = first_cause(error);
    if text.contains(&first) { text } else { format!("{text}: {first}") }
}

/// Joins a text of another party into one line of bounded length.
fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    line.chars().take(CHARACTERS_MAX).collect()
}

/// The codes after which a request is repeated, whatever the status is.
const PASSING: &[&str] = &[
    "ConditionalRequestConflict",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    // The body has not arrived as it was sent.
    "BadDigest",
    "IncompleteBody",
    "InvalidDigest",
    "XAmzContentChecksumMismatch",
    "XAmzContentSHA256Mismatch",
];

/// Parts of the codes and messages of a full bucket, in lower case.
const FULL: &[&str] = &[
    // The codes of Ceph, Wasabi, and MinIO at its quota.
    "quotaexceeded",
    // The code of MinIO with full drives.
    "storagefull",
    // The message of Garage.
    "quota is reached",
    // The message of Backblaze B2.
    "storage cap exceeded",
    "quota exceeded",
];

const CHECK_KEYS: &str = "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
const CHECK_REGION: &str = "check AWS_REGION and AWS_ENDPOINT_URL";
const CHARACTERS_MAX: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, code: &str, message: &str) -> Failure {
        let document = format!(
            "<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code><Message>{message}</Message><Token-0>hush</Token-0></Error>"
        );
        Failure::Answer(Answer::new(StatusCode::from_u16(status).unwrap(), document.as_bytes()))
    }

    #[test]
    fn final_answers_have_their_meaning() {
        for (status, code, message, meaning) in [
            (403, "QuotaExceeded", "", Meaning::Full),
            (400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded", Meaning::Full),
            (507, "XMinioStorageFull", "", Meaning::Full),
            (400, "StorageQuotaExceeded", "", Meaning::Full),
            (403, "AccessDenied", "Cannot upload files, storage cap exceeded.", Meaning::Full),
            (403, "AccessDenied", "Forbidden: Bucket size quota is reached, maximum total size", Meaning::Full),
            (507, "", "", Meaning::Full),
            (403, "AccessDenied", "Access Denied", Meaning::Refused),
            (403, "InvalidObjectState", "", Meaning::Refused),
            (404, "NoSuchKey", "", Meaning::Absent),
            (404, "NoSuchBucket", "", Meaning::Unusable),
            (403, "SignatureDoesNotMatch", "", Meaning::Unusable),
            (403, "RequestTimeTooSkewed", "", Meaning::Unusable),
            (400, "ExpiredToken", "", Meaning::Unusable),
            (301, "PermanentRedirect", "", Meaning::Unusable),
        ] {
            let failure = answer(status, code, message);
            assert_eq!((failure.meaning(), failure.may_pass()), (meaning, false), "{failure}");
        }
    }

    #[test]
    fn passing_answers_have_their_meaning_if_they_last() {
        for (status, code, message, meaning) in [
            (400, "RequestTimeout", "", Meaning::Refused),
            (400, "BadDigest", "", Meaning::Refused),
            (409, "OperationAborted", "", Meaning::Refused),
            (500, "InternalError", "", Meaning::Refused),
            (503, "SlowDown", "Request quota exceeded", Meaning::Unusable),
            (502, "", "", Meaning::Unusable),
            (404, "", "", Meaning::Unusable),
        ] {
            let failure = answer(status, code, message);
            assert_eq!((failure.meaning(), failure.may_pass()), (meaning, true), "{failure}");
            assert!(!failure.may_be_unsupported(), "{failure}");
        }
    }

    #[test]
    fn text_is_one_line_without_the_rest_of_the_document() {
        assert_eq!(
            answer(400, "ExpiredToken", "The token\nhas expired.").to_string(),
            "the server answers 400 ExpiredToken (The token has expired): renew the credentials and AWS_SESSION_TOKEN"
        );
    }
}
