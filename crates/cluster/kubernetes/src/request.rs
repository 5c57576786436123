//! Sends one request to the API server, and interprets the response.
//!
//! This does not use the library's typed interface, which logs the whole body of an object that it cannot read, and
//! drops the `Retry-After` header.
//!
//! Errors include text from the network, such as the server's message or a proxy's page. It is reduced to one short
//! printable line, without anything that could be an encoded key.

use std::error::Error;
use std::io;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use hyper::http::request::Builder;
use hyper::{HeaderMap, Request};
use kube::Client;
use kube::client::{AuthError, Body};
use kube::core::Status;

#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/api_failure.rs"]
pub mod fuzz;

/// A request has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The server is down, or the network is.
    #[error("it cannot be reached ({reason}): check that it is running, and the network")]
    Unreachable { reason: String },
    /// The server has not answered in time.
    #[error("it did not answer within {:.1} s: check its load", .limit.as_secs_f32())]
    NoAnswer { limit: Duration },
    /// The server is busy, starting, or has an internal error: 429 and 5xx.
    #[error("it failed to answer ({code}: {message}): check the API server's log")]
    Unable {
        code: u16,
        message: String,
        /// The time that the server wants before the next request.
        retry_after: Option<Duration>,
    },
    /// The server's certificate is not trusted, or it does not speak TLS.
    #[error(
        "its certificate is not accepted ({reason}): check the certificate authority and the server's name in the kubeconfig"
    )]
    Untrusted { reason: String },
    /// 401: the server rejects the credentials.
    #[error("it does not accept the credentials (401): get a new token, as this one has expired or is not valid")]
    Unauthorized,
    /// There are no credentials, so nothing was sent.
    #[error("there are no credentials ({reason}): check the token file or the login command in the kubeconfig")]
    NoCredentials { reason: &'static str },
    /// 403: the user is not allowed to make this request.
    #[error("it does not allow that ({message})")]
    Forbidden { message: String },
    /// 404, from a server that knows this kind of object.
    #[error("it has no such object ({message})")]
    NotFound { message: String },
    /// 404, from a server that does not know this kind of object, or is no API server.
    #[error(
        "it does not know this kind of object (404: {message}): check that it is the address of an API server, and that the manifests of sealblk are applied there"
    )]
    NoSuchKind { message: String },
    /// 409 on creation: an object with this name exists already.
    #[error("it has an object of that name already ({message})")]
    Exists { message: String },
    /// 409: the object has changed since it was read.
    #[error("it was changed at the same time ({message}): try again")]
    Conflict { message: String },
    /// The API server, or a policy of the cluster, refuses the object: 400, 422 and the like.
    #[error("it refuses that ({code}: {message}): correct what it names, or the policy that refuses it")]
    Refused { code: u16, message: String },
    /// The answer is too long.
    #[error("its answer has more than {bytes_max} bytes: check that it is the address of an API server")]
    TooLong { bytes_max: usize },
    /// Any other response, which an API server would not send.
    #[error("its answer cannot be understood ({code}: {message}): check that it is the address of an API server")]
    Unexpected { code: u16, message: String },
}

impl RequestError {
    /// Whether the same request can succeed later.
    pub fn may_pass(&self) -> bool {
        matches!(self, RequestError::Unreachable { .. } | RequestError::NoAnswer { .. } | RequestError::Unable { .. })
    }

