//! `sealblk key rotate`: replaces the wrapping key of a site, or of a single host.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;

use super::reach;
use super::saved_file::{self, PassphraseArg, is_stream};
use super::wrapping::{enter_targets, into_result, is_in_site};
use crate::cli::confirm::{check_can_ask, confirm};
use crate::cli::disk::host::this_host;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, one_line, output, shell_word, usage};
use admin::snapshots::now_s;
use backup::TargetPlace;
use host_disks::Host;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{self, Wrapped, WrappingError, loose_folders};
use keys::ring::KeyId;
use keys::saved::new_wrapping_key;
use model::NodeName;
use process::wait;
use site_setup::rotate::{self, Awaited};
use site_setup::{SiteError, places, site_key};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RotateArgs {
    /// New file for the new key, or - for standard output. Without it, the command only finishes an earlier rotation
    pub file: Option<PathBuf>,
    /// A further target whose backups are to open with the new key; repeat it for more
    #[arg(long = "target", value_name = "TARGET")]
    pub targets: Vec<TargetPlace>,
    /// Do not wait for this target, or for this directory of a restored volume. It will open only with the earlier file
    #[arg(long, value_name = "TARGET")]
    pub forget: Vec<TargetPlace>,
    /// Give up the drive of this removed node, or of the node's earlier hosts. It will open only with an earlier file, and its host
    /// is not told of a recovery any more
    #[arg(long, value_name = "NODE")]
    pub forget_node: Vec<NodeName>,
    #[command(flatten)]
    pub passphrase: PassphraseArg,
    /// Do not ask whether the new file is stored safely
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

const EXAMPLES: &str = "  \
  sealblk key rotate /media/usb/sealblk-2.key
  sealblk key rotate --target /mnt/old-backups";

pub fn run(args: &RotateArgs) -> Result<(), CliError> {
    let host = this_host();
    let ledger = Ledger::of(&host.root);
    let was_rotating = !wrapping::required_ring(&host)?.earlier.is_empty() || ledger.read()?.rotation.is_some();
    let is_in_site = is_in_site(&host)?;
    if site_key::awaits_recovery(&host)? {
        return Err(CliError::usage(
            "this host has the drive of a site, which needs its keys as they are: run `sealblk site recover` first, or join that site, or unmount that drive",
        ));
    }
    enter_targets(&host, &args.targets)?;
    for node in &args.forget_node {
        places::give_up_drive(&host, node)?;
    }
    if let Some(file) = &args.file {
        begin(&host, file, is_in_site, args)?;
    }
    let id = wrapping::required_ring(&host)?.id();
    for place in &args.forget {
        forget(&host, place, id, is_in_site)?;
    }

    if is_in_site {
        // Until all hosts have the new key, they need the records as they are.
        wait(|| {
            let awaited = rotate::awaited(&host, id)?;
            Ok(awaited.into_iter().filter(|one| matches!(one, Awaited::Key(_))).collect())
        })?;
    }
    let wrapped = wrapping::wrap_all(&host)?;
    into_result(&wrapped).map_err(|error| CliError::RotationWaits(format!("{error}. {GIVE_UP}")))?;
    if is_in_site {
        wait(|| rotate::awaited(&host, id))?;
        let revision = places::revision(&host)?;
        wait(|| Ok(places::outdated_drives(&host, revision)?.into_iter().map(Awaited::Drive).collect()))?;
    } else {
        wrapping::retire(&host)?;
    }
    if let Some(untaken) = ledger.read()?.rotation.filter(|&meant| meant != id) {
        return output::show(&format!(
            "the rotation to the wrapping key {untaken} has NOT begun, and the file with that key opens nothing yet\n\
             Keep all earlier files: the wrapping key is still {id}. To go on, run `sealblk key rotate FILE` with the new file.\n"
        ));
    }
    report(&host, &wrapped, was_rotating, args.file.as_deref().is_some_and(is_stream))?;
    Ok(ledger.change(|entries| entries.rotation = None)?)
}

/// Hands a new key out, and then makes it this host's. Goes on with the key of an interrupted command.
fn begin(host: &Host, file: &Path, is_in_site: bool, args: &RotateArgs) -> Result<(), CliError> {
    let ledger = Ledger::of(&host.root);
    let is_left_empty = file.metadata().is_ok_and(|status| status.is_file() && status.len() == 0);
    let interrupted = ledger.read()?.rotation;
    if is_left_empty && interrupted.is_some() {
        std::fs::remove_file(file).map_err(|source| CliError::Open { path: file.to_owned(), source })?;
    }
    let key = if !is_stream(file) && file.symlink_metadata().is_ok() {
        let found = if file.is_file() && interrupted.is_some() {
            saved_file::read(file).ok().map(|saved| saved.key)
        } else {
            None
        };
        let own = found.filter(|key| Some(KeyId::of(key)) == interrupted);
        own.ok_or_else(|| host_disks::DiskError::from(WrappingError::FileExists(file.to_owned())))?
    } else {
        new_wrapping_key()?
    };
    let id = KeyId::of(&key);
    if id == wrapping::required_ring(host)?.id() {
        return Ok(());
    }
    if is_in_site {
        rotate::check_can_begin(host)?;
    }
    check_can_ask(args.yes)?;
    ledger.change(|entries| entries.rotation = Some(id))?;
    if let Err(error) = saved_file::hand_out(host, file, &key, &args.passphrase) {
        if !is_stream(file) && file.symlink_metadata().is_err() {
            ledger.change(|entries| entries.rotation = interrupted)?;
        }
        return Err(error);
    }
    saved_file::warn_if_on_own_drive(host, file);
    let question = "The earlier file will stop opening disks and backups. Is the new one stored away from this host?";
    confirm(args.yes, question)?;
    ledger.note_saved(id, now_s());
    Ok(rotate::begin(host, &key)?)
}

fn forget(host: &Host, place: &TargetPlace, id: KeyId, is_in_site: bool) -> Result<(), CliError> {
    let place = place.to_string();
    let place = place.strip_suffix('/').unwrap_or(&place);
    let is_own = Ledger::of(&host.root).forget(place, id)?;
    let is_of_removed = is_in_site && places::give_up_targets(host, place)?;
    let is_folder = loose_folders::give_up(&host.root, Path::new(place))?;
    if !is_own && !is_of_removed && !is_folder {
        log::warn!("this host does not wait for {place}");
    }
    Ok(())
}

/// Waits until a `look` finds nothing that is awaited, as long as the site makes progress.
fn wait(look: impl Fn() -> Result<Vec<Awaited>, SiteError>) -> Result<(), CliError> {
    let mut last = Vec::new();
    let mut reported = None;
    let mut last_progress = Instant::now();
    loop {
        match look() {
            Ok(awaited) => {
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
        wait::pause(LOOK_INTERVAL);
    }
}

fn given_up(awaited: &Awaited) -> CliError {
    let advice = match awaited {
        Awaited::Key(_) => "The hosts go on by themselves once that host is back, upgraded or removed".to_owned(),
        Awaited::Drive(_) => "Start that host or remove it, and run `sealblk key rotate`".to_owned(),
        Awaited::Rewrap(_) => "Run `sealblk key rotate` there to see why".to_owned(),
        Awaited::Target { place, .. } => {
            let place = shell_word(place);
            format!("Run `sealblk key rotate --target {place}` on a host that reaches it, or `--forget {place}`")
        }
        Awaited::Retirement(_) => "See `journalctl -u sealblk-site` there".to_owned(),
    };
    CliError::RotationWaits(format!("it waits for {awaited}. {advice}"))
}

fn report(host: &Host, wrapped: &Wrapped, was_rotating: bool, is_output_taken: bool) -> Result<(), CliError> {
    let id = wrapping::required_ring(host)?.id();
    let is_in_site = is_in_site(host)?;
    let has_rotated = was_rotating || !Ledger::of(&host.root).read()?.replaced.is_empty();
    let has_unknown_hosts = !is_in_site && manager::wrapped_keys::site_of(&host.options)?.is_some();
    let text = if !has_rotated {
        format!(
            "no rotation is under way: keep the file with the wrapping key {id}. `sealblk key rotate NEW-FILE` begins one"
        )
    } else if has_unknown_hosts {
        format!(
            "this host has only the wrapping key {id}. Keep the earlier file until each other host with a wrapping key has run \
             `sealblk key load FILE --replace` and `sealblk key rotate`"
        )
    } else {
        let backups = reach::describe_backups(wrapped);
        format!("the wrapping key {id} has replaced the earlier one\n{backups}{}", advise(host, wrapped, is_in_site)?)
    };
    if is_output_taken {
        text.lines().for_each(|line| log::info!("{line}"));
        return Ok(());
    }
    output::show(&format!("{text}\n"))
}

/// Says whether the earlier file can go.
fn advise(host: &Host, wrapped: &Wrapped, is_in_site: bool) -> Result<String, CliError> {
    let mut reasons = Vec::new();
    let volumes = reach::volumes_without_key(host);
    if !volumes.is_empty() {
        reasons.push(format!("The new key does not open the volumes {}: see `sealblk status`.", reach::list(&volumes)));
    }
    if !wrapped.unopened_folders.is_empty() {
        let folders = reach::list(&wrapped.unopened_folders);
        reasons.push(format!("The new key does not open the volumes in {folders}. Delete those that you do not need."));
    }
    for dir in &wrapped.away_folders {
        reasons.push(format!(
            "The volume in {dir} is not there, and was not tried. To give it up: sealblk key rotate --forget {}",
            shell_word(dir)
        ));
    }
    for place in &wrapped.heard_of {
        let word = one_line(&shell_word(place));
        reasons.push(format!(
            "A further target at {word} may need an earlier file. If it is yours, connect it, load that file with `sealblk key load`, \
             and run `sealblk key rotate --target {word}`. If not: sealblk key rotate --forget {word}"
        ));
    }
    // Drives that take turns are never all there, and the ledger has what each one has shown under this key.
    let id = wrapping::required_ring(host)?.id();
    let entries = Ledger::of(&host.root).read()?;
    if !wrapped.away.is_empty() && (entries.needs_other_files || entries.targets_behind(id).next().is_some()) {
        reasons.push(format!("The backups in {} were not tried now.", reach::list(&wrapped.away)));
    }
    if wrapped.unopened.iter().any(|archive| !archive.needed.is_empty()) {
        reasons.push("Some backups need another file, as named above.".to_owned());
    }
    let needing = if is_in_site { rotate::nodes_needing_other_files(host)? } else { Vec::new() };
    for node in needing {
        reasons
            .push(format!("Some backups or volumes of {node} may need another file: run `sealblk key rotate` there."));
    }
    let drives = if is_in_site { places::unreached_drives(host)? } else { Vec::new() };
    for drive in drives {
        let node = drive.node();
        reasons
            .push(format!("The new key does not open {drive}. To give it up: sealblk key rotate --forget-node {node}"));
    }
    if reasons.is_empty() {
        return Ok(format!("Keep the file with the wrapping key {id}.\n{DESTROY}"));
    }
    Ok(format!("{}\nKeep the earlier files for as long as you may need that.", reasons.join("\n")))
}

const DESTROY: &str = "Destroy the earlier file, unless you still need a copy of a target, a directory restored on a host without keys, or a target that you have given up.";
const GIVE_UP: &str = "Mend that, or give a target up with --forget, and run `sealblk key rotate`";
/// How long the command waits for the next step of any host.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long a host may take to tell the site of a target that it has just been given.
const REPORTING_TIME: Duration = Duration::from_secs(15);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
