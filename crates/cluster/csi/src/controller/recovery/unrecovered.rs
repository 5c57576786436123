//! Finds the `Volume`s that a restored etcd has forgotten, so that no empty volume takes their names.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::survey::Survey;
use crate::controller::requests::SiteError;
use keys::Cluster;
use model::NodeName;
use process::wait::Wait;
use tls::Configs;
use view_store::kubernetes::VolumeName;

/// The names in the records of copies that have no view. Calls that come together share one survey.
pub struct UnrecoveredVolumes {
    /// When this controller has started. A restore of etcd is followed by such a start.
    started: SystemTime,
    last: Mutex<Option<Listed>>,
}

/// What the nodes say of a `Volume` that etcd does not have.
pub enum Trace {
    /// Copies wait for a recovery to make it again.
    Found,
    /// The nodes that answer have no copy. These do not answer.
    Unseen { silent_nodes: Vec<NodeName> },
}

struct Listed {
    at: Instant,
    objects: HashSet<String>,
    silent_nodes: Vec<NodeName>,
}

impl UnrecoveredVolumes {
    pub fn new() -> UnrecoveredVolumes {
        UnrecoveredVolumes { started: SystemTime::now(), last: Mutex::default() }
    }

    /// Looks for the copies of a `Volume` on all nodes.
    pub fn trace(
        &self,
        name: &VolumeName,
        cluster: &Cluster<'static>,
        configs: Arc<Configs>,
    ) -> Result<Trace, SiteError> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let listed = match last.take_if(|listed| listed.at.elapsed() < RESTORE_TIME_MIN) {
            Some(listed) => listed,
            None => Listed::of(&Survey::take(cluster.clone(), configs)?),
        };
        let listed = last.insert(listed);
        if listed.objects.contains(&name.to_string()) {
            return Ok(Trace::Found);
        }
        Ok(Trace::Unseen { silent_nodes: listed.silent_nodes.clone() })
    }

    /// Whether a PVC of this age waits for nodes that may still be booting after the outage that has restored it.
    pub fn awaits_nodes_for(&self, pvc_created: SystemTime) -> bool {
        pvc_created < self.started && self.started.elapsed().is_ok_and(|time| time < BOOT_TIME.duration())
    }
}

impl Listed {
    fn of(survey: &Survey) -> Listed {
        let records = survey.unlisted_volumes().into_iter().filter_map(|id| survey.read_records(id).ok());
        let objects = records.flatten().map(|record| record.description.object).collect();
        Listed { at: Instant::now(), objects, silent_nodes: survey.silent_nodes() }
    }
}

/// No backup of etcd is made and restored in less time than this.
pub const RESTORE_TIME_MIN: Duration = Duration::from_secs(3);
const BOOT_TIME: Wait = Wait { real: Duration::from_secs(600), short: Duration::from_secs(30) };
