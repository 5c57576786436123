//! `sealblk status`: says whether all is well, on this host and in its site or cluster.

pub(super) mod report;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use clap::Args;

use super::disk::host::this_host;
use super::metrics::HostArgs;
use super::site_args::{self, SiteArgs};
use super::volume::list_all;
use super::{CliError, limits, output, usage};
use health::status::gather::{Access, gather};
use health::status::record::record;
use health::status::site::SiteState;
use health::status::{ReadError, in_thread, other_hosts};
use health::survey::Survey;
use manager::VolumeOptions;
use manager::orders::site::{AskedHost, Inquiry, Reporter};
use manager::site::SiteVolume;
use upkeep::hosts::Judge;
use view_store::site::RecordKind;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Print nothing. Leave the findings for `sealblk metrics` in the first DIR, and run the command `on-status` of the
    /// defaults after a change
    #[arg(long, conflicts_with = "json")]
    record: bool,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk status
  sealblk status --json";

/// Runs `status`. Fails unless all has answered, and no answer shows a problem.
pub fn run(args: &StatusArgs) -> Result<(), CliError> {
    let deadline = Instant::now() + TIME_LIMIT;
    if let Some(dir) = args.host.missing_dir() {
        let dir = dir.display();
        return Err(CliError::Usage(format!(
            "there is no directory {dir}: for one disk, run `sealblk disk status {dir}`"
        )));
    }
    limits::raise_open_files();
    let mut report = gather(args.host.survey(), args.site.options(), ACCESS, deadline);
    let problems = report.finish();
    if args.record {
        return Ok(record(&report, &report::for_people(&report), args.host.state_dir())?);
    }
    if args.json {
        output::print(&output::json(&report))?;
    } else {
        output::show(&report::for_people(&report))?;
    }
    if problems == 0 { Ok(()) } else { Err(CliError::NotWell { problems }) }
}

/// Makes the function by which `sealblk upkeep` answers a `sealblk status` or a `sealblk-site` on another host.
pub fn reporter(survey: Survey, options: VolumeOptions) -> Reporter {
    health::status::gather::reporter(survey, options, ACCESS)
}

/// Reads the store, and asks all nodes. The other hosts may answer until the `deadline`.
fn read_site(options: VolumeOptions, deadline: Instant) -> Result<SiteState, ReadError> {
    let mut access = site_args::open_to_list(options)?;
    let configs = access.tls.current();
    let mut reading = access.read()?;
    let hosts = access.hosts_of(other_hosts::to_ask(&reading.site, &configs.names))?;
    let for_hosts = configs.clone();
    let host_answers = in_thread(move || AskedHost::ask_all(hosts, Inquiry::Report, &for_hosts, deadline));
    let nightly_job = access.nightly_job().map_err(Into::into);
    let waiting = access.waiting().map_err(Into::into);
    let singles = access.marked(RecordKind::SingleCopy)?;
    let orphans = access.marked(RecordKind::Orphan)?;
    let is_replacing_authority = access.is_replacing_authority()?;
    reading.survey(&configs, &[]);
    access.find_stale_views(&mut reading.site)?;
    let mut labels = HashMap::new();
    for SiteVolume { view, .. } in &reading.site.volumes {
        let label = access.label(view);
        let pvc = site_args::pvc_name(&label, view);
        labels.insert(view.volume, pvc.unwrap_or(label.name));
    }
    reading.site.volumes.sort_by(|one, other| labels[&one.view.volume].cmp(&labels[&other.view.volume]));
    Ok(SiteState {
        plan: reading.judge_repairs(&list_all::overdue()),
        reading,
        labels,
        is_cluster: access.is_cluster(),
        own_names: configs.names.clone(),
        nightly_job,
        waiting,
        singles,
        orphans,
        is_replacing_authority,
        host_answers,
    })
}

const TIME_LIMIT: Duration = Duration::from_millis(4700);
const ACCESS: Access = Access { has_site: site_args::has_site, read_site, this_host };
