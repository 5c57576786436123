//! `sealblk upkeep`: the service by which a host takes its part in keeping all copies complete.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use clap::Args;

use super::metrics::survey::Survey;
use super::metrics::{duties, etcd, upkeep as summary_file};
use super::site_args::SiteArgs;
use super::upkeep_args::PolicyArgs;
use super::{CliError, config, config_check, duration, limits, service_manager, signals, status, usage};
use admin::discovery::SERVED;
use manager::VolumeOptions;
use manager::installed::VOLUMES;
use manager::upkeep::hosts::{HostSite, Round, Service, ServiceSettings};
use manager::upkeep::{Summary, VolumeLabel};
use model::View;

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
    #[command(flatten)]
    policy: PolicyArgs,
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
    let survey = || Survey::new(dirs.clone(), Some(args.settings.clone()));
    let reporter = status::reporter(survey(), options.clone());
    watch_duties(survey(), args.metrics_dir.clone())?;
    watch_etcd(options.clone(), args.metrics_dir.clone())?;
    let settings = ServiceSettings {
        options,
        reporter,
        settings_dir: args.settings,
        checks: config_check::CHECKS,
        policy: args.policy.policy(),
        port,
    };
    service_manager::tell("READY=1");
    let rounds = move || make_rounds(Service::new(settings), args.interval, &args.metrics_dir);
    signals::do_until("rounds", stop.as_fd(), Duration::ZERO, rounds).map_err(CliError::Signals)?;
    Ok(())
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

fn watch_etcd(options: VolumeOptions, metrics_dir: PathBuf) -> Result<(), CliError> {
    let watch = move || etcd::keep_renewing(&options, &metrics_dir);
    thread::Builder::new().name("etcd".to_owned()).spawn(watch).map_err(CliError::Signals)?;
    Ok(())
}

fn watch_duties(survey: Survey, metrics_dir: PathBuf) -> Result<(), CliError> {
    let watch = move || duties::keep_renewing(&survey, &metrics_dir);
    thread::Builder::new().name("duties".to_owned()).spawn(watch).map_err(CliError::Signals)?;
    Ok(())
}

/// Makes one round after another, until the process ends.
fn make_rounds(mut service: Service, interval: Duration, metrics_dir: &Path) {
    let mut has_warned = false;
    loop {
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
        thread::sleep(pause);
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
