//! The HTTPS server of the webhook.
//!
//! It speaks only HTTP/1.1, as API servers do with webhooks. It asks for no client certificate: its answers contain no
//! secrets, and a client that reaches it could create a PVC as well. Everything runs on one thread.
//!
//! Invariants:
//!
//! - A new connection always gets in. Each serves one request and lasts for seconds at most, and if there are too many,
//!   the oldest is closed. So clients that open connections and send nothing keep nobody out.
//! - A review that has begun is answered, also when the process has to end. API servers do not repeat a request that
//!   they sent on a connection while it was being closed, and as no connection is used twice, none does that.

use std::cell::Cell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::{AlertDescription, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

use crate::certificate::CertificateSlot;
use process::log_limit::LogLimit;

/// Answers the reviews that the server receives.
pub trait Review {
    /// Why a body is not a valid review.
    type Error: Display;

    /// Answers one AdmissionReview with another, both in JSON. The future may be dropped before it completes, when the
    /// review takes too long.
    fn review(&self, reviewed: Reviewed, body: &[u8]) -> impl Future<Output = Result<Vec<u8>, Self::Error>>;
}

/// The kind of object in a review. Each has a path of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reviewed {
    /// `/validate`: a new PersistentVolumeClaim.
    Pvc,
    /// `/provisioning`: a PersistentVolumeClaim whose volume is to be made.
    Provisioning,
    /// `/volumes`: a new PersistentVolume.
    Volume,
    /// `/machines`: a VirtualMachineInstance of KubeVirt.
    Machine,
    /// `/migrations`: a new VirtualMachineInstanceMigration.
    Migration,
    /// `/evictions`: the eviction of a guard.
    Eviction,
    /// `/namespace-keys`: a change that would drop a namespace's key.
    NamespaceKey,
    /// `/key-bindings`: the deletion of the operator's RoleBinding together with its namespace.
    KeyBinding,
}

impl Reviewed {
    fn at(path: &str) -> Option<Reviewed> {
        match path {
            // The second path is in the webhook configuration of the first release.
            "/validate" | "/mutate" => Some(Reviewed::Pvc),
            "/provisioning" => Some(Reviewed::Provisioning),
            "/volumes" => Some(Reviewed::Volume),
            "/machines" => Some(Reviewed::Machine),
            "/migrations" => Some(Reviewed::Migration),
            "/evictions" => Some(Reviewed::Eviction),
            "/namespace-keys" => Some(Reviewed::NamespaceKey),
            "/key-bindings" => Some(Reviewed::KeyBinding),
            _ => None,
        }
    }
}

