//! `sealblk volume snapshot`, `snapshots` and `delete-snapshot`.
//!
//! The process that serves the volume does the work, and then no key is needed. Without one, the command opens the volume itself.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use k8s_openapi::jiff::Timestamp;
use uuid::Uuid;

use super::claimed::ClaimArgs;
use super::named::{Named, VolumePlace, served_or_named};
use super::of_claim;
use crate::cli::progress::Meter;
use crate::cli::{CliError, KeyArgs, ViewPlace, output, size, usage};
use admin::client;
use admin::discovery::{SERVED, search};
use admin::snapshots::{Edited, SnapshotEdit, SnapshotFailure, SnapshotList, SnapshotStatus, Snapshots};
use admin::volume_status::{ReplicationStatus, Source, VolumeStatus};
use ownership::folder::Unserved;
use ownership::service::Ownership;
use replication::view::SnapshotName;
use store::layers::{self, SnapshotError};
use store::{LockMode, Store};

/// The volume whose snapshots a command is about.
#[derive(Args)]
pub struct DiskArgs {
    /// Name of the disk, the folder of its volume, the socket of its virtual machine, or its claim as NAMESPACE/NAME. While a volume with copies is not served: the folder of a
    /// copy, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = served_or_named)]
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
    #[arg(value_parser = snapshot_name, help_heading = None)]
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
    #[arg(value_parser = snapshot_name, help_heading = None)]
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
    let Edited { snapshot, is_changed, pause_us } = disk.edit(&disk.holder()?, &SnapshotEdit::Take(name.clone()))?;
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
    let list = args.disk.list(&args.disk.holder()?)?;
    match args.json {
        true => output::print(&(serde_json::to_string_pretty(&list).expect("a record of strings and numbers") + "\n")),
        false => output::print(&for_people(&list)),
    }
}

pub fn delete(args: &DeleteArgs) -> Result<(), CliError> {
    let (disk, name) = (&args.disk, &args.name);
    let holder = disk.holder()?;
    if disk.edit(&holder, &SnapshotEdit::Delete(name.clone()))?.is_changed {
        output::print(&format!("deleted snapshot {name} of {}\n", disk.volume))?;
    } else if !args.wait || disk.list(&holder)?.merging_bytes.is_none() {
        return Err(disk.failed(SnapshotError::Unknown(name.clone()).into()));
    }
    match holder {
        Holder::Folder(dir) if !merge(&dir, args.wait)? => output::print(
            "its space returns when the disk is served again, or when this command is given again with --wait\n",
        ),
        Holder::Folder(_) => Ok(()),
        holder if args.wait => await_merge(disk, &holder),
        _ => Ok(()),
    }
}

/// Who has the snapshots of a volume.
enum Holder {
    /// The process at this place.
    Process(PathBuf),
    /// A folder that no process serves.
    Folder(PathBuf),
    /// One copy of a replicated volume, as in a backup.
    Copy(PathBuf),
    /// The view of a replicated volume that is not served on this host.
    View { view: ViewPlace, id: Uuid, dir: Option<PathBuf> },
}

impl DiskArgs {
    fn holder(&self) -> Result<Holder, CliError> {
        if let Named::Folder(path) | Named::Served(path) = &self.volume
            && !matches!(client::volume_status(path), Ok(None))
            && (path.exists() || matches!(self.volume, Named::Served(_)))
        {
            return Ok(Holder::Process(path.clone()));
        }
        let claim = self.claim();
        if let Some(Named::Served(socket)) = claim {
            return Ok(Holder::Process(socket));
        }
        let served = |is_it: &dyn Fn(&VolumeStatus) -> bool| {
            let mut served = search(&[SERVED.into()]).served.into_iter();
            served.find(|(_, status)| is_it(status)).map(|(socket, _)| Holder::Process(socket))
        };
        let place = self.copies.place(claim.as_ref().unwrap_or(&self.volume), &self.key);
        let place = place.map_err(|source| match (&claim, &self.volume) {
            // It may as well be a mistyped path, on a host without a cluster.
            (Some(_), Named::Folder(path)) => CliError::NoClaim { place: path.clone(), source: source.into() },
            _ => source,
        });
        Ok(match place? {
            VolumePlace::Folder(dir) if !dir.is_dir() => return Err(CliError::not_served_at(&dir)),
            VolumePlace::Folder(dir) if store::read_view_record(&dir)?.is_some() => Holder::Copy(dir),
            // While its machine is off, a process does not listen in the folder.
            VolumePlace::Folder(dir) => store::user_of(&dir)
                .and_then(|pid| served(&|status| status.device.process == pid))
                .unwrap_or(Holder::Folder(dir)),
            VolumePlace::Copies { view, id, dir } => {
                let is_writer =
                    |copies: &ReplicationStatus| copies.source == Source::Writer && copies.volume == id.to_string();
                served(&|status| status.copies.as_ref().is_some_and(is_writer)).unwrap_or(Holder::View {
                    view,
                    id,
                    dir,
                })
            }
        })
    }

