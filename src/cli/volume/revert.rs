//! `sealblk volume revert`: makes a volume equal to one of its snapshots again.
//!
//! The command has the volume to itself from before it keeps the present state until the last flush, so no write is lost between.

use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use clap::Args;
use k8s_openapi::jiff::Timestamp;

use super::at_snapshot::{NamedSnapshot, OfCopies, named_snapshot};
use super::claimed::{ClaimArgs, key_at};
use super::named::VolumePlace;
use crate::cli::progress::Meter;
use crate::cli::{CliError, KeyArgs, output, signals, size, usage};
use admin::snapshots::{SnapshotEdit, Snapshots};
use ownership::folder::Locked;
use replication::view::SnapshotName;
use store::{LockMode, StoreError};
use volume::image::content::{DataFile, VolumeContent};
use volume::image::{Progress, States, revert};
use volume::snapshot::SnapshotContent;
use volume::{Volume, VolumeError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RevertArgs {
    /// The snapshot. VOLUME is the name of a disk or the folder of its volume. For a replicated one: the folder of the copy on this
    /// node, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME@NAME", value_parser = named_snapshot)]
    snapshot: NamedSnapshot,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume revert vm-1@before-upgrade
  sealblk volume revert disk@before-upgrade --key file:key.yaml";

pub fn run(args: &RevertArgs) -> Result<(), CliError> {
    let (RevertArgs { snapshot, key, copies }, name) = (args, &args.snapshot.name);
    let changed_bytes = match copies.place(&snapshot.volume, key)? {
        VolumePlace::Folder(dir) => {
            let secret = key.load()?;
            let volume = Volume::open(&dir, secret.as_ref(), LockMode::Exclusive).map_err(|error| match error {
                VolumeError::Store(StoreError::InUse { .. }) => CliError::RevertServed { dir: dir.clone() },
                error => error.into(),
            })?;
            let read = |name: &SnapshotName| Ok(SnapshotContent::in_folder(&dir, name, secret.as_ref())?);
            let wanted = read(name)?;
            let kept = Kept::take(snapshot, &Locked(volume.store().expect("it was opened in a folder")))?;
            let mut target = DataFile::writable(&volume).map_err(|error| kept.unfinished(error))?;
            kept.revert(&mut target, wanted, &read)?
        }
        VolumePlace::Copies { view, id, dir } => {
            let secret = key_at(&view, key, None)?;
            let secret = secret.as_ref();
            let of_copies = OfCopies { args: copies, place: &view, id, dir: dir.clone(), key, secret, node: None };
            let wanted = of_copies.read(name)?;
            let mut claimed = copies.open_with(view.clone(), id, dir, key, secret)?.claim()?;
            let reverted = Kept::take(snapshot, claimed.snapshots())
                .and_then(|kept| Ok((kept.revert(&mut claimed.content, wanted, &|name| of_copies.read(name))?, kept)));
            let released = claimed.release();
            let (changed_bytes, kept) = reverted?;
            released.map_err(|error| kept.unfinished(error))?;
            changed_bytes
        }
    };
    output::show(&format!(
        "reverted {} to snapshot {name}: {} differed\n",
        snapshot.volume,
        size::rounded(changed_bytes)
    ))
}

/// The state before a revert, which is a snapshot now.
struct Kept<'a> {
    wanted: &'a NamedSnapshot,
    name: SnapshotName,
    /// Readable when the command is told to stop.
    stop: UnixStream,
}

impl<'a> Kept<'a> {
    fn take(wanted: &'a NamedSnapshot, snapshots: &dyn Snapshots) -> Result<Kept<'a>, CliError> {
        let stop = signals::stop().map_err(CliError::Signals)?;
        loop {
            let name = Timestamp::now().strftime("before-revert-%Y%m%dT%H%M%SZ").to_string();
            let name: SnapshotName = name.parse().expect("letters, digits and hyphens");
            let edited = snapshots.edit(&SnapshotEdit::Take(name.clone()));
            let edited =
                edited.map_err(|source| CliError::RevertUnkept { place: wanted.volume.to_string(), source })?;
            if edited.is_changed {
                output::show(&format!("kept the present state as snapshot {name}\n"))?;
                return Ok(Kept { wanted, name, stop });
            }
            // Another revert has begun in this second.
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns how many bytes have differed. `read` opens a snapshot of the volume.
    fn revert(
        &self,
        target: &mut dyn VolumeContent,
        mut wanted: SnapshotContent,
        read: &dyn Fn(&SnapshotName) -> Result<SnapshotContent, CliError>,
    ) -> Result<u64, CliError> {
        let mut present = read(&self.name).map_err(|error| self.unfinished(error))?;
        let mut meter = Meter::new("compared");
        let mut progress = |Progress { done_bytes, total_bytes }| {
            meter.show(done_bytes, total_bytes);
            match signals::is_asked(&self.stop, Duration::ZERO) {
                Ok(true) => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        };
        let states = States { wanted: &mut wanted, present: &mut present };
        revert(target, states, &mut progress).map_err(|error| self.unfinished(error))
    }

    fn unfinished(&self, reason: impl ToString) -> CliError {
        let (snapshot, kept) = (self.wanted.to_string(), self.name.clone());
        CliError::RevertUnfinished { snapshot, reason: reason.to_string(), kept }
    }
}
