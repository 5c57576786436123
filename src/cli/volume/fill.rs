//! `sealblk volume fill`: copies into a clone all that it still reads from its origin.
//!
//! While a machine runs on the clone, its process does the work. Otherwise the command claims the volume.

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::claimed::ClaimArgs;
use super::holder::{Disk, Holder};
use super::named::{Named, VolumePlace, named, or_path};
use super::snapshots::merge;
use crate::cli::confirm::confirm;
use crate::cli::progress::Meter;
use crate::cli::{CliError, KeyArgs, output, signals, size, usage};
use admin::client;
use admin::discovery::{SERVED, search};
use admin::messages::{AdminRequest, ChangeResult};
use block_io::statistics::DeviceStatus;
use crypto::xts::XtsKey;
use disk_format::layers::read_list;
use disk_format::{LockMode, StoreError};
use manager::catalog::ParentLink;
use manager::copies::open::Opened;
use model::Origin;
use replication::presence::Availability;
use replication::writer::ResyncRate;
use replication_io::presence;
use volume::Volume;
use volume::attachment::Attachment;
use volume::origin::{self, FillError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct FillArgs {
    /// Name of the disk, the folder of its volume, or while its machine runs its socket or its claim as NAMESPACE/NAME. For a
    /// replicated one also: its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = or_path(named))]
    volume: Named,
    /// The origin is lost for good: fill as far as it can be read, and do without the rest, which reads as zeros from then on
    #[arg(long)]
    without_origin: bool,
    /// For a clone that version 0.6 has made: its image is unchanged, although an archive has rounded the file's time of change
    #[arg(long, conflicts_with = "without_origin")]
    trust_image: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "without_origin")]
    yes: bool,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume fill vm-7
  sealblk volume fill disk --key file:key.yaml";

/// What a fill does about an origin that it cannot use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    None,
    TrustImage,
    GiveUpOrigin,
}

pub fn run(args: &FillArgs) -> Result<(), CliError> {
    let FillArgs { volume, key, copies, .. } = args;
    let served = match (Disk { volume, key, copies }).holder()? {
        Holder::Process(place) => Some(place),
        Holder::Copy(dir) => return Err(CliError::OneCopy { dir }),
        Holder::Folder(_) | Holder::View { .. } => None,
    };
    if served.as_ref().map(|place| args.by_process(place)).transpose()? != Some(true) {
        let filled = args.by_itself(served.is_some());
        served.as_deref().inspect(|place| tell(place));
        filled?;
    }
    output::show(&format!("{volume} needs no origin\n"))
}

impl FillArgs {
    fn remedy(&self) -> Remedy {
        if self.without_origin {
            Remedy::GiveUpOrigin
        } else if self.trust_image {
            Remedy::TrustImage
        } else {
            Remedy::None
        }
    }

    /// Waits until the process at `place` has filled the clone. False if it has no machine.
    fn by_process(&self, place: &Path) -> Result<bool, CliError> {
        let silent = |source| CliError::Status { place: place.to_owned(), source };
        let look = || match client::volume_status(place).map_err(silent)? {
            Some(status) => Ok(status.device),
            None => Err(self.failed("its process has stopped: give the command again")),
        };
        let DeviceStatus { origin, machine, .. } = look()?;
        match (origin, machine) {
            (None, Some(_)) => return Ok(true),
            // A salvage may have brought the origin back.
            (None, None) => {
                return Ok(!matches!(
                    client::change(place, &AdminRequest::Fill),
                    Ok(Some(ChangeResult::Failed { .. }))
                ));
            }
            (Some(_), Some(_)) if self.remedy() != Remedy::None => {
                return Err(self.failed("shut its machine down first"));
            }
            (Some(_), _) if self.remedy() != Remedy::None => return Ok(false),
            (Some(_), machine) => match client::change(place, &AdminRequest::Fill).map_err(silent)? {
                Some(ChangeResult::Done) => {}
                // It would not go on after writes of this command.
                _ if machine.is_some() => return Err(self.failed("its machine is paused, or runs elsewhere")),
                _ => return Ok(false),
            },
        }
        let (mut meter, mut seen, mut troubled) = (Meter::new("filled"), Instant::now(), None::<Instant>);
        while let Some(origin) = look()?.origin {
            meter.show(origin.filled_bytes, Some(origin.size_bytes));
            if origin.filling {
                seen = Instant::now();
            } else if seen.elapsed() > REST_TIME {
                return Err(self.failed("its machine has stopped or moved: give the command again"));
            }
            match (&origin.trouble, troubled) {
                (None, _) => troubled = None,
                (Some(trouble), None) => {
                    meter.beside(|| log::warn!("{trouble}"));
                    troubled = Some(Instant::now());
                }
                (Some(trouble), Some(since)) if since.elapsed() > origin::PATIENCE => {
                    return Err(self.failed(&format!("{trouble}. Its process keeps trying")));
                }
                (Some(_), Some(_)) => {}
            }
            thread::sleep(LOOK);
        }
        Ok(true)
    }

