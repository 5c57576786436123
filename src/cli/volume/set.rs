//! `sealblk volume set`: changes the limits of a served disk, the sums or the device of any disk, or the name, copies, class or
//! failure mode of a replicated one.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::activity;
use super::copy_count;
use super::copy_watch;
use super::device_change;
use super::integrity;
use super::members::{SpecArgs, refused};
use crate::cli::disk::host::this_host;
use crate::cli::disk::relocate;
use crate::cli::disk_args::DiskArg;
use crate::cli::io_limits::LimitArgs;
use crate::cli::{CliError, output, usage};
use crate::cli::{copy_wishes, disk, site_args};
use admin::integrity::NoChecksums;
use admin::volume_status::{ReplicationStatus, StatusSource, VolumeStatus};
use block_io::throttle::IoLimits;
use manager::drive_class::{ClassRefusal, check_change};
use manager::orders::{Addressee, Order, Terms, execute, give};
use manager::{Handle, Kind, ManagerError};
use model::{DiskName, DriveClass, FailureMode};
use replication::writer::ViewSettings;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct SetArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Give the disk checksums, by which damage is found at the read, or take them away
    #[arg(long = "checksums", visible_alias = "sums", value_name = "STATE")]
    sums: Option<Switch>,
    /// For a stopped disk on a block device: use this device, to which the sectors were copied. The command compares them
    #[arg(long, value_name = "PATH")]
    device: Option<PathBuf>,
    /// Use the device even if the comparison leaves a doubt
    #[arg(long, requires = "device")]
    yes: bool,
    #[command(flatten)]
    limits: LimitArgs,
    /// Name of the disk in lists, metrics and commands
    #[arg(long, help_heading = REPLICATION)]
    name: Option<DiskName>,
    /// Keep this many copies. The command chooses the nodes that get a copy, or that give theirs up
    #[arg(long, value_name = "COUNT", value_parser = disk::add::copy_count, help_heading = REPLICATION)]
    copies: Option<usize>,
    /// Move the copies to drives of this class, in the background: see `sealblk drive list`
    #[arg(long, help_heading = REPLICATION)]
    class: Option<DriveClass>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", help_heading = REPLICATION)]
    failure_mode: Option<FailureMode>,
    #[command(flatten, next_help_heading = REPLICATION)]
    spec: SpecArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    On,
    Off,
}

const EXAMPLES: &str = "  \
  sealblk volume set vm-7 --iops 1000 --iops-burst 3000
  sealblk volume set disk.sock --iops 0 --bandwidth 100M
  sealblk volume set vm-7 --checksums on
  sealblk volume set vm-7 --copies 3
  sealblk volume set disk.sock --name vm-7 --failure-mode hard";

pub fn run(args: &SetArgs) -> Result<(), CliError> {
    let limits = args.limits.change();
    let mut settings = ViewSettings {
        name: args.name.clone(),
        failure_mode: args.failure_mode,
        sums: None,
        class: args.class.clone(),
    };
    let has_settings = settings != ViewSettings::default();
    let has_limits = limits != IoLimits::default();
    if !has_settings && !has_limits && args.sums.is_none() && args.copies.is_none() && args.device.is_none() {
        return Err(CliError::Usage(
            "give a limit to change, such as --iops 1000, or --checksums, --device, --copies, --class, --name or --failure-mode"
                .to_owned(),
        ));
    }
    let own_folder = own_disk_without_copies(&args.disk.disk);
    if let Some(name) = &own_folder
        && let Some(class) = settings.class.take()
    {
        relocate::run(name, &class)?;
    }
    let volume = &args.spec.resolve(&args.disk.disk)?;
    if let Some(class) = &settings.class {
        check_class(volume, class, &args.spec)?;
    }
    if let Some(device) = &args.device {
        device_change::set(volume, device, args.yes)?;
    }
    if settings != ViewSettings::default() {
        set_view(volume, settings, &args.spec)?;
    }
    if let Some(count) = args.copies {
        copy_count::set(volume, count, &args.spec)?;
    }
    if let Some(sums) = args.sums {
        let before = integrity::of_disk(volume).unwrap_or_default();
        let lost_blocks = before.lost_blocks;
        if sums == Switch::Off && lost_blocks > 0 {
            log::warn!(
                "without checksums, the guest gets wrong data for {} that had failed",
                integrity::blocks(lost_blocks)
            );
        }
        give::<()>(volume, &Order::SetSums(sums == Switch::On), Terms::default())?;
        let too_large = format!("checksums: off, because {}\n", integrity::size_limit());
        output::print(match sums {
            Switch::On if before.no_checksums == Some(NoChecksums::TooLarge) => &too_large,
            Switch::On => "checksums: on. `sealblk disk status` shows how much is not checked yet\n",
            Switch::Off => "checksums: off\n",
        })?;
    }
    if has_limits {
        set_limits(volume, limits)?;
    }
    Ok(())
}

