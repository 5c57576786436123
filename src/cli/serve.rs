//! `sealblk serve`: serves one volume to one virtual machine after another.

mod confinement;
pub(super) mod copies;
mod ending;
mod folder;
mod listener;
pub(super) mod origin;
pub(super) mod snapshot;

use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use nix::unistd::Group;
use uuid::Uuid;

use super::io_limits::LimitArgs;
use super::view_args::{EtcdArgs, volume_name};
use super::volume::scrub;
use super::{
    CliError, KeyArgs, TlsArgs, ViewPlace, config, duration, limits, outdated, service_manager, signals, size, usage,
};
use block_io::EngineKind;
use block_io::adaptive_poll::AdaptivePoll;
use block_io::full_disk::OnFull;
use confinement::confine;
use device::config::{DISCARD_GRANULARITY_BYTES_MAX, HOST_BLOCK_BYTES};
use device::vhost::handover::Sockets;
use device::vhost::handover::take::ask;
use device::vhost::rings::QUEUES_MAX;
use device::vhost::server::{self, Stop};
use device::vhost::socket::{Socket, SocketPermissions};
use device::{Disk, Serial};
use disk_format::LockMode;
use keys::{KeyError, KeySource};
use listener::{Inherited, Keeper};
use manager::holds::FolderClones;
use model::NodeName;
use ownership::copies::Copies;
use ownership::folder::Folder;
use ownership::service::Service;
use process::selinux;
use replication::writer::ResyncRate;
use view_store::kubernetes::VolumeName;
use volume::attachment::Attachment;
use volume::origin::FillSettings;
use volume::{Location, Volume};

/// What to serve, and how.
#[derive(Args)]
#[command(arg = config::option(CONFIG), after_help = usage::examples(EXAMPLES))]
pub struct ServeArgs {
    /// Folder of the volume; of a replicated one, of the copy on this node. VOLUME@NAME serves a snapshot, read-only; VOLUME
    /// may then also be the name of a disk, an id, or kubernetes:NAMESPACE/NAME
    #[arg(required_unless_present_any = ["volume", "id"])]
    dir: Option<PathBuf>,
    #[command(flatten)]
    disk: DiskArgs,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    replication: ReplicationArgs,
    #[command(flatten)]
    tuning: TuningArgs,
}

const CONFIG: &str = "Read options from a YAML file. In it, `dir: DIR` is the folder, and `socket: PATH` stands for \
                      --socket PATH";

const EXAMPLES: &str = "  \
  sealblk serve disk --socket disk.sock --socket-group kvm --key file:key.yaml
  sealblk serve vm-1@monday --socket monday.sock --mount /mnt/monday
  sealblk serve --config /etc/sealblk/disks/vm-1.yaml
  sealblk serve --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11 --view file:views \\
      --socket disk.sock --key file:key.yaml \\
      --tls-cert node-a/cert.pem --tls-key node-a/key.pem --tls-ca ca.pem";

/// The disk that the guest gets.
#[derive(Args)]
#[command(next_help_heading = "Disk")]
struct DiskArgs {
    /// Socket to create for the virtual machine
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Take over from the `sealblk serve` that listens on the socket, for an upgrade: the virtual machine goes on, and that
    /// process ends. Does nothing special if there is none
    #[arg(long)]
    replace: bool,
    /// With --replace: fail if there is no such process, as the reload of a service must
    #[arg(long, requires = "replace")]
    must_replace: bool,
    /// Group that may connect, by name or number: the one that QEMU runs as. Its members can read and write the
    /// decrypted disk [default: the group of this process]
    #[arg(long, value_name = "GROUP", value_parser = group)]
    socket_group: Option<u32>,
    /// Permissions of the socket, in octal [default: 660 with --socket-group, otherwise 777 less the umask]
    #[arg(long, value_name = "MODE", value_parser = mode)]
    socket_mode: Option<u32>,
    /// Empty folder to mount, in which the volume is the file disk.img: for qemu-img, dd and other programs, while no
    /// virtual machine uses the disk
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// The folder is mounted: its connection is the standard output. The socket may be a link into it
    #[arg(long, hide = true, requires = "mount")]
    mounted: bool,
    /// Serial number that the guest sees, at most 20 characters [default: from the volume's id]
    #[arg(long, value_name = "TEXT")]
    serial: Option<Serial>,
    /// Refuse all writes
    #[arg(long)]
    read_only: bool,
    /// What happens to writes while the host's disk is full: they wait for room (suspend), or fail (error)
    #[arg(long, value_name = "ACTION", default_value = "suspend", conflicts_with_all = ["replicated", "read_only"],
          hide_possible_values = true)]
    on_full: OnFullArg,
    /// Smallest range that the guest can discard, a power of two from 4K to 16M. Windows 11 needs at least 32K
    #[arg(long, value_name = "SIZE", default_value = "4K", value_parser = discard_granularity)]
    discard_granularity: u32,
}

