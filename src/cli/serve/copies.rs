//! Attaching a replicated volume, on a node that has a copy or on one that has none.

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use super::{Attached, BelowMinArg, EngineChoice, OneNodeArg, ServeArgs, origin};
use crate::cli::tls_args::own_name;
use crate::cli::view_args::OfPlace;
use crate::cli::volume::spec_key::spec_key;
use crate::cli::{CliError, ViewPlace, output, size};
use block_io::statistics::PvcRef;
use crypto::xts::XtsKey;
use disk_format::{LockMode, Store};
use manager::copies::open::{Opened, Opening, Options, open};
use manager::in_cluster;
use model::View;
use ownership::copies::{Begun, Copies, Sharing};
use ownership::service::{Ownership, Service};
use replication::writer::{BelowMin, StopReason};
use replication_io::transport::follow_moves;
use replication_io::writer::{AttachError, ScrubSchedule};
use view_store::kubernetes::{BelowMinimum, Spec, VolumeName};
use volume::{Location, Volume};

/// Prepares everything that it takes to serve a replicated volume, and claims it unless its writer is alive. None if this
/// process was told to stop before that was done.
///
/// # Errors
///
/// [`CliError`]. Before the last step nothing has been claimed, and nothing written anywhere.
pub(super) fn attach(args: &Arc<ServeArgs>, stop: BorrowedFd<'_>) -> Result<Option<Attached>, CliError> {
    let (target, key) = ServedVolume::of(args, stop)?;
    let replication = &args.replication;
    if let Some(path) = replication.moves.clone() {
        // The file is empty until a node has moved.
        follow_moves(move || {
            let content = process::small_file::read(&path, MOVES_MEBIBYTES_MAX).unwrap_or_default();
            serde_json::from_slice(&content).unwrap_or_default()
        });
    }
    let tls = Arc::new(replication.tls.open()?);
    let node = match &replication.node {
        Some(node) => node.clone(),
        None => own_name(&tls)?,
    };
    let (theirs, id, place) = (args.clone(), target.view.volume, target.place.clone());
    let Opened { volume, copies } = open(Opening {
        view: &target.view,
        views: Arc::new(move || place.of(id, &theirs.key.cluster(), &theirs.replication.etcd)),
        key: key.as_ref(),
        node,
        tls,
        dir: target.dir.clone(),
        root: &replication.root,
        socket: args.disk.socket.clone(),
        pvc: target.pvc(),
        options: Options {
            engine: match args.tuning.engine {
                EngineChoice::Auto => None,
                EngineChoice::Fixed(kind) => Some(kind),
            },
            queues: args.tuning.queues,
            peer_timeout: replication.peer_timeout,
            below_min: target.below_min,
            resync_rate: args.tuning.resync_rate(),
            scrub: scrub_schedule(args),
            sharing: match replication.one_node {
                None => Sharing::InTurn,
                Some(OneNodeArg::Take) => Sharing::Taken,
                Some(OneNodeArg::Keep) => Sharing::Kept,
            },
        },
        end,
    })?;
    drop(key);
    target.check_spec(&volume)?;
    origin::paths(&volume)?;
    if let ViewPlace::Kubernetes(object) = &target.place {
        volume.set_name(object.to_string());
    }
    if let Some((name, spec)) = &target.spec
        && let Err(error) = volume.throttle().change(spec.limits.into())
    {
        log::warn!("volume {name} has no limits, as those in its spec are wrong: {error}");
    }
    // With --replace the process that runs may have the volume at rest, and gives it up when it ends.
    if !args.disk.replace {
        if !begin(args, &copies, volume.location(), stop)? {
            return Ok(None);
        }
        target.grow(&copies, &volume);
    }
    let service = Service::new(volume, false, Box::new(copies.clone()));
    Ok(Some(Attached { service, means: "replicated".to_owned(), copies: Some(copies), reads_view: None }))
}

/// Claims the volume unless its writer is alive. False if this process was told to stop before that was done.
///
/// # Errors
///
/// The volume cannot be served.
pub fn begin(args: &ServeArgs, copies: &Copies, location: &Location, stop: BorrowedFd<'_>) -> Result<bool, CliError> {
    let mut waiting = Waiting::default();
    let begun = copies.begin(args.replication.take_over, |missing| {
        waiting.say(&missing);
        let mut polled = [PollFd::new(&stop, PollFlags::IN)];
        !matches!(rustix::event::poll(&mut polled, Some(&Timespec::default())), Ok(1..))
    });
    match begun {
        Ok(Begun::Stopped) => return Ok(false),
        Ok(Begun::Serving(previous)) => {
            let previous = previous.map_or(String::new(), |node| format!(" (taken over from {node})"));
            log::info!("this node now serves the volume{previous}");
        }
        Ok(Begun::Standby(node)) => {
            let node = node.map_or("another node".to_owned(), |node| format!("node {node}"));
            log::info!(
                "on standby: {node} serves the volume. This process serves it when its virtual machine starts and the one \
                 there has stopped"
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
                 are lost for good, `sealblk volume salvage` continues from a copy that lacks writes",
                missing.join(", ")
            );
        }
    }
}

