//! `sealblk serve`: serves one volume to one virtual machine after another.
//!
//! | module | contents |
//! | --- | --- |
//! | `args`, `request` | the command line, and what it names |
//! | `one_folder`, `copies`, `snapshot` | attach the three things that can be served |
//! | `origin` | what a clone needs besides |
//! | `listener`, `folder` | the socket of the virtual machine, and the mounted folder with the disk as a file |
//! | `confinement` | the sandbox |
//! | `ending` | says what a stopping process waits for |

mod args;
mod confinement;
pub(super) mod copies;
mod ending;
mod folder;
mod listener;
mod one_folder;
pub(super) mod origin;
mod request;
mod snapshot;

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{CliError, disk_args, limits, service_manager, signals, size};
use args::DiskArgs;
pub use args::{ServeArgs, group};
use block_io::adaptive_poll::AdaptivePoll;
use confinement::{Reach, confine};
use device::vhost::handover::Sockets;
use device::vhost::handover::take::ask;
use device::vhost::server::{self, Stop};
use device::vhost::socket::Socket;
use device::{Disk, Serial};
use keys::KeyError;
use listener::{Inherited, Keeper};
use manager::handle::Storage;
use ownership::copies::Copies;
use ownership::service::Service;
use process::selinux;
pub use request::Request;
use request::Subject;
use volume::Volume;

/// Runs `sealblk serve` until a signal stops it.
pub fn run(args: ServeArgs) -> Result<(), CliError> {
    run_request(Request::of(args, disk_args::options())?)
}

