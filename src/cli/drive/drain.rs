//! `sealblk drive drain`: has all copies moved off a drive, and waits for that.

use std::time::{Duration, Instant};

use clap::Args;

use super::{DriveArg, DriveRefusal, Namesake, OwnDrive, copies, open_site};
use crate::cli::disk::host::this_host;
use crate::cli::disk::relocate;
use crate::cli::node::progress::{Progress, STALL_TIME, Transfer};
use crate::cli::site_args::{ListAccess, SiteArgs};
use crate::cli::{CliError, output, usage};
use host_disks::relocate::disks_on;
use manager::site::hosts::Reading;
use model::DriveState;
use process::wait;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DrainArgs {
    #[command(flatten)]
    drive: DriveArg,
    /// Move a copy to another drive of this node even if only one other copy is in sync meanwhile
    #[arg(long)]
    force: bool,
    /// Return at once. The copies move in the background, and `sealblk drive list` shows how many are left
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk drive drain default/b
  sealblk drive drain root --no-wait";

/// Runs `drive drain`.
pub fn run(args: &DrainArgs) -> Result<(), CliError> {
    let name = &args.drive.name;
    let site = open_site(&args.site)?;
    let drive = args.drive.find(Namesake::Sound)?;
    drive.check_sound()?;
    // The copies of a removed drive move anyway.
    if drive.report.state != DriveState::Removed || args.force {
        drive.set_state(if args.force { DriveState::ForceDraining } else { DriveState::Draining })?;
    }
    if args.no_wait {
        for disk in drive.disks_without_copies()? {
            log::warn!("{} has no copies, so it moves only without --no-wait", output::printable(&disk));
        }
        return output::print(&format!("drive {name} is draining, with {} to move\n", copies(drive.report.copies)));
    }
    for disk in disks_on(&this_host(), &drive.dir())? {
        if let Err(error) = relocate::run(&disk, name.class()) {
            log::error!("{error}");
        }
    }
    await_empty(&args.drive, site)?;
    drive.check_no_disks()?;
    output::print(&format!("drive {name} is drained: it has no copies\n"))
}

/// Waits until the drive has neither copies nor former copies, and logs the progress.
fn await_empty(named: &DriveArg, mut site: Option<ListAccess>) -> Result<(), CliError> {
    let mut progress = Progress::new();
    let mut remainder = Remainder::default();
    loop {
        let drive = named.find(Namesake::Sound)?;
        drive.check_sound()?;
        if !drive.report.state.is_leaving() {
            return Err(drive.refused(DriveRefusal::DrainEnded));
        }
        if !drive.has_copies()? {
            return Ok(());
        }
        if let Some(access) = &mut site {
            let mut reading = access.read()?;
            reading.survey(&access.tls.current(), &[]);
            match &transfers(&reading, &drive)[..] {
                [] => remainder.log(&drive, "upkeep keeps what is left: `sealblk replica status` says why"),
                transfers => progress.log(&reading, transfers),
            }
        } else {
            remainder
                .log(&drive, "the drain goes on. If it waits, `kubectl describe volumes` or `sealblk status` says why");
        }
        wait::pause(INTERVAL);
    }
}

/// The copies that are still on the drive, and those that are being made anew on another drive of the node.
fn transfers<'a>(reading: &'a Reading, drive: &OwnDrive) -> Vec<Transfer<'a>> {
    let Some(node) = drive.node_in(&reading.site) else { return Vec::new() };
    let Some(inventory) = reading.site.nodes[node].inventory() else { return Vec::new() };
    let mut transfers = Vec::new();
    for copy in inventory.all_copies().filter(|copy| copy.drive == drive.report.id) {
        let Some(view) = reading.view_of(copy.volume).filter(|view| view.member_on(node).is_some()) else { continue };
        if copy.former.is_none() {
            transfers.push(Transfer { view, from: node, to: None });
        } else if !view.is_in_sync(node) {
            transfers.push(Transfer { view, from: node, to: Some(node) });
        }
    }
    transfers
}

/// What the log has said of copies that are not seen to move.
#[derive(Default)]
struct Remainder {
    copies: usize,
    /// When that number last changed. `None` once the log has the hint.
    since: Option<Instant>,
}

impl Remainder {
    /// Logs how many copies the drive has, and the `hint` if that number stays.
    fn log(&mut self, drive: &OwnDrive, hint: &str) {
        let count = drive.report.copies + drive.report.former_copies;
        if count != self.copies && count > 0 {
            log::info!("the drive still has {}", copies(count));
            *self = Remainder { copies: count, since: Some(Instant::now()) };
        }
        if self.since.is_some_and(|since| since.elapsed() >= STALL_TIME) {
            log::warn!("{hint}");
            self.since = None;
        }
    }
}

const INTERVAL: Duration = Duration::from_millis(500);
