//! The options that limit what a virtual machine does with its disk.

use std::time::Duration;

use clap::Args;

use super::{CliError, duration, size};
use block_io::throttle::IoLimits;

/// The limits of a disk. They apply to all its queues together.
#[derive(Args)]
#[command(next_help_heading = "Limits")]
pub struct LimitArgs {
    /// Requests per second that the VM may make: reads, writes and discards, of any size. 0 is no limit
    #[arg(long, value_name = "NUMBER")]
    iops: Option<u64>,
    /// Data per second that the VM may read and write, such as 100M. 0 is no limit
    #[arg(long, value_name = "SIZE", value_parser = size::parse_rate)]
    bandwidth: Option<u64>,
    /// Requests per second in a burst. A burst lasts --burst-time, and the VM earns it by staying below --iops
    #[arg(long, value_name = "NUMBER")]
    iops_burst: Option<u64>,
    /// Data per second in a burst, which the VM earns by staying below --bandwidth
    #[arg(long, value_name = "SIZE", value_parser = size::parse_rate)]
    bandwidth_burst: Option<u64>,
    /// How long a full burst lasts [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = duration::parse_timeout)]
    burst_time: Option<Duration>,
}

impl LimitArgs {
    /// The limits that are given. The others stay as they are.
    pub fn change(&self) -> IoLimits {
        IoLimits {
            iops: self.iops,
            iops_burst: self.iops_burst,
            bandwidth: self.bandwidth,
            bandwidth_burst: self.bandwidth_burst,
            burst_ms: self.burst_time.map(|time| time.as_millis() as u64),
        }
    }

    /// Fails if a new process cannot start with these limits.
    pub fn check(&self) -> Result<(), CliError> {
        IoLimits::default().changed(self.change()).map(drop).map_err(|error| CliError::Usage(error.to_string()))
    }
}
