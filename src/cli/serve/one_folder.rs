//! Attaches a volume in one folder.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use super::args::{EngineChoice, OnFullArg};
use super::confinement::Reach;
use super::{Attached, Request, origin};
use crate::cli::CliError;
use block_io::EngineKind;
use block_io::full_disk::OnFull;
use disk_format::LockMode;
use manager::VolumeOptions;
use manager::handle::clones_of_folder;
use manager::wrapped_keys::folder::open_with;
use ownership::folder::Folder;
use ownership::service::Service;
use volume::attachment::Attachment;
use volume::{Location, Volume};

/// Opens the volume on standby. It is locked only while a virtual machine uses it.
pub(super) fn attach(request: &Request, dir: &Path, stop: BorrowedFd<'_>) -> Result<Attached, CliError> {
    let args = &request.args;
    let key = request.options.load_key(Some(stop))?.map(|given| open_with(given, dir).key);
    let read_only = args.disk.read_only;
    let access = if read_only { LockMode::Shared } else { LockMode::Exclusive };
    let volume = Arc::new(Volume::on_standby(dir, key.as_ref(), access)?);
    drop(key);
    origin::paths(&volume)?;
    if !read_only {
        origin::start_helper(&volume, dir)?;
    }

    let kind = engine(args.tuning.engine, &volume);
    // This attachment only shows that the data can be opened. It is read-only, as another process may be writing.
    let attachment = Attachment::new(volume.clone(), kind, true);
    let attachment = attachment.map_err(|source| CliError::Serve { volume: Location::Folder(dir.into()), source })?;
    if !read_only
        && let Some(store) = volume.store()
        && let Err(error) = store.record_device()
    {
        log::warn!("cannot record on which device the volume is: {error}");
    }
    let means = match attachment.caching() {
        Some(caching) => format!("{kind} engine, {caching} I/O"),
        None => format!("{kind} engine"),
    };

    let on_full = match args.disk.on_full {
        None | Some(OnFullArg::Suspend) => OnFull::Suspend,
        Some(OnFullArg::Error) => OnFull::Error,
    };
    let clones = clones_of_folder(dir);
    let folder = Folder::new(volume.clone(), kind, read_only, on_full, &args.disk.socket, clones);
    let folder = folder.with_scrubs(args.scrub_schedule());
    let service = Service::new(volume, read_only, Box::new(folder));
    Ok(Attached { service, means, copies: None, reach: Reach::Folder })
}

/// Checks the key and the origin, while another process may serve the volume.
pub(super) fn check(options: &VolumeOptions, dir: &Path) -> Result<(), CliError> {
    let key = options.load_key(None)?.map(|given| open_with(given, dir).key);
    let volume = Volume::on_standby(dir, key.as_ref(), LockMode::Exclusive)?;
    origin::paths(&volume).map(drop)
}

fn engine(choice: EngineChoice, volume: &Volume) -> EngineKind {
    if let EngineChoice::Fixed(kind) = choice {
        return kind;
    }
    let (kind, obstacle) = volume.suitable_engine();
    if let Some(obstacle) = obstacle {
        log::info!("io_uring does not work here ({obstacle}): using {kind}");
    }
    kind
}
