//! The webhook's TLS certificate and its renewal.
//!
//! There are two ways. With [`files`], another program such as cert-manager writes the certificate and makes API
//! servers trust it. With [`renewal`], the controller makes it, shares it with its replicas in a Secret, and writes its
//! authority into the webhook configuration.
//!
//! Invariant: the certificate in the [`CertificateSlot`] has its own key and was valid when it was put there. A new
//! certificate counts from the next handshake on; open connections stay.

mod error;
pub mod files;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../../fuzz/harness/certificate.rs"]
pub mod fuzz;
mod identity;
mod issue;
pub mod renewal;
mod stored;
mod webhooks;

use std::fmt;
use std::sync::{Arc, RwLock};
use std::time::SystemTime;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

pub use error::CertificateError;
pub use identity::Identity;
use process::locks::unpoisoned;

/// The certificate that the server presents, read at every handshake.
#[derive(Default)]
pub struct CertificateSlot {
    content: RwLock<Content>,
}

#[derive(Default)]
struct Content {
    identity: Option<Arc<Identity>>,
    is_trusted: bool,
}

impl CertificateSlot {
    /// Presents this certificate from now on.
    pub fn show(&self, identity: Arc<Identity>) {
        unpoisoned(self.content.write()).identity = Some(identity);
    }

    /// Records that the webhook configuration trusts the certificate.
    pub fn note_trust(&self) {
        unpoisoned(self.content.write()).is_trusted = true;
    }

    /// Whether reviews can be served.
    pub fn readiness(&self) -> Result<(), &'static str> {
        let content = unpoisoned(self.content.read());
        match &content.identity {
            None => Err("there is no certificate yet"),
            Some(identity) if identity.end() <= SystemTime::now() => Err("the certificate has expired"),
            Some(_) if !content.is_trusted => Err("the webhook configuration does not trust the certificate yet"),
            Some(_) => Ok(()),
        }
    }
}

impl ResolvesServerCert for CertificateSlot {
    /// Returns the same certificate for every server name: API servers send the service's name, or none with an IP
    /// address.
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let content = unpoisoned(self.content.read());
        content.identity.as_ref().map(|identity| identity.certified_key())
    }
}

impl fmt::Debug for CertificateSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").finish_non_exhaustive()
    }
}
