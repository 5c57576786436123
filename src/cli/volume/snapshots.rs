//! `sealblk volume snapshot`, `snapshots` and `delete-snapshot`.
//!
//! The process that serves the volume does the work, and then no key is needed. Without one, the command opens the volume itself.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use jiff::Timestamp;
use uuid::Uuid;

use super::claimed::ClaimArgs;
use super::holder::{Disk, Holder};
use super::named::{Named, or_path, served_or_named};
use super::turn::Turn;
use crate::cli::progress::Meter;
use crate::cli::{CliError, KeyArgs, output, size, usage};
use admin::client;
use admin::snapshots::{CloneStatus, Edited, SnapshotEdit, SnapshotFailure, SnapshotList, SnapshotStatus, Snapshots};
use disk_format::layers::{self, SnapshotError};
use disk_format::{LockMode, Store};
use manager::folder_snapshots::Unserved;
use model::SnapshotName;
use ownership::service::Ownership;
use view_store::ViewStoreError;

/// The volume whose snapshots a command is about.
#[derive(Args)]
pub struct DiskArgs {
    /// Name of the disk, the folder of its volume, the socket of its virtual machine, or its claim as NAMESPACE/NAME. While a volume with copies is not served: the folder of a
    /// copy, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = or_path(served_or_named))]
    volume: Named,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

#[derive(Args)]
#[command(after_help = usage::examples(TAKE_EXAMPLES))]
pub struct TakeArgs {
    #[command(flatten)]
    disk: DiskArgs,
    /// Name of the snapshot
    #[arg(help_heading = None)]
    name: SnapshotName,
    /// Succeed if there is a snapshot of that name already, as a script must that repeats the command after a failure
    #[arg(long, help_heading = None)]
    if_missing: bool,
}

const TAKE_EXAMPLES: &str = "  \
  sealblk volume snapshot disk before-upgrade
  sealblk volume snapshot /run/sealblk/vm-1 2026-12-24";

#[derive(Args)]
#[command(after_help = usage::examples(LIST_EXAMPLES))]
pub struct ListArgs {
    #[command(flatten)]
    disk: DiskArgs,
    /// Print JSON
    #[arg(long, help_heading = None)]
    json: bool,
}

const LIST_EXAMPLES: &str = "  \
  sealblk volume snapshots disk
  sealblk volume snapshots /run/sealblk/vm-1 --json";

#[derive(Args)]
#[command(after_help = usage::examples(DELETE_EXAMPLES))]
pub struct DeleteArgs {
    #[command(flatten)]
    disk: DiskArgs,
    /// Name of the snapshot
    #[arg(help_heading = None)]
    name: SnapshotName,
    /// Wait until this node has its space back. The command can be given again with this
    #[arg(long, help_heading = None)]
    wait: bool,
}

const DELETE_EXAMPLES: &str = "  \
  sealblk volume delete-snapshot disk before-upgrade
  sealblk volume delete-snapshot disk before-upgrade --wait";

pub fn take(args: &TakeArgs) -> Result<(), CliError> {
    let (disk, name) = (&args.disk, &args.name);
    let (holder, _turn) = disk.holder_in_turn()?;
    let Edited { snapshot, is_changed, pause_us } = disk.edit(&holder, &SnapshotEdit::Take(name.clone()))?;
    let Some(snapshot) = snapshot else { return Err(disk.failed(SnapshotError::Unknown(name.clone()).into())) };
    let since = format!("snapshot {name} exists since {}", time(snapshot.taken_s));
    match is_changed {
        true if pause_us == 0 => output::print(&format!("took snapshot {name} of {}\n", disk.volume)),
        true => output::print(&format!(
            "took snapshot {name} of {}. Writes waited {} ms\n",
            disk.volume,
            pause_us.div_ceil(1000)
        )),
        false if args.if_missing => output::print(&format!("{since}\n")),
        false => Err(disk.failed(SnapshotFailure::other(format!("{since}: choose another name, or delete it first")))),
    }
}

pub fn list(args: &ListArgs) -> Result<(), CliError> {
    let list = args.disk.describe(&args.disk.holder()?)?;
    match args.json {
        true => output::print(&(serde_json::to_string_pretty(&list).expect("a record of strings and numbers") + "\n")),
        false => output::print(&output::printable(&for_people(&list))),
    }
}

pub fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    let (disk, name) = (&args.disk, &args.name);
    let (holder, turn) = disk.holder_in_turn()?;
    let found = disk.describe(&holder)?.snapshots.into_iter().find(|snapshot| snapshot.name == *name);
    let clones = found.and_then(|snapshot| snapshot.needed_by).unwrap_or_default();
    if disk.edit(&holder, &SnapshotEdit::Delete(name.clone()))?.is_changed {
        output::print(&format!("deleted snapshot {name} of {}\n", disk.volume))?;
        if !clones.is_empty() {
            return output::show(&format!("its space returns with the last clone that needs it: {}\n", named(&clones)));
        }
    } else if !args.wait || disk.list(&holder)?.merging_bytes.is_none() {
        return Err(disk.failed(SnapshotError::Unknown(name.clone()).into()));
    }
    drop(turn);
    match holder {
        Holder::Folder(dir) if !merge(&dir, args.wait)? => output::print(
            "its space returns when the disk is served again, or when this command is given again with --wait\n",
        ),
        Holder::Folder(_) => Ok(()),
        holder if args.wait => await_merge(disk, &holder),
        _ => Ok(()),
    }
}