/// For a volume with several copies.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
struct ReplicationArgs {
    /// Where the list of copies is kept: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", groups = ["replicated", "view_place"],
          conflicts_with_all = ["read_only"])]
    view: Option<ViewPlace>,
    /// Serve the volume with this id. Works on nodes without a copy, too; needs --view
    #[arg(long, value_name = "UUID", group = "named", conflicts_with = "dir", requires = "view_place")]
    id: Option<Uuid>,
    /// Serve this volume of a Kubernetes cluster, as its Volume object describes it: kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name, groups = ["replicated", "named"],
          conflicts_with_all = ["dir", "view", "below_min", "read_only"], requires = "tls_cert")]
    volume: Option<VolumeName>,
    /// For --id and --volume: the folder where the replica of this node keeps its copies
    #[arg(long, value_name = "DIR", default_value = "/var/lib/sealblk", requires = "named")]
    root: PathBuf,
    /// Serve the volume even if a virtual machine uses it on another node
    #[arg(long, requires = "replicated")]
    take_over: bool,
    /// The volume is for one node at a time: take it unless another node has it, or keep it unless another node has had it since
    #[arg(long, hide = true, requires = "replicated")]
    one_node: Option<OneNodeArg>,
    /// File in which the CSI driver keeps the addresses of nodes that have moved
    #[arg(long, hide = true, requires = "replicated")]
    moves: Option<PathBuf>,
    /// Name of this node among the volume's members [default: the first name in its certificate]
    #[arg(long, value_name = "NAME", requires = "replicated")]
    node: Option<NodeName>,
    /// How long a copy may take to answer before the volume continues without it
    #[arg(long, value_name = "TIME", default_value = "3s", requires = "replicated",
          value_parser = duration::parse_timeout)]
    peer_timeout: Duration,
    /// What happens to writes while fewer copies are in sync than the failure mode requires: they wait (suspend), or fail
    /// (error)
    #[arg(
        long,
        value_name = "ACTION",
        default_value = "suspend",
        requires = "replicated",
        hide_possible_values = true
    )]
    below_min: BelowMinArg,
    /// Compare the copies regularly, such as every 7d [default: never]
    #[arg(long, value_name = "TIME", requires = "replicated", value_parser = duration::parse_interval)]
    scrub_every: Option<Duration>,
    /// Repair copies that differ from the majority of those in sync. Without this, differences are only logged
    #[arg(long, requires = "scrub_every")]
    scrub_repair: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

/// How much of the machine to use.
#[derive(Args)]
#[command(next_help_heading = "Tuning")]
struct TuningArgs {
    /// Maximum number of queues, 1 to 256. Queues that the virtual machine does not start cost nothing
    #[arg(long, value_name = "NUMBER", default_value_t = QUEUES_MAX,
          value_parser = clap::value_parser!(u16).range(1..=QUEUES_MAX as i64))]
    queues: u16,
    /// How to do I/O: io-uring, threads, inline (in the thread of the queue), or auto: inline for a file in memory,
    /// otherwise io-uring where it works
    #[arg(long, default_value = "auto")]
    engine: EngineChoice,
    /// Longest time to poll for the next request before sleeping, in microseconds. 0 never polls
    #[arg(long, value_name = "TIME", default_value_t = POLL_US, value_parser = clap::value_parser!(u64).range(0..=POLL_US_MAX))]
    poll_us: u64,
    /// How long stopping may wait for the guest's requests in progress, and for a last flush
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration::parse_timeout)]
    stop_timeout: Duration,
    /// How long a virtual machine uses a clone before that is filled from its origin
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration::parse)]
    fill_after: Duration,
    /// Maximum rate per second of a resync, for all copies together, and of a clone's fill. It drops while the guest slows down
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = scrub::rate)]
    resync_rate_max: u64,
    /// Minimum rate of both per second, kept even when the guest slows down
    #[arg(long, value_name = "SIZE", default_value = "16M", value_parser = size::parse)]
    resync_rate_min: u64,
    /// For --scrub-every: maximum read rate per second on each copy. It drops while guest writes slow down
    #[arg(long, value_name = "SIZE", default_value = "16M", requires = "scrub_every", value_parser = scrub::rate)]
    scrub_rate: u64,
    /// Keep all privileges after the start, to find out whether their loss causes a problem
    #[arg(long)]
    no_sandbox: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum OnFullArg {
    Suspend,
    Error,
}