    /// The time that the server wants before the next request.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            RequestError::Unable { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// Gets the JSON text at `path`. Times out after `limit`.
pub async fn get(client: &Client, path: &str, limit: Duration) -> Result<Bytes, RequestError> {
    send(client, Request::get(path), Body::empty(), limit).await
}

/// Creates an object in the collection at `path`, and returns it as the server has stored it.
///
/// # Errors
///
/// [`RequestError::Exists`] if an object of that name exists already.
pub async fn create(client: &Client, path: &str, object: Vec<u8>, limit: Duration) -> Result<Bytes, RequestError> {
    let request = Request::post(path).header(CONTENT_TYPE, "application/json");
    send(client, request, object.into(), limit).await
}

/// Changes the object at `path` by a JSON merge patch (RFC 7386), and returns it as the server has stored it. A patch
/// with a `metadata.resourceVersion` succeeds only if the object still has that version.
///
/// # Errors
///
/// [`RequestError::Conflict`] if the object has another version.
pub async fn merge_patch(client: &Client, path: &str, patch: Vec<u8>, limit: Duration) -> Result<Bytes, RequestError> {
    let request = Request::patch(path).header(CONTENT_TYPE, "application/merge-patch+json");
    send(client, request, patch.into(), limit).await
}

/// Creates or updates the object at `path` by a server-side apply. Removes fields that an earlier call has set and that
/// `object` lacks. Fields set by other programs stay.
pub async fn apply(client: &Client, path: &str, object: Vec<u8>, limit: Duration) -> Result<Bytes, RequestError> {
    let request = Request::patch(format!("{path}?fieldManager=sealblk&force=true"));
    // JSON is YAML.
    send(client, request.header(CONTENT_TYPE, "application/apply-patch+yaml"), object.into(), limit).await
}

/// Sends a JSON document to a subresource that stands for an action.
pub async fn put(client: &Client, path: &str, document: Vec<u8>, limit: Duration) -> Result<Bytes, RequestError> {
    send(client, Request::put(path).header(CONTENT_TYPE, "application/json"), document.into(), limit).await
}

/// Deletes the object at `path` if it has this UID.
///
/// # Errors
///
/// [`RequestError::Conflict`] if the object of that name has another UID.
pub async fn delete(client: &Client, path: &str, uid: &str, limit: Duration) -> Result<Bytes, RequestError> {
    let options = serde_json::json!({"kind": "DeleteOptions", "apiVersion": "v1", "preconditions": {"uid": uid}});
    let request = Request::delete(path).header(CONTENT_TYPE, "application/json");
    send(client, request, options.to_string().into_bytes().into(), limit).await
}

async fn send(client: &Client, request: Builder, body: Body, limit: Duration) -> Result<Bytes, RequestError> {
    let request = request.body(body).expect("the names in a path are checked");
    match tokio::time::timeout(limit, answer(client, request)).await {
        Ok(result) => result,
        Err(_) => Err(RequestError::NoAnswer { limit }),
    }
}

async fn answer(client: &Client, request: Request<Body>) -> Result<Bytes, RequestError> {
    let (head, body) = client.send(request).await.map_err(|error| of_transport(&error))?.into_parts();
    let code = head.status.as_u16();
    let body = match Limited::new(body, ANSWER_BYTES_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => {
            return Err(RequestError::TooLong { bytes_max: ANSWER_BYTES_MAX });
        }
        Err(error) => return Err(of_transport(error.as_ref())),
    };
    match code {
        200..=202 => Ok(body),
        _ => Err(of_status(code, &head.headers, &body)),
    }
}

/// Converts an unsuccessful response to an error.
fn of_status(code: u16, headers: &HeaderMap, body: &[u8]) -> RequestError {
    let status = serde_json::from_slice::<Status>(body).ok().filter(|status| status.is_failure());
    let message = match &status {
        Some(status) => printable(&status.message),
        None => printable(&String::from_utf8_lossy(&body[..body.len().min(PAGE_BYTES_MAX)])),
    };
    match code {
        403 if status.is_some() => RequestError::Forbidden { message },
        // An admission policy can deny a request with any status code, even one that normally means something else.
        _ if DENIALS.iter().any(|denial| message.contains(denial)) => RequestError::Refused { code, message },
        401 => RequestError::Unauthorized,
        404 if status.is_some() => RequestError::NotFound { message },
        404 => RequestError::NoSuchKind { message },
        409 if status.as_ref().is_some_and(|status| status.reason == "AlreadyExists") => {
            RequestError::Exists { message }
        }
        409 => RequestError::Conflict { message },
        429 | 500..=599 => {
            // API servers give seconds here, never a date.
            let header = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse().ok());
            let details = status.and_then(|status| status.details).map(|details| details.retry_after_seconds);
            let seconds = header.or(details.map(u64::from)).filter(|&seconds| seconds > 0);
            RequestError::Unable { code, message, retry_after: seconds.map(Duration::from_secs) }
        }
        400..=499 if status.is_some() => RequestError::Refused { code, message },
        _ => RequestError::Unexpected { code, message },
    }
}

