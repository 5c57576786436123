//! Keeps a parent for the clones that a restore of etcd has left without their objects, and without their holds.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tonic::Status;
use uuid::Uuid;

use crate::controller::ControllerService;
use crate::controller::recovery::{examine_copies, views_of};
use crate::request::of_store;
use manager::in_cluster;
use manager::site::Site;
use process::locks::lock;
use view_store::kubernetes::VolumeName;
use volume::snapshot::unfilled;

/// The volumes that had copies and no `Volume` in the last round, and that are not known to be destroyed.
#[derive(Clone, Default)]
pub enum LostVolumes {
    /// No round has asked the nodes yet.
    #[default]
    Unknown,
    None,
    Some {
        ids: Vec<Uuid>,
        site: Arc<Site>,
    },
}

impl LostVolumes {
    pub fn of(site: &Site, without_object: impl Iterator<Item = Uuid>) -> LostVolumes {
        let ids: Vec<Uuid> = without_object.filter(|id| !site.destroyed.contains(id)).collect();
        if ids.is_empty() { LostVolumes::None } else { LostVolumes::Some { ids, site: Arc::new(site.clone()) } }
    }
}

impl ControllerService {
    /// Fails if the nodes have copies of an unfilled clone of this volume, and the volume has no hold of that clone.
    pub(in crate::controller) fn check_no_lost_clone(&self, name: &VolumeName) -> Result<(), Status> {
        let view = in_cluster(name, &self.cluster).find().map_err(of_store)?.and_then(|found| found.view);
        let Some(view) = view else { return Ok(()) };
        let (ids, site) = match self.await_first_round() {
            LostVolumes::Unknown => return Err(Status::unavailable("the controller has not asked the nodes yet")),
            LostVolumes::None => return Ok(()),
            LostVolumes::Some { ids, site } => (ids, site),
        };
        let holds = views_of(name, view.volume, &self.cluster)().holds().map_err(of_store)?;
        for id in ids.into_iter().filter(|id| holds.iter().all(|hold| hold.clone != *id)) {
            let findings = examine_copies(id, None, &site, &self.tls.current());
            let origin = findings.newest_view().and_then(|clone| unfilled(clone.origin.as_deref()));
            if origin.and_then(|origin| origin.parent()).is_some_and(|parent| parent.volume == view.volume) {
                return Err(Status::unavailable(format!(
                    "volume {name} and its snapshots stay, as its clone {id} has lost its objects: run `sealblk site recover`"
                )));
            }
        }
        Ok(())
    }

    /// The sidecars repeat their pending calls as soon as a controller leads.
    fn await_first_round(&self) -> LostVolumes {
        let deadline = Instant::now() + FIRST_ROUND_TIME;
        loop {
            let lost = lock(&self.upkeep.lost_volumes).clone();
            if !matches!(lost, LostVolumes::Unknown) || Instant::now() > deadline {
                return lost;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

const FIRST_ROUND_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
