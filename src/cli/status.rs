//! `sealblk status`: says whether all is well, on this host and in its site or cluster.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | asks everything at once, within one time limit |
//! | `host`, `backups`, `site`, `drives`, `keys`, `lock`, `etcd`, `other_hosts` | the figures and the problems in each answer |
//! | `findings` | what one host has found, as it travels to another |
//! | `workloads` | the pods and VMs that wait on a cluster's lost nodes |
//! | `report` | the result, for people and as JSON |
//! | `record` | the result for the exporter, and for the command `on-status` |

mod backups;
mod drives;
mod etcd;
mod findings;
mod host;
mod keys;
mod lock;
mod other_hosts;
mod record;
pub(super) mod report;
mod site;
mod vms;
mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;

use super::disk::host::this_host;
use super::metrics::HostArgs;
use super::metrics::survey::Survey;
use super::site_args::{self, SiteArgs};
use super::{CliError, limits, output, usage};
use host_disks::remote_users::usage_of;
use manager::VolumeOptions;
use manager::orders::site::{Inquiry, Reporter};
pub use record::OnStatusError;
use report::{Kind, Report};
use site::{Hosts, SiteState};
use site_setup::{SiteFiles, news, rotate};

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
    let own = in_thread(move || host::findings(&survey, &options));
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
        output::show(&report.for_people())?;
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
        let mut findings = host::findings(&survey, &options);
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
    let site = in_thread(move || SiteState::read(options, deadline - LAST_STEPS_TIME));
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

/// Starts work whose end the command need not wait for.
fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = sync_channel(1);
    // Without a thread there is no answer, which is a problem like any other silence.
    let _ = thread::Builder::new().name("status".to_owned()).spawn(move || sender.send(work()));
    receiver
}

fn answer_by<T>(answer: &Receiver<T>, deadline: Instant) -> Option<T> {
    answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
}

const TIME_LIMIT: Duration = Duration::from_millis(4700);
/// How long the processes of this host may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The same if another host asks, which has used a part of its time already.
const ANSWER_TIME_FOR_OTHERS: Duration = Duration::from_secs(2);
/// The time before the limit at which the other hosts are given up, so that those that have answered still count.
const LAST_STEPS_TIME: Duration = Duration::from_millis(300);
