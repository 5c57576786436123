//! Proves that the etcd with a site's views survives the loss of one host.

use std::collections::HashSet;

use super::SiteState;
use crate::problem::Problem;
use crate::problem::remedies::own_node;
use crate::proof::{Guarantee, Proof};
use crate::status::report::{MemberRow, Report};
use manager::site::Standing;
use model::{NodeName, Zone};
use site_setup::seating::VOTERS;
use view_store::ViewStoreError;
use view_store::membership::{Agreement, EtcdMember, EtcdSurvey, Membership};

/// What the members of an etcd have answered.
pub struct EtcdAnswer {
    pub survey: EtcdSurvey,
    /// `None` without a majority.
    pub agreement: Option<Agreement>,
}

impl EtcdAnswer {
    pub fn ask(etcd: &mut dyn Membership) -> Result<EtcdAnswer, ViewStoreError> {
        let survey = etcd.survey()?;
        let agreement = survey.has_majority.then(|| etcd.compare(&survey));
        Ok(EtcdAnswer { survey, agreement })
    }
}

/// Adds etcd's members and its proof to a report. `is_tended` is true for an etcd that `sealblk site` has set up.
pub fn prove(answer: Option<&EtcdAnswer>, site: Option<&SiteState>, is_tended: bool, report: &mut Report) {
    let down =
        |reason, by_hand| Problem::EtcdDown { reason, remedy: if is_tended { RECOVER } else { by_hand } }.of(ETCD);
    let Some(EtcdAnswer { survey, agreement }) = answer else {
        if site.is_some() {
            return report
                .add_site_proof(Guarantee::Etcd, Proof::unknown("it works, and has not listed its members in time"));
        }
        let finding = down("no member answers", "systemctl status etcd    # on the hosts of its members");
        return report.add_site_proof(Guarantee::Etcd, finding.into());
    };
    let voters = survey.voters().count();
    let answering = survey.voters().filter(|member| member.answers).count();
    let count = format!("{answering} of {voters} voting members answering");
    let mut proof =
        if answering == voters { Proof::proven(format!("{count}, with equal data")) } else { Proof::failed(count) };
    match agreement {
        None => proof.add(down(
            "it has no majority, so no disk can start, and writes wait once a copy fails",
            "systemctl start etcd    # on the hosts of its members",
        )),
        Some(Agreement::Equal) => {}
        Some(Agreement::Outvoted(names)) => {
            let reason = "has other data than the majority";
            proof = proof.and(names.iter().map(|name| Problem::EtcdDiffers { reason }.of(format!("etcd on {name}"))));
        }
        Some(Agreement::Split) => {
            proof.add(Problem::EtcdDiffers { reason: "its members have different data" }.of(ETCD))
        }
        Some(Agreement::Unknown(error)) => proof.add(Proof::unknown(format!("its members were not compared: {error}"))),
    }
    for member in &survey.members {
        let name = member.label();
        // The remedy for a host that is down covers its etcd.
        let is_explained =
            site.is_some_and(|site| is_awaited(site, &name)) || (!survey.has_majority && is_tended && !is_own(&name));
        for problem in problems_of(member, &name, is_explained, is_tended) {
            proof.add(problem.of(format!("etcd on {name}")));
        }
        report.etcd_members.push(MemberRow { member: name, votes: member.has_vote(), responds: member.answers });
    }
    for (index, one) in survey.voters().enumerate() {
        for other in survey.voters().skip(index + 1).filter(|other| one.is_apart_from(other)) {
            proof.add(Problem::EtcdMembersApart { one: one.label(), other: other.label() }.of(ETCD));
        }
    }
    if site.is_none() && voters < VOTERS {
        proof.add(Proof::unknown(format!("only {voters} of its members can vote, and the site's hosts were not seen")));
    }
    let fragility = site.and_then(|site| fragility(survey, voters, site));
    report.add_site_proof(Guarantee::Etcd, proof.and(fragility.map(|problem| problem.of(ETCD))));
}

fn problems_of(member: &EtcdMember, name: &str, is_silence_explained: bool, is_tended: bool) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |reason: &str, remedy| problems.push(Problem::EtcdMemberFails { reason: reason.to_owned(), remedy });
    let journal = if is_tended { "journalctl -u sealblk-site -u etcd" } else { "journalctl -u etcd" };
    if member.name.is_none() {
        add("has not started yet", "journalctl -u sealblk-site -u etcd    # on that host".to_owned());
    } else if member.is_cut_off {
        let remedy = format!("journalctl -u etcd    # on {name}; check the network for {}", member.peer_url);
        add("runs, and does not reach the other members", remedy);
    } else if !member.answers && !is_silence_explained {
        add("does not answer", format!("systemctl start etcd    # on {name}"));
    } else if member.lacks_vote {
        add("is listed as a voter, and has no vote", format!("{journal}    # on {name}"));
    }
    for alarm in &member.alarms {
        add(alarm.trim(), format!("{journal}    # on {name}"));
    }
    problems
}