/// Serves what a request names, until a signal stops the process.
pub fn run_request(request: Request) -> Result<(), CliError> {
    let request = Arc::new(request);
    let args = &request.args;
    limits::raise_open_files();
    // SAFETY: a process runs one command, and this one has no socket open yet.
    let inherited = unsafe { Inherited::take(&args.disk) };
    let is_stopped = Arc::default();
    // From here on a signal ends the process in order, even while the volume is being opened.
    let stop = signals::stop_or_restart_daemon(&is_stopped).map_err(CliError::Signals)?;
    service_manager::extend_stop(stop.as_fd()).map_err(CliError::Signals)?;
    let keeper = Keeper::of(&args.disk, is_stopped);
    check_options(&request)?;
    if args.disk.mounted {
        selinux::serve_containers();
    }
    check_socket(&args.disk, inherited.is_some())?;

    let attached = match attach(&request, &stop) {
        Ok(Some(attached)) => attached,
        Ok(None) => {
            log::info!("stopped before the volume was ready");
            return Ok(());
        }
        Err(CliError::Key(KeyError::Stopped)) => {
            log::info!("stopped before the key was read");
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let volume = attached.service.volume().location().clone();
    let copies = attached.copies.clone();
    if let Some(copies) = &copies {
        ending::say_what_it_waits_for(duplicate(&stop)?, copies.clone());
    }
    let serving = {
        let request = request.clone();
        let stop = duplicate(&stop)?;
        move || serve(&request.args, attached, inherited, &keeper, stop.as_fd())
    };
    let timeout = args.tuning.stop_timeout;
    if let Some(served) = signals::do_until("serve", stop.as_fd(), timeout, serving).map_err(CliError::Signals)? {
        return served;
    }
    let why = match copies.and_then(|copies| copies.waits_for()) {
        Some(why) => format!("writes {why}"),
        None => "the disk may hang".to_owned(),
    };
    Err(CliError::NotEnded { volume, seconds: timeout.as_secs_f32(), why })
}

/// Checks all that can be checked while another process serves the volume, for `sealblk check-config`.
pub fn check(args: ServeArgs) -> Result<(), CliError> {
    let request = Request::of(args, disk_args::options())?;
    check_options(&request)?;
    match &request.subject {
        Subject::Snapshot(snapshot) => snapshot::attach(&request.options, snapshot, None).map(drop),
        Subject::Volume(Storage::Folder(dir)) => one_folder::check(&request.options, dir),
        Subject::Volume(Storage::Copies { volume, .. }) => copies::check(&request.options, volume),
    }
}

/// Checks the limits, and warns of options without effect. For a snapshot, its handle warns.
fn check_options(request: &Request) -> Result<(), CliError> {
    request.args.limits.check()?;
    if let Subject::Volume(_) = request.subject {
        request.options.warn_of_unused(false)?;
    }
    Ok(())
}

/// Fails for a socket that this process will not get. That has to be known before it replaces the writer on another
/// node, and before it makes sockets of its own beside that one.
fn check_socket(disk: &DiskArgs, is_inherited: bool) -> Result<(), CliError> {
    if !disk.replace && !disk.mounted && !is_inherited {
        Socket::probe(&disk.socket, disk.permissions())?;
    }
    if disk.must_replace && disk.socket.symlink_metadata().is_err() {
        return Err(CliError::NoneToReplace { socket: disk.socket.clone() });
    }
    Ok(())
}

/// A volume that is ready for a guest.
struct Attached {
    service: Service,
    /// How sectors are read and written, for the log.
    means: String,
    /// The copies, if this process is the writer of a replicated volume.
    copies: Option<Copies>,
    /// What the sandbox has to allow.
    reach: Reach,
}

/// Opens what the request names. `None` if a signal has stopped this process before that was done.
fn attach(request: &Arc<Request>, stop: &UnixStream) -> Result<Option<Attached>, CliError> {
    if let Subject::Volume(Storage::Folder(_)) = &request.subject {
        return attach_here(request, stop.as_fd());
    }
    // Other nodes may keep an attach waiting. So it gets a thread of its own, which this process can leave behind.
    let attaching = {
        let request = request.clone();
        let stop = duplicate(stop)?;
        move || attach_here(&request, stop.as_fd())
    };
    let attached = signals::do_until("attach", stop.as_fd(), GRACE, attaching).map_err(CliError::Signals)?;
    attached.unwrap_or(Ok(None))
}

/// Opens what the request names, in this thread.
fn attach_here(request: &Request, stop: BorrowedFd<'_>) -> Result<Option<Attached>, CliError> {
    match &request.subject {
        Subject::Snapshot(snapshot) => snapshot::attach(&request.options, snapshot, Some(stop)).map(Some),
        Subject::Volume(Storage::Folder(dir)) => one_folder::attach(request, dir, stop).map(Some),
        Subject::Volume(Storage::Copies { place, volume }) => copies::attach(request, place, volume, stop),
    }
}

fn duplicate(stop: &UnixStream) -> Result<UnixStream, CliError> {
    stop.try_clone().map_err(CliError::Signals)
}

/// Serves a volume until the process is told to stop.
fn serve(
    args: &ServeArgs,
    attached: Attached,
    inherited: Option<Inherited>,
    keeper: &Keeper,
    stop: BorrowedFd<'_>,
) -> Result<(), CliError> {
    let Attached { service, means, copies, reach } = attached;
    let volume = service.volume().location().clone();
    let disk = Arc::new(disk_for_guest(args, service)?);
    let poll = AdaptivePoll::new(Duration::from_micros(args.tuning.poll_us));
    let path = &args.disk.socket;
    let not_replaced = |source| CliError::Replace { socket: path.clone(), source };

    let mut running = None;
    if args.disk.replace {
        running = ask(path, disk.service().volume().disk_id(), args.disk.mount.is_some()).map_err(not_replaced)?;
    }
    if args.disk.must_replace && running.is_none() {
        return Err(CliError::NoneToReplace { socket: path.clone() });
    }
    let parking = keeper.parking(&args.disk);
    let mut taken = None;
    let mut stand_in = None;
    let sockets = match running {
        Some((mut sockets, predecessor)) => {
            if let Some(copies) = &copies {
                copies.check()?;
            }
            adopt_sockets(&args.disk, &mut sockets)?;
            confine(args, disk.service(), &reach)?;
            taken = predecessor.take_over(&sockets, &disk, &poll, stop).map_err(not_replaced)?;
            folder::answer(&args.disk, sockets.folder.as_ref(), &disk, true)?;
            sockets
        }
        None => {
            let sockets = make_sockets(&args.disk, &disk, inherited)?;
            stand_in = parking.stand_in();
            confine(args, disk.service(), &reach)?;
            sockets
        }
    };
    keeper.keep(&sockets.front_ends);
    // With --replace the volume is not claimed yet, unless it was taken over with its virtual machine.
    if args.disk.replace
        && taken.is_none()
        && let Some(copies) = &copies
        && !copies::begin(args, copies, &volume, stop)?
    {
        log::info!("stopped before the volume was ready");
        return Ok(());
    }

    log_start(path, disk.service().volume(), &means);
    let stop = Stop { signal: stop, has_successor: &|| keeper.has_successor(), parking: &parking };
    let served = server::run(&sockets, taken, stand_in, &disk, &poll, stop);
    if let Some(copies) = &copies {
        copies.prepare_exit();
    }
    let successor = match served {
        Ok(successor) => successor,
        Err(source) if copies.is_some() => return Err(CliError::ServeCopies { volume, source }),
        Err(source) => return Err(CliError::Serve { volume, source }),
    };
    drop(disk);
    match successor {
        Some(process) => service_manager::tell(&format!("MAINPID={process}")),
        None => log::info!("stopped; all writes are on disk"),
    }
    Ok(())
}

/// Makes the disk that the guest sees, with its limits, serial number and queues.
fn disk_for_guest(args: &ServeArgs, service: Service) -> Result<Disk, CliError> {
    service.volume().throttle().change(args.limits.change()).map_err(|error| CliError::Usage(error.to_string()))?;
    let serial = args.disk.serial.unwrap_or_else(|| default_serial(service.volume()));
    let service = service.with_fill(args.tuning.fill()).trusting_arrivals(args.disk.trust_saved_vm);
    Ok(Disk::new(service, serial, args.tuning.queues).with_discard_granularity(args.disk.discard_granularity))
}

/// Applies this command line to the sockets that the running process has handed over.
fn adopt_sockets(args: &DiskArgs, sockets: &mut Sockets) -> Result<(), CliError> {
    // In its sandbox this process may not change the group any more. So the socket gets the new group now, even if the
    // running process should keep the disk.
    if let Err(error) = sockets.front_ends.set_permissions(args.permissions()) {
        log::error!("{}: the group and mode stay as they were: {error}", args.socket.display());
    }
    if sockets.folder.is_none() {
        sockets.folder = folder::connect(args)?;
    }
    Ok(())
}

/// Mounts the folder, if one is asked for, and listens for virtual machines.
fn make_sockets(args: &DiskArgs, disk: &Arc<Disk>, inherited: Option<Inherited>) -> Result<Sockets, CliError> {
    let folder = folder::connect(args)?;
    folder::answer(args, folder.as_ref(), disk, inherited.is_some())?;
    let mut sockets = match inherited {
        Some(inherited) => Sockets::around(inherited.into_socket(args), &args.socket),
        None => Sockets::bind(&args.socket, args.permissions())?,
    };
    sockets.folder = folder;
    Ok(sockets)
}

/// The serial number of a disk without `--serial`: the first digits of the volume's id.
fn default_serial(volume: &Volume) -> Serial {
    let digits = volume.disk_id().simple().to_string();
    digits[..Serial::BYTES].parse().expect("hexadecimal digits are printable")
}

fn log_start(socket: &Path, volume: &Volume, means: &str) {
    let (encryption, cipher) = match volume.encryption() {
        Some(implementation) => ("encrypted", format!("AES-256-XTS ({implementation})")),
        None => ("NOT ENCRYPTED", "no cipher".to_owned()),
    };
    log::info!("volume {}: {cipher}, sectors of {} bytes, {means}", volume.id(), volume.sector_size_bytes());
    let size = size::rounded(volume.size_bytes());
    log::info!("ready: {} ({size}, {encryption}) on {}", volume.location(), socket.display());
    service_manager::tell("READY=1");
}

/// How long an attach may take to end in order: long enough to close its connections.
const GRACE: Duration = Duration::from_millis(500);
