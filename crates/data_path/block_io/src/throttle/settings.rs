//! The limits of a disk as an operator sets them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Limits for all queues of a disk together, in which reads and writes count alike. In a change, None keeps a limit and
/// 0 removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IoLimits {
    /// Requests a second, of any size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    /// Requests a second in a burst.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops_burst: Option<u64>,
    /// Bytes a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<u64>,
    /// Bytes a second in a burst.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth_burst: Option<u64>,
    /// How long a full burst lasts, in milliseconds. None is a minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst_ms: Option<u64>,
}

/// Limits that contradict each other, or would stop a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitsError {
    #[error("--{0}-burst has no effect without --{0}: give both")]
    BurstAlone(&'static str),
    #[error("--{name}-burst {burst} is not above --{name} {limit}: raise it, or remove it with 0")]
    LowBurst { name: &'static str, limit: u64, burst: u64 },
    #[error(
        "--bandwidth {0} would stop the guest: it is in bytes per second, so write 100M for 100 MiB, and at least 64K"
    )]
    LowBandwidth(u64),
}

impl IoLimits {
    /// The limits after a change.
    pub fn changed(self, change: IoLimits) -> Result<IoLimits, LimitsError> {
        let value = |now: Option<u64>, change: Option<u64>| change.or(now).filter(|&value| value > 0);
        // A burst is removed with its limit.
        let burst = |limit: Option<u64>, now: Option<u64>, change| value(now.filter(|_| limit.is_some()), change);
        let iops = value(self.iops, change.iops);
        let bandwidth = value(self.bandwidth, change.bandwidth);
        let new = IoLimits {
            iops,
            iops_burst: burst(iops, self.iops_burst, change.iops_burst),
            bandwidth,
            bandwidth_burst: burst(bandwidth, self.bandwidth_burst, change.bandwidth_burst),
            burst_ms: value(self.burst_ms, change.burst_ms),
        };
        check("iops", new.iops, new.iops_burst)?;
        check("bandwidth", new.bandwidth, new.bandwidth_burst)?;
        match new.bandwidth {
            Some(bytes @ ..BANDWIDTH_MIN) => Err(LimitsError::LowBandwidth(bytes)),
            _ => Ok(new),
        }
    }

    /// The change that leaves these limits and no others.
    pub fn replacing(self) -> IoLimits {
        let value = |limit: Option<u64>| limit.or(Some(0));
        IoLimits {
            iops: value(self.iops),
            iops_burst: value(self.iops_burst),
            bandwidth: value(self.bandwidth),
            bandwidth_burst: value(self.bandwidth_burst),
            burst_ms: value(self.burst_ms),
        }
    }

    /// How long a full burst lasts.
    pub fn burst_time(&self) -> Duration {
        self.burst_ms.map_or(BURST_TIME, Duration::from_millis)
    }
}

fn check(name: &'static str, limit: Option<u64>, burst: Option<u64>) -> Result<(), LimitsError> {
    match (limit, burst) {
        (None, Some(_)) => Err(LimitsError::BurstAlone(name)),
        (Some(limit), Some(burst)) if burst <= limit => Err(LimitsError::LowBurst { name, limit, burst }),
        _ => Ok(()),
    }
}

const BURST_TIME: Duration = Duration::from_secs(60);
/// The lowest bandwidth limit, in bytes per second. A lower value was probably meant in another unit.
const BANDWIDTH_MIN: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: IoLimits =
        IoLimits { iops: None, iops_burst: None, bandwidth: None, bandwidth_burst: None, burst_ms: None };

    #[test]
    fn a_change_keeps_what_it_does_not_name_and_0_removes_a_limit_with_its_burst() {
        let iops = IoLimits { iops: Some(100), iops_burst: Some(300), ..NONE };
        let both = NONE.changed(iops).unwrap().changed(IoLimits { bandwidth: Some(1 << 20), ..NONE }).unwrap();
        assert_eq!(both, IoLimits { bandwidth: Some(1 << 20), ..iops });
        assert_eq!(both.changed(NONE), Ok(both));
        let rest = both.changed(IoLimits { iops: Some(0), ..NONE }).unwrap();
        assert_eq!(rest, IoLimits { bandwidth: Some(1 << 20), ..NONE });
        assert_eq!(rest.changed(IoLimits { bandwidth: Some(0), ..NONE }), Ok(NONE));
        assert_eq!((both.changed(rest.replacing()), rest.changed(NONE.replacing())), (Ok(rest), Ok(NONE)));
    }

    #[test]
    fn limits_that_contradict_each_other_or_stop_the_guest_are_refused() {
        let now = IoLimits { iops: Some(100), iops_burst: Some(300), ..NONE };
        let refused = |change: IoLimits| now.changed(change).unwrap_err().to_string();
        let text = refused(IoLimits { iops: Some(300), ..NONE });
        assert_eq!(text, "--iops-burst 300 is not above --iops 300: raise it, or remove it with 0");
        assert!(refused(IoLimits { bandwidth_burst: Some(1 << 20), ..NONE }).contains("without --bandwidth"));
        assert!(refused(IoLimits { iops: Some(0), iops_burst: Some(5), ..NONE }).contains("without --iops"));
        assert!(refused(IoLimits { bandwidth: Some(100), ..NONE }).contains("write 100M"));
    }
}
