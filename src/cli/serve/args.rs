//! The arguments of `sealblk serve`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use nix::unistd::Group;
use uuid::Uuid;

use crate::cli::disk_args::disk_parser;
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::io_limits::LimitArgs;
use crate::cli::upkeep_args::{self, Schedule};
use crate::cli::volume::scrub;
use crate::cli::{KeyArgs, TlsArgs, config, duration, size, usage};
use backup::Retention;
use block_io::EngineKind;
use device::Serial;
use device::config::{DISCARD_GRANULARITY_BYTES_MAX, HOST_BLOCK_BYTES};
use device::vhost::rings::QUEUES_MAX;
use device::vhost::socket::SocketPermissions;
use manager::operations::backup::{Days, ScheduledTarget};
use manager::options::volume_name;
use manager::{DiskRef, ViewPlace, VolumeOptions};
use model::NodeName;
use replication::writer::ResyncRate;
use replication_io::writer::ScrubSchedule;
use view_store::kubernetes::VolumeName;
use volume::origin::FillSettings;

/// What to serve, and how.
// The parser checks only the rules that hold for every volume. `Request::of` checks the others.
#[derive(Args)]
#[command(arg = config::option(CONFIG), after_help = usage::examples(EXAMPLES))]
pub struct ServeArgs {
    /// Directory of the volume, or of this node's copy. Or the name of a disk, an id, or kubernetes:NAMESPACE/NAME.
    /// DISK@NAME serves a snapshot, read-only
    #[arg(value_name = "DISK", value_parser = disk_parser(), required_unless_present_any = ["volume", "id"])]
    pub(super) dir: Option<DiskRef>,
    #[command(flatten)]
    pub(super) disk: DiskArgs,
    #[command(flatten)]
    pub(super) limits: LimitArgs,
    #[command(flatten)]
    pub(super) key: KeyArgs,
    #[command(flatten)]
    pub(super) replication: ReplicationArgs,
    #[command(flatten)]
    pub(super) tuning: TuningArgs,
}

