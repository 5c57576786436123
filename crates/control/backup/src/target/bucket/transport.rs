//! Sends one request of the library, and ends it if the server is silent.
//!
//! Every failure goes to the library as an error that has a [`Failure`] among its sources, and that the library does
//! not repeat.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use http::Method;
use http_body_util::{BodyExt, StreamBody};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use tokio::time::timeout;

use super::failure::{Answer, Failure};
use super::flow::Flow;

/// The connections to a server. A clone shares them.
#[derive(Clone, Debug)]
pub struct Transport {
    http: HttpClient,
    /// How long a request may go without any progress.
    silence_max: Duration,
    /// The same for an upload. A proxy, or the server's kernel, may take the bytes at once and pass them on slowly,
    /// which looks like silence. So this limit follows what the last upload has needed.
    upload_silence_max: Arc<Mutex<Duration>>,
}

/// In the extensions of a request: the caller reads the answer itself, as a [`Document`].
#[derive(Clone)]
pub struct WantsDocument;

/// In the extensions of an answer: its whole body.
#[derive(Clone)]
pub struct Document(pub Bytes);

impl Transport {
    pub fn new(http: HttpClient, silence_max: Duration) -> Transport {
        Transport { http, silence_max, upload_silence_max: Arc::new(Mutex::new(silence_max)) }
    }

    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let wants_document = request.extensions().get::<WantsDocument>().is_some();
        let is_post = request.method() == Method::POST;
        let response = match request.body().content_length() {
            0 => self.ask(request).await?,
            _ => self.upload(request).await?,
        };
        let (mut head, body) = response.into_parts();
        let body = self.watched(body);
        if !head.status.is_success() {
            let document = read_document(body).await?;
            return Err(Failure::Answer(Answer::new(head.status, &document)));
        }
        if !wants_document && !is_post {
            return Ok(HttpResponse::from_parts(head, body));
        }
        let document = read_document(body).await?;
        // A server may send the status 200 before it has done the work.
        if let Some(answer) = Answer::in_document(head.status, &document) {
            return Err(Failure::Answer(answer));
        }
        if !wants_document {
            return Ok(HttpResponse::from_parts(head, document.into()));
        }
        head.extensions.insert(Document(document));
        Ok(HttpResponse::from_parts(head, Bytes::from_static(EMPTY_LIST).into()))
    }

    /// Sends a request without a body, and waits for the head of the answer.
    async fn ask(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let outcome = timeout(self.silence_max, self.send(request)).await;
        outcome.unwrap_or(Err(Failure::Silence(self.silence_max)))
    }

    /// Sends a request with a body, and waits for the head of the answer as long as the body flows.
    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let silence_max = *self.upload_silence_max.lock().unwrap();
        let mut sending = pin!(self.send(request));
        let mut flow = Flow::default();
        let mut progressed = Instant::now();
        while progressed.elapsed() < silence_max {
            match timeout(self.silence_max / LOOKS_IN_SILENCE, &mut sending).await {
                Ok(outcome) => {
                    let response = outcome?;
                    self.adapt_to(progressed.elapsed());
                    return Ok(response);
                }
                Err(_) if flow.has_moved() => progressed = Instant::now(),
                Err(_) => {}
            }
        }
        self.adapt_to(silence_max);
        Err(Failure::Silence(silence_max))
    }

    /// Lets the next uploads be silent for twice as long as the last one was.
    fn adapt_to(&self, silence: Duration) {
        let limit = silence.saturating_mul(2).clamp(self.silence_max, self.silence_max.saturating_mul(GROWTH_MAX));
        *self.upload_silence_max.lock().unwrap() = limit;
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        self.http.execute(request).await.map_err(|error| Failure::of_request(host, error))
    }

    /// A body that fails if its next bytes do not come in time.
    fn watched(&self, body: HttpResponseBody) -> HttpResponseBody {
        let silence_max = self.silence_max;
        let frames = stream::try_unfold(body, move |mut body| async move {
            match timeout(silence_max, body.frame()).await {
                Ok(Some(frame)) => Ok(Some((frame?, body))),
                Ok(None) => Ok(None),
                Err(_) => Err(for_library(Failure::Silence(silence_max))),
            }
        });
        HttpResponseBody::new(StreamBody::new(frames))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await.map_err(for_library)
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// Reads a body that is not an object.
async fn read_document(body: HttpResponseBody) -> Result<Bytes, Failure> {
    let mut parts = body.bytes_stream();
    let mut document = Vec::new();
    while let Some(part) = parts.try_next().await.map_err(Failure::broken)? {
        if document.len() + part.len() > DOCUMENT_BYTES_MAX {
            return Err(Failure::NotS3("its answer is too long"));
        }
        document.extend_from_slice(&part);
    }
    Ok(document.into())
}

fn for_library(failure: Failure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}

/// What the library gets in place of a list that the caller reads itself.
const EMPTY_LIST: &[u8] = b"<ListBucketResult/>";
/// A page of 1000 keys of the greatest length fits, even if all characters are escaped.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;
/// How often the flow of an upload is looked at within the limit of silence.
const LOOKS_IN_SILENCE: u32 = 6;
/// The greatest ratio of the limit for uploads to the limit that the user has set.
const GROWTH_MAX: u32 = 64;
