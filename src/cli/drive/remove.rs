//! `sealblk drive remove`: declares a drive gone for good.

use clap::Args;

use super::{DriveArg, DriveRefusal, Namesake, OwnDrive, copies, open_site};
use crate::cli::confirm::confirm;
use crate::cli::node::remove::dangers;
use crate::cli::site_args::SiteArgs;
use crate::cli::{CliError, output, usage};
use model::{DriveState, View};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RemoveArgs {
    #[command(flatten)]
    drive: DriveArg,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk drive remove default/b
  sealblk drive remove hdd/c --yes";

/// Runs `drive remove`.
pub fn run(args: &RemoveArgs) -> Result<(), CliError> {
    let drive = args.drive.find(Namesake::Faulty)?;
    if drive.report.id.is_root() {
        return Err(drive.refused(DriveRefusal::IsRoot));
    }
    match &drive.report.fault {
        Some(fault) => remove_faulty(&drive, fault, args),
        None => remove_sound(&drive),
    }
}

fn remove_sound(drive: &OwnDrive) -> Result<(), CliError> {
    if drive.has_copies()? {
        return Err(drive.refused(DriveRefusal::HasCopies));
    }
    drive.check_no_disks()?;
    drive.set_state(DriveState::Removed)?;
    output::show(&format!("drive {} is removed: unmount {}\n", drive.report.name, drive.dir().display()))
}

fn remove_faulty(drive: &OwnDrive, fault: &str, args: &RemoveArgs) -> Result<(), CliError> {
    let name = &drive.report.name;
    let has_copies = drive.report.copies > 0;
    let disks = drive.disks_without_copies()?;
    let mut text = format!("drive {name} {fault}. It had {}\n", copies(drive.report.copies));
    if has_copies {
        text += &last_copies(drive, &args.site)?;
    }
    for disk in &disks {
        text += &format!("  {disk}: it has no copies, and is LOST with the drive\n");
    }
    output::show(&text)?;
    if has_copies || !disks.is_empty() {
        confirm(args.yes, &format!("Is drive {name} gone for good?"))?;
    }
    drive.set_state(DriveState::Removed)?;
    let next = if has_copies {
        ": `sealblk disk list --all` shows which copies can be made anew, and how far they are"
    } else {
        ""
    };
    output::print(&format!("drive {name} is removed{next}\n"))
}

/// A line for each replicated volume that may be lost with the drive.
fn last_copies(drive: &OwnDrive, site: &SiteArgs) -> Result<String, CliError> {
    let Some(mut access) = open_site(site)? else { return Ok(String::new()) };
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    let Some(node) = drive.node_in(&reading.site) else { return Ok(String::new()) };
    let is_on_drive =
        |view: &View| reading.site.listed(node, view.volume).is_some_and(|copy| copy.drive == drive.report.id);
    Ok(dangers(&reading, node, is_on_drive))
}
