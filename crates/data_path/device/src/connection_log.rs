//! Log lines about virtual machines that connect, are refused, and disconnect.
//!
//! QEMU connects again every few seconds for as long as it is refused, as on a host that has lost its disk in a
//! failover. The log has the first attempt of each process in full, and then the same reason once in ten minutes. A
//! later attempt is logged as a connection only when it is served, or refused for another reason.

use std::sync::Mutex;
use std::time::Duration;

use log::Level;

use crate::features::MissingFeature;
use process::locks::lock;
use process::log_limit::LogLimit;

/// Decides which connection events of one disk are logged.
#[derive(Debug, Default)]
pub struct ConnectionLog(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The refusals since a ring was last started, oldest first.
    refusals: Vec<Refusal>,
    /// The process of the present connection; 0 if it is not known.
    process: i32,
    /// True until the present connection has been logged.
    is_unlogged: bool,
    /// The missing features that have been logged since `process` first connected.
    missing: Vec<MissingFeature>,
}

#[derive(Debug)]
struct Refusal {
    process: i32,
    line: String,
    limit: LogLimit,
}

impl ConnectionLog {
    pub fn connected(&self, process: i32) {
        let mut state = lock(&self.0);
        if state.process != process {
            state.missing.clear();
        }
        state.process = process;
        state.is_unlogged = true;
        if state.refusals.iter().all(|refusal| refusal.process != process) {
            state.log_connection();
        }
    }

    /// Records that a ring has started: logs the connection if that is still due, and forgets past refusals.
    pub fn served(&self) {
        let mut state = lock(&self.0);
        state.refusals.clear();
        state.log_connection();
    }

    /// Says that the guest goes without a feature, once for each virtual machine.
    pub fn misses(&self, feature: MissingFeature) {
        let mut state = lock(&self.0);
        if state.missing.contains(&feature) {
            return;
        }
        state.missing.push(feature);
        match feature {
            MissingFeature::BlockSize => log::warn!(
                "the virtual machine does not pass on the block size, as with Firecracker: its guest assumes sectors of 512 \
                 bytes and gets I/O errors, because this volume has sectors of 4096. Use a volume with --sector-size 512"
            ),
            MissingFeature::Discard => log::info!(
                "the virtual machine does not pass on discard, as with Firecracker or an old driver: space that its guest \
                 frees stays in use on the host"
            ),
        }
    }

    /// Warns of a request that was refused, or of a connection that has failed.
    pub fn refused(&self, line: &str) {
        let mut state = lock(&self.0);
        let process = state.process;
        let known = state.refusals.iter().position(|refusal| refusal.process == process && refusal.line == line);
        let index = known.unwrap_or_else(|| {
            state.log_connection();
            if state.refusals.len() == REFUSALS_MAX {
                state.refusals.remove(0);
            }
            state.refusals.push(Refusal { process, line: line.to_owned(), limit: LogLimit::new(1, INTERVAL) });
            state.refusals.len() - 1
        });
        match state.refusals[index].limit.allow() {
            Some(held_back) => log::warn!("{line}{held_back}"),
            None => log::debug!("{line}"),
        }
    }

    /// Logs that the virtual machine has disconnected and its writes are flushed.
    pub fn disconnected(&self) {
        let state = lock(&self.0);
        let level = if state.is_unlogged { Level::Debug } else { Level::Info };
        // A machine may have been refused for writes that are lost.
        let was_refused = state.refusals.iter().any(|refusal| refusal.process == state.process);
        let writes = if was_refused { "" } else { "; all writes are on disk" };
        log::log!(level, "the virtual machine has disconnected{writes}");
    }
}

impl State {
    fn log_connection(&mut self) {
        if std::mem::take(&mut self.is_unlogged) {
            log::info!("a virtual machine has connected");
        }
    }
}

/// How many refusals are remembered. One connection attempt can cause several.
const REFUSALS_MAX: usize = 8;
const INTERVAL: Duration = Duration::from_secs(600);
