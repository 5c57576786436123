//! The command line: one file a subcommand, with its arguments, its questions and its output.
//!
//! A command line is parsed once. [`disk_args`] hands its options to the manager, which finds the volume and fills in
//! the host's defaults. For `sealblk disk`, [`wording`] turns the volumes in all texts into disks.
//!
//! Exit status 0 means done, 1 that the work failed, 2 wrong usage. A failure is one line on standard error: what
//! failed, on which object, and what to do. When the reader of standard output has closed the pipe, a command ends
//! without a word, with the status that a shell gives for SIGPIPE.

mod backup;
mod benchmark;
mod check_config;
#[cfg_attr(not(feature = "cluster"), path = "without_cluster.rs")]
mod cluster;
mod completion;
mod config;
mod config_check;
mod confirm;
mod copy_wishes;
mod disk;
mod disk_args;
mod drive;
mod duration;
mod error;
mod etcd_args;
#[cfg(any(test, feature = "testing"))]
#[path = "../../fuzz/harness/cli.rs"]
pub mod fuzz;
mod generate_docs;
mod go_back;
mod help_groups;
mod io_limits;
mod journal;
mod key;
mod key_args;
mod kubelet;
mod libvirt;
mod limits;
mod log_lines;
mod map;
mod member_arg;
mod metrics;
mod mounts;
mod node;
mod output;
mod progress;
mod replica;
mod serve;
mod service_manager;
mod signals;
mod similar_commands;
mod site;
mod site_args;
mod size;
mod status;
mod table;
mod tls;
mod tls_args;
mod top;
mod unseen;
mod upkeep;
mod upkeep_args;
mod usage;
mod volume;
mod wording;

use std::io::{self, Write};
use std::sync::OnceLock;

use self::backup::BackupCommand;
use self::backup::environment::DefaultFile;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};

use config::CommandLine;
pub use error::CliError;
use key_args::KeyArgs;
use manager::words::{one_line, shell_word};
use tls_args::TlsArgs;

/// Encrypted, replicated disks for virtual machines, served over vhost-user.
#[derive(Parser)]
#[command(name = "sealblk", version = version(), before_help = FIRST_STEP, after_help = usage::examples(EXAMPLES))]
struct Cli {
    /// Also log the views and the connections of a disk that the command opens
    #[arg(long, global = true, display_order = 1000)]
    verbose: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Say whether all is well on this host and in its site, and how to mend what is not
    Status(Box<status::StatusArgs>),
    /// Add, list, snapshot, resize and remove disks
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Back disks up to a directory or to S3, as ciphertext; list, verify, prune and restore backups
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Show what all disks of this host are doing
    Top(top::TopArgs),
    /// Set up the hosts that keep each other's copies
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Register, list, rebalance, drain and remove the nodes that store copies
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// List, drain and remove the drives that store copies
    #[command(subcommand)]
    Drive(drive::DriveCommand),
    /// Create, clone and delete volumes that have no settings or service. Its other commands are those of `disk`
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Save the one file that brings all disks back; rotate keys, or lock them with a TPM or a server
    #[command(subcommand, before_help = key::FIRST_STEP)]
    Key(key::KeyCommand),
    /// Create the certificates by which nodes trust each other
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Check the settings files of this host's disks and replica, also while they are in use
    CheckConfig(check_config::CheckConfigArgs),
    /// Prepare this host for an earlier release: say what stands in the way, and undo what is safe to undo
    GoBack(go_back::GoBackArgs),
    /// Measure how fast this host encrypts
    Benchmark(benchmark::BenchmarkArgs),
    /// Serve a volume to a VM over vhost-user
    Serve(Box<serve::ServeArgs>),
    /// Make a served disk a block device of this host, until that device is detached
    Map(map::MapArgs),
    /// Keep this node's copies of replicated volumes
    Replica(replica::ReplicaArgs),
    /// Replace lost copies, and scrub idle volumes, together with the other hosts
    Upkeep(Box<upkeep::UpkeepArgs>),
    /// Report to Prometheus what all disks of this host are doing
    Metrics(metrics::MetricsArgs),
    /// Create and protect the keys for a Kubernetes cluster's PVCs, and sign its nodes' certificates
    Controller(cluster::ControllerArgs),
    /// Make volumes for a Kubernetes cluster's PVCs, and give them to its pods
    Csi(cluster::CsiArgs),
    /// Release the parent of a clone that `sealblk serve` has filled
    #[command(hide = true)]
    ReleaseParent(serve::origin::HelperArgs),
    /// Switch a disk to its new key before its service starts, for the services of the package
    #[command(hide = true)]
    SwitchVolume(disk::rekey::SwitchArgs),
    /// Name the links that the volumes of this host have, for the upgrade of the package
    #[command(hide = true)]
    NameLinks,
    /// Keep a file system frozen for another sealblk, which takes a snapshot
    #[command(hide = true)]
    Freeze(map::FreezeArgs),
    /// Look after the mounts of mapped disks, for the services of the package
    #[command(hide = true, subcommand)]
    Mounts(mounts::MountsCommand),
    /// Look after the disks of libvirt's VMs, for the hook and the services of the package
    #[command(hide = true, subcommand)]
    Libvirt(libvirt::LibvirtCommand),
    /// Write manual pages and shell completions into a directory
    #[command(hide = true)]
    GenerateDocs(generate_docs::GenerateDocsArgs),
}

