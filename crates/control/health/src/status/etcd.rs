//! The problems of the etcd that has a site's views.

use super::report::{Kind, MemberRow, Report};
use super::site::{SiteState, own_node};
use site_setup::seating::VOTERS;
use view_store::membership::EtcdSurvey;

/// Adds etcd's members and their problems to a report. `is_tended` is true for an etcd that `sealblk site` has set up.
pub fn judge(survey: &EtcdSurvey, site: Option<&SiteState>, is_tended: bool, report: &mut Report) {
    if !survey.has_majority {
        let description = "it has no majority, so no disk can start, and writes wait once a copy fails";
        let remedy = if is_tended { RECOVER } else { "systemctl start etcd    # on the hosts of its members" };
        report.add(Kind::Etcd, "etcd", description, remedy);
    }
    for member in &survey.members {
        let name = member.name.clone().unwrap_or_else(|| member.peer_url.clone());
        let subject = format!("etcd on {name}");
        // The remedy for a host that is down covers its etcd.
        let is_host_down = site.is_some_and(|site| site.is_awaited(&name));
        if member.name.is_none() {
            report.add(
                Kind::Etcd,
                &subject,
                "has not started yet",
                "journalctl -u sealblk-site -u etcd    # on that host",
            );
        } else if member.is_cut_off {
            let remedy = format!("journalctl -u etcd    # on {name}; check the network for {}", member.peer_url);
            report.add(Kind::Etcd, &subject, "runs, and does not reach the other members", remedy);
        } else if !member.answers && !is_host_down && (survey.has_majority || !is_tended || is_own(&name)) {
            report.add(Kind::Etcd, &subject, "does not answer", format!("systemctl start etcd    # on {name}"));
        }
        for alarm in &member.alarms {
            let remedy = if is_tended { "journalctl -u sealblk-site -u etcd" } else { "journalctl -u etcd" };
            report.add(Kind::Etcd, &subject, alarm.trim(), format!("{remedy}    # on {name}"));
        }
        report.etcd_members.push(MemberRow { member: name, votes: member.votes, responds: member.answers });
    }
    if is_tended && let Some(zone) = site.and_then(|site| site.zone_with_majority(survey)) {
        let description = format!("most of its voters are in the zone {zone}, whose loss would stop the site");
        report.add(Kind::Etcd, "etcd", description, "journalctl -u sealblk-site    # on the nodes without etcd");
    }
    let voters = survey.voters().count();
    if voters < VOTERS && site.is_some_and(|site| site.active_nodes() >= VOTERS) {
        let description = format!("only {voters} of its members can vote, so the loss of one host can stop the site");
        report.add(Kind::Etcd, "etcd", description, "journalctl -u sealblk-site    # on the nodes without etcd");
    }
}

/// Reports that no member has answered.
pub fn judge_silence(is_tended: bool, report: &mut Report) {
    let remedy = if is_tended { RECOVER } else { "systemctl status etcd    # on the hosts of its members" };
    report.add(Kind::Etcd, "etcd", "no member answers", remedy);
}

fn is_own(member: &str) -> bool {
    own_node().is_some_and(|node| node.name.as_str() == member)
}

const RECOVER: &str = "sealblk site recover    # only if the other hosts, or their etcd, are gone for good";

#[cfg(test)]
mod tests {
    use super::*;
    use view_store::membership::{EtcdMember, MemberId};

    #[test]
    fn silent_member_alarm_and_lost_majority_are_problems() {
        let member = |name: &str, answers, alarms: &[&str]| EtcdMember {
            id: MemberId(1),
            name: Some(name.to_owned()),
            peer_url: String::new(),
            votes: true,
            lacks_vote: false,
            answers,
            is_cut_off: false,
            alarms: alarms.iter().map(|alarm| (*alarm).to_owned()).collect(),
        };
        let remedies = |members, has_majority| {
            let mut report = Report::default();
            judge(&EtcdSurvey { members, has_majority }, None, false, &mut report);
            report.remedies()
        };
        assert!(remedies(vec![member("a", true, &[])], true).is_empty());
        assert_eq!(remedies(vec![member("a", false, &[])], true), ["etcd on a: systemctl start etcd    # on a"]);
        assert_eq!(
            remedies(vec![member("a", true, &["alarm:NOSPACE"])], true),
            ["etcd on a: journalctl -u etcd    # on a"]
        );
        assert_eq!(remedies(vec![member("a", true, &[])], false).len(), 1);
    }
}
