//! Attaches a replicated volume, on a node that has a copy or on one that has none.

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use super::args::{BelowMinArg, EngineChoice, OneNodeArg};
use super::confinement::Reach;
use super::{Attached, Request, ServeArgs, origin};
use crate::cli::{CliError, output, size};
use block_io::statistics::PvcRef;
use crypto::xts::XtsKey;
use disk_format::node_root::copy_dir;
use disk_format::{LockMode, Store};
use keys::KeySource;
use manager::copies::open::{Opened, Opening, Options, open};
use manager::handle::CopiesOf;
use manager::installed::volume_of_copy;
use manager::{ManagerError, ViewPlace, VolumeOptions, in_cluster};
use model::View;
use ownership::contract::Ownership;
use ownership::copies::{Begun, Copies, Sharing};
use ownership::service::Service;
use replication::writer::{BelowMin, StopReason};
use replication_io::own_drive::does_drive_hang;
use replication_io::transport::follow_moves;
use replication_io::writer::AttachError;
use view_store::kubernetes::{BelowMinimum, Spec, VolumeName};
use volume::{Location, Volume};

/// Opens a replicated volume, and claims it unless its writer is alive. `None` if this process was told to stop before
/// that was done.
///
/// The claim is the last step. After an earlier error nothing has been written anywhere.
pub(super) fn attach(
    request: &Request,
    place: &ViewPlace,
    named: &CopiesOf,
    stop: BorrowedFd<'_>,
) -> Result<Option<Attached>, CliError> {
    let Request { args, options, .. } = request;
    let Found { view, key, object } = find(options, place, named, stop)?;
    if let Some(file) = args.replication.moves.clone() {
        follow_moves_in(file);
    }
    let host = options.host()?;
    let dir = match named {
        CopiesOf::Copy(dir) => Some(dir.clone()),
        CopiesOf::Id(_) | CopiesOf::Object(_) => None,
    };
    let Opened { volume, copies } = open(Opening {
        view: &view,
        views: options.views(place, view.volume),
        key: key.as_ref(),
        node: host.node,
        tls: host.tls,
        dir: dir.clone(),
        root: &host.root,
        socket: args.disk.socket.clone(),
        pvc: object.as_ref().and_then(Object::pvc),
        options: writer_options(args, object.as_ref()),
        end,
    })?;
    drop(key);
    if let Some(object) = &object {
        object.check_sector_size(&volume)?;
        object.set_limits(&volume);
    }
    origin::paths(&volume)?;
    if let Some(name) = place.object() {
        volume.set_name(name.to_string());
    }
    // With --replace the running process may have the volume at rest, and gives it up when it ends.
    if !args.disk.replace {
        if !begin(args, &copies, volume.location(), stop)? {
            return Ok(None);
        }
        if let Some(object) = &object {
            object.grow(&copies, &volume);
        }
    }
    let root = match dir {
        Some(dir) => std::path::absolute(dir).ok().and_then(|dir| dir.parent().map(PathBuf::from)),
        None => Some(host.root),
    };
    let reach = Reach::Writer { options: options.clone(), root };
    let service = Service::new(volume, false, Box::new(copies.clone())).write_protected(args.disk.read_only);
    Ok(Some(Attached { service, means: "replicated".to_owned(), copies: Some(copies), reach }))
}

/// Checks the certificate and the key, while another process may serve the volume. Reads no view.
pub(super) fn check(options: &VolumeOptions, named: &CopiesOf) -> Result<(), CliError> {
    options.certificate()?;
    if let CopiesOf::Copy(dir) = named {
        let volume = Volume::of_copy(dir, options.load_key(None)?.as_ref())?;
        return origin::paths(&volume).map(drop);
    }
    // Only a copy on this node can show whether this is the right key.
    if let Some(KeySource::File(_)) = options.key_source()? {
        let key = options.load_key(None)?;
        if let CopiesOf::Id(id) = named {
            let own_copy = copy_dir(options.root(), *id);
            // The service starts without a copy that hangs or is damaged.
            let is_unusable = does_drive_hang(&own_copy)
                || Store::open(&own_copy, LockMode::Inspect).is_err_and(|error| error.is_fault_of_copy());
            if !is_unusable && disk_format::is_volume(&own_copy) {
                origin::paths(&Volume::of_copy(&own_copy, key.as_ref())?)?;
            }
        }
    }
    Ok(())
}