/// The error for a connection that has failed, with its innermost cause.
fn of_transport(error: &(dyn Error + 'static)) -> RequestError {
    let mut reason = None;
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return RequestError::Untrusted { reason: printable(&error.to_string()) };
        }
        if let Some(error) = error.downcast_ref::<AuthError>() {
            return RequestError::NoCredentials { reason: of_credentials(error) };
        }
        reason = Some(error.to_string());
        // An I/O error that wraps another error does not return it as its source.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = wrapped.map(|error| error as &(dyn Error + 'static)).or_else(|| error.source());
    }
    RequestError::Unreachable { reason: printable(&reason.unwrap_or_default()) }
}

fn of_credentials(error: &AuthError) -> &'static str {
    match error {
        AuthError::ReadTokenFile(..) => "the token's file cannot be read",
        AuthError::InvalidBearerToken(_) | AuthError::InvalidBasicAuth(_) => "the token is not one line of text",
        _ => "the login command has failed",
    }
}

/// Makes one short printable line of a text from the network.
fn printable(text: &str) -> String {
    let plain: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    let mut line = String::new();
    for word in plain.split_whitespace() {
        let could_be_key = word.split(|c| !is_base64(c)).any(could_be_key);
        let word = if could_be_key { "(left out)" } else { word };
        if line.chars().count() + word.chars().count() > LINE_LENGTH_MAX {
            line.push_str(" …");
            break;
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line.push_str(word);
    }
    line
}

/// Whether a run of base64 characters could be a key: it is long enough, and mixes upper case, lower case and digits,
/// as encoded random bytes do and paths do not.
fn could_be_key(run: &str) -> bool {
    let has = |kind: fn(&char) -> bool| run.chars().any(|c| kind(&c));
    let mixed = has(char::is_ascii_uppercase) && has(char::is_ascii_lowercase) && has(char::is_ascii_digit);
    run.len() >= ENCODED_KEY_LENGTH_MIN && mixed
}

fn is_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '=' | '_')
}

/// The API server writes one of these when an admission webhook or a ValidatingAdmissionPolicy has refused a change.
const DENIALS: [&str; 2] = [" denied the request", " denied request"];

/// The size limit for a response. Kubernetes' own limit for an object is 1.5 MiB.
const ANSWER_BYTES_MAX: usize = 4 << 20;
const PAGE_BYTES_MAX: usize = 2000;
const LINE_LENGTH_MAX: usize = 500;

/// 32 bytes in base64 take 43 characters.
const ENCODED_KEY_LENGTH_MIN: usize = 43;

#[cfg(test)]
mod tests {
    use super::*;

    fn of(code: u16, retry_after: Option<&str>, body: &str) -> RequestError {
        let mut headers = HeaderMap::new();
        if let Some(value) = retry_after {
            headers.insert(RETRY_AFTER, value.parse().unwrap());
        }
        of_status(code, &headers, body.as_bytes())
    }

    const STATUS: &str = r#"{"kind":"Status","apiVersion":"v1","status":"Failure","message":"it is so","code":0}"#;

    #[test]
    fn only_429_and_5xx_can_succeed_later() {
        for (code, passes) in [(401, false), (403, false), (404, false), (409, false), (418, false)]
            .into_iter()
            .chain([429, 500, 502, 503, 504].map(|code| (code, true)))
        {
            assert_eq!(of(code, None, STATUS).may_pass(), passes, "{code}");
        }
    }

