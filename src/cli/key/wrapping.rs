//! `sealblk key save`, `wrap` and `unwrap`: the one file that a user saves, and the keys that it opens.

use std::path::PathBuf;

use clap::Args;

use super::reach;
use super::saved_file::{self, PassphraseArg, describe_needed, is_stream};
use crate::cli::disk::host::this_host;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, one_line, output, usage};
use admin::snapshots::now_s;
use backup::{Target, TargetPlace};
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::requests::{RelatedBackups, Withdrawn};
use host_disks::wrapping::{self, Wrapped, requests};
use host_disks::{Host, key_place};
use model::DiskName;
use site_setup::record::HostRecord;
use site_setup::{SiteFiles, places};

#[derive(Args)]
pub struct WrapArgs {
    /// A disk whose key is to be wrapped although its file is outside /etc/sealblk
    #[arg(value_name = "DISK")]
    disks: Vec<DiskName>,
    /// A further target whose backups get their keys from now on, such as one that is written with permits
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<TargetPlace>,
}

#[derive(Args)]
#[command(after_help = usage::examples(SAVE_EXAMPLES))]
pub struct SaveArgs {
    /// New file for the key, or - for standard output
    pub file: PathBuf,
    #[command(flatten)]
    pub passphrase: PassphraseArg,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

const SAVE_EXAMPLES: &str = "  \
  sealblk key save /media/usb/sealblk.key
  ssh root@10.0.0.1 sealblk key save - >sealblk.key
  sealblk key save cluster.key --context production";

#[derive(Args)]
pub struct UnwrapArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    disk: DiskName,
}

pub const UNWRAP_EXAMPLES: &str = "  \
  sealblk key unwrap vm-1
  ssh root@10.0.0.2 sealblk key unwrap vm-1";

pub const WRAP_EXAMPLES: &str = "  \
  sealblk key wrap
  ssh root@10.0.0.2 sealblk key wrap";

pub fn save(args: &SaveArgs) -> Result<(), CliError> {
    let host = this_host();
    saved_file::check_place(&host, &args.file)?;
    let ring = match wrapping::ring(&host)? {
        Some(ring) => ring,
        None => {
            check_may_create(&host)?;
            wrapping::create(&host)?
        }
    };
    saved_file::hand_out(&host, &args.file, &ring.present, &args.passphrase)?;
    Ledger::of(&host.root).note_saved(ring.id(), now_s());
    adopt_targets(&host, &[]);
    let wrapped = wrapping::wrap_all(&host)?;
    into_result(&wrapped)?;
    if !ring.earlier.is_empty() {
        log::warn!("a rotation has not ended, so keep the earlier file, too: see `sealblk key rotate`");
    }
    let reach = reach::describe(&this_host(), &wrapped)?;
    if is_stream(&args.file) {
        reach.lines().for_each(|line| log::info!("{line}"));
        return Ok(());
    }
    let advice = if key_place::is_on_own_drive(&host.root, &args.file) {
        "That file is on a drive of this host: move it elsewhere, where only you can read it."
    } else {
        "Keep that file away from this host, where only you can read it."
    };
    output::show(&format!("saved the wrapping key {} in {}\n{advice}\n{reach}", ring.id(), args.file.display()))
}

/// Takes over the site's targets that no host has any more. A rotation waits for those that are left, so a failure is only logged.
pub(in crate::cli) fn adopt_targets(host: &Host, given: &[Target]) {
    if is_in_site(host).unwrap_or(false)
        && let Err(error) = places::adopt_targets(host, given)
    {
        log::warn!("the backup targets of the site's earlier hosts were not tried: {error}");
    }
}

/// Fails if another host of the site has a wrapping key, or this host is meant to have none.
fn check_may_create(host: &Host) -> Result<(), CliError> {
    if is_in_site(host)? {
        return Err(CliError::usage("this host lacks the site's wrapping key: save it on a host that has it"));
    }
    if manager::wrapped_keys::has_records(&host.options)? {
        return Err(CliError::usage(
            "the site has a wrapping key: save it on a host that has it, and give it to this one with `sealblk key load`",
        ));
    }
    Ok(())
}