#[derive(Clone, Copy, ValueEnum)]
enum BelowMinArg {
    Suspend,
    Error,
}

#[derive(Clone, Copy, ValueEnum)]
enum OneNodeArg {
    Take,
    Keep,
}

#[derive(Clone, Copy)]
enum EngineChoice {
    Auto,
    Fixed(EngineKind),
}

impl std::str::FromStr for EngineChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            _ => {
                text.parse().map(Self::Fixed).map_err(|_: String| "write io-uring, threads, inline or auto".to_owned())
            }
        }
    }
}

impl ServeArgs {
    fn is_replicated(&self) -> bool {
        self.replication.volume.is_some() || self.replication.view.is_some()
    }
}

impl ReplicationArgs {
    /// Warns of the options that have no effect on a volume in one folder.
    fn warn(&self) {
        outdated::warn_of_certificate(&self.tls);
        self.etcd.check(None);
    }
}

impl TuningArgs {
    fn resync_rate(&self) -> ResyncRate {
        ResyncRate { min: self.resync_rate_min.min(self.resync_rate_max), max: self.resync_rate_max }
    }
}

impl DiskArgs {
    fn permissions(&self) -> SocketPermissions {
        SocketPermissions { group: self.socket_group, mode: self.socket_mode }
    }
}

/// Runs until a signal stops it.
pub fn run(args: Arc<ServeArgs>) -> Result<(), CliError> {
    limits::raise_open_files();
    // SAFETY: a process runs one command, and this one has opened no socket yet.
    let inherited = unsafe { Inherited::take(&args.disk) };
    let is_stopped = Arc::default();
    // From here on a signal ends the process in order, even while the volume is being opened.
    let stop = signals::stop_or_restart_daemon(&is_stopped).map_err(CliError::Signals)?;
    let keeper = Keeper::of(&args.disk, is_stopped);
    let replication = &args.replication;
    args.limits.check()?;
    let snapshot = snapshot::named(&args)?;
    if snapshot.is_none() {
        args.key.check_cluster(replication.volume.is_some(), replication.view.as_ref())?;
    }
    if args.disk.mounted {
        selinux::serve_containers();
    }
    // A socket that cannot be created is an error before this process replaces the writer on another node.
    if !args.disk.replace && !args.disk.mounted && inherited.is_none() {
        Socket::probe(&args.disk.socket, args.disk.permissions())?;
    }
    // Before this process makes sockets of its own there.
    if args.disk.must_replace && args.disk.socket.symlink_metadata().is_err() {
        return Err(CliError::NoneToReplace { socket: args.disk.socket.clone() });
    }
    let attached = if args.is_replicated() || snapshot.is_some() {
        let (theirs, stop_too) = (args.clone(), stop.try_clone().map_err(CliError::Signals)?);
        let attach = move || match snapshot {
            Some(snapshot) => snapshot::attach(&theirs, &snapshot, Some(stop_too.as_fd())).map(Some),
            None => copies::attach(&theirs, stop_too.as_fd()),
        };
        let attached = signals::do_until("attach", stop.as_fd(), GRACE, attach);
        attached.map_err(CliError::Signals)?.unwrap_or(Ok(None))
    } else {
        replication.warn();
        attach_folder(&args, stop.as_fd())
    };
    let attached = match attached {
        Err(CliError::Key(KeyError::Stopped)) => {
            log::info!("stopped before the key was read");
            return Ok(());
        }
        Ok(None) => {
            log::info!("stopped before the volume was ready");
            return Ok(());
        }
        Ok(Some(attached)) => attached,
        Err(error) => return Err(error),
    };
    let volume = attached.service.volume().location().clone();
    let (theirs, stop_too) = (args.clone(), stop.try_clone().map_err(CliError::Signals)?);
    let copies = attached.copies.clone();
    if let Some(copies) = copies.clone() {
        ending::say_what_it_waits_for(stop.try_clone().map_err(CliError::Signals)?, copies);
    }
    let serving = move || serve(&theirs, attached, inherited, &keeper, stop_too.as_fd());
    let served =
        signals::do_until("serve", stop.as_fd(), args.tuning.stop_timeout, serving).map_err(CliError::Signals)?;
    served.unwrap_or_else(|| {
        let why = copies.and_then(|copies| copies.waits_for());
        let why = why.map_or_else(|| "the disk may hang".to_owned(), |why| format!("writes {why}"));
        Err(CliError::NotEnded { volume, seconds: args.tuning.stop_timeout.as_secs_f32(), why })
    })
}

