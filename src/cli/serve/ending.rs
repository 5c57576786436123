//! Logs which copies the guest's writes wait for, if that delays the end of the process.

use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use crate::cli::signals;
use ownership::copies::Copies;
use process::wait;

/// Starts a thread that logs what the guest's writes wait for, if the process still runs a moment after it was told to
/// stop.
pub fn say_what_it_waits_for(stop: UnixStream, copies: Copies) {
    let watch = move || {
        while !signals::is_asked(&stop, LONG).unwrap_or(true) {}
        wait::pause(MOMENT);
        if let Some(why) = copies.waits_for() {
            log::warn!("stopping is delayed by the guest's requests in progress: writes {why}");
        }
    };
    if let Err(error) = thread::Builder::new().name("ending".to_owned()).spawn(watch) {
        log::warn!("cannot start a thread that would log what a stop waits for: {error}");
    }
}

const LONG: Duration = Duration::from_secs(3600);
const MOMENT: Duration = Duration::from_secs(2);
