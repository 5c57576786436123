//! Mutual TLS between nodes, over blocking sockets of the standard library.
//!
//! Every node has a certificate from the cluster's authority, with the node's name as a DNS name. Both ends of a
//! connection check each other's certificate, so each knows the name of the other node. What that node may do is
//! decided elsewhere.
//!
//! Invariants:
//!
//! - Connections use TLS 1.3. No session is resumed, so certificates are checked each time.
//! - If revocation lists are given, a revoked certificate is refused, as is a certificate whose authority has no list.
//! - A handshake ends within its deadline, whatever the peer does.
//!
//! | module | contents |
//! | --- | --- |
//! | [`files`] | reads and checks certificate, key, authority and revocation lists |
//! | [`reloading`] | reads them again when the files change |
//! | `expiry` | warns before certificates expire |
//! | `configs`, `provider` | the configurations and the cryptography of rustls |
//! | [`handshake`] | connects to a node, and accepts connections of nodes |
//! | [`peer`] | the names in a certificate |
//! | [`credential`] | checks a peer's certificate again while its connection lasts |
//! | [`error`] | the reasons why there is no connection |
//! | [`authority`] | makes certificates |
//! | [`certificate`] | what a certificate says, and revocation lists |
//! | [`bootstrap`] | makes a folder of certificates for a cluster without an authority |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod authority;
pub mod bootstrap;
pub mod certificate;
mod configs;
pub mod credential;
pub mod error;
mod expiry;
pub mod files;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/tls.rs"]
pub mod fuzz;
pub mod handshake;
pub mod peer;
mod provider;
pub mod reloading;

pub use configs::{ALPN, ALPN_5, Configs, accepts};
pub use credential::{CheckedCredential, Credential};
pub use error::{Reason, TlsError};
pub use expiry::life;
pub use files::{FilesError, NodeIdentity, TlsPaths, check_authorities};
pub use handshake::{Established, accept, connect, tune};
pub use peer::{PeerNames, is_node_name};
pub use reloading::Reloading;
