//! Reads the certificate from files that another program writes, such as cert-manager through a mounted Secret.
//!
//! The files are polled every few seconds. Watching them would not do: a mounted Secret changes by a replaced link, and
//! some file systems send no event for it. If the certificate is read before a change and its key after it, they do not
//! match, and the old certificate stays until the next poll.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{CertificateError, CertificateSlot, Identity};
use process::small_file;

/// Paths of the certificate and its key, both in PEM.
#[derive(Clone, Debug)]
pub struct Files {
    /// The chain, the server's own certificate first.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Files {
    /// Keeps the slot up to date with the files. Returns only if the first read fails.
    pub async fn follow(&self, slot: &CertificateSlot) -> Result<Infallible, CertificateError> {
        let mut shown = Arc::new(self.read()?);
        slot.show(shown.clone());
        // The program that writes the files also makes API servers trust them.
        slot.note_trust();
        let mut last_error = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            match self.read() {
                Ok(identity) => {
                    last_error = None;
                    if !identity.is_same(&shown) {
                        log::info!("using the new certificate in {}", self.certificate.display());
                        shown = Arc::new(identity);
                        slot.show(shown.clone());
                    }
                }
                Err(error) => {
                    let text = error.to_string();
                    if last_error.as_ref() != Some(&text) {
                        log::warn!("cannot reload the certificate, and continue with the previous one: {text}");
                    }
                    last_error = Some(text);
                }
            }
        }
    }

    /// Reads both files. This blocks the thread, but they are small, and only this thread wipes the memory that it
    /// frees.
    fn read(&self) -> Result<Identity, CertificateError> {
        let read = |path: &PathBuf| {
            small_file::read_pem(path).map_err(|source| CertificateError::Read { path: path.clone(), source })
        };
        let certificate = read(&self.certificate)?;
        let key = read(&self.key)?;
        Identity::from_pem(&certificate, &key, SystemTime::now()).map_err(|source| CertificateError::Files {
            certificate: self.certificate.clone(),
            key: self.key.clone(),
            source,
        })
    }
}

const INTERVAL: Duration = Duration::from_secs(2);
