//! The options for the etcd that keeps the views of volumes.

use std::path::PathBuf;

use clap::Args;

use manager::options::EtcdOptions;

/// How to reach the etcd that keeps the views.
#[derive(Args, Default)]
#[command(next_help_heading = "etcd")]
pub struct EtcdArgs {
    /// Certificates of the authorities that sign etcd's certificate, in PEM [default: the authorities that this host
    /// trusts]
    #[arg(long, value_name = "FILE")]
    etcd_ca: Option<PathBuf>,
    /// Client certificate for etcd, in PEM
    #[arg(long, value_name = "FILE", requires = "etcd_key")]
    etcd_cert: Option<PathBuf>,
    /// Private key of the client certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "etcd_cert")]
    etcd_key: Option<PathBuf>,
    /// Prefix of the keys in etcd [default: /sealblk/views]
    #[arg(long, value_name = "PREFIX")]
    etcd_prefix: Option<String>,
}

impl EtcdArgs {
    /// The options as the manager takes them.
    pub fn options(&self) -> EtcdOptions {
        EtcdOptions {
            ca: self.etcd_ca.clone(),
            cert: self.etcd_cert.clone(),
            key: self.etcd_key.clone(),
            prefix: self.etcd_prefix.clone(),
        }
    }
}
