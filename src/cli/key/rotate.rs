//! `sealblk key rotate`: replaces the wrapping key of a site, or of a single host.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::wrapping::{hand_out, into_result, is_in_site, is_stream};
use crate::cli::confirm::{check_can_ask, confirm};
use crate::cli::disk::host::this_host;
use crate::cli::{CliError, output, shell_word, usage};
use admin::snapshots::now_s;
use backup::{Target, TargetPlace};
use host_disks::Host;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{self, WrappingError};
use keys::generate::new_volume_key;
use keys::ring::{KeyId, load_key};
use site_setup::rotate::{self, Awaited};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RotateArgs {
    /// New file for the new key, or - for standard output. Without it, the command only finishes an earlier rotation
    file: Option<PathBuf>,
    /// A further target whose backups are to open with the new key; repeat it for more
    #[arg(long = "target", value_name = "TARGET")]
    targets: Vec<TargetPlace>,
    /// Do not wait for this target. Its backups will open only with the earlier file
    #[arg(long, value_name = "TARGET")]
    forget: Vec<TargetPlace>,
    /// Do not ask whether the new file is stored safely
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk key rotate /media/usb/sealblk-2.key
  sealblk key rotate --target /mnt/old-backups";

pub fn run(args: &RotateArgs) -> Result<(), CliError> {
    let host = this_host();
    wrapping::required_ring(&host)?;
    let is_in_site = is_in_site(&host)?;
    let ledger = Ledger::of(&host.root);
    for place in &args.targets {
        ledger.add(&Target::open(place)?)?;
    }
    if let Some(file) = &args.file {
        begin(&host, file, is_in_site, args.yes)?;
    }
    let id = wrapping::required_ring(&host)?.id();
    for place in &args.forget {
        forget(&host, place, id, is_in_site)?;
    }

    if is_in_site {
        // Until all hosts have the new key, they need the records as they are.
        wait(&host, id, |awaited| matches!(awaited, Awaited::Key(_)))?;
    }
    let wrapped = wrapping::wrap_all(&host)?;
    for place in &wrapped.targets {
        log::info!("the backups in {place} open with the new key");
    }
    into_result(wrapped).map_err(|error| CliError::RotationWaits(format!("{error}. {GIVE_UP}")))?;
    if is_in_site {
        wait(&host, id, |_| true)?;
    } else {
        wrapping::retire(&host)?;
    }
    report(&host, id, is_in_site, args.file.as_deref().is_some_and(is_stream))?;
    Ok(ledger.change(|entries| entries.rotation = None)?)
}

/// Hands a new key out, and then makes it this host's. Goes on with the key of an interrupted command.
fn begin(host: &Host, file: &Path, is_in_site: bool, is_confirmed: bool) -> Result<(), CliError> {
    let ledger = Ledger::of(&host.root);
    let is_left_empty = file.metadata().is_ok_and(|status| status.is_file() && status.len() == 0);
    let interrupted = ledger.read()?.rotation;
    if is_left_empty && interrupted.is_some() {
        std::fs::remove_file(file).map_err(|source| CliError::Open { path: file.to_owned(), source })?;
    }
    let key = if !is_stream(file) && file.symlink_metadata().is_ok() {
        let found = if file.is_file() { load_key(file).ok() } else { None };
        let own = found.filter(|key| Some(KeyId::of(key)) == interrupted);
        own.ok_or_else(|| host_disks::DiskError::from(WrappingError::FileExists(file.to_owned())))?
    } else {
        new_volume_key()?
    };
    let id = KeyId::of(&key);
    if id == wrapping::required_ring(host)?.id() {
        return Ok(());
    }
    if is_in_site {
        rotate::check_can_begin(host)?;
    }
    check_can_ask(is_confirmed)?;
    ledger.change(|entries| entries.rotation = Some(id))?;
    hand_out(host, file, &key)?;
    let question = "The earlier file will stop opening disks and backups. Is the new one stored away from this host?";
    confirm(is_confirmed, question)?;
    ledger.note_saved(id, now_s());
    Ok(rotate::begin(host, &key)?)
}

fn forget(host: &Host, place: &TargetPlace, id: KeyId, is_in_site: bool) -> Result<(), CliError> {
    let place = place.to_string();
    let place = place.strip_suffix('/').unwrap_or(&place);
    let is_own = Ledger::of(&host.root).forget(place, id)?;
    let is_of_removed = is_in_site && rotate::forget_target(host, place)?;
    if !is_own && !is_of_removed {
        log::warn!("this host does not wait for {place}");
    }
    Ok(())
}

/// Waits until nothing that `matters` is awaited, as long as the site makes progress.
fn wait(host: &Host, id: KeyId, matters: impl Fn(&Awaited) -> bool) -> Result<(), CliError> {
    let mut last = Vec::new();
    let mut reported = None;
    let mut last_progress = Instant::now();
    loop {
        match rotate::awaited(host, id) {
            Ok(mut awaited) => {
                awaited.retain(&matters);
                match awaited.first() {
                    None => return Ok(()),
                    Some(_) if awaited != last => last_progress = Instant::now(),
                    Some(first @ Awaited::Target { .. }) if last_progress.elapsed() > REPORTING_TIME => {
                        return Err(given_up(first));
                    }
                    Some(first) if last_progress.elapsed() > PATIENCE => return Err(given_up(first)),
                    Some(first) if last_progress.elapsed() > REPORTING_TIME && reported.as_ref() != Some(first) => {
                        log::info!("waiting for {first}");
                        reported = Some(first.clone());
                    }
                    Some(_) => {}
                }
                last = awaited;
            }
            Err(error) if last_progress.elapsed() > PATIENCE => return Err(error.into()),
            Err(_) => {}
        }
        thread::sleep(LOOK_INTERVAL);
    }
}

fn given_up(awaited: &Awaited) -> CliError {
    let advice = match awaited {
        Awaited::Key(_) => "The hosts go on by themselves once that host is back or removed".to_owned(),
        Awaited::Rewrap(_) => "Run `sealblk key rotate` there to see why".to_owned(),
        Awaited::Target { place, .. } => {
            let place = shell_word(place);
            format!("Run `sealblk key rotate --target {place}` on a host that reaches it, or `--forget {place}`")
        }
        Awaited::Retirement(_) => "See `journalctl -u sealblk-site` there".to_owned(),
    };
    CliError::RotationWaits(format!("it waits for {awaited}. {advice}"))
}

fn report(host: &Host, id: KeyId, is_in_site: bool, is_output_taken: bool) -> Result<(), CliError> {
    let has_unknown_hosts = !is_in_site && manager::wrapped_keys::site_of(&host.options)?.is_some();
    let text = if has_unknown_hosts {
        format!(
            "this host has only the wrapping key {id}. Keep the earlier file until each other host with a wrapping key has run \
             `sealblk key load FILE --replace` and `sealblk key rotate`"
        )
    } else {
        format!(
            "the wrapping key {id} has replaced the earlier one\n\
             Destroy the earlier file, unless you still need a copy of a target, or a target that you have given up."
        )
    };
    if is_output_taken {
        log::info!("{text}");
        return Ok(());
    }
    output::show(&format!("{text}\n"))
}

const GIVE_UP: &str = "Mend that, or give a target up with --forget, and run `sealblk key rotate`";
/// How long the command waits for the next step of any host.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long a host may take to tell the site of a target that it has just been given.
const REPORTING_TIME: Duration = Duration::from_secs(15);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