/// Checks what can be checked while the volume is in use.
pub fn check(args: &ServeArgs) -> Result<(), CliError> {
    let ServeArgs { dir, limits, replication, key, .. } = args;
    limits.check()?;
    if let Some(snapshot) = snapshot::named(args)? {
        return snapshot::attach(args, &snapshot, None).map(drop);
    }
    key.check_cluster(replication.volume.is_some(), replication.view.as_ref())?;
    if args.is_replicated() {
        replication.etcd.check(replication.view.as_ref());
        replication.tls.open()?;
    } else {
        replication.warn();
    }
    let Some(dir) = dir else {
        // Whether it is the right key shows only with the volume.
        return if matches!(key.source()?, Some(KeySource::File(_))) { key.load().map(drop) } else { Ok(()) };
    };
    let key = key.load()?;
    let volume = match args.is_replicated() {
        true => Volume::of_copy(dir, key.as_ref())?,
        false => Volume::on_standby(dir, key.as_ref(), LockMode::Exclusive)?,
    };
    origin::paths(&volume).map(drop)
}

/// A volume that is ready for a guest.
struct Attached {
    service: Service,
    /// How sectors are read and written, for the log.
    means: String,
    /// Of a replicated volume.
    copies: Option<Copies>,
    /// Where the view is, for the snapshot of a replicated volume.
    reads_view: Option<ViewPlace>,
}

/// Serves a volume until the process is told to stop.
fn serve(
    args: &ServeArgs,
    attached: Attached,
    inherited: Option<Inherited>,
    keeper: &Keeper,
    stop: BorrowedFd<'_>,
) -> Result<(), CliError> {
    let Attached { service, means, copies, reads_view } = attached;
    service.volume().throttle().change(args.limits.change()).map_err(|error| CliError::Usage(error.to_string()))?;
    let volume = service.volume().location().clone();
    let serial = args.disk.serial.unwrap_or_else(|| default_serial(service.volume()));
    let service = service.with_fill(FillSettings { delay: args.tuning.fill_after, rate: args.tuning.resync_rate() });
    let disk = Disk::new(service, serial, args.tuning.queues).with_discard_granularity(args.disk.discard_granularity);
    let disk = Arc::new(disk);
    let poll = AdaptivePoll::new(Duration::from_micros(args.tuning.poll_us));
    let path = &args.disk.socket;
    let replace = |source| CliError::Replace { socket: path.clone(), source };
    let running = if args.disk.replace {
        ask(path, disk.service().volume().disk_id(), args.disk.mount.is_some()).map_err(replace)?
    } else {
        None
    };
    if args.disk.must_replace && running.is_none() {
        return Err(CliError::NoneToReplace { socket: path.clone() });
    }
    let (sockets, taken) = match running {
        Some((mut sockets, running)) => {
            copies.as_ref().map_or(Ok(()), Copies::check)?;
            // Later this process may not change the group. If the running one keeps the disk, its socket has the new one, too.
            if let Err(error) = sockets.front_ends.set_permissions(args.disk.permissions()) {
                log::error!("{}: the group and mode stay as they were: {error}", path.display());
            }
            if sockets.folder.is_none() {
                sockets.folder = folder::connect(&args.disk)?;
            }
            confine(args, disk.service(), reads_view.as_ref())?;
            let taken = running.take_over(&sockets, &disk, &poll, stop).map_err(replace)?;
            folder::answer(&args.disk, sockets.folder.as_ref(), &disk, true)?;
            (sockets, taken)
        }
        None => {
            let folder = folder::connect(&args.disk)?;
            folder::answer(&args.disk, folder.as_ref(), &disk, inherited.is_some())?;
            let mut sockets = match inherited {
                Some(inherited) => Sockets::around(inherited.into_socket(&args.disk), path),
                None => Sockets::bind(path, args.disk.permissions())?,
            };
            sockets.folder = folder;
            confine(args, disk.service(), reads_view.as_ref())?;
            (sockets, None)
        }
    };
    keeper.keep(&sockets.front_ends);
    if args.disk.replace
        && taken.is_none()
        && let Some(copies) = &copies
        && !copies::begin(args, copies, &volume, stop)?
    {
        log::info!("stopped before the volume was ready");
        return Ok(());
    }
    log_start(path, disk.service().volume(), &means);
    let stop = Stop { signal: stop, has_successor: &|| keeper.has_successor() };
    let successor = server::run(&sockets, taken, &disk, &poll, stop).map_err(|source| {
        if copies.is_some() { CliError::ServeCopies { volume, source } } else { CliError::Serve { volume, source } }
    })?;
    drop(disk);
    match successor {
        Some(process) => service_manager::tell(&format!("MAINPID={process}")),
        None => log::info!("stopped; all writes are on disk"),
    }
    Ok(())
}

