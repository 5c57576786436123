//! Answers Prometheus over HTTP.

pub mod relay;

use std::convert::Infallible;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::metrics;
use process::accept;

/// Formats the present metrics. It may block.
pub type MetricsText = Arc<dyn Fn() -> io::Result<String> + Send + Sync>;

/// Answers requests until `stop` is readable, or without `stop` for ever.
pub async fn serve(listener: std::net::TcpListener, text: MetricsText, stop: Option<UnixStream>) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    let (never, _open) = UnixStream::pair()?;
    let stop = stop.unwrap_or(never);
    stop.set_nonblocking(true)?;
    let stop = tokio::net::UnixStream::from_std(stop)?;
    let places = Arc::new(Semaphore::new(CLIENTS_MAX));
    while let Some((stream, _)) = accept::next(&stop, || listener.accept()).await {
        // Prometheus needs only a few connections. Further clients are disconnected.
        let Ok(place) = places.clone().try_acquire_owned() else { continue };
        let text = text.clone();
        tokio::spawn(async move {
            let _place = place;
            let service = service_fn(|request| answer(request, text.clone()));
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIME_MAX);
            if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
                log::debug!("a connection has ended: {error}");
            }
        });
    }
    Ok(())
}

async fn answer(request: Request<Incoming>, text: MetricsText) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, kind, text) = if request.uri().path() == "/metrics" {
        match tokio::task::spawn_blocking(move || text()).await {
            Ok(Ok(text)) => (StatusCode::OK, metrics::CONTENT_TYPE, text),
            Ok(Err(error)) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", format!("there are no metrics: {error}\n"))
            }
            Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", "the metrics cannot be written\n".to_owned()),
        }
    } else {
        (StatusCode::NOT_FOUND, "text/plain", "there is /metrics\n".to_owned())
    };
    let response = Response::builder().status(status).header(CONTENT_TYPE, kind);
    Ok(response.body(Full::new(text.into())).expect("the headers are constant"))
}

const CLIENTS_MAX: usize = 16;
/// Longer than the usual interval of Prometheus, which keeps its connection.
const IDLE_TIME_MAX: Duration = Duration::from_secs(150);