/// The stored view of the volume to serve, and its key.
struct Found {
    view: View,
    key: Option<XtsKey>,
    /// The `Volume` object, if the command line names one.
    object: Option<Object>,
}

fn find(options: &VolumeOptions, place: &ViewPlace, named: &CopiesOf, stop: BorrowedFd<'_>) -> Result<Found, CliError> {
    let id = match named {
        CopiesOf::Object(name) => return find_object(options, name, stop),
        CopiesOf::Copy(dir) => volume_of_copy(dir)?,
        CopiesOf::Id(id) => *id,
    };
    let key = options.load_key(Some(stop))?;
    let view = options.views(place, id)().load()?;
    if view.volume != id {
        return Err(AttachError::OtherVolume { expected: id, found: view.volume }.into());
    }
    Ok(Found { view, key, object: None })
}

fn find_object(options: &VolumeOptions, name: &VolumeName, stop: BorrowedFd<'_>) -> Result<Found, CliError> {
    let (spec, view) = in_cluster(name, &options.cluster()).read()?;
    let view = view.ok_or_else(|| ManagerError::NotMade { volume: name.clone() })?;
    let key = options.key_of_spec(name, &spec, Some(stop))?;
    Ok(Found { view, key, object: Some(Object { name: name.clone(), spec }) })
}

/// Makes this process connect to the new addresses of nodes, which the CSI driver keeps in a file.
fn follow_moves_in(file: PathBuf) {
    follow_moves(move || {
        // The file is empty until a node has moved.
        let content = process::small_file::read(&file, MOVES_MEBIBYTES_MAX).unwrap_or_default();
        serde_json::from_slice(&content).unwrap_or_default()
    });
}

fn writer_options(args: &ServeArgs, object: Option<&Object>) -> Options {
    let below_min = match (object, args.replication.below_min) {
        (Some(object), _) => object.below_min(),
        (None, Some(BelowMinArg::Error)) => BelowMin::Error,
        (None, Some(BelowMinArg::Suspend) | None) => BelowMin::Suspend,
    };
    Options {
        engine: match args.tuning.engine {
            EngineChoice::Auto => None,
            EngineChoice::Fixed(kind) => Some(kind),
        },
        queues: args.tuning.queues,
        poll_limit: Duration::from_micros(args.tuning.poll_us),
        peer_timeout: args.replication.peer_timeout(),
        below_min,
        resync_rate: args.tuning.resync_rate(),
        scrub: args.scrub_schedule(),
        sharing: match args.replication.one_node {
            None => Sharing::InTurn,
            Some(OneNodeArg::Take) => Sharing::Taken,
            Some(OneNodeArg::Keep) => Sharing::Kept,
        },
    }
}

/// Claims the volume unless its writer is alive. False if this process was told to stop before that was done.
pub(super) fn begin(
    args: &ServeArgs,
    copies: &Copies,
    location: &Location,
    stop: BorrowedFd<'_>,
) -> Result<bool, CliError> {
    let mut waiting = Waiting::default();
    let begun = copies.begin(args.replication.take_over, |missing| {
        waiting.say(&missing);
        let mut polled = [PollFd::new(&stop, PollFlags::IN)];
        !matches!(rustix::event::poll(&mut polled, Some(&Timespec::default())), Ok(1..))
    });
    match begun {
        Ok(Begun::Stopped) => return Ok(false),
        Ok(Begun::Serving(None)) => log::info!("this node now serves the volume"),
        Ok(Begun::Serving(Some(previous))) => {
            log::info!("this node now serves the volume (taken over from {previous})")
        }
        Ok(Begun::Standby(writer)) => {
            let writer = match writer {
                Some(node) => format!("node {node}"),
                None => "another node".to_owned(),
            };
            log::info!(
                "on standby: {writer} serves the volume. This process serves it when its virtual machine starts and the \
                 one there has stopped"
            );
        }
        Err(AttachError::Stopped(reason)) => return Err(stopped(location, reason)),
        Err(error) => return Err(error.into()),
    }
    Ok(true)
}

