//! The cluster whose nodes and volumes a command lists.

use std::collections::HashMap;
use std::env;
use std::sync::Arc;

use uuid::Uuid;

use super::CommandError;
use crate::cli::CliError;
use backup::Target;
use cluster_names::Access;
use csi::controller::ClusterSite;
use health::status::acceptance::Accepted;
use health::status::gather::Question;
use health::status::site::cluster::ClusterFacts;
use keys::Cluster;
use manager::Replicated;
use manager::site::Site;
use model::{NodeName, View};
use tls::Configs;
use upkeep::VolumeLabel;

/// The cluster of this pod, or of a kubeconfig.
pub struct ListedCluster(Box<ClusterSite>);

impl ListedCluster {
    /// `None` if neither `access` nor the environment names a cluster.
    pub fn find(access: &Access) -> Option<ListedCluster> {
        let is_set = |variable| env::var_os(variable).is_some_and(|value| !value.is_empty());
        if access.kubeconfig.is_none() && !is_set("KUBERNETES_SERVICE_HOST") && !is_set("KUBECONFIG") {
            return None;
        }
        let cluster = Cluster { access: access.clone(), patience: Cluster::PATIENCE, stop: None };
        Some(ListedCluster(Box::new(ClusterSite::new(cluster))))
    }

    pub fn read(&mut self) -> Result<Site, CliError> {
        Ok(self.0.read().map_err(CommandError::Site)?)
    }

    pub fn find_stale_views(&self, site: &mut Site) -> Result<(), CliError> {
        Ok(self.0.find_stale_views(site).map_err(CommandError::Site)?)
    }

    pub fn facts(&mut self, configs: Arc<Configs>, question: Question) -> ClusterFacts {
        self.0.facts(configs, question)
    }

    /// Fails if a volume belongs to another `Volume` than the one that is to get its view.
    pub fn check_has_no_other_object(&self, volume: &Replicated) -> Result<(), CliError> {
        let Some(own) = volume.object() else { return Ok(()) };
        match self.0.other_object_of(volume.id, &own.name) {
            Ok(None) => Ok(()),
            Ok(Some(other)) => Err(CliError::usage(format!(
                "volume {} belongs to the Volume {other}, and not to {}. If that one is a stray copy, remove its `status.view` first",
                volume.id, own.name
            ))),
            Err(error) => {
                log::warn!("it is not known whether another Volume has this volume: {error}");
                Ok(())
            }
        }
    }

    /// Stores the holds that only the copies of a volume know. Returns false if no copy could be asked.
    pub fn restore_holds(&self, volume: &Replicated) -> Result<bool, CliError> {
        let Some(object) = volume.object() else { return Ok(true) };
        // A command that goes through the socket of the volume's process needs no certificate.
        let Ok(certificate) = volume.options().certificate() else { return Ok(false) };
        let configs = certificate.current();
        Ok(self.0.restore_holds(&object.name, &configs).map_err(CommandError::Site)?)
    }

    pub fn unheard_node(&self) -> Option<NodeName> {
        self.0.unheard_node()
    }

    pub fn change_accepted(&self, edit: impl FnOnce(&mut Accepted)) -> Result<(), CliError> {
        Ok(self.0.change_accepted(edit).map_err(CommandError::Site)?)
    }

    pub fn note_destroyed(&self, view: &View) -> Result<(), CliError> {
        Ok(self.0.note_destroyed(view).map_err(CommandError::Site)?)
    }

    pub fn note_backups(&mut self, target: &Target, damaged: &HashMap<Uuid, usize>) -> Result<(), CliError> {
        Ok(self.0.note_backups(target, damaged).map_err(CommandError::Site)?)
    }

    pub fn label(&self, view: &View) -> VolumeLabel {
        self.0.label(view.volume)
    }
}
