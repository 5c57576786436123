//! `sealblk disk detach`: takes a replicated disk off this host, and keeps its volume.
//!
//! The user is asked only if `disk attach` would not bring all settings and keys back.

use clap::Args;
use uuid::Uuid;

use super::host::{Terminal, host_of};
use super::remove::summary;
use crate::cli::confirm::{check_can_ask, confirm};
use crate::cli::{CliError, output, usage};
use health::problem::remedies::own_node;
use host_disks::detach::{self, DetachRequest, Detachment, Lost};
use host_disks::remove::KeyFate;
use host_disks::{DiskError, Host, old_keys};
use manager::ManagerError;
use manager::site::detached::Detached;
use manager::site::hosts::HostSite;
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DetachArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Keep the key files, even if the keys are kept wrapped
    #[arg(long)]
    keep_key: bool,
    /// Do not ask before settings or earlier keys are deleted that `disk attach` would not write again
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk disk detach vm-7
  sealblk disk detach vm-7 --keep-key --yes";

const OLD_KEYS: &str = "The saved file opens the earlier backups in the site's targets. Any that were made with `backup-keys: off`, \
    or with a release before 0.9.0, need your own copy of the earlier key.\n";

pub fn run(args: &DetachArgs) -> Result<(), CliError> {
    let host = host_of(&args.name);
    let may_lose_old_keys = check_can_ask(args.yes).is_ok();
    let request = DetachRequest { name: args.name.clone(), keep_key: args.keep_key, may_lose_old_keys };
    let Detachment { removal, lost } = match detach::plan(&host, &request) {
        // The hook of libvirt has done that after a migration.
        Err(DiskError::NoDisk { .. }) if detach::is_detached(&host, &args.name) => {
            return output::print(&format!("disk {} is detached from this host already\n", args.name));
        }
        planned => planned?,
    };
    output::show(&summary(&removal))?;
    for file in old_keys::files_of(&host.root, &removal.disk) {
        let fate = if removal.spare_old_keys.contains(&file) {
            "is deleted"
        } else {
            "stays: destroy it once no backup needs it"
        };
        output::show(&format!("old key   {} {fate}\n", file.display()))?;
    }
    if !removal.spare_old_keys.is_empty() || matches!(removal.key, KeyFate::Outdated(_)) {
        output::show(OLD_KEYS)?;
        confirm(args.yes, "With --keep-key, the earlier keys stay. Go on?")?;
    }
    if !lost.is_empty() {
        let lost: Vec<String> = lost.iter().map(describe).collect();
        output::show(&format!("lost      {}\n", lost.join(", ")))?;
        confirm(args.yes, "`sealblk disk attach` will not bring these settings back. Go on?")?;
    }
    let volume = removal.disk.replicated_id();
    removal.carry_out(&Terminal)?;
    if let Some(volume) = volume
        && let Err(error) = note_in_site(&host, volume)
    {
        log::warn!("the site has not noted that the disk is detached: {error}");
    }
    output::print(&format!("detached disk {}\n", args.name))
}

/// Marks the volume as detached, if `sealblk site` has set this host up.
fn note_in_site(host: &Host, volume: Uuid) -> Result<(), ManagerError> {
    let Some(node) = own_node() else { return Ok(()) };
    let mut site = HostSite::open(&host.options.clone().with_defaults()?)?;
    Ok(Detached::note(site.store(), volume, &node.name)?)
}

fn describe(lost: &Lost) -> String {
    match lost {
        Lost::Setting { name, value } => format!("{name}: {value}"),
        Lost::ServiceChanges(dir) => dir.display().to_string(),
    }
}