impl DiskArgs {
    fn holder(&self) -> Result<Holder, CliError> {
        Disk { volume: &self.volume, key: &self.key, copies: &self.copies }.holder()
    }

    /// The holder, once no other command of this host changes the volume's snapshots.
    fn holder_in_turn(&self) -> Result<(Holder, Option<Turn>), CliError> {
        // Another command that has the folder open would pass for its holder.
        if let Named::Folder(dir) = &self.volume
            && let Ok(superblock) = disk_format::read_superblock(dir)
        {
            let turn = Turn::wait_for(superblock.id);
            return Ok((self.holder()?, turn));
        }
        let holder = self.holder()?;
        let turn = volume_of(&holder).and_then(Turn::wait_for);
        Ok((holder, turn))
    }

    /// The list with the clones.
    fn describe(&self, holder: &Holder) -> Result<SnapshotList, CliError> {
        let mut list = self.list(holder)?;
        match holder {
            _ if list.snapshots.is_empty() => {}
            Holder::Process(_) => {
                let needed = list.snapshots.iter_mut().filter_map(|snapshot| snapshot.needed_by.as_mut());
                needed.flatten().for_each(manager::folder_snapshots::look_at);
            }
            Holder::Folder(dir) => list = list.with_clones(Unserved(dir.clone()).clones()),
            Holder::Copy(_) => {}
            Holder::View { view, id, .. } => {
                list = list.with_clones(ownership::clones::Clones::list(&manager::holds::ViewClones(
                    self.copies.views(view, *id, &self.key),
                )));
            }
        }
        Ok(list)
    }

    fn list(&self, holder: &Holder) -> Result<SnapshotList, CliError> {
        match holder {
            Holder::Process(place) => self.answer(place, client::snapshots(place)),
            Holder::Folder(dir) | Holder::Copy(dir) => {
                Unserved(dir.clone()).list().map_err(|failure| self.failed(failure))
            }
            Holder::View { view, id, dir } => {
                let mut views = self.copies.views(view, *id, &self.key)();
                let stored = match views.load() {
                    Err(ViewStoreError::Kept { .. }) => views.read()?,
                    stored => stored?,
                };
                let dir = dir.clone().unwrap_or_else(|| self.copies.copy_of(*id));
                Ok(SnapshotList::of(stored.committed_snapshots(), Some(&dir)))
            }
        }
    }

    fn edit(&self, holder: &Holder, edit: &SnapshotEdit) -> Result<Edited, CliError> {
        match holder {
            Holder::Process(place) => self.answer(place, client::edit_snapshots(place, edit)),
            Holder::Folder(dir) => Unserved(dir.clone()).edit(edit).map_err(|failure| self.failed(failure)),
            Holder::Copy(dir) => Err(CliError::OneCopy { dir: dir.clone() }),
            Holder::View { view, id, dir } => {
                let copies = self.copies.open(view.clone(), *id, dir.clone(), &self.key)?.copies;
                let (edited, closed) = (copies.edit(edit), copies.close().map_err(SnapshotFailure::other));
                edited.and_then(|edited| closed.map(|()| edited)).map_err(|failure| self.failed(failure))
            }
        }
    }

    fn answer<T>(&self, place: &Path, answer: io::Result<Option<Result<T, SnapshotFailure>>>) -> Result<T, CliError> {
        match answer {
            Ok(Some(answer)) => answer.map_err(|failure| self.failed(failure)),
            Ok(None) => Err(CliError::not_served_at(place)),
            // It refuses a request that it does not know.
            Err(error) if error.kind() == io::ErrorKind::Other => Err(self.failed(SnapshotFailure::other(format!(
                "{error}: if an older sealblk serves the disk, reload its service"
            )))),
            Err(source) => Err(CliError::Status { place: place.to_owned(), source }),
        }
    }

    fn failed(&self, source: SnapshotFailure) -> CliError {
        CliError::Snapshots { place: self.volume.to_string(), source }
    }
}

/// The id of a holder's volume, if that can be found out.
fn volume_of(holder: &Holder) -> Option<Uuid> {
    match holder {
        Holder::View { id, .. } => Some(*id),
        Holder::Process(place) if !place.is_dir() => client::volume_status(place).ok()??.device.volume.parse().ok(),
        Holder::Process(dir) | Holder::Folder(dir) | Holder::Copy(dir) => {
            Some(disk_format::read_superblock(dir).ok()?.id)
        }
    }
}