const CONFIG: &str = "Read options from a YAML file. In the file, `dir: DIR` names the volume, and `socket: PATH` \
                      stands for --socket PATH";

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
pub(super) struct DiskArgs {
    /// Socket to create for the VM
    #[arg(long, value_name = "PATH")]
    pub(super) socket: PathBuf,
    /// Take over from the `sealblk serve` that listens on the socket, for an upgrade: the VM keeps running, and the old
    /// process exits. If no process listens, start as usual
    #[arg(long)]
    pub(super) replace: bool,
    /// With --replace: fail if there is no process to replace. The reload of a service uses this
    #[arg(long, requires = "replace")]
    pub(super) must_replace: bool,
    /// Group that may connect, by name or number: the group that QEMU runs as. Its members can read and write the
    /// decrypted disk [default: the group of this process]
    #[arg(long, value_name = "GROUP", value_parser = group)]
    pub(super) socket_group: Option<u32>,
    /// Permissions of the socket, in octal [default: 660 with --socket-group, otherwise 777 less the umask]
    #[arg(long, value_name = "MODE", value_parser = mode)]
    pub(super) socket_mode: Option<u32>,
    /// Empty directory to mount, in which the volume is the file disk.img: for qemu-img, dd and other programs, while
    /// no VM uses the disk
    #[arg(long, value_name = "DIR")]
    pub(super) mount: Option<PathBuf>,
    /// The directory is mounted: its connection is the standard output. The socket may be a link into it
    #[arg(long, hide = true, requires = "mount")]
    pub(super) mounted: bool,
    /// Serial number that the guest sees, at most 20 characters [default: from the volume's id]
    #[arg(long, value_name = "TEXT")]
    pub(super) serial: Option<Serial>,
    /// Where `sealblk backup run` backs this disk up each night: a directory, s3://BUCKET/PREFIX, or off [default: from
    /// the host's defaults]
    #[arg(long, value_name = "TARGET")]
    backup: Option<ScheduledTarget>,
    /// Which of those backups to keep, such as daily=7,weekly=4, or all [default: from the host's defaults, or all]
    #[arg(long, value_name = "RULES")]
    backup_keep: Option<Retention>,
    /// The time within which the nightly runs read all those backups back, or off [default: from the host's defaults, or
    /// 30d]
    #[arg(long, value_name = "DAYS")]
    backup_verify: Option<Days>,
    /// A name that the disks of one VM share. The nightly run takes their snapshots together
    #[arg(long, value_name = "NAME")]
    backup_group: Option<String>,
    /// Shell command that freezes the guest's file systems for the nightly backup
    #[arg(long, value_name = "COMMAND", requires = "backup_thaw")]
    backup_freeze: Option<String>,
    /// Shell command that thaws them again
    #[arg(long, value_name = "COMMAND", requires = "backup_freeze")]
    backup_thaw: Option<String>,
    /// Time between two scrubs, such as 7d, or never [default: 30d, with --scrub-repair]
    #[arg(long, value_name = "TIME", value_parser = upkeep_args::schedule)]
    scrub_every: Option<Schedule>,
    /// Let a VM that was saved or migrated go on, even if it has run on another volume or the disk has changed since.
    /// Only for a disk that has exactly the content which the VM left, as after a restore
    #[arg(long)]
    pub(super) trust_saved_vm: bool,
    /// Refuse all writes
    #[arg(long)]
    pub(super) read_only: bool,
    /// What happens to writes while the host's disk is full: they wait for free space (suspend), or fail (error)
    /// [default: suspend]
    #[arg(long, value_name = "ACTION", conflicts_with_all = ["replicated", "read_only"], hide_possible_values = true)]
    pub(super) on_full: Option<OnFullArg>,
    /// Smallest range that the guest can discard, a power of two from 4K to 16M. Windows 11 needs at least 32K
    #[arg(long, value_name = "SIZE", default_value = "4K", value_parser = discard_granularity)]
    pub(super) discard_granularity: u32,
}

/// The options for a volume with several copies.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
pub(super) struct ReplicationArgs {
    /// Where the list of copies is kept: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", group = "replicated")]
    pub(super) view: Option<ViewPlace>,
    /// Serve the volume with this id. Works on nodes without a copy, too; needs --view
    #[arg(long, value_name = "UUID", group = "named", conflicts_with = "dir")]
    pub(super) id: Option<Uuid>,
    /// Serve this volume of a Kubernetes cluster, as its Volume object describes it: kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name, groups = ["replicated", "named"],
          conflicts_with_all = ["dir", "view", "below_min", "read_only"])]
    pub(super) volume: Option<VolumeName>,
    /// For --id and --volume: the directory where the replica of this node keeps its copies [default: /var/lib/sealblk]
    #[arg(long, value_name = "DIR")]
    pub(super) root: Option<PathBuf>,
    /// Serve the volume even if a VM uses it on another node
    #[arg(long)]
    pub(super) take_over: bool,
    /// Restrict the volume to one node at a time. take: fail if another node holds the volume. keep: fail if another
    /// node has held the volume in the meantime
    #[arg(long, hide = true)]
    pub(super) one_node: Option<OneNodeArg>,
    /// File in which the CSI driver keeps the addresses of nodes that have moved
    #[arg(long, hide = true)]
    pub(super) moves: Option<PathBuf>,
    /// Name of this node among the volume's members [default: the first name in its certificate]
    #[arg(long, value_name = "NAME")]
    pub(super) node: Option<NodeName>,
    /// How long a copy may take to answer before the volume continues without it [default: 3s]
    #[arg(long, value_name = "TIME", value_parser = duration::parse_timeout)]
    peer_timeout: Option<Duration>,
    /// What happens to writes while fewer copies are in sync than the failure mode requires: they wait (suspend), or
    /// fail (error) [default: suspend]
    #[arg(long, value_name = "ACTION", hide_possible_values = true)]
    pub(super) below_min: Option<BelowMinArg>,
    /// With --scrub-every: repair copies that differ from the majority of the copies in sync. Without this, that option
    /// heals only blocks that cannot be read
    #[arg(long, requires = "scrub_every")]
    scrub_repair: bool,
    #[command(flatten)]
    pub(super) tls: TlsArgs,
    #[command(flatten)]
    pub(super) etcd: EtcdArgs,
}