    /// The volume of a claim that is given as NAMESPACE/NAME: its socket, if it is served on this host.
    fn claim(&self) -> Option<Named> {
        let Named::Folder(path) = &self.volume else { return None };
        let claim = of_claim::claim(path)?;
        let socket = of_claim::place(&claim.to_string()).ok().filter(|socket| socket != path);
        Some(socket.map_or(Named::Cluster(claim), Named::Served))
    }

    fn list(&self, holder: &Holder) -> Result<SnapshotList, CliError> {
        match holder {
            Holder::Process(place) => self.answer(place, client::snapshots(place)),
            Holder::Folder(dir) | Holder::Copy(dir) => {
                Unserved(dir.clone()).list().map_err(|failure| self.failed(failure))
            }
            Holder::View { view, id, dir } => {
                let stored = self.copies.view(view, *id, &self.key)?;
                let dir = dir.clone().unwrap_or_else(|| self.copies.copy_of(*id));
                Ok(SnapshotList::of(stored.sealed_snapshots(), Some(&dir)))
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

/// Merges in a folder that no process serves: to the end, or for a moment. Returns whether all is merged.
fn merge(dir: &Path, to_the_end: bool) -> Result<bool, CliError> {
    let (began, meter) = (Instant::now(), RefCell::new(Merging::new()));
    loop {
        let store = Store::open(dir, LockMode::Exclusive)?;
        let should_stop = || match to_the_end {
            true => {
                meter.borrow_mut().show(|| layers::usage(dir).ok()?.merging_bytes);
                false
            }
            false => began.elapsed() > MOMENT,
        };
        let is_merged = layers::merge_at_rest(&store, &should_stop)?;
        if is_merged || !to_the_end {
            return Ok(is_merged);
        }
        // Another process wants the lock. If it keeps that, it goes on with the merge.
        drop(store);
        thread::sleep(LOOK);
    }
}

fn await_merge(disk: &DiskArgs, holder: &Holder) -> Result<(), CliError> {
    let mut meter = Merging::new();
    while let Some(left_bytes) = disk.list(holder)?.merging_bytes {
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
    let line =
        |[name, taken, size, changed]: [&str; 4]| format!("{name:width$}  {taken:23}  {size:>9}  {changed:>13}\n");
    let row = |SnapshotStatus { name, taken_s, size_bytes, changed_bytes }: &SnapshotStatus| {
        let changed = changed_bytes.map_or("-".to_owned(), size::rounded);
        line([name.as_str(), &time(*taken_s), &size::rounded(*size_bytes), &changed])
    };
    let table = match list.snapshots.is_empty() {
        true => "no snapshots\n".to_owned(),
        false => line(["NAME", "TAKEN", "SIZE", "CHANGED AFTER"]) + &list.snapshots.iter().map(row).collect::<String>(),
    };
    let merging = |bytes| format!("deleted snapshots keep space until {} more are merged\n", size::rounded(bytes));
    table + &list.merging_bytes.map(merging).unwrap_or_default()
}

fn time(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or("?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

pub fn snapshot_name(text: &str) -> Result<SnapshotName, String> {
    text.parse::<SnapshotName>().map_err(|error| error.to_string().replace("disk's", "snapshot's"))
}

/// How long a command merges that is not to wait.
const MOMENT: Duration = Duration::from_millis(300);
const LOOK: Duration = Duration::from_millis(100);