impl Cli {
    /// The definition of the command line for help, manual pages and completions. Parsing does without its cost.
    fn for_people() -> clap::Command {
        wording::in_help(Cli::command())
    }
}

impl Command {
    /// Whether the command runs until it is stopped. Its log lines then have a time and a level.
    fn is_daemon(&self) -> bool {
        match self {
            Command::Serve(_) | Command::Metrics(_) | Command::Upkeep(_) | Command::Controller(_) => true,
            Command::Map(_) | Command::Mounts(_) => true,
            Command::Libvirt(command) => matches!(command, libvirt::LibvirtCommand::StartWhenReady { .. }),
            Command::Csi(args) => args.is_daemon(),
            Command::Replica(args) => args.is_daemon(),
            Command::Tls(command) => command.is_daemon(),
            Command::Site(command) => command.is_daemon(),
            Command::Key(command) => command.is_daemon(),
            _ => false,
        }
    }

    /// Whether the writes of a block device may pass through this process.
    fn is_in_writeback(&self) -> bool {
        matches!(self, Command::Serve(_) | Command::Map(_) | Command::Replica(_))
    }
}

/// The first line of the help.
const FIRST_STEP: &str = "sealblk disk add vm-1 --size 10G    creates a disk, and serves it from now on";

const EXAMPLES: &str = "  \
  sealblk disk add vm-1 --size 10G
  sealblk disk list
  sealblk disk snapshot vm-1@monday
  sealblk status

Without root or systemd:
  sealblk key generate --output key.yaml
  sealblk volume create disk --size 10G --key file:key.yaml
  sealblk serve disk --socket disk.sock --key file:key.yaml";

/// Runs the command that the arguments of this process name, and ends the process. `commit` is the commit that the
/// program was built from, or empty.
pub fn run(commit: &str) -> ! {
    if !commit.is_empty() {
        let _ = VERSION.set(format!("{} ({commit})", env!("CARGO_PKG_VERSION")));
    }
    let status = match protected() {
        Ok(status) => {
            log_lines::end("");
            status
        }
        Err(error) if error.is_closed_pipe() => {
            log_lines::end("");
            CLOSED_PIPE
        }
        Err(error) => {
            output::complain(&error);
            // After any status but 1, systemd closes the listener. That resets the connection of a waiting machine, and
            // Cloud Hypervisor does not connect again.
            if service_manager::is_awaited() { 1 } else { error.exit_status() }
        }
    };
    let _ = io::stdout().flush();
    exit(status)
}

/// Ends the process without running the destructors of its libraries. Other threads may still run. AWS-LC's destructor
/// would take the random generator from a thread in a TLS handshake, which would abort the process.
fn exit(status: u8) -> ! {
    signal_hook::low_level::exit(status.into())
}

