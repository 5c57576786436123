//! The options of upkeep, which `sealblk upkeep` and the CSI driver's controller share.

use std::time::Duration;

use clap::{Args, value_parser};

use super::duration;
use manager::times;
use upkeep::Policy;

/// When copies are replaced and scrubbed.
#[derive(Args)]
pub struct PolicyArgs {
    /// How long a node may be offline before its copies are rebuilt on other nodes, or never
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration::parse_long_delay, help_heading = HEADING)]
    replace_after: Duration,
    /// How many copies a node receives at a time
    #[arg(long, value_name = "COUNT", default_value = "4", value_parser = value_parser!(u8).range(1..=32), help_heading = HEADING)]
    rebuilds: u8,
    /// Time between two scrubs of a volume that no process serves, or never
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = schedule, help_heading = HEADING)]
    scrub_every: Schedule,
}

/// The time between two scrubs. `None` for no scrubs.
#[derive(Clone, Copy)]
pub struct Schedule(pub Option<Duration>);

impl PolicyArgs {
    pub fn policy(&self) -> Policy {
        Policy {
            replace_after: self.replace_after,
            rebuilds_max: self.rebuilds.into(),
            scrub_every: self.scrub_every.0,
        }
    }
}

pub fn schedule(text: &str) -> Result<Schedule, String> {
    if times::is_never(text) {
        return Ok(Schedule(None));
    }
    let every = duration::parse_interval(text).map_err(|advice| format!("{advice}, or never"))?;
    Ok(Schedule(Some(every)))
}

const HEADING: &str = "Upkeep";
