//! The cluster whose nodes and volumes a command lists.

use std::env;

use super::CommandError;
use crate::cli::CliError;
use csi::controller::ClusterSite;
use keys::Cluster;
use manager::operations::backup::NightlyJob;
use manager::site::Site;
use model::View;
use upkeep::{VolumeLabel, Waiting};

/// The cluster of this pod, or of the variable `KUBECONFIG`.
pub struct ListedCluster(ClusterSite);

impl ListedCluster {
    /// `None` if the environment names no cluster.
    pub fn of_environment() -> Option<ListedCluster> {
        let is_set = |variable| env::var_os(variable).is_some_and(|value| !value.is_empty());
        if !is_set("KUBERNETES_SERVICE_HOST") && !is_set("KUBECONFIG") {
            return None;
        }
        let cluster = Cluster { access: Default::default(), patience: Cluster::PATIENCE, stop: None };
        Some(ListedCluster(ClusterSite::new(cluster)))
    }

    pub fn read(&mut self) -> Result<Site, CliError> {
        Ok(self.0.read().map_err(CommandError::Site)?)
    }

    pub fn find_stale_views(&self, site: &mut Site) -> Result<(), CliError> {
        Ok(self.0.find_stale_views(site).map_err(CommandError::Site)?)
    }

    pub fn nightly_job(&self) -> Result<Option<NightlyJob>, CliError> {
        Ok(self.0.nightly_job().map_err(CommandError::Site)?)
    }

    pub fn waiting(&self) -> Result<Waiting, CliError> {
        Ok(self.0.waiting().map_err(CommandError::Site)?)
    }

    pub fn label(&self, view: &View) -> VolumeLabel {
        self.0.label(view.volume)
    }
}