    /// `is_idle` says that a process of this host has the volume, and no machine.
    fn by_itself(&self, is_idle: bool) -> Result<(), CliError> {
        let FillArgs { volume, key, copies: claim, .. } = self;
        match claim.place(volume, key)? {
            VolumePlace::Folder(dir) if !dir.is_dir() => Err(self.failed(
                "no machine runs on it: start one, or stop its process or pod and name its folder, id or object",
            )),
            VolumePlace::Folder(dir) => {
                let Some(origin) = read_list(&dir)?.origin().cloned() else { return Ok(()) };
                if let Some(pid) = disk_format::user_of(&dir).filter(|_| !is_idle) {
                    return Err(StoreError::Open { dir, pid }.into());
                }
                self.confirm(&origin)?;
                folder(&dir, key.load()?.as_ref(), self.remedy())
            }
            VolumePlace::Copies { view, id, dir } => {
                let (stored, host) = (claim.view(&view, id, key)?, claim.host()?);
                let Some(origin) = &stored.origin else { return Ok(()) };
                let own = dir.clone().unwrap_or_else(|| claim.copy_of(id));
                let (availability, _) = presence::ask(&stored, &host.node, &own, &host.tls.current(), ANSWER_TIME);
                // Its machine may be paused.
                if let Some(writer) = &stored.writer
                    && matches!(availability, Availability::AtRest | Availability::Running)
                    && !(is_idle && writer.node == host.node)
                {
                    let advice = "name its socket there while a machine runs, or stop that process";
                    return Err(self.failed(&format!("it is served on node {}: {advice}", writer.node)));
                }
                self.confirm(origin)?;
                let filled = copies(claim.open(view, id, dir, key)?, self.remedy());
                let on_standby = search(&[SERVED.into()]).served.into_iter();
                on_standby
                    .filter(|(_, status)| status.device.volume == id.to_string())
                    .for_each(|(socket, _)| tell(&socket));
                filled
            }
        }
    }

    fn confirm(&self, origin: &Origin) -> Result<(), CliError> {
        if !self.without_origin || origin.is_filled() {
            return Ok(());
        }
        let (from, to) = (size::exact(origin.filled_bytes), size::exact(origin.size_bytes));
        output::show(&format!("from {from} to {to}, only {} has what the guest has not written\n", origin.source))?;
        confirm(self.yes, "If that cannot be read, it will be lost, also in the snapshots. Go on?")
    }

    fn failed(&self, reason: &str) -> CliError {
        CliError::NotFilled { place: self.volume.to_string(), reason: reason.to_owned() }
    }
}

/// Has an idle process learn how far the clone is, and close an origin that it needs no more.
fn tell(process: &Path) {
    let _ = client::change(process, &AdminRequest::Fill);
}

/// Fills the clone in a folder, which no machine uses.
pub(super) fn folder(dir: &Path, key: Option<&XtsKey>, remedy: Remedy) -> Result<(), CliError> {
    let (volume, kinship) = (Arc::new(Volume::open(dir, key, LockMode::Exclusive)?), ParentLink::of(dir));
    if let Some((origin, kinship)) = volume.origin().zip(kinship.clone()) {
        origin.set_release(Box::new(move |_, _| kinship.release().map_err(std::io::Error::other)));
    }
    let attached = Attachment::new(volume.clone(), volume.suitable_engine().0, false);
    let attachment = attached.map_err(|source| CliError::Serve { volume: volume.location().clone(), source })?;
    fill(&attachment, remedy)?;
    drop((attachment, volume));
    kinship.iter().for_each(ParentLink::collect);
    merge(dir, true).map(drop)
}

/// The same for a replicated clone.
pub(super) fn copies(opened: Opened, remedy: Remedy) -> Result<(), CliError> {
    let place = opened.volume.location().to_string();
    // A guest must not go on after a part of its disk was given up.
    let claimed = if remedy == Remedy::GiveUpOrigin { opened.claim()? } else { opened.borrow()? };
    let filled = fill(claimed.attachment(), remedy);
    filled.and(claimed.release().map_err(|error| CliError::NotFilled { place, reason: error.to_string() }))
}

fn fill(attachment: &Attachment, remedy: Remedy) -> Result<(), CliError> {
    let place = attachment.volume().location().to_string();
    if remedy == Remedy::TrustImage
        && let Some(origin) = attachment.volume().origin()
        && let Err(error) = origin.trust_image()
    {
        return Err(CliError::NotFilled { place, reason: error.to_string() });
    }
    let (stop, mut meter) = (signals::stop().map_err(CliError::Signals)?, Meter::new("filled"));
    let size_bytes = attachment.origin().map(|origin| origin.size_bytes);
    let mut goes_on = |reached| {
        meter.show(reached, size_bytes);
        !matches!(signals::is_asked(&stop, Duration::ZERO), Ok(true))
    };
    let filled = match origin::fill(attachment, ResyncRate { min: RATE, max: RATE }, &mut goes_on) {
        Err(FillError::Origin(_)) if remedy == Remedy::GiveUpOrigin => {
            let from = size::exact(attachment.origin().map_or(0, |origin| origin.filled_bytes));
            origin::give_up(attachment, &mut goes_on)
                .inspect(|()| log::warn!("the origin's data from {from} on is lost"))
        }
        filled => filled,
    };
    filled.map_err(|error: FillError| CliError::NotFilled { place, reason: error.to_string() })
}

/// Bytes a second. No guest has to be spared.
const RATE: u64 = 4 << 30;
const LOOK: Duration = Duration::from_millis(200);
/// A fill stands still for a moment at a snapshot or a reload.
const REST_TIME: Duration = Duration::from_secs(5);
const ANSWER_TIME: Duration = Duration::from_secs(3);