    #[test]
    fn a_404_without_a_status_object_is_not_a_missing_object() {
        assert!(matches!(of(404, None, STATUS), RequestError::NotFound { .. }));
        for page in ["404 page not found\n", "", "{}", "<html>nothing</html>"] {
            assert!(matches!(of(404, None, page), RequestError::NoSuchKind { .. }), "{page}");
            for code in [302, 400, 403, 422] {
                assert!(matches!(of(code, None, page), RequestError::Unexpected { .. }), "{code}: {page}");
            }
        }
    }

    #[test]
    fn a_refusal_has_the_server_message() {
        for code in [400, 405, 410, 413, 415, 422] {
            let error = of(code, None, STATUS);
            assert!(matches!(error, RequestError::Refused { .. }), "{code}: {error}");
            let text = error.to_string();
            assert!(text.contains(&format!("{code}: it is so")) && !text.contains("address"), "{text}");
        }
    }

    #[test]
    fn a_refusal_by_a_policy_is_recognised_with_any_status() {
        for denial in [
            r#"admission webhook \"policy.example\" denied the request: no"#,
            "ValidatingAdmissionPolicy 'policy' with binding 'all' denied request: no",
        ] {
            let body = STATUS.replace("it is so", denial);
            for code in [400, 401, 404, 409, 422, 429, 500] {
                let error = of(code, None, &body);
                assert!(matches!(error, RequestError::Refused { .. }), "{code}: {error}");
                assert!(error.to_string().contains("denied") && !error.may_pass(), "{code}: {error}");
            }
            assert!(matches!(of(403, None, &body), RequestError::Forbidden { .. }));
        }
    }

    #[test]
    fn a_409_is_an_existing_object_or_a_conflict() {
        let exists = STATUS.replace("\"code\":0", "\"reason\":\"AlreadyExists\"");
        assert!(matches!(of(409, None, &exists), RequestError::Exists { .. }));
        // A quota also answers like this, while other objects are being made.
        assert!(matches!(of(409, None, STATUS), RequestError::Conflict { .. }));
    }

    #[test]
    fn retry_after_comes_from_the_header_or_the_body() {
        assert_eq!(of(429, Some("7"), STATUS).retry_after(), Some(Duration::from_secs(7)));
        let details = STATUS.replace("\"code\":0", "\"details\":{\"retryAfterSeconds\":3}");
        assert_eq!(of(503, None, &details).retry_after(), Some(Duration::from_secs(3)));
        assert_eq!(of(503, Some("9"), &details).retry_after(), Some(Duration::from_secs(9)));
        for odd in ["-1", "soon", "Wed, 21 Oct 2015 07:28:00 GMT", "0", "99999999999999999999"] {
            assert_eq!(of(503, Some(odd), STATUS).retry_after(), None, "{odd}");
        }
    }

    #[test]
    fn text_from_the_network_becomes_one_line_without_keys() {
        assert_eq!(printable("a\r\n  b\x1b[31m\tc\0"), "a b [31m c");
        let key = "c2VhbGJsay1zZWFsYmxrLXNlYWxibGstc2VhbGJsay1zZWFsYmxr";
        assert_eq!(printable(&format!("field: {key} end")), "field: (left out) end");
        assert_eq!(printable(&format!("\"{key}\"")), "(left out)");
        let path = "\"/registry/secrets/vms/storageos-volume-key-5b8e7ad0-1c41-4d1e-9a53-f1f3a2ab3f10\":";
        assert_eq!(printable(path), path);
        let path = "/var/lib/something/that/is/long/and/has/no/dots/or/dashes/kms";
        assert_eq!(printable(path), path);
        let long = printable(&"word ".repeat(1000));
        assert!(long.chars().count() <= LINE_LENGTH_MAX + 2 && long.ends_with(" …"), "{long}");
    }

    #[test]
    fn an_untrusted_certificate_is_not_a_lost_connection() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let wrapped = io::Error::other(io::Error::new(io::ErrorKind::InvalidData, tls));
        assert!(matches!(of_transport(&wrapped), RequestError::Untrusted { .. }));
        let lost = io::Error::from_raw_os_error(libc::ECONNRESET);
        assert!(matches!(of_transport(&lost), RequestError::Unreachable { .. }));
    }
}
