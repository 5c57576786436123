//! Asks this host, its site and the other hosts at once, within one time limit, and has the answers judged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::acceptance::Accepted;
use super::host::{Asker, certificate};
use super::hosts::SeenHost;
use super::report::Report;
use super::site::etcd::{self, EtcdAnswer};
use super::site::{SiteState, Source, membership, other_hosts};
use super::{ReadError, answer_by, disks, host, in_thread, site};
use crate::problem::remedies::{CHECK_CONFIG, own_invitation, own_node};
use crate::problem::{Finding, Problem};
use crate::proof::{Guarantee, Proof};
use crate::survey::Survey;
use host_disks::Host;
use host_disks::remote_users::{arrival_at, usage_of};
use manager::VolumeOptions;
use manager::orders::site::{Inquiry, Reporter};
use site_setup::{SiteFiles, news, rotate};

/// How the program reaches its host and its site, which may be a cluster.
#[derive(Clone, Copy)]
pub struct Access {
    pub has_site: fn(&VolumeOptions) -> bool,
    /// Whether the options or the environment name a cluster.
    pub has_cluster: fn(&VolumeOptions) -> bool,
    /// Reads the store, and asks all nodes.
    pub read_site: fn(VolumeOptions, Question) -> Result<SiteState, ReadError>,
    pub this_host: fn() -> Host,
}

/// What a status is asked.
#[derive(Clone, Copy)]
pub struct Question {
    /// What has not answered by this time is a problem.
    pub deadline: Instant,
    /// The only volume whose proofs are needed. `None` for all.
    pub volume: Option<Uuid>,
}

/// Makes the report of `sealblk status`.
pub fn gather(survey: Survey, options: VolumeOptions, access: Access, question: Question) -> Report {
    let deadline = question.deadline;
    let survey = survey.with_answer_time(ANSWER_TIME);
    let for_host = options.clone();
    let own = in_thread(move || host::report(&survey, &for_host, access, Asker::Command, Instant::now() + ANSWER_TIME));
    let mut report = Report::default();
    let state = ask_site(options, access, question, &mut report).unwrap_or_else(|failure| {
        report.add_site_proof(Guarantee::Hosts, failure);
        report.is_site_unseen = true;
        None
    });
    if let Some(problem) = membership::judge(state.as_ref()) {
        report.add(problem.of(THIS_HOST));
    }
    let mut hosts = Vec::new();
    match answer_by(&own, deadline) {
        Some(own) => hosts.push(SeenHost::own(own, state.as_ref())),
        None => report.add(Problem::unseen("its drives or its disks do not answer in time", "dmesg").of(THIS_HOST)),
    }
    let unseen = state.as_ref().map(|state| match answer_by(&state.host_answers, deadline) {
        Some(answers) => other_hosts::read(answers, state, &mut hosts),
        None => vec![Problem::unseen("do not answer in time", "sealblk node list").of("the other hosts")],
    });
    judge(state.as_ref(), &hosts, unseen.unwrap_or_default(), report)
}

/// Finishes a report from all answers. `unseen` are the hosts that have sent none.
pub(super) fn judge(state: Option<&SiteState>, hosts: &[SeenHost], unseen: Vec<Finding>, mut report: Report) -> Report {
    let mut accepted = Accepted::default();
    if let Some(state) = state {
        report.node = state.own_node();
        site::prove(state, hosts, unseen, &mut report);
        accepted = match &state.source {
            Source::Hosts(records) => records.accepted.clone(),
            Source::Cluster(facts) => facts.accepted.clone(),
        };
    }
    for host in hosts {
        host.add_to(&mut report, state);
        accepted.merge(&host.proofs.accepted, host.node.as_ref());
    }
    disks::prove_all(state, hosts, &mut report);
    report.finish(&accepted);
    report
}

