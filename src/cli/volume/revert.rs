//! `sealblk volume revert`: makes a volume equal to one of its snapshots again.
//!
//! The command has the volume to itself from the comparison until the last flush, so no write is lost between.

use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;

use super::at_snapshot::{NamedSnapshot, OfCopies, named_snapshot};
use super::claimed::{ClaimArgs, key_at};
use super::named::VolumePlace;
use crate::cli::progress::Meter;
use crate::cli::{CliError, KeyArgs, output, signals, size, usage};
use admin::snapshots::{Edited, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use crypto::xts::XtsKey;
use disk_format::{LockMode, StoreError};
use manager::copies::claim::ClaimedVolume;
use manager::folder_snapshots::Locked;
use model::SnapshotName;
use volume::image::content::{DataFile, VolumeContent};
use volume::image::revert::{self, Comparison, Sources};
use volume::image::{Progress, Target};
use volume::snapshot::SnapshotContent;
use volume::{Volume, VolumeError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RevertArgs {
    /// The snapshot. VOLUME is the name of a disk or the folder of its volume. For a replicated one: the folder of the copy on this
    /// node, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME@NAME", value_parser = named_snapshot)]
    snapshot: NamedSnapshot,
    /// Do not keep the present state as a snapshot. What was written since the newest snapshot is lost, and its space is freed
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume revert vm-1@before-upgrade
  sealblk volume revert vm-1@clean --discard
  sealblk volume revert disk@before-upgrade --key file:key.yaml";

pub fn run(args: &RevertArgs) -> Result<(), CliError> {
    let RevertArgs { snapshot, key, copies, .. } = args;
    let reverted = match copies.place(&snapshot.volume, key)? {
        VolumePlace::Folder(dir) => {
            let secret = key.load()?;
            let volume = open_exclusively(&dir, secret.as_ref())?;
            let content = DataFile::writable(&volume).map_err(|error| args.refused(error))?;
            let mut disk = InFolder { dir: &dir, secret: secret.as_ref(), volume: &volume, content };
            let wanted = disk.open_snapshot(&snapshot.name)?;
            args.revert(&mut disk, wanted)?
        }
        VolumePlace::Copies { view, id, dir } => {
            let secret = key_at(&view, key, None)?;
            let secret = secret.as_ref();
            let reader = OfCopies { args: copies, place: &view, id, dir: dir.clone(), key, secret, node: None };
            let wanted = reader.read(&snapshot.name)?;
            let claimed = copies.open_with(view.clone(), id, dir, key, secret)?.claim()?;
            let mut disk = WithCopies { reader, claimed };
            let reverted = args.revert(&mut disk, wanted);
            let released = disk.claimed.release();
            let reverted = reverted?;
            released.map_err(|error| args.unfinished(error, reverted.kept.clone()))?;
            reverted
        }
    };
    let differed = size::rounded(reverted.differing_bytes);
    output::show(&format!("reverted {} to snapshot {}: {differed} differed\n", snapshot.volume, snapshot.name))
}

/// The result of a revert.
struct Reverted {
    differing_bytes: u64,
    /// The snapshot with the state from before.
    kept: Option<SnapshotName>,
}

impl RevertArgs {
    fn revert(&self, disk: &mut dyn Disk, wanted: SnapshotContent) -> Result<Reverted, CliError> {
        let stop = signals::stop().map_err(CliError::Signals)?;
        let mut snapshots = OpenSnapshots { wanted, newest: None };
        let newest = self.newest_snapshot(disk)?;
        if newest != self.snapshot.name {
            snapshots.newest = Some(disk.open_snapshot(&newest)?);
        }
        let mut comparison = revert::compare(disk.target(), &mut snapshots.sources(), &mut watcher("compared", &stop))
            .map_err(|error| self.refused(error))?;

        // An interrupted revert has kept the state from before already, and has added only sectors of the wanted snapshot.
        let is_kept = newest.as_str().starts_with(KEPT_PREFIX) && comparison.is_on_its_way();
        let kept = if self.discard {
            self.check_room(&comparison, disk)?;
            None
        } else if is_kept {
            self.check_room(&comparison, disk)?;
            output::show(&format!("kept the state from before as snapshot {newest} already\n"))?;
            Some(newest)
        } else {
            comparison = comparison.above_new_snapshot();
            self.check_room(&comparison, disk)?;
            let name = self.keep_present_state(disk)?;
            output::show(&format!("kept the present state as snapshot {name}\n"))?;
            snapshots.newest = Some(disk.open_snapshot(&name)?);
            Some(name)
        };

        revert::reserve(disk.target(), &mut snapshots.sources(), &comparison, &mut watcher("reserved", &stop))
            .map_err(|error| self.refused(error))?;
        revert::apply(disk.target(), &mut snapshots.sources(), &comparison, &mut watcher("reverted", &stop))
            .map_err(|error| self.unfinished(error, kept.clone()))?;
        Ok(Reverted { differing_bytes: comparison.differing_bytes, kept })
    }

    fn newest_snapshot(&self, disk: &dyn Disk) -> Result<SnapshotName, CliError> {
        let mut list = disk.list().map_err(|error| self.refused(error))?;
        let newest = list.snapshots.pop().ok_or_else(|| self.refused("the snapshot was just deleted"))?;
        Ok(newest.name)
    }

    fn check_room(&self, comparison: &Comparison, disk: &mut dyn Disk) -> Result<(), CliError> {
        comparison.check_room(disk.target()).map_err(|error| match self.discard {
            true => self.refused(error),
            false => self.refused(format!("{error}, or give up the present state with --discard")),
        })
    }

    fn keep_present_state(&self, disk: &mut dyn Disk) -> Result<SnapshotName, CliError> {
        loop {
            let name = format!("{KEPT_PREFIX}{}", Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
            let name: SnapshotName = name.parse().expect("letters, digits and hyphens");
            let unkept = |source| CliError::RevertUnkept { place: self.snapshot.volume.to_string(), source };
            if disk.take_snapshot(&name).map_err(unkept)?.is_changed {
                return Ok(name);
            }
            // Another revert has begun in this second.
            thread::sleep(Duration::from_millis(100));
        }
    }

    fn refused(&self, reason: impl ToString) -> CliError {
        CliError::RevertRefused { snapshot: self.snapshot.to_string(), reason: reason.to_string() }
    }

    fn unfinished(&self, reason: impl ToString, kept: Option<SnapshotName>) -> CliError {
        CliError::RevertUnfinished { snapshot: self.snapshot.to_string(), reason: reason.to_string(), kept }
    }
}

/// The owner of the [`Sources`] of a revert.
struct OpenSnapshots {
    wanted: SnapshotContent,
    /// None if the wanted snapshot is the newest one.
    newest: Option<SnapshotContent>,
}

impl OpenSnapshots {
    fn sources(&mut self) -> Sources<'_> {
        let top = self.newest.as_ref().unwrap_or(&self.wanted).snapshot().layer;
        let newest = self.newest.as_mut().map(|newest| newest as &mut dyn VolumeContent);
        Sources { wanted: &mut self.wanted, newest, top }
    }
}

/// A volume that this process has to itself.
trait Disk {
    fn target(&mut self) -> &mut dyn Target;
    fn list(&self) -> Result<SnapshotList, SnapshotFailure>;
    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure>;
    fn open_snapshot(&self, name: &SnapshotName) -> Result<SnapshotContent, CliError>;
}

struct InFolder<'a> {
    dir: &'a Path,
    secret: Option<&'a XtsKey>,
    volume: &'a Volume,
    content: DataFile<'a>,
}

impl InFolder<'_> {
    fn snapshots(&self) -> Locked<'_> {
        Locked(self.volume.store().expect("it was opened in a folder"))
    }
}