/// How much of the machine to use.
#[derive(Args)]
#[command(next_help_heading = "Tuning")]
pub(super) struct TuningArgs {
    /// Maximum number of queues, 1 to 256. Queues that the VM does not start cost nothing
    #[arg(long, value_name = "NUMBER", default_value_t = QUEUES_MAX,
          value_parser = clap::value_parser!(u16).range(1..=QUEUES_MAX as i64))]
    pub(super) queues: u16,
    /// How to do I/O: io-uring, threads, inline (in the thread of the queue), or auto: inline for a file in memory,
    /// otherwise io-uring where it works
    #[arg(long, default_value = "auto")]
    pub(super) engine: EngineChoice,
    /// Longest time to poll for the next request before sleeping, in microseconds. 0 never polls
    #[arg(long, value_name = "TIME", default_value_t = POLL_US,
          value_parser = clap::value_parser!(u64).range(0..=POLL_US_MAX))]
    pub(super) poll_us: u64,
    /// How long stopping may wait for the guest's requests in progress, and for a last flush
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration::parse_timeout)]
    pub(super) stop_timeout: Duration,
    /// How long a VM uses a clone before the clone is filled from its origin, or never [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = duration::parse_delay)]
    fill_after: Option<Duration>,
    /// Maximum rate per second of a resync, for all copies together, and of a clone's fill. The rate drops while the
    /// guest slows down [default: 1G]
    #[arg(long, value_name = "SIZE", value_parser = scrub::rate)]
    resync_rate_max: Option<u64>,
    /// Minimum rate per second of a resync, of a fill, and of a merge in a volume without copies. This rate is kept
    /// even when the guest slows down [default: 16M]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    resync_rate_min: Option<u64>,
    /// Maximum read rate per second of a scheduled scrub, on each copy. The rate drops beside a busy guest
    #[arg(long, value_name = "SIZE", default_value = "16M", value_parser = scrub::rate)]
    scrub_rate: u64,
    /// Keep all privileges after the start, to find out whether their loss causes a problem
    #[arg(long)]
    pub(super) no_sandbox: bool,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum OnFullArg {
    Suspend,
    Error,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum BelowMinArg {
    Suspend,
    Error,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum OneNodeArg {
    Take,
    Keep,
}

#[derive(Clone, Copy)]
pub(super) enum EngineChoice {
    Auto,
    Fixed(EngineKind),
}

impl std::str::FromStr for EngineChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "auto" {
            return Ok(Self::Auto);
        }
        match text.parse() {
            Ok(kind) => Ok(Self::Fixed(kind)),
            Err(_) => Err("write io-uring, threads, inline or auto".to_owned()),
        }
    }
}

impl ServeArgs {
    /// Adds the options of this command line to those that every command has.
    pub(super) fn options(&self, base: VolumeOptions) -> VolumeOptions {
        VolumeOptions {
            key: self.key.options(),
            cluster: self.key.cluster_options(),
            view: self.replication.view.clone(),
            tls: self.replication.tls.paths(),
            etcd: self.replication.etcd.options(),
            root: self.replication.root.clone(),
            node: self.replication.node.clone(),
            ..base
        }
    }

    /// When and how the disk is scrubbed. `None` for never.
    pub(super) fn scrub_schedule(&self) -> Option<ScrubSchedule> {
        let rate = self.tuning.scrub_rate;
        match self.disk.scrub_every {
            Some(Schedule(every)) => Some(ScrubSchedule { every: every?, rate, repair: self.replication.scrub_repair }),
            None => Some(ScrubSchedule { every: SCRUB_EVERY, rate, repair: true }),
        }
    }

