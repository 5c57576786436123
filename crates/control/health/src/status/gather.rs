//! Asks this host, its site and the other hosts at once, within one time limit, and has the answers judged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::report::{Kind, Report};
use super::site::{Hosts, SiteState};
use super::{ReadError, answer_by, etcd, host, in_thread, other_hosts, site};
use crate::survey::Survey;
use host_disks::Host;
use host_disks::remote_users::usage_of;
use manager::VolumeOptions;
use manager::orders::site::{Inquiry, Reporter};
use site_setup::{SiteFiles, news, rotate};

/// How the program reaches its host and its site, which may be a cluster.
#[derive(Clone, Copy)]
pub struct Access {
    pub has_site: fn(&VolumeOptions) -> bool,
    /// Reads the store, and asks all nodes until a deadline.
    pub read_site: fn(VolumeOptions, Instant) -> Result<SiteState, ReadError>,
    pub this_host: fn() -> Host,
}

/// Makes the report of `sealblk status`. What has not answered by the `deadline` is a problem.
pub fn gather(survey: Survey, options: VolumeOptions, access: Access, deadline: Instant) -> Report {
    let survey = survey.with_answer_time(ANSWER_TIME);
    let for_host = options.clone();
    let own = in_thread(move || host::findings(&survey, &for_host, &(access.this_host)(), access.has_site));
    let mut report = Report::default();
    let is_outside = site::judge_exclusion(&mut report);
    let site_state = if is_outside { None } else { ask_site(options, access, deadline, &mut report) };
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
    report
}

/// Makes the function that answers the inquiries of other hosts.
pub fn reporter(survey: Survey, options: VolumeOptions, access: Access) -> Reporter {
    let survey = survey.with_answer_time(ANSWER_TIME_FOR_OTHERS);
    Arc::new(move |inquiry, asking| {
        match inquiry {
            Inquiry::News => return news::answer(&SiteFiles::new(&(access.this_host)().root)),
            Inquiry::WrappingKey => return rotate::answer(&SiteFiles::new(&(access.this_host)().root), asking),
            Inquiry::Machine(volume) => return serde_json::json!(usage_of(&survey.disk_files(), volume)),
            Inquiry::Reach { node, address } => {
                return site_setup::reach::answer(&(access.this_host)(), node, &address);
            }
            Inquiry::Report => {}
        }
        let options = options.clone().with_late_defaults();
        let mut findings = host::findings(&survey, &options, &(access.this_host)(), access.has_site);
        site::judge_certificate_files(&options, &mut findings);
        findings.shorten();
        serde_json::to_value(findings).expect("a record of strings and numbers")
    })
}

/// Asks the site's store, its etcd and its nodes. `None` for a host without a site, and after a problem that the report
/// then has.
fn ask_site(options: VolumeOptions, access: Access, deadline: Instant, report: &mut Report) -> Option<SiteState> {
    let options = match options.with_defaults() {
        Ok(options) if (access.has_site)(&options) => options,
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
    let site = in_thread(move || (access.read_site)(options, deadline - LAST_STEPS_TIME));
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

/// How long the processes of this host may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The same if another host asks, which has used a part of its time already.
const ANSWER_TIME_FOR_OTHERS: Duration = Duration::from_secs(2);
/// The time before the limit at which the other hosts are given up, so that those that have answered still count.
const LAST_STEPS_TIME: Duration = Duration::from_millis(300);
