//! `sealblk disk detach`: takes a replicated disk off this host, and keeps its volume.
//!
//! This is `disk remove --keep-volume` with two differences. The key file goes, too, if the same key is kept wrapped
//! beside the view. And the user is asked only if `disk attach` would not bring all settings back.

use clap::Args;

use super::host::{is_key_in_file, is_taken, other_disks, read_disk, usual_socket, volume_of};
use super::install::default_group;
use super::remove::{KeyFate, Removal, fate_of_key};
use super::unfinished::{NameLock, Unfinished};
use crate::cli::confirm::confirm;
use crate::cli::systemd::{self, Service};
use crate::cli::{CliError, output, usage};
use manager::installed::{self, DiskFile};
use manager::wrapped_keys::{Unwrapped, WrappedKeys};
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DetachArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Keep the key file, even if the key is kept wrapped beside the view
    #[arg(long)]
    keep_key: bool,
    /// Do not ask before settings are deleted that `disk attach` would not write again
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk detach vm-7
  sealblk disk detach vm-7 --keep-key --yes";

pub fn run(args: &DetachArgs) -> Result<(), CliError> {
    let name = &args.name;
    let disk = read_disk(name)?;
    systemd::check_running()?;
    let _lock = NameLock::take(name)?;
    Unfinished::check_none(name)?;
    if disk.replicated_id().is_none() {
        let reason =
            "`disk attach` could not find it again in a store of views: see `sealblk disk remove --keep-volume`";
        return Err(CliError::DiskKept { name: name.clone(), reason: reason.to_owned() });
    }
    let wrapped = wrapped_key(&disk).unwrap_or_else(|error| {
        log::warn!("{error}");
        None
    });
    let key = plan_key(args, &disk, wrapped.as_ref())?;
    let lost = lost_settings(name, &disk, wrapped.as_ref());
    let removal = Removal::keeping_volume(name, disk, key);
    removal.check_unused()?;
    output::show(&removal.summary())?;
    if !lost.is_empty() {
        output::show(&format!("lost      {}\n", lost.join(", ")))?;
        confirm(args.yes, "`sealblk disk attach` will not bring these settings back. Go on?")?;
        // A machine may have started while the user read the question.
        removal.check_unused()?;
    }
    removal.carry_out()?;
    output::print(&format!("detached disk {name}\n"))
}

/// Reads the disk's key back from the store of views.
fn wrapped_key(disk: &DiskFile) -> Result<Option<Unwrapped>, CliError> {
    let volume = volume_of(disk)?;
    let Some(mut keys) = WrappedKeys::open(volume.options()?)? else { return Ok(None) };
    Ok(keys.get(volume.id()?)?)
}

/// The key file is deleted only if the wrapped key is the same key, and nothing else on this host needs the file.
fn plan_key(args: &DetachArgs, disk: &DiskFile, wrapped: Option<&Unwrapped>) -> Result<KeyFate, CliError> {
    let Some(file) = disk.key_file() else { return Ok(KeyFate::Stays("stays".to_owned())) };
    if !is_taken(&file) {
        return Ok(KeyFate::Stays(format!("{} is not there", file.display())));
    }
    if args.keep_key {
        return Ok(KeyFate::Stays(format!("{} stays", file.display())));
    }
    match wrapped {
        Some(wrapped) if is_key_in_file(&wrapped.key, &file) => {}
        _ => return Ok(KeyFate::Stays(format!("{} stays, as it may be the only copy", file.display()))),
    }
    match fate_of_key(&args.name, disk, &other_disks(disk)?) {
        KeyFate::Deleted(file) => Ok(KeyFate::OnlyWrapped(file)),
        other => Ok(other),
    }
}

/// The settings that `disk attach` would not write again, and the changes to the service.
fn lost_settings(name: &DiskName, disk: &DiskFile, wrapped: Option<&Unwrapped>) -> Vec<String> {
    let mut lost = Vec::new();
    for (setting, value) in &disk.settings {
        let value = value.value.as_str();
        let comes_back = match setting.as_str() {
            "id" | "dir" | "key" | "no-encryption" => true,
            "root" => installed::of_service(value) == installed::replica_root(),
            "socket" => installed::of_service(value) == usual_socket(name),
            "socket-group" => default_group() == Some(value),
            "serial" => matches!(wrapped, Some(wrapped) if wrapped.serial.as_deref() == Some(value)),
            _ => false,
        };
        if !comes_back {
            lost.push(format!("{setting}: {value}"));
        }
    }
    if let Some(changes) = Service::of_disk(name).changes() {
        lost.push(changes.display().to_string());
    }
    lost
}
