//! Runs the operator's parts, from the start of the process to its orderly end.
//!
//! Invariant: all parts run on one thread, which wipes all memory that it frees. The operator makes keys, and they pass
//! through buffers of JSON, HTTP and TLS libraries, which this program cannot wipe one by one.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::LocalSet;

use crate::admission::Admission;
use crate::certificate::files::Files;
use crate::certificate::renewal::{self, Renewal};
use crate::certificate::{CertificateError, CertificateSlot};
use crate::{reconciler, server};
use kubernetes::{self, Access, ConnectError};
use node_certificates::signer;
use process::alloc::Wiping;

#[derive(Clone, Debug)]
pub struct ControllerOptions {
    pub access: Access,
    /// The address on which API servers reach the webhook.
    pub listen: SocketAddr,
    pub certificate: CertificateSource,
    /// How to sign certificates of nodes, if that is the operator's task.
    pub nodes: Option<signer::SignerSettings>,
    /// Names of the provisioners whose volumes sealblk encrypts.
    pub provisioners: Vec<String>,
    /// How long to go on answering reviews after the signal to end.
    pub drain: Duration,
}

/// The origin of the webhook's certificate.
#[derive(Clone, Debug)]
pub enum CertificateSource {
    /// Another program, such as cert-manager, writes it to files.
    Files(Files),
    /// The operator makes and renews it.
    Own(renewal::RenewalSettings),
}

#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot listen on {address}: {source}: choose another address with --listen")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot prepare to serve: {0}: check the limit of open files")]
    Prepare(#[source] io::Error),
}

/// Runs until `stop` is readable. Fails only if the operator cannot start: later failures are logged and retried.
pub fn run(options: &ControllerOptions, stop: UnixStream) -> Result<(), ControllerError> {
    let _wiping = Wiping::start();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(ControllerError::Prepare)?;
    let result = LocalSet::new().block_on(&runtime, work(options, stop));
    // Drops the connections on this thread, without waiting for a name server.
    runtime.shutdown_background();
    result
}

async fn work(options: &ControllerOptions, stop: UnixStream) -> Result<(), ControllerError> {
    let stop = readable(stop).map_err(ControllerError::Prepare)?;
    let client = kubernetes::connect(&options.access).await?;
    let failed = |source| ControllerError::Listen { address: options.listen, source };
    let listener = listen(options.listen).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    log::info!("serving reviews on {address}");

    let slot = Arc::new(CertificateSlot::default());
    let review = Admission::new(client.clone(), options.provisioners.clone());
    let server = server::serve(listener, review, slot.clone(), stop, options.drain);
    let certificate = async {
        match &options.certificate {
            CertificateSource::Files(files) => files.follow(&slot).await.map(|never| match never {}),
            CertificateSource::Own(settings) => {
                match Renewal::new(client.clone(), settings.clone()).run(&slot).await {}
            }
        }
    };
    let signer = async {
        match &options.nodes {
            Some(settings) => match signer::run(client.clone(), settings.clone()).await {},
            None => std::future::pending().await,
        }
    };
    let reconciler = reconciler::run(client.clone(), options.provisioners.clone());
    tokio::select! {
        () = server => {}
        result = certificate => result?,
        () = reconciler => {}
        () = signer => {}
    }
    log::info!("stopped");
    Ok(())
}

/// Listens on an address. For `::` on a machine without IPv6, listens on `0.0.0.0` instead.
async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(error)
            if error.raw_os_error() == Some(libc::EAFNOSUPPORT)
                && address.ip() == IpAddr::from(Ipv6Addr::UNSPECIFIED) =>
        {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        result => result,
    }
}

/// A future that completes when the stream is readable.
fn readable(stream: UnixStream) -> io::Result<impl Future<Output = ()>> {
    stream.set_nonblocking(true)?;
    let stream = tokio::net::UnixStream::from_std(stream)?;
    Ok(async move {
        // After an error there is nothing to wait for either.
        let _ = stream.readable().await;
    })
}
