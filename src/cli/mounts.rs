//! `sealblk mounts`: the commands by which the services of the package look after the mounts of mapped disks.

use std::time::Duration;

use clap::Subcommand;

use super::{CliError, signals};
use block_device::release::release;
use host_disks::Root;
use host_disks::mounts::guard::Guard;
use host_disks::mounts::{late, shutdown};
use process::log_limit::LogLimit;

#[derive(Subcommand)]
pub enum MountsCommand {
    /// Keep files out of mount points, and remove the links of failed devices, until a signal comes
    Guard,
    /// Mount a disk whose device has come late
    CatchUp {
        /// Name of the disk
        disk: String,
    },
    /// If the host is shutting down, end the users of all mapped disks, and unmount these
    Release,
}

pub fn run(command: &MountsCommand) -> Result<(), CliError> {
    let root = Root::new("/");
    match command {
        MountsCommand::Guard => guard(&root),
        MountsCommand::CatchUp { disk } => Ok(late::catch_up(&root, disk)?),
        MountsCommand::Release => {
            if shutdown::is_under_way() && !root.mappings().is_empty() {
                shutdown::await_other_services(None);
                release(&root.mappings(), &[]);
            }
            Ok(())
        }
    }
}

fn guard(root: &Root) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let mut guard = Guard::new(root.clone());
    let log_limit = LogLimit::new(1, Duration::from_secs(3600));
    loop {
        if let Err(error) = guard.update()
            && let Some(held_back) = log_limit.allow()
        {
            log::warn!("cannot guard the mount points of /etc/fstab: {error}{held_back}");
        }
        for mapping in root.mappings() {
            if let Err(error) = mapping.unlink_if_failed()
                && let Some(held_back) = log_limit.allow()
            {
                log::warn!("{error}{held_back}");
            }
        }
        if signals::is_asked(&stop, INTERVAL).map_err(CliError::Signals)? {
            return Ok(());
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
