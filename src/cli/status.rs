//! `sealblk status`: says whether all is well, on this host and in its site or cluster.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | asks everything at once, within one time limit, and has [`health::status`] judge the answers |
//! | `report` | the result for people |
//! | `record` | the result for the exporter, and for the command `on-status` |

mod record;
pub(super) mod report;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;

use super::disk::host::this_host;
use super::metrics::HostArgs;
use super::site_args::{self, SiteArgs};
use super::volume::list_all;
use super::{CliError, limits, output, usage};
use health::status::report::{Kind, Report};
use health::status::site::{Hosts, SiteState};
use health::status::{answer_by, etcd, host, in_thread, other_hosts, site};
use health::survey::Survey;
use host_disks::remote_users::usage_of;
use manager::VolumeOptions;
use manager::orders::site::{AskedHost, Inquiry, Reporter};
use manager::site::SiteVolume;
pub use record::OnStatusError;
use site_setup::{SiteFiles, news, rotate};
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
    let survey = args.host.survey().with_answer_time(ANSWER_TIME);
    let options = args.site.options();
    let own = in_thread(move || host::findings(&survey, &options, &this_host(), site_args::has_site));
    let mut report = Report::default();
    let is_outside = site::judge_exclusion(&mut report);
    let site_state = if is_outside { None } else { ask_site(&args.site, deadline, &mut report) };
    site::judge_membership(site_state.as_ref(), &mut report);
    let own = answer_by(&own, deadline);
    if let Some(state) = &site_state {
        let others = match answer_by(&state.host_answers, deadline) {
            Some(answers) => other_hosts::findings(answers, state, &mut report),
            None => {
                report.add(Kind::Unseen, "the other hosts", "do not answer in time", "sealblk node list");
                BTreeMap::new()
            }
        };
        site::judge(state, &Hosts { own: own.as_ref(), others: &others }, &mut report);
        for (node, findings) in others {
            findings.add_to(&mut report, Some(state), Some(&node));
        }
    }
    match own {
        Some(findings) => findings.add_to(&mut report, site_state.as_ref(), None),
        None => report.add(Kind::Unseen, "this host", "its drives or its disks do not answer in time", "dmesg"),
    }

    let problems = report.finish();
    if args.record {
        return record::record(&report, args.host.state_dir());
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
    let survey = survey.with_answer_time(ANSWER_TIME_FOR_OTHERS);
    Arc::new(move |inquiry, asking| {
        match inquiry {
            Inquiry::News => return news::answer(&SiteFiles::new(&this_host().root)),
            Inquiry::WrappingKey => return rotate::answer(&SiteFiles::new(&this_host().root), asking),
            Inquiry::Machine(volume) => return serde_json::json!(usage_of(&survey.disk_files(), volume)),
            Inquiry::Report => {}
        }
        let options = options.clone().with_late_defaults();
        let mut findings = host::findings(&survey, &options, &this_host(), site_args::has_site);
        site::judge_certificate_files(&options, &mut findings);
        findings.shorten();
        serde_json::to_value(findings).expect("a record of strings and numbers")
    })
}

/// Asks the site's store, its etcd and its nodes. `None` for a host without a site, and after a problem that the report
/// then has.
fn ask_site(args: &SiteArgs, deadline: Instant, report: &mut Report) -> Option<SiteState> {
    let options = match args.options().with_defaults() {
        Ok(options) if site_args::has_site(&options) => options,
        Ok(_) => {
            site::judge_missing_store(report);
            return None;
        }
        Err(error) => {
            report.add(Kind::Unseen, "the defaults", error, "sealblk check-config");
            return None;
        }
    };
    if options.tls.is_some()
        && let Err(error) = options.certificate()
    {
        site::judge_unusable_certificate(&error, report);
        return None;
    }
    let membership = options.view.as_ref().and_then(|place| place.membership(&options.etcd));
    let members = membership.map(|mut etcd| in_thread(move || etcd.survey()));
    let site = in_thread(move || read_site(options, deadline - LAST_STEPS_TIME));
    let answer = answer_by(&site, deadline);
    let state = answer.as_ref().and_then(|answer| answer.as_ref().ok());
    let has_store = match members.map(|members| answer_by(&members, deadline)) {
        Some(Some(Ok(survey))) => {
            etcd::judge(&survey, state, site::own_node().is_some(), report);
            survey.has_majority
        }
        Some(_) => {
            etcd::judge_silence(site::own_node().is_some(), report);
            false
        }
        None => true,
    };
    match answer {
        Some(Ok(state)) => return Some(state),
        // The problem of etcd explains this one.
        _ if !has_store => {}
        Some(Err(error)) => report.add(Kind::Unseen, "the site", error, "sealblk check-config"),
        None => report.add(Kind::Unseen, "the site", "its store does not answer in time", "sealblk node list"),
    }
    None
}

/// Reads the store, and asks all nodes. The other hosts may answer until the `deadline`.
fn read_site(options: VolumeOptions, deadline: Instant) -> Result<SiteState, CliError> {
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
/// How long the processes of this host may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The same if another host asks, which has used a part of its time already.
const ANSWER_TIME_FOR_OTHERS: Duration = Duration::from_secs(2);
/// The time before the limit at which the other hosts are given up, so that those that have answered still count.
const LAST_STEPS_TIME: Duration = Duration::from_millis(300);
