//! Frees what parents have kept for clones that are filled or deleted.
//!
//! The node that fills a clone has no right to change the parent. So the controller runs the manager's
//! [plan](manager::plan) at intervals, for all parents.

use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tonic::Status;

use super::ControllerService;
use super::delete::{Call, failure};
use crate::request::of_store;
use manager::in_cluster;
use process::alloc::Wiping;
use process::wait::{self, Wait};
use view_store::kubernetes::{Found, VolumeName, list_parents};

impl ControllerService {
    /// Looks after the parents for ever. The calling thread may block on the current runtime.
    pub fn look_after_parents(&self) {
        let _wiping = Wiping::start();
        for round in 0..=u64::MAX {
            wait::pause(INTERVAL.duration());
            self.collect_all(round);
        }
    }

    fn collect_all(&self, round: u64) {
        let mut page = String::new();
        loop {
            let listed = Handle::current().block_on(list_parents(&self.cluster.access, &page));
            let (parents, next_page) = match listed {
                Ok(listed) => listed,
                Err(error) => return log::debug!("{error}"),
            };
            for name in &parents {
                if let Err(error) = self.collect(name, round) {
                    log::warn!("volume {name} may keep space that no clone needs: {}", error.message());
                }
            }
            if next_page.is_empty() {
                return;
            }
            page = next_page;
        }
    }

    fn collect(&self, name: &VolumeName, round: u64) -> Result<(), Status> {
        let found = in_cluster(name, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view: Some(view), .. }) = found else { return Ok(()) };
        self.release_stand_ins(name, &spec, &view)?;
        let call = Call::new(self, Instant::now());
        call.volume(name, &spec, &view).collect(round).map_err(|error| failure(name, error, true))
    }
}

const INTERVAL: Wait = Wait { real: Duration::from_secs(10), short: Duration::from_secs(1) };
