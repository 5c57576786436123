//! The options for the certificate of this node, and for the authorities whose certificates it trusts.

use std::path::PathBuf;

use clap::Args;

use super::{CliError, disk_args};
use manager::VolumeOptions;
use tls::{Reloading, TlsPaths};

/// The files of a node's certificate, which are read again when they change.
#[derive(Args, Clone, Default)]
#[command(next_help_heading = "Certificates")]
pub struct TlsArgs {
    /// Certificate of this node, followed by its chain, in PEM
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"])]
    pub tls_cert: Option<PathBuf>,
    /// Private key of this node, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Certificates of the authorities that may sign the certificates of nodes, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_ca: Option<PathBuf>,
    /// Revocation lists in PEM, one for each authority
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_crl: Option<PathBuf>,
}

impl TlsArgs {
    /// The files that are given.
    pub fn files(&self) -> Vec<PathBuf> {
        let given = [&self.tls_cert, &self.tls_key, &self.tls_ca, &self.tls_crl].into_iter().flatten().cloned();
        given.chain(self.paths().map(|paths| paths.removed())).collect()
    }

    /// The paths of the files, if a certificate is given.
    pub fn paths(&self) -> Option<TlsPaths> {
        Some(TlsPaths {
            cert: self.tls_cert.clone()?,
            key: self.tls_key.clone()?,
            ca: self.tls_ca.clone()?,
            crl: self.tls_crl.clone(),
        })
    }

    /// Takes the certificate from the host's defaults, unless one is given.
    pub fn fill_from_defaults(&mut self) -> Result<(), CliError> {
        if let Some(paths) = self.options().with_default_certificate()?.tls {
            self.tls_cert = Some(paths.cert);
            self.tls_key = Some(paths.key);
            self.tls_ca = Some(paths.ca);
            self.tls_crl = paths.crl;
        }
        Ok(())
    }

    /// Reads the files.
    pub fn open(&self) -> Result<Reloading, CliError> {
        Ok(self.options().certificate()?)
    }

    fn options(&self) -> VolumeOptions {
        VolumeOptions { tls: self.paths(), ..disk_args::options() }
    }
}
