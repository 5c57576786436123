//! `sealblk drive add`: makes a drive active again, or opens a closed root. A new drive is active as soon as it is mounted.

use std::time::Duration;

use clap::Args;

use super::{DriveArg, Namesake, OwnDrive};
use crate::cli::{CliError, output, size, usage};
use model::DriveState;
use process::wait::poll_while;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    #[command(flatten)]
    drive: DriveArg,
}

const EXAMPLES: &str = "  \
  sealblk drive add default/b
  sealblk drive add nvme/a --root /srv/sealblk";

/// Runs `drive add`.
pub fn run(args: &AddArgs) -> Result<(), CliError> {
    await_sound(&args.drive)?.set_state(DriveState::Active)?;
    let drive = args.drive.find(Namesake::Sound)?.report;
    let name = drive.name;
    if drive.state == DriveState::Closed {
        return output::print(&format!(
            "drive {name} keeps its copies. New ones go to the mounted drives, unless you give this command again\n"
        ));
    }
    output::print(&format!("drive {name} takes copies, and has {} free\n", size::rounded(drive.free_bytes)))
}

/// Gives the replica the time to notice a drive that was just mounted.
fn await_sound(named: &DriveArg) -> Result<OwnDrive, CliError> {
    let find = || named.find(Namesake::Sound).and_then(|drive| drive.check_sound().map(|()| drive));
    poll_while(INTERVAL, NOTICE_TIME, find, |found| matches!(found, Err(CliError::Drive { .. })))
}

const NOTICE_TIME: Duration = Duration::from_secs(4);
const INTERVAL: Duration = Duration::from_millis(100);
