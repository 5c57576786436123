//! `sealblk upkeep`: the service by which a host takes its part in keeping all copies complete.

mod confinement;

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use clap::Args;

use super::site_args::SiteArgs;
use super::upkeep_args::PolicyArgs;
use super::{CliError, config, config_check, duration, limits, log_lines, service_manager, signals, status, usage};
use admin::discovery::SERVED;
use confinement::Reach;
pub use confinement::start_helper;
use health::survey::{Survey, duties, etcd, upkeep as summary_file};
use host_disks::sockets;
use manager::VolumeOptions;
use manager::installed::VOLUMES;
use manager::site::hosts::HostSite;
use model::View;
use process::sandbox::helper;
use process::wait;
use upkeep::hosts::{Round, Service, ServiceSettings};
use upkeep::{Summary, VolumeLabel};

#[derive(Args)]
#[command(arg = config::option(CONFIG), after_help = usage::examples(EXAMPLES))]
pub struct UpkeepArgs {
    /// How often the nodes are asked for their copies, at most 10s. During repairs, the nodes are asked at least every
    /// second
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = round_interval)]
    interval: Duration,
    /// Directory with disks/NAME.yaml and replica.yaml, which name this host's keys and copies
    #[arg(long, value_name = "DIR", default_value = "/etc/sealblk")]
    settings: PathBuf,
    /// Where the replica of this node keeps its copies [default: as replica.yaml says]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Directory for the file from which `sealblk metrics` takes the figures of upkeep
    #[arg(long, value_name = "DIR", default_value = SERVED)]
    metrics_dir: PathBuf,
    /// Port on which this host takes the orders that commands on other hosts give for its disks. 0 takes none
    #[arg(long, value_name = "PORT", default_value_t = 7419)]
    port: u16,
    /// Keep all privileges after the start, to find out whether their loss causes a problem
    #[arg(long)]
    no_sandbox: bool,
    #[command(flatten)]
    policy: PolicyArgs,
    /// How long this host has to serve a disk before one of its copies moves here, or never [default: what `site init` has
    /// stored, which is 30m; or else never]
    #[arg(long, value_name = "TIME", value_parser = duration::parse_long_delay, help_heading = "Upkeep")]
    follow_after: Option<Duration>,
    #[command(flatten)]
    site: SiteArgs,
}

/// The settings file of the service `sealblk-upkeep`, which need not exist.
pub const SETTINGS: &str = "/etc/sealblk/upkeep.yaml";

const CONFIG: &str = "Read options from a YAML file. In the file, `rebuilds: 2` stands for --rebuilds 2";

const EXAMPLES: &str = "  \
  sealblk upkeep
  sealblk upkeep --replace-after 30m --scrub-every never";

/// Runs until a signal stops it. Repairs that are under way end with the process, and the next one goes on with them.
pub fn run(args: UpkeepArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    check(&args)?;
    limits::raise_open_files();
    let options = VolumeOptions { root: args.root, ..args.site.options() };
    let port = if args.port == 0 { None } else { Some(args.port) };
    let mut dirs = vec![args.metrics_dir.clone(), VOLUMES.into()];
    dirs.extend(options.root.clone());
    let survey = || Survey::new(dirs.clone(), Some(args.settings.clone()), config_check::CHECKS);
    let reporter = status::reporter(survey(), options.clone());
    let reach =
        Reach { options: options.clone(), settings_dir: args.settings.clone(), metrics_dir: args.metrics_dir.clone() };
    let threads = Threads::default();
    if let Some(granted) = reach.confine(args.no_sandbox)? {
        let has_ended = threads.has_ended.clone();
        threads.repeat("reach", args.interval, move || {
            has_ended.fetch_or(!granted.covers(&reach.places()), Ordering::Relaxed);
            Ok(())
        })?;
    }
    let (of_duties, dir) = (survey(), args.metrics_dir.clone());
    threads.repeat("duties", duties::INTERVAL.duration(), move || duties::renew(&of_duties, &dir))?;
    let (of_etcd, dir) = (options.clone(), args.metrics_dir.clone());
    threads.repeat("etcd", etcd::INTERVAL.duration(), move || etcd::renew(&of_etcd, &dir))?;
    let of_sockets = survey();
    threads.repeat("sockets", args.interval, move || have_sockets_mended(&of_sockets))?;
    let settings = ServiceSettings {
        options,
        reporter,
        settings_dir: args.settings,
        checks: config_check::CHECKS,
        policy: args.policy.policy(),
        follow_after: args.follow_after,
        port,
        own_node: || {
            let own = health::problem::remedies::own_node()?;
            Some(model::NewMember { address: own.replica(), node: own.name, zone: None })
        },
    };
    service_manager::tell("READY=1");
    helper::note_start();
    let rounds = move || make_rounds(Service::new(settings), args.interval, &args.metrics_dir, &threads.has_ended);
    if signals::do_until("rounds", stop.as_fd(), Duration::ZERO, rounds).map_err(CliError::Signals)?.is_none() {
        return Ok(());
    }
    log::info!("the settings lead to other directories or programs now: starting again, to reach them");
    match helper::start_anew(stop.as_fd())? {
        0 => Ok(()),
        status => {
            log_lines::end("");
            super::exit(status)
        }
    }
}