/// Keeps this process out of core dumps before anything can touch a key. Then parses and runs the command.
fn protected() -> Result<u8, CliError> {
    keys::protection::protect().map_err(CliError::Protect)?;
    if completion::is_asked() {
        completion::answer();
        return Ok(0);
    }
    wording::begin(std::env::args_os());
    let line = CommandLine::new(std::env::args_os())?;
    let Cli { mut command, verbose } = match line.parse() {
        Ok(cli) => cli,
        Err(error) => return without_command(&line, &error),
    };
    match &mut command {
        Command::Replica(args) => args.start_helper()?,
        Command::Upkeep(_) => upkeep::start_helper(),
        _ => {}
    }
    let is_in_writeback = command.is_in_writeback() && process::writeback::join().is_ok();
    let default_file = match &command {
        Command::Backup(BackupCommand::Run(_)) => Some(DefaultFile::Installed),
        Command::Key(command) if command.reaches_targets() => Some(DefaultFile::Installed),
        Command::Volume(command) if command.reaches_targets() => Some(DefaultFile::Installed),
        Command::Disk(disk::DiskCommand::Volume(alias)) if alias.0.reaches_targets() => Some(DefaultFile::Installed),
        Command::Disk(disk::DiskCommand::Remove(args)) if args.erase => Some(DefaultFile::Installed),
        Command::Backup(_) => Some(DefaultFile::None),
        _ => None,
    };
    // SAFETY: this process has only one thread so far.
    let backup_variables = default_file.and_then(|default| unsafe { backup::environment::load(default) });
    // This starts the first thread besides this one.
    log_lines::start(command.is_daemon(), verbose).map_err(CliError::Log)?;
    match command {
        Command::Status(args) => status::run(&args)?,
        Command::Site(command) => site::run(&command)?,
        Command::Disk(command) => disk::run(command)?,
        Command::Key(command) => key::run(command)?,
        Command::Volume(command) => volume::run(command)?,
        Command::Backup(command) => backup::environment::report_around(backup_variables, || backup::run(command))?,
        Command::Node(command) => node::run(command)?,
        Command::Drive(command) => drive::run(command)?,
        Command::Upkeep(args) => upkeep::run(*args)?,
        Command::Serve(args) => serve::run(*args)?,
        Command::Map(args) => map::run(&args, is_in_writeback)?,
        Command::Freeze(args) => map::freeze(&args),
        Command::Mounts(command) => mounts::run(&command)?,
        Command::Libvirt(command) => libvirt::run(&command)?,
        Command::GoBack(args) => go_back::run(&args)?,
        Command::Top(args) => top::run(&args)?,
        Command::Metrics(args) => metrics::run(args)?,
        Command::Replica(args) => replica::run(args)?,
        Command::Controller(args) => cluster::run_controller(args)?,
        Command::Csi(args) => cluster::run_csi(args)?,
        Command::Tls(command) => tls::run(command)?,
        Command::CheckConfig(args) => check_config::run(args)?,
        Command::Benchmark(args) => benchmark::run(&args)?,
        Command::ReleaseParent(args) => serve::origin::help(&args)?,
        Command::SwitchVolume(args) => disk::rekey::switch(&args)?,
        Command::NameLinks => host_disks::links::begin(&disk::host::this_host())?,
        Command::GenerateDocs(args) => generate_docs::run(&args)?,
    }
    Ok(0)
}

fn version() -> &'static str {
    match VERSION.get() {
        Some(version) => version,
        None => env!("CARGO_PKG_VERSION"),
    }
}

/// The version with the commit, such as `0.2.0 (1a2b3c4d5e6f)`.
static VERSION: OnceLock<String> = OnceLock::new();

/// Prints the help or the version. A command that lacks its subcommand prints its help, too, as an error.
fn without_command(line: &CommandLine, error: &clap::Error) -> Result<u8, CliError> {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            line.help().as_ref().unwrap_or(error).print().map_err(CliError::Output)?;
            Ok(error.exit_code() as u8)
        }
        _ => Err(line.complaint(error)),
    }
}

/// The status that a shell reports for a process that SIGPIPE has ended.
const CLOSED_PIPE: u8 = 128 + libc::SIGPIPE as u8;

#[cfg(test)]
mod combinations;
#[cfg(all(test, feature = "cluster"))]
mod reference;
#[cfg(test)]
mod released;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn line_breaks_and_control_characters_are_removed_from_errors() {
        assert_eq!(one_line("node b says:\r\n\x1b]0;title\x07  \u{9b}2J no"), "node b says: ]0;title 2J no");
    }
}
