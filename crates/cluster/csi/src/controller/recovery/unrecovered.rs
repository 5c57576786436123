//! Finds the `Volume`s that a restored etcd has forgotten, so that no empty volume takes their names.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::survey::Survey;
use crate::controller::requests::SiteError;
use keys::Cluster;
use tls::Configs;
use view_store::kubernetes::VolumeName;

/// The names in the records of copies that have no view. Calls that come together share one survey.
#[derive(Default)]
pub struct UnrecoveredVolumes(Mutex<Option<Listed>>);

struct Listed {
    at: Instant,
    objects: HashSet<String>,
}

impl UnrecoveredVolumes {
    /// Whether copies wait for a recovery to make this `Volume` again.
    pub fn contains(
        &self,
        name: &VolumeName,
        cluster: &Cluster<'static>,
        configs: Arc<Configs>,
    ) -> Result<bool, SiteError> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let listed = match last.take_if(|listed| listed.at.elapsed() < RESTORE_TIME_MIN) {
            Some(listed) => listed,
            None => Listed::of(&Survey::take(cluster.clone(), configs)?),
        };
        Ok(last.insert(listed).objects.contains(&name.to_string()))
    }
}

impl Listed {
    fn of(survey: &Survey) -> Listed {
        let records = survey.unlisted_volumes().into_iter().filter_map(|id| survey.read_records(id).ok());
        let objects = records.flatten().map(|record| record.description.object).collect();
        Listed { at: Instant::now(), objects }
    }
}

/// No backup of etcd is made and restored in less time than this.
pub const RESTORE_TIME_MIN: Duration = Duration::from_secs(3);
