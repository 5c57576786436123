//! `sealblk key save`, `load` and `wrap`: the wrapping key of this host, and the one file that a user saves.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::cli::disk::host::this_host;
use crate::cli::{CliError, one_line, output, usage};
use admin::snapshots::now_s;
use backup::{Target, TargetPlace};
use crypto::xts::XtsKey;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{self, Wrapped};
use host_disks::{DiskError, Host, lock};
use keys::ring::{KeyId, load_key};
use site_setup::record::HostRecord;
use site_setup::{SiteFiles, rotate};

#[derive(Args)]
pub struct WrapArgs {
    /// A further target whose backups get their keys from now on, such as one that is written with permits
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<TargetPlace>,
}

#[derive(Args)]
#[command(after_help = usage::examples(SAVE_EXAMPLES))]
pub struct SaveArgs {
    /// New file for the key, or - for standard output
    file: PathBuf,
}

const SAVE_EXAMPLES: &str = "  \
  sealblk key save /media/usb/sealblk.key
  ssh root@10.0.0.1 sealblk key save - >sealblk.key";

#[derive(Args)]
#[command(after_help = usage::examples(LOAD_EXAMPLES))]
pub struct LoadArgs {
    /// The saved file, or - for standard input
    file: PathBuf,
    /// Replace this host's wrapping key. That key stays until `sealblk key rotate` has wrapped all keys anew
    #[arg(long)]
    replace: bool,
}

const LOAD_EXAMPLES: &str = "  \
  sealblk key load /media/usb/sealblk.key
  ssh root@10.0.0.1 sealblk key load - <sealblk.key";

pub const WRAP_EXAMPLES: &str = "  \
  sealblk key wrap
  ssh root@10.0.0.2 sealblk key wrap";

pub fn save(args: &SaveArgs) -> Result<(), CliError> {
    let host = this_host();
    let ring = match wrapping::ring(&host)? {
        Some(ring) => ring,
        None => {
            check_may_create(&host)?;
            wrapping::create(&host)?
        }
    };
    hand_out(&host, &args.file, &ring.present)?;
    Ledger::of(&host.root).note_saved(ring.id(), now_s());
    into_result(wrapping::wrap_all(&host)?)?;
    if !ring.earlier.is_empty() {
        log::warn!("a rotation has not ended, so keep the earlier file, too: see `sealblk key rotate`");
    }
    if is_stream(&args.file) {
        return Ok(());
    }
    output::show(&format!(
        "saved the wrapping key {} in {}\nKeep that file away from this host, where only you can read it. It opens all \
         disks and backups, also later ones.\n",
        ring.id(),
        args.file.display()
    ))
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

pub fn load(args: &LoadArgs) -> Result<(), CliError> {
    let host = this_host();
    let key = load_key(if is_stream(&args.file) { Path::new("/dev/stdin") } else { &args.file })?;
    if args.replace {
        rotate::begin(&host, &key)?;
    } else {
        wrapping::install(&host, &key)?;
    }
    Ledger::of(&host.root).note_saved(KeyId::of(&key), now_s());
    output::show(&format!("this host has the wrapping key {}\n", KeyId::of(&key)))?;
    if !wrapping::required_ring(&host)?.earlier.is_empty() {
        return output::show("To retire the earlier key, run `sealblk key rotate`.\n");
    }
    into_result(wrapping::wrap_all(&host)?)
}

pub fn wrap(args: &WrapArgs) -> Result<(), CliError> {
    let host = this_host();
    wrapping::required_ring(&host)?;
    let mut places = Vec::new();
    for place in &args.targets {
        let target = Target::open(place)?;
        Ledger::of(&host.root).add(&target)?;
        places.push(target.place().to_string());
    }
    let wrapped = wrapping::wrap_all(&host)?;
    places.retain(|place| !wrapped.targets.contains(place));
    into_result(wrapped)?;
    if !places.is_empty() {
        return Err(CliError::NotWrapped { places: places.len() });
    }
    output::show("the wrapping key opens all disks of this host\n")
}

/// Does what `key wrap` does, if this host has a wrapping key. For the nightly run, whose backups do not depend on that.
pub fn wrap_or_warn() {
    let host = this_host();
    let wrap = || match wrapping::ring(&host)? {
        Some(_) => into_result(wrapping::wrap_all(&host)?),
        None => Ok(()),
    };
    if host.options.defaults == Some(host.root.defaults())
        && let Err(error) = wrap()
    {
        log::warn!("{}", one_line(&error.to_string()));
    }
}

/// Gives the user a key, in a file or on standard output.
pub(super) fn hand_out(host: &Host, file: &Path, key: &XtsKey) -> Result<(), CliError> {
    if lock::is_locked(&host.root) {
        let destination = if is_stream(file) { Path::new("/dev/stdout") } else { file };
        lock::check_is_elsewhere(&host.root, destination).map_err(DiskError::from)?;
    }
    if is_stream(file) {
        return output::print(&wrapping::saved_form(key)?);
    }
    Ok(wrapping::save(file, key)?)
}

pub(super) fn is_stream(file: &Path) -> bool {
    file == Path::new("-")
}

pub(super) fn is_in_site(host: &Host) -> Result<bool, CliError> {
    Ok(HostRecord::read(&SiteFiles::new(&host.root))?.is_some())
}

/// Logs what was not brought up to date, and fails if there is any such place.
pub(super) fn into_result(wrapped: Wrapped) -> Result<(), CliError> {
    if !wrapped.foreign_backups.is_empty() {
        let names = one_line(&Vec::from_iter(wrapped.foreign_backups).join(", "));
        log::info!("some backups of {names} do not have their key, and this host lacks that key");
    }
    for failure in &wrapped.failures {
        log::error!("{}", one_line(&format!("{}: {}", failure.subject, failure.error)));
    }
    match wrapped.failures.len() {
        0 => Ok(()),
        places => Err(CliError::NotWrapped { places }),
    }
}