/// Opens a volume that is not replicated.
fn attach_folder(args: &ServeArgs, stop: BorrowedFd<'_>) -> Result<Option<Attached>, CliError> {
    let Some(dir) = &args.dir else { return Err(CliError::Usage("give the volume's folder".to_owned())) };
    let key = args.key.load_unless(Some(stop))?;
    let read_only = args.disk.read_only;
    let access = if read_only { LockMode::Shared } else { LockMode::Exclusive };
    let volume = Arc::new(Volume::on_standby(dir, key.as_ref(), access)?);
    drop(key);
    origin::paths(&volume)?;
    if !read_only {
        origin::start_helper(&volume, dir)?;
    }
    let kind = engine(args.tuning.engine, &volume);
    let on_full = match args.disk.on_full {
        OnFullArg::Suspend => OnFull::Suspend,
        OnFullArg::Error => OnFull::Error,
    };
    // Only to see that it can be: another process may write to it.
    let attachment = Attachment::new(volume.clone(), kind, true);
    let attachment = attachment.map_err(|source| CliError::Serve { volume: Location::Folder(dir.clone()), source })?;
    if let Some(store) = volume.store().filter(|_| !read_only)
        && let Err(error) = store.record_device()
    {
        log::warn!("cannot record on which device the volume is: {error}");
    }
    let caching = attachment.caching().map_or(String::new(), |caching| format!(", {caching} I/O"));
    let means = format!("{kind} engine{caching}");
    let clones = Arc::new(FolderClones(dir.to_owned()));
    let folder = Folder::new(volume.clone(), kind, read_only, on_full, &args.disk.socket, clones);
    Ok(Some(Attached {
        service: Service::new(volume, read_only, Box::new(folder)),
        means,
        copies: None,
        reads_view: None,
    }))
}

/// The number of a group. In a container, QEMU's group may have no name.
pub(super) fn group(text: &str) -> Result<u32, String> {
    if let Ok(number) = text.parse() {
        // chown(2) takes the last number for "leave the group as it is".
        return if number == u32::MAX { Err("not a group number".to_owned()) } else { Ok(number) };
    }
    match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => Err("no such group on this machine: see `getent group`".to_owned()),
        Err(error) => Err(format!("cannot read the groups of this machine: {error}")),
    }
}

fn mode(text: &str) -> Result<u32, String> {
    match u32::from_str_radix(text, 8) {
        Ok(mode @ ..=0o777) => Ok(mode),
        _ => Err("write permissions in octal, such as 660".to_owned()),
    }
}

fn engine(choice: EngineChoice, volume: &Volume) -> EngineKind {
    match choice {
        EngineChoice::Fixed(kind) => kind,
        EngineChoice::Auto => {
            let (kind, obstacle) = volume.suitable_engine();
            if let Some(obstacle) = obstacle {
                log::info!("io_uring does not work here ({obstacle}): using {kind}");
            }
            kind
        }
    }
}

fn discard_granularity(text: &str) -> Result<u32, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    let fits =
        |bytes: &u32| bytes.is_power_of_two() && (HOST_BLOCK_BYTES..=DISCARD_GRANULARITY_BYTES_MAX).contains(bytes);
    u32::try_from(bytes).ok().filter(fits).ok_or_else(|| "give a power of two from 4K to 16M".to_owned())
}

/// The first digits of the volume's id, as many as the field holds.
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
/// About what two wake-ups take. Polling more than doubles the speed where a request takes less than that, and does not
/// happen where one takes more. See docs/performance.md.
const POLL_US: u64 = 50;
const POLL_US_MAX: u64 = 1000;