/// Makes the function that answers the inquiries of other hosts.
pub fn reporter(survey: Survey, options: VolumeOptions, access: Access) -> Reporter {
    let survey = survey.with_answer_time(ANSWER_TIME_FOR_OTHERS);
    Arc::new(move |inquiry, asking| {
        match inquiry {
            Inquiry::News => return news::answer(&SiteFiles::new(&(access.this_host)().root)),
            Inquiry::WrappingKey => return rotate::answer(&SiteFiles::new(&(access.this_host)().root), asking),
            Inquiry::ArrivedMachine(volume) => {
                return serde_json::json!(arrival_at(&(access.this_host)().root, &survey.disk_files(), volume));
            }
            Inquiry::Machine(volume) => {
                return serde_json::json!(usage_of(&(access.this_host)().root, &survey.disk_files(), volume));
            }
            Inquiry::Guests => return site_setup::linger::answer(&(access.this_host)().root, &survey.disk_files()),
            Inquiry::Reach { node, address } => {
                return site_setup::reach::answer(&(access.this_host)(), node, &address);
            }
            Inquiry::Recovered(message) => {
                return site_setup::messenger::receive(&SiteFiles::new(&(access.this_host)().root), asking, message);
            }
            Inquiry::Report => {}
        }
        let options = options.clone().with_late_defaults();
        host::report(&survey, &options, access, Asker::OtherHost, Instant::now() + ANSWER_TIME_FOR_OTHERS)
            .into_message()
    })
}

/// Asks the site's store, its etcd and its nodes. `None` for a host without a site. The error says why the site is not seen.
fn ask_site(
    options: VolumeOptions,
    access: Access,
    question: Question,
    report: &mut Report,
) -> Result<Option<SiteState>, Proof> {
    if let Some(problem) = membership::exclusion() {
        return Err(problem.of(THIS_HOST).into());
    }
    let options = options.with_defaults().map_err(|error| Problem::unseen(error, CHECK_CONFIG).of("the defaults"))?;
    let node = own_node();
    if !(access.has_site)(&options) {
        if (access.has_cluster)(&options) {
            report.add(Problem::ClusterUnasked.of(THIS_HOST));
        }
        let Some(node) = node else { return Ok(None) };
        return Err(Problem::unseen("this host's defaults have no `view`", own_invitation(&node)).of(SITE).into());
    }
    if options.tls.is_some() {
        options.certificate().map_err(|error| certificate::unusable(&error))?;
    }
    let membership = options.view.as_ref().and_then(|place| place.membership(&options.etcd));
    let members = membership.map(|mut etcd| in_thread(move || EtcdAnswer::ask(&mut *etcd)));
    let deadline = question.deadline;
    let for_site = Question { deadline: deadline - LAST_STEPS_TIME, ..question };
    let site = in_thread(move || (access.read_site)(options, for_site));
    let mut answer = answer_by(&site, deadline);
    if let Some(Ok(state)) = &mut answer {
        state.add_own_signing();
    }
    let mut has_store = true;
    if let Some(members) = members {
        let members = answer_by(&members, deadline).and_then(Result::ok);
        let state = answer.as_ref().and_then(|answer| answer.as_ref().ok());
        etcd::prove(members.as_ref(), state, node.is_some(), report);
        has_store = members.is_some_and(|members| members.survey.has_majority);
    }
    match answer {
        Some(Ok(state)) => Ok(Some(state)),
        _ if !has_store => Err(Proof::unknown("without etcd, the other hosts and their disks are not seen")),
        Some(Err(error)) => {
            let remedy = format!("{CHECK_CONFIG}    # unless the message says what to do");
            Err(Problem::unseen(error, remedy).of(SITE).into())
        }
        None => Err(Problem::unseen("its store does not answer in time", "sealblk node list").of(SITE).into()),
    }
}

const THIS_HOST: &str = "this host";
const SITE: &str = "the site";
/// How long the processes of this host may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The same if another host asks, which has used a part of its time already.
const ANSWER_TIME_FOR_OTHERS: Duration = Duration::from_secs(2);
/// The time before the limit at which the other hosts are given up, so that those that have answered still count.
const LAST_STEPS_TIME: Duration = Duration::from_millis(300);