impl Disk for InFolder<'_> {
    fn target(&mut self) -> &mut dyn Target {
        &mut self.content
    }

    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.snapshots().list()
    }

    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure> {
        let edited = self.snapshots().edit(&SnapshotEdit::Take(name.clone()))?;
        // The volume has another top file now.
        self.content = DataFile::writable(self.volume).map_err(SnapshotFailure::other)?;
        Ok(edited)
    }

    fn open_snapshot(&self, name: &SnapshotName) -> Result<SnapshotContent, CliError> {
        Ok(SnapshotContent::in_folder(self.dir, name, self.secret)?)
    }
}

struct WithCopies<'a> {
    reader: OfCopies<'a>,
    claimed: ClaimedVolume,
}

impl Disk for WithCopies<'_> {
    fn target(&mut self) -> &mut dyn Target {
        &mut self.claimed.content
    }

    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        self.claimed.snapshots().list()
    }

    fn take_snapshot(&mut self, name: &SnapshotName) -> Result<Edited, SnapshotFailure> {
        self.claimed.snapshots().edit(&SnapshotEdit::Take(name.clone()))
    }

    fn open_snapshot(&self, name: &SnapshotName) -> Result<SnapshotContent, CliError> {
        self.reader.read(name)
    }
}

fn open_exclusively(dir: &Path, secret: Option<&XtsKey>) -> Result<Volume, CliError> {
    Volume::open(dir, secret, LockMode::Exclusive).map_err(|error| match error {
        VolumeError::Store(StoreError::InUse { .. }) => CliError::RevertServed { dir: dir.to_owned() },
        error => error.into(),
    })
}

/// Shows the progress of a stage, and stops the stage when `stop` is readable.
fn watcher(verb: &'static str, stop: &UnixStream) -> impl FnMut(Progress) -> ControlFlow<()> {
    let mut meter = Meter::new(verb);
    move |Progress { done_bytes, total_bytes }| {
        meter.show(done_bytes, total_bytes);
        match signals::is_asked(stop, Duration::ZERO) {
            Ok(true) => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    }
}

/// The name of a snapshot with the state before a revert begins with this.
const KEPT_PREFIX: &str = "before-revert-";
