//! Answers calls on a Unix socket: gRPC over HTTP/2.
//!
//! A call runs on a thread of its own, as it may wait for nodes and processes. The thread wipes all memory that it frees,
//! because many calls carry a key; so does the one that reads requests from the sockets.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use super::controller::ControllerService;
use super::identity;
use super::node::NodeService;
use kubernetes::ConnectError;
use process::accept;
use process::alloc::Wiping;

/// The service that a process offers beside Identity. Calls of the other one are not implemented.
pub enum CsiService {
    Controller(Arc<ControllerService>),
    Node(Arc<NodeService>),
}

/// The socket cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("cannot listen on {}: {source}: check the folder and --endpoint", .socket.display())]
    Listen { socket: PathBuf, source: io::Error },
    #[error("another process answers on {}: stop it, or choose another --endpoint", .socket.display())]
    Taken { socket: PathBuf },
    #[error("cannot prepare to serve: {0}: check the limit of open files")]
    Prepare(#[source] io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

/// Answers until `stop` is readable.
///
/// # Errors
///
/// [`ServerError`] if it cannot begin.
pub fn run(socket: &Path, service: CsiService, stop: UnixStream) -> Result<(), ServerError> {
    let _wiping = Wiping::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(CALLS_MAX).build();
    let runtime = runtime.map_err(ServerError::Prepare)?;
    let result = runtime.block_on(serve(socket, Arc::new(service), stop));
    // Every call can be interrupted and made again.
    runtime.shutdown_background();
    result
}

async fn serve(socket: &Path, service: Arc<CsiService>, stop: UnixStream) -> Result<(), ServerError> {
    stop.set_nonblocking(true).map_err(ServerError::Prepare)?;
    let stop = tokio::net::UnixStream::from_std(stop).map_err(ServerError::Prepare)?;
    let listener = listen(socket)?;
    log::info!("ready: answering on {}", socket.display());
    while let Some((stream, _)) = accept::next(&stop, || listener.accept()).await {
        let service = service.clone();
        let answer = service_fn(move |request| {
            let service = service.clone();
            async move { Ok::<_, Infallible>(dispatch(&service, request).await) }
        });
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), answer);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                log::debug!("a connection has ended: {error}");
            }
        });
    }
    Ok(())
}

/// Replaces the socket of a process that has ended.
fn listen(socket: &Path) -> Result<UnixListener, ServerError> {
    let failed = |source| ServerError::Listen { socket: socket.to_owned(), source };
    if fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        if UnixStream::connect(socket).is_ok() {
            return Err(ServerError::Taken { socket: socket.to_owned() });
        }
        fs::remove_file(socket).map_err(failed)?;
    }
    UnixListener::bind(socket).map_err(failed)
}

type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

fn dispatch(service: &CsiService, request: Request<Incoming>) -> ResponseFuture {
    let path = request.uri().path().strip_prefix("/csi.v1.").unwrap_or_default().to_owned();
    let is_controller = matches!(service, CsiService::Controller(_));
    match (path.as_str(), service) {
        ("Identity/GetPluginInfo", _) => unary(request, identity::plugin_info),
        ("Identity/GetPluginCapabilities", _) => unary(request, identity::plugin_capabilities),
        ("Identity/Probe", _) => unary(request, identity::probe),

        ("Controller/ControllerGetCapabilities", CsiService::Controller(_)) => {
            unary(request, ControllerService::capabilities)
        }
        ("Controller/CreateVolume", CsiService::Controller(own)) => {
            call(request, own, ControllerService::create_volume)
        }
        ("Controller/DeleteVolume", CsiService::Controller(own)) => {
            call(request, own, ControllerService::delete_volume)
        }
        ("Controller/ValidateVolumeCapabilities", CsiService::Controller(own)) => {
            call(request, own, ControllerService::validate_volume_capabilities)
        }
        ("Controller/ControllerGetVolume", CsiService::Controller(own)) => {
            call(request, own, ControllerService::get_volume)
        }
        ("Controller/ListVolumes", CsiService::Controller(own)) => call(request, own, ControllerService::list_volumes),
        ("Controller/ControllerModifyVolume", CsiService::Controller(own)) => {
            call(request, own, ControllerService::modify_volume)
        }
        ("Controller/GetCapacity", CsiService::Controller(own)) => call(request, own, ControllerService::capacity),
        ("Controller/ControllerExpandVolume", CsiService::Controller(own)) => {
            call(request, own, ControllerService::expand_volume)
        }
        ("Controller/CreateSnapshot", CsiService::Controller(own)) => {
            call(request, own, ControllerService::create_snapshot)
        }
        ("Controller/DeleteSnapshot", CsiService::Controller(own)) => {
            call(request, own, ControllerService::delete_snapshot)
        }
        ("Controller/GetSnapshot", CsiService::Controller(own)) => call(request, own, ControllerService::get_snapshot),
        ("Controller/ListSnapshots", CsiService::Controller(own)) => {
            call(request, own, ControllerService::list_snapshots)
        }

        ("Node/NodeGetCapabilities", CsiService::Node(_)) => unary(request, NodeService::capabilities),
        ("Node/NodeGetInfo", CsiService::Node(own)) => call(request, own, NodeService::info),
        ("Node/NodeStageVolume", CsiService::Node(own)) => call(request, own, NodeService::stage_volume),
        ("Node/NodeUnstageVolume", CsiService::Node(own)) => call(request, own, NodeService::unstage_volume),
        ("Node/NodePublishVolume", CsiService::Node(own)) => call(request, own, NodeService::publish_volume),
        ("Node/NodeUnpublishVolume", CsiService::Node(own)) => call(request, own, NodeService::unpublish_volume),
        ("Node/NodeExpandVolume", CsiService::Node(own)) => call(request, own, NodeService::expand_volume),
        ("Node/NodeGetVolumeStats", CsiService::Node(own)) => call(request, own, NodeService::volume_stats),
        _ => {
            let mode = if is_controller { "controller" } else { "node" };
            let refused = Status::unimplemented(format!("sealblk does not implement {path:?} in mode {mode}"));
            Box::pin(async move { refused.into_http() })
        }
    }
}

/// Answers a request by a method of the service.
fn call<S, Q, A>(request: Request<Incoming>, service: &Arc<S>, method: fn(&S, Q) -> Result<A, Status>) -> ResponseFuture
where
    S: Send + Sync + 'static,
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    let service = service.clone();
    unary(request, move |message| method(&service, message))
}

fn unary<Q, A>(
    request: Request<Incoming>,
    answer: impl Fn(Q) -> Result<A, Status> + Send + Sync + 'static,
) -> ResponseFuture
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    Box::pin(async move { Grpc::new(ProstCodec::<A, Q>::default()).unary(Method(Arc::new(answer)), request).await })
}

/// A function from message to message, as tonic calls it.
struct Method<F>(Arc<F>);

impl<Q, A, F> UnaryService<Q> for Method<F>
where
    Q: Send + 'static,
    A: Send + 'static,
    F: Fn(Q) -> Result<A, Status> + Send + Sync + 'static,
{
    type Response = A;
    type Future = Pin<Box<dyn Future<Output = Result<tonic::Response<A>, Status>> + Send>>;

    fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
        let answer = self.0.clone();
        Box::pin(async move {
            let answered = tokio::task::spawn_blocking(move || {
                let _wiping = Wiping::start();
                answer(request.into_inner())
            });
            let answered = answered.await.unwrap_or_else(|_| Err(Status::internal("the call has failed: see the log")));
            answered.map(tonic::Response::new)
        })
    }
}

/// How many calls can run at the same time. More wait.
const CALLS_MAX: usize = 64;