/// Checks the options that the command line gives. The host's defaults may still change while the service runs.
pub fn check(args: &UpkeepArgs) -> Result<(), CliError> {
    let options = args.site.options();
    if options.view.is_some() {
        let options = options.with_defaults()?;
        HostSite::open(&options)?;
        options.certificate()?;
    }
    Ok(())
}

/// The threads that work beside the rounds.
#[derive(Default)]
struct Threads {
    /// True once another process has to take over.
    has_ended: Arc<AtomicBool>,
}

impl Threads {
    /// Starts a thread that does some work again and again.
    fn repeat(
        &self,
        name: &'static str,
        pause: Duration,
        work: impl Fn() -> io::Result<()> + Send + 'static,
    ) -> Result<(), CliError> {
        let has_ended = self.has_ended.clone();
        let run = move || {
            while !has_ended.load(Ordering::Relaxed) {
                // The rounds warn of a folder that cannot be written.
                if let Err(error) = work() {
                    log::debug!("cannot note the state of {name}: {error}");
                }
                wait::pause(pause);
            }
        };
        thread::Builder::new().name(name.to_owned()).spawn(run).map_err(CliError::Signals)?;
        Ok(())
    }
}

/// Starts the service that gives sockets back to their owners, if one needs that.
fn have_sockets_mended(survey: &Survey) -> io::Result<()> {
    if survey.disk_files().iter().any(sockets::is_disowned) {
        helper::spawn(&sockets::mend_command()).transpose()?;
    }
    Ok(())
}

/// Makes one round after another.
fn make_rounds(mut service: Service, interval: Duration, metrics_dir: &Path, has_ended: &AtomicBool) {
    let mut has_warned = false;
    while !has_ended.load(Ordering::Relaxed) {
        let mut pause = interval;
        let noted = match service.round() {
            Round::NoSite => summary_file::remove(metrics_dir),
            Round::Failed => summary_file::note_failure(metrics_dir),
            Round::Done { site, plan } => {
                if plan.is_busy {
                    pause = interval.min(BUSY_INTERVAL);
                }
                summary_file::write(metrics_dir, &Summary::of(&site, &plan, label_in_metrics))
            }
        };
        if let Err(error) = &noted
            && !has_warned
        {
            log::warn!("`sealblk metrics` lacks the figures of upkeep: {}: {error}", metrics_dir.display());
        }
        has_warned = noted.is_err();
        wait::pause(pause);
    }
}

/// The name that the other metrics of a volume have.
fn label_in_metrics(view: &View) -> VolumeLabel {
    let name = match &view.name {
        Some(name) => name.to_string(),
        None => view.volume.to_string(),
    };
    VolumeLabel { name, pvc: None }
}

fn round_interval(text: &str) -> Result<Duration, String> {
    let interval = duration::parse_timeout(text)?;
    if interval <= INTERVAL_MAX { Ok(interval) } else { Err("give at most 10s".to_owned()) }
}

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// With longer pauses `sealblk metrics` would take the figures for stale.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
