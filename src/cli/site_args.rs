//! The options by which a command reaches all nodes and volumes of a site of hosts.

use clap::Args;

use super::etcd_args::EtcdArgs;
use super::{CliError, TlsArgs, disk_args};
use manager::upkeep::hosts::{HostSite, Reading};
use manager::{ViewPlace, VolumeOptions};
use tls::Reloading;

/// The store of views, and this node's certificate.
#[derive(Args)]
pub struct SiteArgs {
    /// Where the lists of copies and of nodes are kept: file:DIR or etcd:URL,...
    #[arg(long, value_name = "PLACE", help_heading = "Replication")]
    view: Option<ViewPlace>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

/// The way to the store of a site, and to its nodes.
pub struct SiteAccess {
    pub store: HostSite,
    pub tls: Reloading,
}

impl SiteArgs {
    /// The options of the command line, without the host's defaults.
    pub fn options(&self) -> VolumeOptions {
        VolumeOptions {
            view: self.view.clone(),
            tls: self.tls.paths(),
            etcd: self.etcd.options(),
            ..disk_args::options()
        }
    }

    /// Fills the options from the host's defaults, and reads the certificate.
    pub fn open(&self) -> Result<SiteAccess, CliError> {
        let options = self.options().with_defaults()?;
        let store = HostSite::open(&options)?;
        options.warn_of_unused(false)?;
        Ok(SiteAccess { store, tls: options.certificate()? })
    }
}

/// Fails if some views could not be read, as a command has then seen only a part of the site.
pub fn check_complete(reading: Reading) -> Result<(), CliError> {
    let views = reading.unreadable.len();
    match reading.unreadable.into_iter().next() {
        Some(source) => Err(CliError::ViewsUnread { views, source }),
        None => Ok(()),
    }
}
