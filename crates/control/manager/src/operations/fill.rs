//! Copies into a clone all that it still reads from its origin.
//!
//! While a virtual machine runs on the clone, the process that serves the clone does the work. Otherwise this process
//! opens the clone.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Watcher;
use super::merge::{Patience, merge_folder};
use crate::catalog::ParentLink;
use crate::copies::open::Opened;
use crate::operations::CommandJob;
use crate::orders::site::SiteMachines;
use crate::orders::{Addressee, Order, Refusal, Terms, execute};
use crate::{Handle, Kind, ManagerError, Replicated};
use admin::client;
use block_io::pass::JobKind;
use block_io::size;
use block_io::statistics::DeviceStatus;
use crypto::xts::XtsKey;
use disk_format::layers::read_list;
use disk_format::{Claims, LockMode, StoreError};
use model::{Origin, View};
use ownership::copies::Machines;
use process::wait;
use replication::presence::Availability;
use replication::writer::ResyncRate;
use volume::Volume;
use volume::attachment::Attachment;
use volume::origin::{self, FillError};

/// What a fill does about an origin that it cannot use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The fill fails.
    None,
    /// The fill accepts an image that it cannot recognize, if version 0.6 has made the clone.
    TrustImage,
    /// The fill copies as much as it can read. The rest reads as zeros from then on.
    GiveUpOrigin,
}

/// The rate of a fill that has no guest to spare.
pub const FULL_RATE: ResyncRate = ResyncRate { min: 4 << 30, max: 4 << 30 };

/// Fills a clone, and waits for the end. Does nothing for a volume without an origin.
///
/// `confirm_loss` is called before a fill that may [give up](Remedy::GiveUpOrigin) a part of the origin.
pub fn fill<E: From<ManagerError>>(
    volume: &Handle,
    remedy: Remedy,
    confirm_loss: impl FnOnce(&Origin) -> Result<(), E>,
    progress: &mut dyn Watcher,
) -> Result<(), E> {
    let process = volume.process()?;
    if let Some(process) = &process {
        match ask_process(volume, process, remedy)? {
            Answer::NeedsNoOrigin => return Ok(()),
            Answer::Filling => return Ok(await_process(volume, process, progress)?),
            Answer::NoMachine => {}
        }
    }
    let Some(origin) = origin_to_fill(volume, remedy, process.is_some())? else {
        tell_process(process.as_deref());
        return Ok(());
    };
    if remedy == Remedy::GiveUpOrigin && !origin.is_filled() {
        confirm_loss(&origin)?;
    }
    let filled = fill_here(volume, remedy, FULL_RATE, progress);
    tell_process(process.as_deref());
    if volume.is_replicated()? {
        for standby in volume.processes() {
            tell_process(Some(&standby));
        }
    }
    Ok(filled?)
}

/// Has the process at a place fill a clone beside its virtual machine, and waits for the end.
pub(super) fn fill_in_process(volume: &Handle, process: &Path, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
    order_fill(process)?;
    await_process(volume, process, progress)
}

/// Fills a clone in this process. No virtual machine may run on the clone.
pub fn fill_here(
    volume: &Handle,
    remedy: Remedy,
    rate: ResyncRate,
    progress: &mut dyn Watcher,
) -> Result<(), ManagerError> {
    let mut fill = Fill { remedy, rate, progress };
    match volume.kind()? {
        Kind::Folder(dir) => fill.folder(dir, volume.key()?),
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => fill.copies(replicated.open(volume.key()?)?),
    }
}

/// How the process that serves a volume answers the request to fill it.
enum Answer {
    NeedsNoOrigin,
    Filling,
    /// The process fills only beside a virtual machine, and has none.
    NoMachine,
}