    /// The first given option that only the writer of a replicated volume uses.
    pub(super) fn option_of_replicated_writer(&self) -> Option<&'static str> {
        let replication = &self.replication;
        first_given([
            ("--take-over", replication.take_over),
            ("--one-node", replication.one_node.is_some()),
            ("--moves", replication.moves.is_some()),
            ("--peer-timeout", replication.peer_timeout.is_some()),
            ("--below-min", replication.below_min.is_some()),
            ("--scrub-repair", replication.scrub_repair),
        ])
    }

    /// The first given option that only a writer uses, of a folder or of copies.
    pub(super) fn option_of_writer(&self) -> Option<&'static str> {
        let of_any_writer = first_given([
            ("--scrub-every", self.disk.scrub_every.is_some()),
            ("--on-full", self.disk.on_full.is_some()),
            ("--fill-after", self.tuning.fill_after.is_some()),
            ("--resync-rate-max", self.tuning.resync_rate_max.is_some()),
            ("--resync-rate-min", self.tuning.resync_rate_min.is_some()),
        ]);
        of_any_writer.or(self.option_of_replicated_writer())
    }
}

fn first_given(options: impl IntoIterator<Item = (&'static str, bool)>) -> Option<&'static str> {
    for (option, is_given) in options {
        if is_given {
            return Some(option);
        }
    }
    None
}

impl DiskArgs {
    pub(super) fn permissions(&self) -> SocketPermissions {
        SocketPermissions { group: self.socket_group, mode: self.socket_mode }
    }
}

impl ReplicationArgs {
    pub(super) fn peer_timeout(&self) -> Duration {
        self.peer_timeout.unwrap_or(PEER_TIMEOUT)
    }
}

impl TuningArgs {
    pub(super) fn resync_rate(&self) -> ResyncRate {
        let max = self.resync_rate_max.unwrap_or(RESYNC_RATE_MAX);
        let min = self.resync_rate_min.unwrap_or(RESYNC_RATE_MIN);
        ResyncRate { min: min.min(max), max }
    }

    /// When and how fast a clone is filled.
    pub(super) fn fill(&self) -> FillSettings {
        FillSettings { delay: self.fill_after.unwrap_or(FILL_AFTER), rate: self.resync_rate() }
    }
}

/// Parses a group by its name or its number. In a container, QEMU's group may have no name.
pub fn group(text: &str) -> Result<u32, String> {
    if let Ok(number) = text.parse() {
        // chown(2) takes the last number for "leave the group as it is".
        return if number == u32::MAX { Err("not a group number".to_owned()) } else { Ok(number) };
    }
    match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => Err("no such group on this host: see `getent group`".to_owned()),
        Err(error) => Err(format!("cannot read the groups of this host: {error}")),
    }
}

fn mode(text: &str) -> Result<u32, String> {
    match u32::from_str_radix(text, 8) {
        Ok(mode @ ..=0o777) => Ok(mode),
        _ => Err("write permissions in octal, such as 660".to_owned()),
    }
}

fn discard_granularity(text: &str) -> Result<u32, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    match u32::try_from(bytes) {
        Ok(bytes @ HOST_BLOCK_BYTES..=DISCARD_GRANULARITY_BYTES_MAX) if bytes.is_power_of_two() => Ok(bytes),
        _ => Err("give a power of two from 4K to 16M".to_owned()),
    }
}

// The help of the options repeats these five defaults.
const SCRUB_EVERY: Duration = Duration::from_secs(30 * 24 * 3600);
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const FILL_AFTER: Duration = Duration::from_secs(60);
const RESYNC_RATE_MAX: u64 = 1 << 30;
const RESYNC_RATE_MIN: u64 = 16 << 20;
/// The default time to poll: about what two wake-ups take. Polling more than doubles the speed where a request takes
/// less than that. A disk that takes more is not polled for.
const POLL_US: u64 = 500;
const POLL_US_MAX: u64 = 1000;