/// The reason why etcd would not survive one loss.
fn fragility(survey: &EtcdSurvey, voters: usize, site: &SiteState) -> Option<Problem> {
    let reason = match zone_with_majority(survey, site) {
        _ if voters < VOTERS && site.reading.site.open_nodes() < VOTERS => return Some(Problem::FewHosts),
        _ if voters < VOTERS => {
            format!("only {voters} of its members can vote, so the loss of one host can stop the site")
        }
        Some(zone) if site.is_tended => {
            format!("most of its voters are in the zone {zone}, whose loss would stop the site")
        }
        _ => return None,
    };
    Some(Problem::EtcdFragile { reason })
}

/// The zone that has a majority of etcd's voters, although the active nodes have a zone for each voter.
fn zone_with_majority<'a>(etcd: &EtcdSurvey, site: &'a SiteState) -> Option<&'a Zone> {
    let active = site.reading.site.nodes.iter().filter(|(_, node)| node.standing == Standing::Open);
    let zones: HashSet<&Zone> = active.clone().filter_map(|(_, node)| node.zone.as_ref()).collect();
    let votes = |name: &NodeName| etcd.voters().any(|voter| voter.name.as_deref() == Some(name.as_str()));
    let voters_in =
        |zone: &Zone| active.clone().filter(|(name, node)| node.zone.as_ref() == Some(zone) && votes(name)).count();
    let has_enough = zones.len() >= VOTERS;
    zones.into_iter().find(|zone| has_enough && 2 * voters_in(zone) > etcd.voters().count())
}

/// Whether the node of a member is silent, and has not been given up.
fn is_awaited(site: &SiteState, member: &str) -> bool {
    site.reading.site.nodes.iter().any(|(name, node)| name.as_str() == member && site.is_missed(name, node))
}

fn is_own(member: &str) -> bool {
    own_node().is_some_and(|node| node.name.as_str() == member)
}

const ETCD: &str = "etcd";
const RECOVER: &str = "sealblk site recover    # only if the other hosts, or their etcd, are gone for good";

#[cfg(test)]
mod tests {
    use super::*;
    use view_store::membership::MemberId;

    #[test]
    fn silent_member_alarm_and_lost_majority_are_problems() {
        let member = |name: &str, answers, alarms: &[&str]| EtcdMember {
            id: MemberId(1),
            name: Some(name.to_owned()),
            peer_url: String::new(),
            votes: true,
            lacks_vote: false,
            peers: None,
            answers,
            is_cut_off: false,
            alarms: alarms.iter().map(|alarm| (*alarm).to_owned()).collect(),
        };
        let remedies = |members, has_majority: bool| {
            let mut report = Report::default();
            let agreement = has_majority.then_some(Agreement::Equal);
            prove(
                Some(&EtcdAnswer { survey: EtcdSurvey { members, has_majority }, agreement }),
                None,
                false,
                &mut report,
            );
            report.remedies()
        };
        assert!(remedies(vec![member("a", true, &[])], true).is_empty());
        assert_eq!(remedies(vec![member("a", false, &[])], true), ["etcd on a: systemctl start etcd    # on a"]);
        assert_eq!(
            remedies(vec![member("a", true, &["alarm:NOSPACE"])], true),
            ["etcd on a: journalctl -u etcd    # on a"]
        );
        assert_eq!(remedies(vec![member("a", true, &[])], false).len(), 1);
        assert_eq!(remedies(vec![EtcdMember { lacks_vote: true, ..member("a", true, &[]) }], true).len(), 1);
        let mut without_site = Report::default();
        let survey = EtcdSurvey { members: vec![member("a", true, &[]); 2], has_majority: true };
        prove(Some(&EtcdAnswer { survey, agreement: Some(Agreement::Equal) }), None, true, &mut without_site);
        assert!(!without_site.proofs[0].proof.state().is_well());
        let linked = |id, peers: &[u64]| EtcdMember {
            id: MemberId(id),
            peers: Some(peers.iter().copied().map(MemberId).collect()),
            ..member("a", true, &[])
        };
        assert_eq!(remedies(vec![linked(1, &[2, 3]), linked(2, &[1]), linked(3, &[1, 2])], true).len(), 0);
        assert_eq!(remedies(vec![linked(1, &[2, 3]), linked(2, &[1]), linked(3, &[1])], true).len(), 1);
    }
}