/// Serves until `stop` completes, and for `drain` after that. Must run in a [`LocalSet`](tokio::task::LocalSet).
pub async fn serve<R: Review + 'static>(
    listener: TcpListener,
    review: R,
    certificate: Arc<CertificateSlot>,
    stop: impl Future<Output = ()>,
    drain: Duration,
) {
    let state = Rc::new(State {
        review,
        certificate: certificate.clone(),
        is_leaving: Cell::new(false),
        distrust_log: LogLimit::new(1, LOG_INTERVAL),
        misuse_log: LogLimit::new(5, LOG_INTERVAL),
    });
    let acceptor = TlsAcceptor::from(Arc::new(tls(certificate)));
    let mut tasks = JoinSet::new();
    let mut connections = VecDeque::new();
    let mut end = pin!(async {
        stop.await;
        state.is_leaving.set(true);
        log::info!("stopping in {drain:?}: until then API servers can switch to another instance");
        tokio::time::sleep(drain).await;
    });
    loop {
        tokio::select! {
            () = &mut end => break,
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    while tasks.try_join_next().is_some() {}
                    connections.retain(|connection: &AbortHandle| !connection.is_finished());
                    if connections.len() == CONNECTIONS_MAX {
                        connections.pop_front().expect("more than none").abort();
                    }
                    let acceptor = acceptor.clone();
                    let state = state.clone();
                    connections.push_back(tasks.spawn_local(async move { connection(stream, &acceptor, &state).await }));
                }
                Err(error) => {
                    log::warn!("cannot accept a connection: {error}: check the limit of open files");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(listener);
    let ended = async { while tasks.join_next().await.is_some() {} };
    if tokio::time::timeout(REVIEW_TIME_MAX, ended).await.is_err() {
        log::warn!("closing connections that did not end in time");
    }
}

/// What all connections share.
struct State<R> {
    review: R,
    certificate: Arc<CertificateSlot>,
    /// Whether the process is about to end.
    is_leaving: Cell<bool>,
    /// Limits warnings about clients that do not trust the certificate.
    distrust_log: LogLimit,
    /// Limits other warnings that strangers can cause.
    misuse_log: LogLimit,
}

fn tls(certificate: Arc<CertificateSlot>) -> ServerConfig {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider supports the default versions of TLS").with_no_client_auth();
    let mut config = builder.with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
}

/// Answers one request.
async fn connection<R: Review>(stream: TcpStream, acceptor: &TlsAcceptor, state: &State<R>) {
    let stream = match tokio::time::timeout(CLIENT_TIME_MAX, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return state.note_handshake(&error),
        Err(_) => return,
    };
    let service = service_fn(|request| async { Ok::<_, Infallible>(state.answer(request).await) });
    let mut http = http1::Builder::new();
    http.keep_alive(false).timer(TokioTimer::new()).header_read_timeout(CLIENT_TIME_MAX).max_buf_size(BUFFER_BYTES_MAX);
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        log::debug!("a connection has ended: {error}");
    }
}

impl<R: Review> State<R> {
    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        if let Some(reviewed) = Reviewed::at(&path) {
            return match method {
                Method::POST => self.review_in_time(reviewed, request).await,
                _ => not_allowed("POST"),
            };
        }
        match (path.as_str(), method) {
            ("/healthz", Method::GET) => text(StatusCode::OK, "ok"),
            ("/readyz", Method::GET) => self.readiness(),
            ("/healthz" | "/readyz", _) => not_allowed("GET"),
            _ => text(StatusCode::NOT_FOUND, "there are /validate, /provisioning, /machines, /healthz and /readyz"),
        }
    }

    async fn review_in_time(&self, reviewed: Reviewed, request: Request<Incoming>) -> Response<Full<Bytes>> {
        match tokio::time::timeout(REVIEW_TIME_MAX, self.review(reviewed, request)).await {
            Ok(response) => response,
            Err(_) => {
                if let Some(held_back) = self.misuse_log.allow() {
                    log::warn!(
                        "a review was abandoned after {REVIEW_TIME_MAX:?}: check whether the API server is slow{held_back}"
                    );
                }
                text(StatusCode::GATEWAY_TIMEOUT, "the review took too long")
            }
        }
    }

    async fn review(&self, reviewed: Reviewed, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let kind = request.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if kind.split(';').next().map(str::trim) != Some("application/json") {
            return text(StatusCode::UNSUPPORTED_MEDIA_TYPE, "a review is sent as application/json");
        }
        let mut sent = request.into_body();
        let body = Limited::new(&mut sent, BODY_BYTES_MAX).collect();
        let body = match tokio::time::timeout(CLIENT_TIME_MAX, body).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                // A client reads the answer only after it has sent everything.
                let rest = async { while sent.frame().await.is_some() {} };
                let _ = tokio::time::timeout(CLIENT_TIME_MAX, rest).await;
                return text(StatusCode::PAYLOAD_TOO_LARGE, "a review is never that long");
            }
            Ok(Err(_)) => return text(StatusCode::BAD_REQUEST, "the body ends early"),
            Err(_) => return text(StatusCode::REQUEST_TIMEOUT, "the body does not come"),
        };
        match self.review.review(reviewed, &body).await {
            Ok(answer) => respond(StatusCode::OK, "application/json", answer),
            Err(bad) => {
                if let Some(held_back) = self.misuse_log.allow() {
                    log::warn!("refused a request that is not a review: {bad}{held_back}");
                }
                text(StatusCode::BAD_REQUEST, bad.to_string())
            }
        }
    }

    fn readiness(&self) -> Response<Full<Bytes>> {
        if self.is_leaving.get() {
            return text(StatusCode::SERVICE_UNAVAILABLE, "ending");
        }
        match self.certificate.readiness() {
            Ok(()) => text(StatusCode::OK, "ok"),
            Err(obstacle) => text(StatusCode::SERVICE_UNAVAILABLE, obstacle),
        }
    }

    /// Warns of clients that do not trust the certificate, at most once a minute.
    fn note_handshake(&self, error: &std::io::Error) {
        use AlertDescription::{BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA};
        let inner = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
        let Some(rustls::Error::AlertReceived(
            alert @ (BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA),
        )) = inner
        else {
            return log::debug!("a TLS handshake failed: {error}");
        };
        if let Some(held_back) = self.distrust_log.allow() {
            log::warn!(
                "a client does not accept the certificate ({alert:?}): check the caBundle and the name in the webhook configuration{held_back}"
            );
        }
    }
}

fn text(status: StatusCode, line: impl Into<String>) -> Response<Full<Bytes>> {
    respond(status, "text/plain; charset=utf-8", format!("{}\n", line.into()).into_bytes())
}

fn not_allowed(allowed: &'static str) -> Response<Full<Bytes>> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, format!("use {allowed}"));
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    response
}

fn respond(status: StatusCode, kind: &'static str, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// These two limits, multiplied, bound the memory that requests can take.
const CONNECTIONS_MAX: usize = 128;
const BODY_BYTES_MAX: usize = 1 << 20;
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// How long to wait for a client's handshake, for the head of its request, and for the body.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(5);

/// The API server waits no longer than the webhook configuration says, 10 s.
const REVIEW_TIME_MAX: Duration = Duration::from_secs(9);
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    /// New PVCs are refused without an answer.
    #[test]
    fn webhook_path_of_the_first_release_is_answered() {
        assert_eq!(Reviewed::at("/mutate"), Some(Reviewed::Pvc));
    }
}