/// Logs which copies an attach waits for: after a while, and then less and less often.
struct Waiting {
    next: Instant,
    pause: Duration,
}

impl Default for Waiting {
    fn default() -> Waiting {
        Waiting { next: Instant::now() + WAITING_MIN, pause: WAITING_MIN }
    }
}

impl Waiting {
    fn say(&mut self, missing: &[String]) {
        if Instant::now() < self.next {
            return;
        }
        self.pause = (self.pause * 2).min(WAITING_MAX);
        self.next = Instant::now() + self.pause;
        if missing.is_empty() {
            log::warn!("waiting to serve the volume: its list of copies cannot be changed yet, see above");
        } else {
            log::warn!(
                "waiting to serve the volume: the copies in sync, on {}, cannot be reached. Start their replicas; if they \
                 are lost for good, `sealblk disk recover` continues from a copy that lacks writes",
                missing.join(", ")
            );
        }
    }
}

/// The `Volume` object of the served volume. Its spec replaces some options of the command line.
struct Object {
    name: VolumeName,
    spec: Spec,
}

impl Object {
    fn pvc(&self) -> Option<PvcRef> {
        self.spec.pvc_of(&self.name)
    }

    fn below_min(&self) -> BelowMin {
        match self.spec.below_min {
            BelowMinimum::Suspend => BelowMin::Suspend,
            BelowMinimum::Error => BelowMin::Error,
        }
    }

    fn check_sector_size(&self, volume: &Volume) -> Result<(), ManagerError> {
        let wanted = self.spec.sector_size;
        let found = volume.sector_size_bytes();
        if wanted != found {
            let what = format!("its sector size is {wanted} and that of its copies is {found}: set it back");
            return Err(ManagerError::Spec { volume: self.name.clone(), what });
        }
        Ok(())
    }

    fn set_limits(&self, volume: &Volume) {
        if let Err(error) = volume.throttle().change(self.spec.limits.into()) {
            log::warn!("volume {} has no limits, as those in its spec are wrong: {error}", self.name);
        }
    }

    /// Makes the volume as large as its spec says. The guest has not seen the volume yet.
    fn grow(&self, copies: &Copies, volume: &Volume) {
        let name = &self.name;
        let wanted_bytes = self.spec.size.0;
        let found_bytes = volume.size_bytes();
        let wanted = size::exact(wanted_bytes);
        let found = size::exact(found_bytes);
        if wanted_bytes > found_bytes
            && let Err(error) = copies.resize(wanted_bytes)
        {
            log::warn!("volume {name} has {found}, and not the {wanted} of its spec: {error}");
        }
        if wanted_bytes < found_bytes {
            log::warn!("volume {name} has {found}: its spec in the cluster says {wanted}, which should be changed");
        }
    }
}

/// Ends the process whose writer has stopped. Requests get no answer any more, so there is nothing to end in order.
pub fn end(volume: &Location, reason: StopReason) {
    output::complain(&stopped(volume, reason));
    crate::cli::exit(1);
}

fn stopped(volume: &Location, reason: StopReason) -> CliError {
    CliError::Stopped { volume: volume.clone(), reason }
}

/// The first and the longest pause between two log lines on what an attach waits for.
const WAITING_MIN: Duration = Duration::from_secs(10);
const WAITING_MAX: Duration = Duration::from_secs(600);

/// The moves come from a ConfigMap, which has at most 1 MiB.
const MOVES_MEBIBYTES_MAX: u64 = 4;
