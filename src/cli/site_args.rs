//! The options by which a command reaches all nodes and volumes of a site.

use clap::Args;

use super::cluster::ListedCluster;
use super::disk::host::this_host;
use super::etcd_args::EtcdArgs;
use super::{CliError, TlsArgs, disk_args, site};
use health::status;
use health::status::site::SiteRecords;
use manager::orders::site::AskedHost;
use manager::site::Site;
use manager::site::hosts::{HostSite, Reading, label};
use manager::{ViewPlace, VolumeOptions, defaults};
use model::{NodeName, View};
use tls::Reloading;
use upkeep::VolumeLabel;

/// The store of views, and this node's certificate.
#[derive(Args, Default)]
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
    options: VolumeOptions,
}

/// The way to the nodes and volumes of a site of hosts, or of a cluster, for reading.
pub struct ListAccess {
    source: Source,
    pub tls: Reloading,
}

enum Source {
    Hosts(HostSite),
    Cluster(ListedCluster),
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

    /// Waits until etcd has the members that it should have after a change to a node, if the site is this host's own.
    pub fn report_etcd(&self) -> Result<(), CliError> {
        let is_own = self.view.is_none() && std::env::var_os(defaults::VARIABLE).is_none();
        if is_own { site::report_etcd() } else { Ok(()) }
    }

    /// Fills the options from the host's defaults, and reads the certificate.
    pub fn open(&self) -> Result<SiteAccess, CliError> {
        open_hosts(&self.options().with_defaults()?)
    }

    /// As [`open`](Self::open), for a command that changes nothing. Without a store, the site is the cluster of this
    /// pod, or of the variable `KUBECONFIG`.
    pub fn open_to_list(&self) -> Result<ListAccess, CliError> {
        open_to_list(self.options())
    }
}

/// Opens the site that options lead to, as [`SiteArgs::open_to_list`] does.
pub fn open_to_list(options: VolumeOptions) -> Result<ListAccess, CliError> {
    let options = options.with_defaults()?;
    if options.view.is_none()
        && let Some(cluster) = ListedCluster::find(&options.cluster.access)
    {
        return Ok(ListAccess { source: Source::Cluster(cluster), tls: options.certificate()? });
    }
    let SiteAccess { store, tls, .. } = open_hosts(&options)?;
    Ok(ListAccess { source: Source::Hosts(store), tls })
}

/// Asks all nodes of the site, also the removed ones. The site is empty if the options lead to none.
pub fn survey(options: &VolumeOptions) -> Result<Site, CliError> {
    let is_object = options.view.as_ref().is_some_and(|place| place.object().is_some());
    let options =
        if is_object { VolumeOptions { view: None, defaults: None, ..options.clone() } } else { options.clone() };
    if !has_site(&options) {
        return Ok(Site::default());
    }
    let mut access = open_to_list(options)?;
    let mut site = match access.read() {
        Err(error) if is_object => {
            log::warn!("asking only the nodes that the volume names: {error}");
            Site::default()
        }
        read => read?.site,
    };
    site.survey(&access.tls.current());
    Ok(site)
}

/// Whether options that have the host's defaults lead to a site of hosts, or to a cluster whose nodes they can ask.
pub fn has_site(options: &VolumeOptions) -> bool {
    options.view.is_some() || (options.tls.is_some() && has_cluster(options))
}

/// Whether options or the environment name a cluster.
pub fn has_cluster(options: &VolumeOptions) -> bool {
    ListedCluster::find(&options.cluster.access).is_some()
}

fn open_hosts(options: &VolumeOptions) -> Result<SiteAccess, CliError> {
    let store = HostSite::open(options)?;
    options.warn_of_unused(false)?;
    Ok(SiteAccess { store, tls: options.certificate()?, options: options.clone() })
}

impl SiteAccess {
    /// Lets upkeep move a copy of each of these volumes. Returns those whose only copy stays, as this host lacks their keys.
    pub fn give_consent<'a>(&self, site: &Site, views: Vec<&'a View>) -> Result<Vec<&'a View>, CliError> {
        Ok(upkeep::hosts::give_consent(&self.options, &this_host().root.disks(), site, views)?)
    }
}

impl ListAccess {
    pub fn is_cluster(&self) -> bool {
        matches!(self.source, Source::Cluster(_))
    }

    /// Reads all nodes and all views.
    pub fn read(&mut self) -> Result<Reading, CliError> {
        match &mut self.source {
            Source::Hosts(store) => Ok(store.read()?),
            Source::Cluster(cluster) => Ok(Reading { site: cluster.read()?, unreadable: Vec::new() }),
        }
    }

    /// Calls [`Site::find_stale_views`] after a survey.
    pub fn find_stale_views(&mut self, site: &mut Site) -> Result<(), CliError> {
        match &mut self.source {
            Source::Hosts(store) => Ok(store.find_stale_views(site)?),
            Source::Cluster(cluster) => cluster.find_stale_views(site),
        }
    }

    /// Reads where the hosts of these nodes can be asked. The nodes of a cluster have no disks of their own.
    pub fn hosts_of(&mut self, nodes: Vec<NodeName>) -> Result<Vec<AskedHost>, CliError> {
        match &mut self.source {
            Source::Hosts(store) => Ok(store.hosts_of(nodes)?),
            Source::Cluster(_) => Ok(Vec::new()),
        }
    }

    /// Reads what the status needs beside nodes and views.
    pub fn records(&mut self, question: status::gather::Question) -> Result<status::site::Source, status::ReadError> {
        Ok(match &mut self.source {
            Source::Hosts(site) => status::site::Source::Hosts(Box::new(SiteRecords::read(site, &self.tls.current())?)),
            Source::Cluster(cluster) => {
                status::site::Source::Cluster(Box::new(cluster.facts(self.tls.current(), question)))
            }
        })
    }

    /// What people call a volume that was read.
    pub fn label(&self, view: &View) -> VolumeLabel {
        match &self.source {
            Source::Hosts(_) => VolumeLabel { name: label(view), pvc: None },
            Source::Cluster(cluster) => cluster.label(view),
        }
    }
}

/// A volume's PVC, as `NAMESPACE/NAME`. `None` for a deleted volume, as another PVC may have that name by now.
pub fn pvc_name(label: &VolumeLabel, view: &View) -> Option<String> {
    if view.is_kept {
        return None;
    }
    let pvc = label.pvc.as_ref()?;
    Some(format!("{}/{}", pvc.namespace, pvc.name))
}

/// Fails if some views could not be read, as a command has then seen only a part of the site.
pub fn check_complete(reading: Reading) -> Result<(), CliError> {
    let views = reading.unreadable.len();
    match reading.unreadable.into_iter().next() {
        Some(source) => Err(CliError::ViewsUnread { views, source }),
        None => Ok(()),
    }
}
