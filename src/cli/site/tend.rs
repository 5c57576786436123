//! `sealblk site tend`: the rounds of the service that looks after etcd and this host's certificate.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use crate::cli::disk::host::this_host;
use crate::cli::{CliError, signals};
use process::wait;
use site_setup::SiteFiles;
use site_setup::tend::{Pace, Tender};

/// Runs until a signal stops it. The next process goes on from any step.
pub fn run() -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    signals::do_until("rounds", stop.as_fd(), Duration::ZERO, make_rounds).map_err(CliError::Signals)?;
    Ok(())
}

/// Makes one round after another. The log names each trouble once.
fn make_rounds() {
    let mut tender = Tender::new(this_host());
    let mut logged = Vec::new();
    let mark = SiteFiles::new(&this_host().root).round_mark();
    loop {
        if let Err(error) = File::create(&mark) {
            log::debug!("cannot write {}: {error}", mark.display());
        }
        let round = tender.round();
        let troubles: Vec<String> = round.troubles.iter().map(ToString::to_string).collect();
        for trouble in troubles.iter().filter(|trouble| !logged.contains(*trouble)) {
            log::warn!("{trouble}");
        }
        logged = troubles;
        wait::pause(match round.pace {
            Pace::Settled => IDLE_INTERVAL,
            Pace::Busy => BUSY_INTERVAL,
        });
    }
}

const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
