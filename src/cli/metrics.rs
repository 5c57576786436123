//! `sealblk metrics`: answers Prometheus for all disks of this host.

mod disks;
mod looks;
mod settings;
mod storage;
mod survey;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{PathBuf, absolute};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::{CliError, limits, service_manager, signals, usage};
use crate::metrics;
use admin::discovery::SERVED;
use manager::installed::VOLUMES;
use process::accept;
use survey::Survey;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct MetricsArgs {
    /// Where to look for sockets of `sealblk serve`, volumes and replicas, with the folders below
    #[arg(value_name = "DIR", default_values = [SERVED, VOLUMES])]
    dirs: Vec<PathBuf>,
    /// Folder with disks/NAME.yaml and replica.yaml, whose processes should run [default: /etc/sealblk, if /run/sealblk
    /// is searched]
    #[arg(long, value_name = "DIR")]
    settings: Option<PathBuf>,
    /// Address and port for Prometheus. Clients need no password, and read the names of volumes and machines
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9475")]
    listen: SocketAddr,
}

const EXAMPLES: &str = "  \
  sealblk metrics
  sealblk metrics --listen 10.0.0.1:9475";

/// Runs until a signal stops it.
pub fn run(args: MetricsArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Signals)?;
    limits::raise_open_files();
    let MetricsArgs { dirs, settings, listen } = args;
    // A process that serves a volume names it by its absolute path, too.
    let dirs: Vec<PathBuf> = dirs.into_iter().map(|dir| absolute(&dir).unwrap_or(dir)).collect();
    // An exporter for other folders, such as those of one user, does not answer for the services of the package.
    let settings = match settings {
        None if dirs.contains(&SERVED.into()) => Some(settings::installed()),
        given => given,
    };
    let serving = serve(listen, Arc::new(Survey::new(dirs, settings)), stop);
    runtime.block_on(serving).map_err(|source| CliError::Listen { address: listen, source })
}

async fn serve(listen: SocketAddr, survey: Arc<Survey>, stop: UnixStream) -> std::io::Result<()> {
    let listener = TcpListener::bind(listen).await?;
    log::info!("ready: http://{}/metrics", listener.local_addr()?);
    service_manager::tell("READY=1");
    stop.set_nonblocking(true)?;
    let stop = tokio::net::UnixStream::from_std(stop)?;
    let places = Arc::new(Semaphore::new(CLIENTS_MAX));
    while let Some((stream, _)) = accept::next(&stop, || listener.accept()).await {
        // Prometheus needs only a few connections. Further clients are disconnected.
        let Ok(place) = places.clone().try_acquire_owned() else { continue };
        let survey = survey.clone();
        tokio::spawn(async move {
            let _place = place;
            let service = service_fn(|request| answer(request, survey.clone()));
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIME_MAX);
            if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
                log::debug!("a connection has ended: {error}");
            }
        });
    }
    Ok(())
}

async fn answer(request: Request<Incoming>, survey: Arc<Survey>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, kind, text) = if request.uri().path() == "/metrics" {
        let collect = move || metrics::text(survey.host());
        match tokio::task::spawn_blocking(collect).await {
            Ok(Ok(text)) => (StatusCode::OK, metrics::CONTENT_TYPE, text),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, "text/plain", "the metrics cannot be written\n".to_owned()),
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
