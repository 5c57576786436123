//! `sealblk key lock` and `unlock`: keeps the keys of this host off its drive.

use std::path::{Path, PathBuf};

use clap::Args;

use super::saved_file::is_stream;
use crate::cli::disk::host::this_host;
use crate::cli::{CliError, output, usage};
use host_disks::lock::{self, LockError, LockRequest, LockState, Locking, Pcrs, Recovered, Recovery, Sealer};
use host_disks::{DiskError, Host};

#[derive(Args)]
#[command(after_help = usage::examples(LOCK_EXAMPLES))]
pub struct LockArgs {
    /// New file for the recovery key, or - for standard output. Without it, a locked host keeps its host key
    file: Option<PathBuf>,
    /// What seals the host key: tpm2, tpm2:DEVICE, tang:URL, tang:URL#THUMBPRINT or program:PATH [default: as before]
    #[arg(long = "with", value_name = "SEALER")]
    sealer: Option<Sealer>,
    /// Bind the seal of a TPM to these registers, such as 7 for Secure Boot. An update that changes one locks the host out
    /// [default: as before, or none]
    #[arg(long, value_name = "N+N")]
    pcrs: Option<Pcrs>,
}

const LOCK_EXAMPLES: &str = "  \
  sealblk key lock /media/usb/host-a.key --with tpm2
  ssh root@10.0.0.1 sealblk key lock - --with tang:http://10.0.0.9 >host-a.key
  sealblk key lock --with program:/usr/share/sealblk/seal-with-vault";

#[derive(Args)]
#[command(after_help = usage::examples(UNLOCK_EXAMPLES))]
pub struct UnlockArgs {
    /// Take the host key from the unlock file, or from standard input with -
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// The unlock file is that of another host, whose key files this host is to read until its next boot
    #[arg(long, requires = "from", conflicts_with = "for_good")]
    foreign: bool,
    /// Store all keys unencrypted again, and remove the seal
    #[arg(long)]
    for_good: bool,
}

const UNLOCK_EXAMPLES: &str = "  \
  sealblk key unlock
  ssh root@10.0.0.1 sealblk key unlock --from - <host-a.key
  sealblk key unlock --for-good";

pub fn lock(args: &LockArgs) -> Result<(), CliError> {
    let host = this_host();
    let recovery = args.file.as_deref().map(|file| match file {
        _ if is_stream(file) => Recovery::StandardOutput,
        _ => Recovery::File(file),
    });
    let locking =
        match Locking::prepare(&host, LockRequest { recovery, sealer: args.sealer.clone(), pcrs: args.pcrs.clone() }) {
            Err(DiskError::Lock(error @ (LockError::Incomplete | LockError::PcrsWithoutTpm))) => {
                return Err(CliError::usage(error.to_string()));
            }
            prepared => prepared?,
        };
    match recovery {
        Some(Recovery::File(file)) => locking.save_recovery(file)?,
        Some(Recovery::StandardOutput) => print_recovery(&locking)?,
        None => {}
    }
    let locked = locking.carry_out()?;

    let mut text = format!("this host's keys are locked: {} seals the host key {}\n", locked.sealer, locked.host_key);
    if let Some(Recovery::File(file)) = recovery {
        text += &format!("Keep {} away from this host. It opens the host if the seal does not.\n", file.display());
    }
    if locked.had_plain_keys {
        text += "Free blocks of the drive may still have the earlier keys. The manual says how to replace them.\n";
    }
    if matches!(recovery, Some(Recovery::StandardOutput)) {
        text.lines().for_each(|line| log::info!("{line}"));
    } else {
        output::show(&text)?;
    }
    for file in lock::plain_keys(&host.root).others {
        log::warn!("{} has a plain key, and is not sealblk's to lock: move it off this host", file.display());
    }
    Ok(())
}

/// Prints the recovery key. Without a reader the key would be lost, so that is a failure here.
fn print_recovery(locking: &Locking) -> Result<(), CliError> {
    output::print(&locking.recovery_text()).map_err(|error| CliError::RecoveryNotPrinted(Box::new(error)))
}

pub fn unlock(args: &UnlockArgs) -> Result<(), CliError> {
    let host = this_host();
    let is_shut = matches!(lock::state(&host.root), LockState::Shut { .. });
    let from = args.from.as_deref().map(|file| if is_stream(file) { Path::new("/dev/stdin") } else { file });
    match from {
        Some(file) if args.foreign => {
            let id = lock::open_foreign(&host, file)?;
            output::show(&format!("this host can read the files that are locked under the host key {id}\n"))?;
        }
        Some(file) => recover(&host, file)?,
        None if args.for_good && !is_shut => {}
        None => {
            let sealer = lock::open_seal(&host)?;
            output::show(&format!("this host is unlocked: {sealer} opens its host key\n"))?;
        }
    }
    if args.for_good {
        lock::remove_lock(&host)?;
        output::show("this host's keys are stored unencrypted\n")?;
    }
    Ok(())
}

fn recover(host: &Host, file: &Path) -> Result<(), CliError> {
    let recovered = lock::recover(host, file)?;
    output::show("this host is unlocked\n")?;
    match recovered {
        Recovered::SealOpens => {}
        Recovered::SealedAnew => output::show("The TPM has sealed the host key anew.\n")?,
        Recovered::NoSeal => log::warn!("this host has no seal for the next boot: run `sealblk key lock` anew"),
        Recovered::SealFails(error) => log::warn!("{error}. If that lasts, seal the key anew with `sealblk key lock`"),
    }
    Ok(())
}