/// Merges in a folder that no process serves: to the end, or for a moment. Returns whether all is merged.
pub(super) fn merge(dir: &Path, to_the_end: bool) -> Result<bool, CliError> {
    let meter = RefCell::new(Merging::new());
    let volume = disk_format::read_superblock(dir)?.id;
    loop {
        let turn = Turn::wait_for(volume);
        let began = Instant::now();
        let store = Store::open(dir, LockMode::Exclusive)?;
        let should_stop = || match to_the_end {
            true => {
                meter.borrow_mut().show(|| layers::usage(dir).ok()?.merging_bytes);
                began.elapsed() > MERGE_TURN && turn.as_ref().is_some_and(Turn::is_wanted)
            }
            false => began.elapsed() > MOMENT,
        };
        let is_merged = layers::merge_at_rest(&store, &should_stop)?;
        if is_merged || !to_the_end {
            return Ok(is_merged);
        }
        // Another process wants the lock. If it keeps that, it goes on with the merge.
        drop(store);
        drop(turn);
        thread::sleep(LOOK);
    }
}

fn await_merge(disk: &DiskArgs, holder: &Holder) -> Result<(), CliError> {
    let (mut meter, mut least) = (Merging::new(), (u64::MAX, Instant::now()));
    let volume = volume_of(holder);
    let list = || {
        // A process does not listen in its folder while it makes another command's change.
        let _turn = volume.and_then(Turn::wait_for);
        disk.list(holder)
    };
    while let Some(left_bytes) = list()?.merging_bytes {
        if left_bytes < least.0 || least.1.elapsed() >= STALL_TIME {
            if left_bytes >= least.0 {
                log::warn!("the merge does not get on: see the log of the process that has this node's files");
            }
            least = (left_bytes, Instant::now());
        }
        meter.show(|| Some(left_bytes));
        thread::sleep(LOOK);
    }
    Ok(())
}

/// Shows how far a merge is.
struct Merging {
    meter: Meter,
    total_bytes: u64,
    shown: Option<Instant>,
}

impl Merging {
    fn new() -> Merging {
        Merging { meter: Meter::new("merged"), total_bytes: 0, shown: None }
    }

    fn show(&mut self, left_bytes: impl FnOnce() -> Option<u64>) {
        if self.shown.is_none_or(|shown| shown.elapsed() >= LOOK) {
            let left_bytes = left_bytes().unwrap_or(0);
            (self.total_bytes, self.shown) = (self.total_bytes.max(left_bytes), Some(Instant::now()));
            self.meter.show(self.total_bytes - left_bytes, Some(self.total_bytes));
        }
    }
}

fn for_people(list: &SnapshotList) -> String {
    let width = list.snapshots.iter().map(|snapshot| snapshot.name.as_str().len()).fold("NAME".len(), usize::max);
    let line = |[name, taken, size, changed, clones]: [&str; 5]| {
        format!("{name:width$}  {taken:23}  {size:>9}  {changed:>13}  {clones}").trim_end().to_owned() + "\n"
    };
    let row = |SnapshotStatus { name, taken_s, size_bytes, changed_bytes, needed_by, .. }: &SnapshotStatus| {
        let changed = changed_bytes.map_or("-".to_owned(), size::rounded);
        let clones = match needed_by.as_deref() {
            None => String::new(),
            Some([CloneStatus { name, filled_bytes: None, .. }]) => format!("{name}, which was not found"),
            Some([CloneStatus { name, filled_bytes: Some(bytes), .. }]) => {
                format!("{name}, filled to {} %", size::percent(*bytes, *size_bytes))
            }
            Some(clones) => named(clones),
        };
        line([name.as_str(), &time(*taken_s), &size::rounded(*size_bytes), &changed, &clones])
    };
    let has_clones = list.snapshots.iter().any(|one| one.needed_by.as_ref().is_some_and(|clones| !clones.is_empty()));
    let head = line(["NAME", "TAKEN", "SIZE", "CHANGED AFTER", if has_clones { "NEEDED BY" } else { "" }]);
    let table = match list.snapshots.is_empty() {
        true => "no snapshots\n".to_owned(),
        false => head + &list.snapshots.iter().map(row).collect::<String>(),
    };
    let merging = |bytes| format!("deleted snapshots keep space until {} more are merged\n", size::rounded(bytes));
    table + &list.merging_bytes.map(merging).unwrap_or_default()
}

/// The first clones by name. `--json` has all.
pub fn named(clones: &[CloneStatus]) -> String {
    let name =
        |clone: &CloneStatus| clone.name.clone() + if clone.filled_bytes.is_some() { "" } else { " (not found)" };
    let first: Vec<String> = clones.iter().take(3).map(name).collect();
    let more = clones.len() - first.len();
    first.join(", ") + &if more == 0 { String::new() } else { format!(" and {more} more") }
}

fn time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or("?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// How long a command merges that is not to wait.
const MOMENT: Duration = Duration::from_millis(300);
/// How long a command merges before it lets other commands have their turn.
const MERGE_TURN: Duration = Duration::from_secs(2);
const STALL_TIME: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);
