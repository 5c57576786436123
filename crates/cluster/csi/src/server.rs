//! Answers calls on a Unix socket: gRPC over HTTP/2.
//!
//! Many calls carry a key. So the thread that reads requests wipes all memory that it frees, and so does the thread of
//! each [call](calls).

mod calls;

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;

use crate::controller::ControllerService;
pub use crate::error::ServerError;
use crate::identity::IdentityService;
use crate::messages::controller_server::{self, ControllerServer};
use crate::messages::identity_server::{self, IdentityServer};
use crate::messages::node_server::{self, NodeServer};
use crate::node::NodeService;
use calls::OnThreads;
use process::accept;
use process::alloc::Wiping;

/// The service that a process offers beside Identity. Calls of the other service get UNIMPLEMENTED.
#[derive(Clone)]
pub enum CsiService {
    Controller(Arc<ControllerService>),
    Node(Arc<NodeService>),
}

/// The socket of a driver, which no other process has.
pub struct Listener {
    listener: UnixListener,
    socket: PathBuf,
}

/// Answers calls until `stop` is readable.
pub fn run(listener: Listener, service: CsiService, stop: UnixStream) -> Result<(), ServerError> {
    let _wiping = Wiping::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(CALLS_MAX)
        .build()
        .map_err(ServerError::Prepare)?;
    let result = runtime.block_on(serve(listener, service, stop));
    // Running calls are not awaited: Kubernetes repeats a call that was interrupted.
    runtime.shutdown_background();
    result
}

async fn serve(
    Listener { listener, socket }: Listener,
    service: CsiService,
    stop: UnixStream,
) -> Result<(), ServerError> {
    stop.set_nonblocking(true).map_err(ServerError::Prepare)?;
    let stop = tokio::net::UnixStream::from_std(stop).map_err(ServerError::Prepare)?;
    listener.set_nonblocking(true).map_err(ServerError::Prepare)?;
    let listener = tokio::net::UnixListener::from_std(listener).map_err(ServerError::Prepare)?;
    log::info!("ready: answering on {}", socket.display());
    while let Some((stream, _)) = accept::next(&stop, || listener.accept()).await {
        let service = service.clone();
        let answer = service_fn(move |request| route(service.clone(), request));
        let connection = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), answer);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                log::debug!("a connection has ended: {error}");
            }
        });
    }
    Ok(())
}

/// Binds the socket. Replaces a socket that an ended process has left.
pub fn listen(socket: &Path) -> Result<Listener, ServerError> {
    let failed = |source| ServerError::Listen { socket: socket.to_owned(), source };
    if let Ok(found) = fs::symlink_metadata(socket)
        && found.file_type().is_socket()
    {
        if UnixStream::connect(socket).is_ok() {
            return Err(ServerError::Taken { socket: socket.to_owned() });
        }
        fs::remove_file(socket).map_err(failed)?;
    }
    Ok(Listener { listener: UnixListener::bind(socket).map_err(failed)?, socket: socket.to_owned() })
}

/// Hands a request to the service that its path names, as in `/csi.v1.Node/NodeGetInfo`.
async fn route(service: CsiService, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path().to_owned();
    let wanted = path.split('/').nth(1).unwrap_or_default();
    match (wanted, service) {
        (identity_server::SERVICE_NAME, service) => {
            IdentityServer::new(OnThreads(Arc::new(IdentityService(service)))).call(request).await
        }
        (controller_server::SERVICE_NAME, CsiService::Controller(controller)) => {
            ControllerServer::new(OnThreads(controller)).call(request).await
        }
        (node_server::SERVICE_NAME, CsiService::Node(node)) => NodeServer::new(OnThreads(node)).call(request).await,
        (_, CsiService::Controller(_)) => Ok(unimplemented(&path, "controller")),
        (_, CsiService::Node(_)) => Ok(unimplemented(&path, "node")),
    }
}

fn unimplemented(path: &str, mode: &str) -> Response<Body> {
    Status::unimplemented(format!("sealblk does not implement {path:?} in mode {mode}")).into_http()
}

/// How many calls can run at the same time. Further calls wait.
const CALLS_MAX: usize = 64;