fn ask_process(volume: &Handle, process: &Path, remedy: Remedy) -> Result<Answer, ManagerError> {
    let status = status_of(volume, process)?;
    let has_machine = status.machine.is_some();
    if status.origin.is_none() {
        // A salvage may have brought the origin back since an idle process read its record.
        let is_back = !has_machine && order_fill(process).is_err_and(|error| is_declined(&error));
        return Ok(if is_back { Answer::NoMachine } else { Answer::NeedsNoOrigin });
    }
    if remedy != Remedy::None {
        return if has_machine { Err(not_filled(volume, "shut its VM down first")) } else { Ok(Answer::NoMachine) };
    }
    match order_fill(process) {
        Ok(()) => Ok(Answer::Filling),
        Err(error) if !is_declined(&error) && error.refusal() != Some(&Refusal::NotServed) => Err(error),
        // That machine would not go on after this process has written to its disk.
        Err(_) if has_machine => Err(not_filled(volume, "its VM is paused, or runs elsewhere")),
        Err(_) => Ok(Answer::NoMachine),
    }
}

fn order_fill(process: &Path) -> Result<(), ManagerError> {
    execute(Addressee::Process(process), &Order::Fill, Terms::default()).map(drop)
}

/// Whether a process has answered that it does not fill now.
fn is_declined(error: &ManagerError) -> bool {
    matches!(error.refusal(), Some(Refusal::Failed(_)))
}

/// Waits until the process that serves a clone has filled it.
fn await_process(volume: &Handle, process: &Path, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
    let mut last_seen_filling = Instant::now();
    let mut trouble_began: Option<Instant> = None;
    while let Some(origin) = status_of(volume, process)?.origin {
        progress.advanced(JobKind::Fill.at(origin.filled_bytes, origin.size_bytes).with_data(None));
        if origin.filling {
            last_seen_filling = Instant::now();
        } else if last_seen_filling.elapsed() > REST_TIME {
            return Err(not_filled(volume, "its VM has stopped or moved: give the command again"));
        }
        match (&origin.trouble, trouble_began) {
            (None, _) => trouble_began = None,
            (Some(trouble), None) => {
                progress.trouble(trouble);
                trouble_began = Some(Instant::now());
            }
            (Some(trouble), Some(began)) if began.elapsed() > origin::PATIENCE => {
                return Err(not_filled(volume, format!("{trouble}. Its process keeps trying")));
            }
            (Some(_), Some(_)) => {}
        }
        wait::pause(POLL_INTERVAL);
    }
    Ok(())
}

fn status_of(volume: &Handle, process: &Path) -> Result<DeviceStatus, ManagerError> {
    match client::volume_status(process) {
        Ok(Some(status)) => Ok(status.device),
        Ok(None) => Err(not_filled(volume, "its process has stopped: give the command again")),
        Err(source) => Err(ManagerError::Silent { place: process.to_owned(), source }),
    }
}

/// Has an idle process read how far the clone is filled, and close an origin that it needs no more.
fn tell_process(process: Option<&Path>) {
    if let Some(process) = process {
        let _ = order_fill(process);
    }
}

/// Reads the origin of a clone, and checks that this process may fill the clone. `is_idle_here` says that a process
/// of this host serves the clone and has no machine.
fn origin_to_fill(volume: &Handle, remedy: Remedy, is_idle_here: bool) -> Result<Option<Origin>, ManagerError> {
    match volume.kind()? {
        Kind::Folder(dir) => {
            let Some(origin) = read_list(dir)?.origin().cloned() else { return Ok(None) };
            if !is_idle_here && let Some(pid) = disk_format::user_of(dir) {
                return Err(StoreError::Open { dir: dir.clone(), pid }.into());
            }
            Ok(Some(origin))
        }
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => {
            let view = replicated.view()?;
            let Some(origin) = view.origin.as_deref() else { return Ok(None) };
            check_no_other_writer(volume, replicated, &view, remedy, is_idle_here)?;
            Ok(Some(origin.clone()))
        }
    }
}