pub fn wrap(args: &WrapArgs) -> Result<(), CliError> {
    let host = this_host();
    wrapping::required_ring(&host)?;
    for disk in &args.disks {
        requests::wrap(&host, disk)?;
    }
    let targets = enter_targets(&host, &args.targets)?;
    let wrapped = wrapping::wrap_all(&host)?;
    into_result(&wrapped)?;
    let unopened = targets.iter().filter(|target| !wrapped.targets.contains(&target.place().to_string())).count();
    if unopened > 0 {
        return Err(CliError::NotWrapped { places: unopened });
    }
    if !wrapped.away.is_empty() {
        output::show(&format!("it was not tried on the backups in {}\n", reach::list(&wrapped.away)))?;
    }
    if !wrapped.unopened_folders.is_empty() {
        output::show(&format!("the volumes in {} need another file\n", reach::list(&wrapped.unopened_folders)))?;
    }
    let volumes = reach::volumes_without_key(&host);
    if !volumes.is_empty() {
        let volumes = reach::list(&volumes);
        return output::show(&format!("the wrapping key does NOT open the volumes {volumes}: see `sealblk status`\n"));
    }
    if wrapped.with_own_key.is_empty() {
        return output::show("the wrapping key opens all disks of this host\n");
    }
    let others = reach::list(&wrapped.with_own_key);
    output::show(&format!(
        "the wrapping key opens the disks of this host but for {others}, which need their own keys\n"
    ))
}

/// Opens the targets that a user has named, and makes them this host's.
pub(super) fn enter_targets(host: &Host, places: &[TargetPlace]) -> Result<Vec<Target>, CliError> {
    let targets: Vec<Target> = places.iter().map(Target::open).collect::<Result<_, _>>()?;
    for target in &targets {
        Ledger::of(&host.root).add(target)?;
    }
    adopt_targets(host, &targets);
    Ok(targets)
}

pub fn unwrap(args: &UnwrapArgs) -> Result<(), CliError> {
    let Withdrawn { unreached, same_key, related, is_replicated, clones } =
        requests::withdraw(&this_host(), &args.disk)?;
    let backups = if related.is_empty() { "its backups" } else { "the backups of its present volume" };
    let mut text =
        format!("disk {} and {backups} have no wrapped key any more, so keep its key file safe\n", args.disk);
    for RelatedBackups { place, volume, has_same_key } in related {
        let reach = if has_same_key {
            "Their key also opens the disk as it is now, as after a restore"
        } else {
            "They may have the disk's data from before a rekey"
        };
        text += &one_line(&format!(
            "The saved file STILL opens the backups of volume {volume} in {place}, until you delete them with `sealblk backup delete`. {reach}."
        ));
        text.push('\n');
    }
    for target in unreached {
        text +=
            &one_line(&format!("Not reached: {}, which this host does not use. It may still have one.", target.place));
        text.push('\n');
    }
    for holder in same_key {
        text += &one_line(&format!("The same key may still be wrapped for {holder}."));
        text.push('\n');
    }
    if is_replicated {
        text += "Each other host that has the disk attached KEEPS its key file: move that file, or detach the disk there.\n";
    }
    for clone in clones {
        text +=
            &one_line(&format!("The clone {clone} has this key under its own, until `sealblk disk fill` has ended."));
        text.push('\n');
    }
    text += "Free blocks, etcd's log and copies of a target may keep it. `sealblk key rotate NEW-FILE` makes those useless.\n";
    output::show(&text)
}

/// Does what `key wrap` does, if this host has a wrapping key. For the nightly run, whose backups do not depend on that.
pub fn wrap_or_warn() {
    let host = this_host();
    let wrap = || match wrapping::ring(&host)? {
        Some(_) => into_result(&wrapping::wrap_all(&host)?),
        None => Ok(()),
    };
    if host.options.defaults == Some(host.root.defaults())
        && let Err(error) = wrap()
    {
        log::warn!("{}", one_line(&error.to_string()));
    }
}

pub(super) fn is_in_site(host: &Host) -> Result<bool, CliError> {
    Ok(HostRecord::read(&SiteFiles::new(&host.root))?.is_some())
}

/// Logs what was not brought up to date, and fails if there is any such place.
pub(super) fn into_result(wrapped: &Wrapped) -> Result<(), CliError> {
    for archive in &wrapped.unopened {
        let needed = describe_needed(archive);
        log::info!("{}", one_line(&format!("some backups of {} in {} need {needed}", archive.disk, archive.place)));
    }
    for failure in &wrapped.failures {
        log::error!("{}", one_line(&format!("{}: {}", failure.subject, failure.error)));
    }
    match wrapped.failures.len() {
        0 => Ok(()),
        places => Err(CliError::NotWrapped { places }),
    }
}
