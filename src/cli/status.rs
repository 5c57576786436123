//! `sealblk status`: says whether all is well, on this host and in its site or cluster.

pub(super) mod of_disk;
pub(super) mod report;

use std::collections::HashMap;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use uuid::Uuid;

use super::cluster::ListedCluster;
use super::disk::host::this_host;
use super::metrics::HostArgs;
use super::site_args::{self, ListAccess, SiteArgs};
use super::volume::list_all;
use super::{CliError, limits, output, usage};
use health::problem::remedies::own_node;
use health::proof::State;
use health::status::acceptance::{self, Accepted, Decision, Selection};
use health::status::gather::{Access, Question, gather};
use health::status::record::record;
use health::status::report::Report;
use health::status::site::{SiteState, other_hosts};
use health::status::{ReadError, in_thread};
use health::survey::Survey;
use manager::VolumeOptions;
use manager::orders::site::Reporter;
use manager::site::{Site, SiteVolume};
use upkeep::hosts::Judge;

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
    /// Accept a warning for good, for all that has it now, or with WARNING=NAME for one disk or node; repeat it for more
    #[arg(long, value_name = "WARNING", conflicts_with_all = ["json", "record"])]
    accept: Vec<Selection>,
    /// Show an accepted warning again
    #[arg(long, value_name = "WARNING", conflicts_with_all = ["json", "record", "accept"])]
    revoke: Vec<Selection>,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk status
  sealblk status --json
  sealblk status --accept one-copy=scratch";

/// Runs `status`. Fails unless each guarantee is proven, or has only warnings.
pub fn run(args: &StatusArgs) -> Result<(), CliError> {
    let deadline = Instant::now() + TIME_LIMIT;
    if let Some(dir) = args.host.missing_dir() {
        let dir = dir.display();
        return Err(CliError::Usage(format!(
            "there is no directory {dir}: for one disk, run `sealblk disk status {dir}`"
        )));
    }
    limits::raise_open_files();
    let report = gather(args.host.survey(), args.site.options(), ACCESS, Question { deadline, volume: None });
    if !args.accept.is_empty() {
        return store_decision(Decision::Accept, &args.accept, &report, args);
    }
    if !args.revoke.is_empty() {
        return store_decision(Decision::Revoke, &args.revoke, &report, args);
    }
    if args.record {
        return Ok(record(&report, &report::for_people(&report), args.host.state_dir())?);
    }
    if args.json {
        output::print(&output::json(&report))?;
    } else {
        output::show(&report::for_people(&report))?;
    }
    if report.ok { Ok(()) } else { Err(CliError::NotWell { problems: report.problems.len() }) }
}

fn store_decision(
    decision: Decision,
    selections: &[Selection],
    report: &Report,
    args: &StatusArgs,
) -> Result<(), CliError> {
    if report.proofs.iter().any(|row| row.proof.state() == State::Unknown) {
        log::warn!("something has not answered, and its warnings stay as they are");
    }
    let verb = if decision == Decision::Accept { "accepted" } else { "no longer accepted" };
    let selected = acceptance::select(selections, report)?;
    let edit = |accepted: &mut Accepted| accepted.apply(decision, &selected);
    let options = args.site.options();
    let cluster = if report.is_cluster { ListedCluster::find(&options.cluster.access) } else { None };
    match cluster {
        Some(cluster) => cluster.change_accepted(edit)?,
        None => acceptance::change(options, report.node.as_ref(), edit)?,
    }
    for warning in
        selected.into_iter().filter(|warning| decision == Decision::Accept || report.accepted.contains(warning))
    {
        output::show(&format!("{verb}: {}: {}\n", warning.subject, warning.description))?;
    }
    Ok(())
}

/// Makes the function by which `sealblk upkeep` answers a `sealblk status` or a `sealblk-site` on another host.
pub fn reporter(survey: Survey, options: VolumeOptions) -> Reporter {
    health::status::gather::reporter(survey, options, ACCESS)
}

/// Reads the store, and asks all nodes.
fn read_site(options: VolumeOptions, question: Question) -> Result<SiteState, ReadError> {
    let mut access = site_args::open_to_list(options)?;
    let configs = access.tls.current();
    let mut reading = access.read()?;
    let hosts = access.hosts_of(other_hosts::to_ask(&reading.site, &configs.names))?;
    let own = access.hosts_of(Vec::from_iter(own_node().map(|node| node.name)))?;
    let for_hosts = configs.clone();
    let host_answers = in_thread(move || other_hosts::ask(hosts, own, for_hosts, question.deadline));
    // A dead host delays both.
    let source = thread::scope(|scope| {
        scope.spawn(|| reading.survey(&configs, &[]));
        access.records(question)
    })?;
    access.find_stale_views(&mut reading.site)?;
    let labels = labels_of(&reading.site, &access);
    reading.site.volumes.sort_by(|one, other| labels[&one.view.volume].cmp(&labels[&other.view.volume]));
    Ok(SiteState {
        plan: reading.judge_repairs(&list_all::overdue()),
        reading,
        labels,
        own_names: configs.names.iter().filter_map(|name| name.parse().ok()).collect(),
        is_tended: own_node().is_some(),
        source,
        host_answers,
    })
}

/// What people call each volume. A retained volume and its successor have one PVC, and so go by their own names.
fn labels_of(site: &Site, access: &ListAccess) -> HashMap<Uuid, String> {
    let mut labels = HashMap::new();
    let mut of_pvcs: HashMap<String, Vec<Uuid>> = HashMap::new();
    for SiteVolume { view, .. } in &site.volumes {
        let label = access.label(view);
        if let Some(pvc) = site_args::pvc_name(&label, view) {
            of_pvcs.entry(pvc).or_default().push(view.volume);
        }
        labels.insert(view.volume, label.name);
    }
    for (pvc, volumes) in of_pvcs {
        if let [only] = volumes[..] {
            labels.insert(only, pvc);
        }
    }
    labels
}

const TIME_LIMIT: Duration = Duration::from_millis(4700);
const ACCESS: Access =
    Access { has_site: site_args::has_site, has_cluster: site_args::has_cluster, read_site, this_host };