/// The volume to serve.
struct ServedVolume {
    place: ViewPlace,
    view: View,
    /// The folder of the copy, if the command line names it.
    dir: Option<PathBuf>,
    below_min: BelowMin,
    /// How the cluster describes it.
    spec: Option<(VolumeName, Spec)>,
}

impl ServedVolume {
    /// The volume that the command line names, and its key.
    fn of(args: &ServeArgs, stop: BorrowedFd<'_>) -> Result<(ServedVolume, Option<XtsKey>), CliError> {
        let replication = &args.replication;
        if let Some(name) = &replication.volume {
            let (spec, view) = in_cluster(name, &args.key.cluster()).read()?;
            let view = view.ok_or_else(|| CliError::NotMade { volume: name.clone() })?;
            let key = spec_key(name, &spec, &args.key, Some(stop))?;
            let below_min = match spec.below_min {
                BelowMinimum::Suspend => BelowMin::Suspend,
                BelowMinimum::Error => BelowMin::Error,
            };
            let (place, spec) = (ViewPlace::Kubernetes(name.clone()), Some((name.clone(), spec)));
            return Ok((ServedVolume { place, view, dir: None, below_min, spec }, key));
        }
        let Some(place) = replication.view.clone() else {
            return Err(CliError::Usage("give --volume or --view".to_owned()));
        };
        replication.etcd.check(Some(&place));
        let below_min = match replication.below_min {
            BelowMinArg::Suspend => BelowMin::Suspend,
            BelowMinArg::Error => BelowMin::Error,
        };
        let key = args.key.load_unless(Some(stop))?;
        let id = match (&args.dir, replication.id) {
            (Some(dir), _) => Store::open(dir, LockMode::Inspect)?.superblock().id,
            (None, Some(id)) => id,
            (None, None) => return Err(CliError::Usage("give the volume's folder, or --id".to_owned())),
        };
        let view = place.of(id, &args.key.cluster(), &replication.etcd).load()?;
        if view.volume != id {
            return Err(AttachError::OtherVolume { expected: id, found: view.volume }.into());
        }
        Ok((ServedVolume { place, view, dir: args.dir.clone(), below_min, spec: None }, key))
    }

    fn pvc(&self) -> Option<PvcRef> {
        let (volume, spec) = self.spec.as_ref()?;
        spec.pvc_of(volume)
    }

    /// Checks that the volume is as its spec in the cluster describes it.
    fn check_spec(&self, volume: &Volume) -> Result<(), CliError> {
        let Some((name, spec)) = &self.spec else { return Ok(()) };
        let (wanted, found) = (spec.sector_size, volume.sector_size_bytes());
        if wanted != found {
            let what = format!("its sector size is {wanted} and that of its copies is {found}: set it back");
            return Err(CliError::Spec { volume: name.clone(), what });
        }
        Ok(())
    }

    /// Makes the volume as large as its spec says. The guest has not seen it yet.
    fn grow(&self, copies: &Copies, volume: &Volume) {
        let Some((name, spec)) = &self.spec else { return };
        let (wanted, found) = (spec.size.0, volume.size_bytes());
        let (has, wants) = (size::exact(found), size::exact(wanted));
        if wanted > found
            && let Err(error) = copies.resize(wanted)
        {
            log::warn!("volume {name} has {has}, and not the {wants} of its spec: {error}");
        }
        if wanted < found {
            log::warn!("volume {name} has {has}: its spec in the cluster says {wants}, which should be changed");
        }
    }
}

/// Ends the process. The requests of its guest will not be answered, so there is nothing to end in order.
pub fn end(volume: &Location, reason: StopReason) {
    output::complain(&stopped(volume, reason));
    crate::cli::exit(1);
}

fn stopped(volume: &Location, reason: StopReason) -> CliError {
    CliError::Stopped { volume: volume.clone(), reason }
}

fn scrub_schedule(args: &ServeArgs) -> Option<ScrubSchedule> {
    let every = args.replication.scrub_every?;
    Some(ScrubSchedule { every, rate: args.tuning.scrub_rate, repair: args.replication.scrub_repair })
}

/// The first and the longest pause between two log lines on what an attach waits for.
const WAITING_MIN: Duration = Duration::from_secs(10);
const WAITING_MAX: Duration = Duration::from_secs(600);

/// The moves come from a ConfigMap, which has at most 1 MiB.
const MOVES_MEBIBYTES_MAX: u64 = 4;
