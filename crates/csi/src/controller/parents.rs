//! Frees what parents have kept for clones that are filled or deleted.
//!
//! The node that fills a clone has no right to change the parent. So the controller runs the manager's
//! [plan](manager::plan) at intervals, for all volumes with the label [`HELD_LABEL`].

use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tonic::Status;

use super::ControllerService;
use super::delete::{Call, failure};
use crate::request::of_store;
use manager::collect::Asking;
use manager::in_cluster;
use process::alloc::Wiping;
use view_store::kubernetes::{Found, HELD_LABEL, VolumeName, list_labelled};

impl ControllerService {
    /// Looks after the parents for ever. The calling thread may block on the current runtime.
    pub fn look_after_parents(&self) {
        let _wiping = Wiping::start();
        for round in 0_u64.. {
            thread::sleep(INTERVAL);
            let asking = if round % ROUNDS_BETWEEN_ASKING_ALL == 0 { Asking::All } else { Asking::AsNeeded };
            self.collect_all(asking);
        }
    }

    fn collect_all(&self, asking: Asking) {
        let mut page = String::new();
        loop {
            let listed = Handle::current().block_on(list_labelled(&self.cluster.access, HELD_LABEL, &page));
            let (parents, next_page) = match listed {
                Ok(listed) => listed,
                Err(error) => return log::debug!("{error}"),
            };
            for name in &parents {
                if let Err(error) = self.collect(name, asking) {
                    log::warn!("volume {name} may keep space that no clone needs: {}", error.message());
                }
            }
            if next_page.is_empty() {
                return;
            }
            page = next_page;
        }
    }

    fn collect(&self, name: &VolumeName, asking: Asking) -> Result<(), Status> {
        let found = in_cluster(name, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view: Some(view), .. }) = found else { return Ok(()) };
        let call = Call::new(self, Instant::now());
        call.volume(name, &spec, &view).collect(asking).map_err(|error| failure(name, error, true))
    }
}

const INTERVAL: Duration = Duration::from_secs(10);
/// Asking all clones costs a request for each.
const ROUNDS_BETWEEN_ASKING_ALL: u64 = 30;
