//! Errors that end a connection.

use std::io;

use crate::wire::WireError;
use tls::TlsError;
use tls::error::Peer;

/// An open connection cannot be used any more. Requests without a reply may or may not have been done.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The peer has closed the connection.
    #[error("{peer} has closed the connection: check its log if it does not return")]
    Closed {
        /// The peer.
        peer: Peer,
    },
    /// The network has failed.
    #[error("the connection with {peer} failed: {source}: check the network between the two")]
    Network {
        /// The peer.
        peer: Peer,
        /// The error of the kernel.
        source: io::Error,
    },
    /// A violation of TLS, found by this side or reported by the peer.
    #[error(transparent)]
    Tls(TlsError),
    /// The peer sent an invalid frame.
    #[error("{peer} sent an invalid frame: {source}")]
    Frame {
        /// The peer.
        peer: Peer,
        /// The defect.
        source: WireError,
    },
}
