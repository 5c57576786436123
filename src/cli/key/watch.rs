//! `sealblk key watch`: the service that unlocks a host at boot, and sees each day that its seal still opens, and renews that seal.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::cli::disk::host::this_host;
use crate::cli::{CliError, service_manager, signals};
use host_disks::Host;
use host_disks::lock::{self, LockState};
use process::wait;

/// Runs until a signal stops it.
pub fn run() -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    signals::do_until("seal", stop.as_fd(), Duration::ZERO, watch).map_err(CliError::Signals)?;
    Ok(())
}

/// Tries the seal again and again. Disks start once this service is ready, which it is when the host is unlocked or late.
fn watch() {
    let host = this_host();
    let begun = Instant::now();
    let mut logged = None;
    if is_open(&host) {
        service_manager::tell(READY);
    }
    loop {
        let opened = lock::open_seal(&host);
        let is_open = is_open(&host);
        if is_open || begun.elapsed() > BOOT_PATIENCE {
            service_manager::tell(READY);
        }
        let news = match &opened {
            Ok(sealer) => format!("{sealer} opens the host key"),
            Err(error) => error.to_string(),
        };
        if logged.as_ref() != Some(&news) {
            log::log!(if opened.is_ok() { log::Level::Info } else { log::Level::Warn }, "{news}");
            logged = Some(news);
        }
        if opened.is_ok()
            && let Err(error) = lock::renew_seal(&host)
        {
            log::warn!("the seal stays as it is: {error}");
        }
        wait::pause(match opened {
            Ok(_) => CHECK_INTERVAL,
            Err(_) if is_open => RECHECK_INTERVAL,
            Err(_) => RETRY_INTERVAL,
        });
    }
}

fn is_open(host: &Host) -> bool {
    matches!(lock::state(&host.root), LockState::Open { .. })
}

const READY: &str = "READY=1";
/// How long a seal that does not open delays the boot.
const BOOT_PATIENCE: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The time until the next check after a failed one.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
