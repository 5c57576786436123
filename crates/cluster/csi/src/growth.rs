//! Asks the replicas whether a volume can grow to a size.

use std::sync::{Arc, Weak};
use std::time::Duration;

use model::View;
use replication_io::growth_check::{self, GrowthObstacle};
use replication_io::measure::Measuring;
use tls::Configs;

/// Checks that the copies in `view` can grow to `size_bytes`.
pub(crate) fn check(view: &View, size_bytes: u64, configs: &Arc<Configs>) -> Result<(), GrowthObstacle> {
    let Some(first) = view.present().next() else { return Ok(()) };
    // Without a folder, the copy on `node` is measured by its replica, too.
    let node = &first.node;
    let measuring =
        Measuring { volume: view.volume, node, dir: None, open: Weak::new(), configs, timeout: ANSWER_TIME };
    growth_check::check(&measuring, view, size_bytes)
}

const ANSWER_TIME: Duration = Duration::from_secs(3);
