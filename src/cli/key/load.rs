//! `sealblk key load`: gives this host a saved wrapping key.

use std::io::IsTerminal;
use std::path::PathBuf;

use clap::Args;

use super::saved_file;
use super::wrapping::{into_result, is_in_site};
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::key_args::ClusterArgs;
use crate::cli::{CliError, output, usage};
use admin::snapshots::now_s;
use host_disks::Host;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{self, WrappingError};
use keys::ring::{KeyId, KeyRing};
use keys::saved::SavedKey;
use site_setup::{SiteError, rotate, site_key, theft};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct LoadArgs {
    /// The saved file, or any text with its key; - for standard input
    pub file: PathBuf,
    /// Replace this host's wrapping key, and on a site that of all hosts. All keys are then wrapped anew
    #[arg(long)]
    pub replace: bool,
    /// Replace the key also if the file seems to be an earlier one
    #[arg(long, requires = "replace")]
    pub yes: bool,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

const EXAMPLES: &str = "  \
  sealblk key load /media/usb/sealblk.key
  ssh root@10.0.0.1 sealblk key load - <sealblk.key";

pub fn run(args: &LoadArgs) -> Result<(), CliError> {
    let host = this_host();
    let saved = saved_file::read(&args.file)?;
    let id = KeyId::of(&saved.key);
    if !saved.is_labelled {
        wrapping::check_is_of_no_disk(&host, &saved.key)?;
    }
    let becomes_own = args.replace || !host.root.wrapping_key().exists();
    if becomes_own {
        theft::check_not_stolen(&host, id, args.yes)?;
    }
    match wrapping::install(&host, &saved.key) {
        Err(host_disks::DiskError::Wrapping(WrappingError::OtherKey)) if args.replace => {
            replace(&host, &saved, args.yes)?
        }
        Err(host_disks::DiskError::Wrapping(WrappingError::OtherKey)) => return keep_loaded(&host, &saved),
        Ok(()) if args.replace => wrapping::outrank_loaded(&host)?,
        installed => installed?,
    }
    Ledger::of(&host.root).note_saved(id, now_s());
    output::show(&format!("this host has the wrapping key {id}\n"))?;
    if args.replace && may_be_recovering(&host) {
        return output::show("Keep all files. If the site's etcd is lost, go on with `sealblk site recover`.\n");
    }
    if !wrapping::required_ring(&host)?.earlier.is_empty() {
        return output::show("To retire the earlier key, run `sealblk key rotate`.\n");
    }
    into_result(&wrapping::wrap_all(&host)?)
}

/// Whether this host has several wrapping keys, and a site without an etcd that answers.
fn may_be_recovering(host: &Host) -> bool {
    let Ok(Ok(ring)) = wrapping::required_ring(host).map(KeyRing::with_loaded) else { return false };
    let lacks_etcd = || is_in_site(host).unwrap_or(false) && site_key::is_present(host, ring.id()).is_err();
    !ring.earlier.is_empty() && (site_key::awaits_recovery(host).unwrap_or(false) || lacks_etcd())
}

fn keep_loaded(host: &Host, saved: &SavedKey) -> Result<(), CliError> {
    wrapping::keep_loaded(host, &saved.key)?;
    let loaded = KeyId::of(&saved.key);
    let present = wrapping::required_ring(host)?.id();
    // A site that works has missed no rotation, so no later recovery has to ask for the order.
    if is_in_site(host)? && site_key::is_present(host, present).unwrap_or(false) {
        wrapping::outrank_loaded(host)?;
    }
    output::show(&format!(
        "this host keeps its wrapping key {present}, and opens the disks and backups of the key {loaded}, too\n\
         If the file is meant to be this host's key from now on, add --replace.\n"
    ))
}

/// Makes a key the present one. For a key that may be an earlier one, which may have leaked, the user has to confirm that.
fn replace(host: &Host, saved: &SavedKey, is_confirmed: bool) -> Result<(), CliError> {
    if !is_confirmed && let Some(doubt) = doubt_about(host, saved)? {
        let harm =
            format!("{doubt}. If it replaces the present key, the newest saved file stops opening disks and backups");
        if !std::io::stdin().is_terminal() {
            return Err(CliError::Usage(format!(
                "{harm}. To open old things, leave --replace out. If the file is the later one, add --yes"
            )));
        }
        confirm(false, &format!("{harm}. Go on?"))?;
    }
    let is_new = is_in_site(host)? && site_key::is_present(host, KeyId::of(&saved.key)).is_ok_and(|present| !present);
    if is_new && let Err(refusal @ SiteError::Untended { .. }) = rotate::check_can_begin(host) {
        return Err(refusal.into());
    }
    Ok(rotate::begin(host, &saved.key)?)
}

fn doubt_about(host: &Host, saved: &SavedKey) -> Result<Option<String>, CliError> {
    let id = KeyId::of(&saved.key);
    let is_in_site = is_in_site(host)?;
    if is_in_site && site_key::is_present(host, id).unwrap_or(false) {
        return Ok(None);
    }
    if Ledger::of(&host.root).read()?.replaced.contains(&id) || wrapping::required_ring(host)?.has(id) {
        return Ok(Some(format!("this host has had the key {id} before")));
    }
    let is_alone = manager::wrapped_keys::site_of(&host.options)?.is_none();
    if is_alone && saved.is_labelled && !Ledger::of(&host.root).targets()?.is_empty() {
        return Ok(Some(format!(
            "the key {id} may be an earlier one, and only that key would open this host's backups"
        )));
    }
    // `key rotate` gives each new key to a host of its site.
    Ok((is_in_site && saved.is_labelled)
        .then(|| format!("no host of the site has the key {id}, so it may be an earlier one")))
}