/// Fails if a writer is connected that may have a virtual machine, running or paused.
fn check_no_other_writer(
    volume: &Handle,
    replicated: &Replicated,
    view: &View,
    remedy: Remedy,
    is_idle_here: bool,
) -> Result<(), ManagerError> {
    let host = replicated.host()?;
    let Some(writer) = &view.writer else { return Ok(()) };
    if is_idle_here && writer.node == host.node {
        return Ok(());
    }
    let may_have_machine = match replicated.availability(view)? {
        Availability::Running => true,
        // Giving the origin up would end a paused machine, and a host that is silent may have one.
        Availability::AtRest if remedy == Remedy::GiveUpOrigin => true,
        Availability::AtRest => {
            let machines = SiteMachines { views: replicated.views(), tls: host.tls, volume: replicated.id };
            // Only in a site can the writer's host be asked.
            replicated.store().site().is_none() || machines.is_on(&writer.node)
        }
        Availability::Free | Availability::Unknown => false,
    };
    if may_have_machine {
        let advice = if replicated.object().is_some() {
            "stop its pod, and give the command again"
        } else if remedy == Remedy::GiveUpOrigin {
            "shut its VM down, and give the command there"
        } else {
            "give the command there while a VM runs, or stop that process"
        };
        return Err(not_filled(volume, format!("it is served on node {}: {advice}", writer.node)));
    }
    Ok(())
}

/// A fill in this process.
struct Fill<'a> {
    remedy: Remedy,
    rate: ResyncRate,
    progress: &'a mut dyn Watcher,
}

impl Fill<'_> {
    fn folder(&mut self, dir: &Path, key: Option<&XtsKey>) -> Result<(), ManagerError> {
        let volume = Arc::new(Volume::open(dir, key, LockMode::Exclusive)?);
        match volume.store() {
            Some(store) if self.remedy == Remedy::GiveUpOrigin => Claims::read(store).void_tickets(store)?,
            Some(store) => Claims::read(store).note_maintenance(store),
            None => {}
        }
        let parent = ParentLink::of(dir);
        if let Some(origin) = volume.origin()
            && let Some(parent) = parent.clone()
        {
            origin.set_release(Box::new(move |_, _| parent.release().map_err(io::Error::other)));
        }
        let (engine, _) = volume.suitable_engine();
        let attachment = Attachment::new(volume, engine, false).map_err(|error| not_filled(dir.display(), error))?;
        self.copy_origin(&attachment)?;
        drop(attachment);
        if let Some(parent) = parent {
            parent.collect();
        }
        merge_folder(dir, Patience::ToTheEnd, self.progress)?;
        Ok(())
    }

    fn copies(&mut self, opened: Opened) -> Result<(), ManagerError> {
        let location = opened.volume.location().clone();
        // A guest must not go on after a part of its disk was given up. After a loan it would.
        let claimed = if self.remedy == Remedy::GiveUpOrigin { opened.claim_to_write()? } else { opened.borrow()? };
        if self.remedy == Remedy::GiveUpOrigin {
            claimed.snapshots().void_tickets().map_err(|error| not_filled(&location, error))?;
        }
        let filled = self.copy_origin(claimed.attachment());
        let released = claimed.release();
        filled?;
        released.map_err(|error| not_filled(location, error))
    }

    fn copy_origin(&mut self, attachment: &Attachment) -> Result<(), ManagerError> {
        let location = attachment.volume().location();
        if attachment.origin().is_none() {
            return Ok(());
        }
        if self.remedy == Remedy::TrustImage
            && let Some(origin) = attachment.volume().origin()
        {
            origin.trust_image().map_err(|error| not_filled(location, error))?;
        }
        let mut job = CommandJob::on(attachment.volume().id(), self.progress);
        let fill = if self.remedy == Remedy::GiveUpOrigin { origin::fill_around_damage } else { origin::fill };
        match fill(attachment, self.rate, &mut job) {
            Ok(()) => Ok(()),
            Err(FillError::Origin(_)) if self.remedy == Remedy::GiveUpOrigin => {
                let filled_bytes = attachment.origin().map_or(0, |origin| origin.filled_bytes);
                origin::give_up(attachment, &mut job).map_err(|error| not_filled(location, error))?;
                log::warn!("the origin's data from {} on is lost", size::exact(filled_bytes));
                Ok(())
            }
            Err(error) => Err(not_filled(location, error)),
        }
    }
}

fn not_filled(place: impl ToString, reason: impl ToString) -> ManagerError {
    ManagerError::NotFilled { place: place.to_string(), reason: reason.to_string() }
}

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the fill of another process may stand still, as it does at a snapshot or a reload.
const REST_TIME: Duration = Duration::from_secs(5);
