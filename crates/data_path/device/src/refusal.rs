//! Reasons to refuse a guest's request, and a limit on how often the log repeats them.
//!
//! A guest can send invalid requests as fast as it likes. So the log gets only a few lines of each kind in ten minutes
//! ([`LogLimits`]).

use std::time::Duration;

use super::request::{DESCRIPTORS_MAX, RequestStatus};
use process::log_limit::LogLimit;

/// Guest memory that the front end has not shared with this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the guest's memory at {0:#x} is not shared with sealblk: {SHARE_MEMORY}")]
pub struct Unshared(pub u64);

/// The remedy for unshared memory, appended to errors and log lines.
pub const SHARE_MEMORY: &str =
    "start the virtual machine with all of its memory shared (QEMU: memory-backend-memfd with share=on)";

/// Why a request is answered with an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    #[error(transparent)]
    Unshared(#[from] Unshared),
    #[error("a buffer that the device reads follows one that it writes")]
    Order,
    #[error("it has more than {DESCRIPTORS_MAX} descriptors")]
    Descriptors,
    #[error("its header is shorter than 16 bytes")]
    Header,
    #[error("{bytes} bytes from sector {sector} on are not whole sectors within the volume")]
    Place { sector: u64, bytes: u64 },
    #[error("{bytes} bytes are no list of ranges, or too long a list")]
    Ranges { bytes: usize },
    #[error("a range of {0} sectors is too long")]
    Range(u32),
    #[error("the volume is served read-only")]
    ReadOnly,
    #[error("its memory is gone: the virtual machine monitor has truncated its file")]
    Lost,
    #[error("it is of a kind that is not supported")]
    Unsupported,
}

impl InvalidRequest {
    /// The status byte for the driver.
    pub fn status(self) -> RequestStatus {
        match self {
            Self::Unsupported => RequestStatus::Unsupported,
            _ => RequestStatus::IoError,
        }
    }
}

/// Why a descriptor chain cannot be answered. The queue then stops: if the chain were given back, the driver would read
/// the status byte, and one that was never written says success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("descriptor chain {head} is broken: a loop, an index or a table out of range")]
    Broken { head: u16 },
    #[error("descriptor chain {head} has no place for the status byte")]
    NoStatus { head: u16 },
    #[error("a request cannot be answered: {unshared}")]
    StatusUnshared { unshared: Unshared },
}

/// Limits for the log lines that one guest, or its monitor, can cause at will.
#[derive(Debug)]
pub struct LogLimits {
    /// Requests and rings in memory that is not shared.
    pub unshared: LogLimit,
    /// Requests that were refused for another reason.
    pub refused: LogLimit,
    pub stopped: LogLimit,
    /// Settings of the write cache.
    pub cache: LogLimit,
}

impl Default for LogLimits {
    fn default() -> Self {
        let [unshared, refused, stopped, cache] = [const { LogLimit::new(LINES, INTERVAL) }; 4];
        Self { unshared, refused, stopped, cache }
    }
}

impl LogLimits {
    pub fn reset(&self) {
        let Self { unshared, refused, stopped, cache } = self;
        [unshared, refused, stopped, cache].into_iter().for_each(LogLimit::reset);
    }

    /// Logs a refused request, except one of an unsupported kind: drivers send those to probe the device.
    pub fn log_refusal(&self, queue: u16, refusal: InvalidRequest) {
        let limit = match refusal {
            InvalidRequest::Unsupported => return,
            InvalidRequest::Unshared(_) => &self.unshared,
            _ => &self.refused,
        };
        if let Some(held_back) = limit.allow() {
            log::warn!("queue {queue}: refused a request: {refusal}{held_back}");
        }
    }
}

const LINES: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unshared_memory_error_names_address_and_remedy() {
        for text in [
            InvalidRequest::from(Unshared(0x1_0000_0000)).to_string(),
            ChainError::StatusUnshared { unshared: Unshared(0x1_0000_0000) }.to_string(),
        ] {
            assert!(text.contains("0x100000000 is not shared") && text.contains("share=on"), "{text}");
        }
    }
}