/// The name of the disk of this host that an argument means, if that disk has no copies.
fn own_disk_without_copies(disk: &manager::DiskRef) -> Option<DiskName> {
    let name = disk.to_string().parse().ok()?;
    let settings = this_host().read_disk(&name).ok()?;
    (!settings.is_replicated()).then_some(name)
}

/// Fails unless the site has drives of a class for all copies of a volume.
fn check_class(volume: &Handle, class: &DriveClass, spec: &SpecArgs) -> Result<(), CliError> {
    if matches!(volume.kind(), Ok(Kind::Folder(dir)) if disk_format::is_volume(dir)) {
        return Err(refused(
            volume,
            "it has none, and a directory moves only by the name of its disk: see `sealblk disk attach`",
        ));
    }
    let mut access = site_args::open_to_list(spec.options())?;
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    let Some(view) = reading.view_of(volume.id()?) else {
        return Err(refused(volume, "it is not a volume of this host's site"));
    };
    Ok(check_change(&reading, view, class).map_err(ManagerError::from)?)
}

/// Stores a new name, class or failure mode in the view.
fn set_view(volume: &Handle, settings: ViewSettings, spec: &SpecArgs) -> Result<(), CliError> {
    let object = spec.object(volume, &copy_watch::status(volume)?)?;
    // The class is noted first, as the driver would otherwise put the old one back.
    if settings.class.is_some() {
        copy_wishes::note_in_spec(volume, None, settings.class.clone());
    }
    give::<()>(volume, &Order::SetView(settings.clone()), Terms::default())?;
    if let Some(object) = object {
        object.adopt_failure_mode().map_err(|source| CliError::SpecMode { volume: object.name.clone(), source })?;
    }
    let mut text = String::new();
    if let Some(name) = settings.name {
        text += &format!("name: {name}\n");
    }
    if let Some(mode) = settings.failure_mode {
        text += &format!("failure mode: {mode}\n");
    }
    if let Some(class) = settings.class {
        // A writer of 0.8.0 ignores the class, and reports success.
        if copy_watch::status(volume)?.class != class {
            return Err(ManagerError::from(ClassRefusal::OldWriter).into());
        }
        text += &format!("class: {class}. Upkeep moves the copies: see `sealblk drive list`\n");
    }
    output::print(&text)
}

/// Changes the limits of the process that serves a volume, until that process ends.
fn set_limits(volume: &Handle, change: IoLimits) -> Result<(), CliError> {
    let order = Order::SetLimits(change);
    give::<()>(volume, &order, Terms::default())?;
    // A process on standby gets the limits, too, as the virtual machine may come to it.
    if let Some(process) = volume.named_process() {
        execute(Addressee::Process(&process), &order, Terms::default())?;
    }
    let status: VolumeStatus = give(volume, &Order::Status, Terms::default())?;
    if let Some(ReplicationStatus { source: StatusSource::Standby, writer: Some(node), .. }) = &status.copies {
        log::warn!("only the process on standby here has these limits. If node {node} serves the disk, set them there");
    }
    let limits = activity::limits(&status.device.limits).unwrap_or_else(|| "none".to_owned());
    let place =
        volume.disk().map_or("the options of `sealblk serve`".to_owned(), |disk| disk.file.display().to_string());
    output::show(&format!("limits: {limits}. To keep them after a restart, also change {place}\n"))
}

const REPLICATION: &str = "Replication";
