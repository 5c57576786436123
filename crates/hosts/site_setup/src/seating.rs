//! Decides which hosts have a *seat*, that is, a member of etcd. Every host makes the same decisions from the same
//! facts, and etcd makes one change at a time.
//!
//! - A site with three nodes has three voters. A smaller site has one, as two voters would need both hosts.
//! - A host begins as a learner, and votes only once it runs and has caught up. So a failed join costs no majority.
//! - The step from one voter to three passes through two. So it begins only when two further hosts are *proven*: each has
//!   been the learner, and has answered.
//! - A node that is draining or removed hands its seat on. A voter goes only if a majority of the others answers.
//! - So does a voter that shares its zone with another, if a zone without a voter has a node.
//! - A member that is listed as a voter and lacks its vote cannot be promoted. It goes first, and its host applies anew.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::host_state::HostState;
use crate::node::{CLIENT_PORT, HostAddress, view_of};
use crate::roster::Roster;
use crate::{SiteError, SiteNode, install};
use host_disks::Host;
use manager::VolumeOptions;
use model::{NodeName, Zone};
use replication_io::{each, transport};
use view_store::membership::{EtcdMember, EtcdSurvey, MemberId};
use view_store::site::{NodeRecord, NodeState};

/// The members of etcd, and the nodes that could become members.
#[derive(Clone, Debug)]
pub struct Seating {
    pub seats: Vec<Seat>,
    /// The nodes that may apply for the next seat.
    pub waiting: Vec<Candidate>,
}

/// A member of etcd, with what the site's administrators have decided for its host.
#[derive(Clone, Debug)]
pub struct Seat {
    pub member: EtcdMember,
    /// `None` for a member on a host that is no node. Such a member is left alone.
    pub state: Option<NodeState>,
    zone: Option<Zone>,
    is_proven: bool,
}

/// An active node without a seat, whose replica answers.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub name: NodeName,
    zone: Option<Zone>,
    is_proven: bool,
}

/// A change that any host may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeatChange {
    Promote(MemberId),
    Remove(MemberId),
}

impl Seating {
    /// Reads the members and the nodes. Fails unless a majority of etcd confirms them.
    pub(crate) fn read(host: &Host) -> Result<Seating, SiteError> {
        let options = install::options_of_services(host)?;
        let survey = install::membership(&options)?.survey()?;
        if !survey.has_majority {
            return Err(SiteError::NoMajority);
        }
        Seating::of(survey, &install::read_roster(host)?, &options)
    }

    /// Asks the nodes that could take a seat whether they run.
    pub(crate) fn of(survey: EtcdSurvey, roster: &Roster, options: &VolumeOptions) -> Result<Seating, SiteError> {
        // A host of release 0.8.0 proves nothing, and takes its seat all the same.
        let is_proven = |name: &NodeName| HostState::of(&roster.dump, name).is_none_or(|state| state.is_proven);
        let mut seats = Vec::new();
        for member in survey.members {
            let on_host =
                roster.nodes.iter().find(|(_, node)| node.state != NodeState::Removed && is_on_host_of(&member, node));
            seats.push(Seat {
                state: state_of(&member, &roster.nodes),
                zone: on_host.and_then(|(_, node)| node.zone.clone()),
                is_proven: on_host.is_none_or(|(name, _)| is_proven(name)),
                member,
            });
        }
        let seating = Seating { seats, waiting: Vec::new() };
        let is_seated = |node: &NodeRecord| seating.seats.iter().any(|seat| is_on_host_of(&seat.member, node));
        let is_wanted = |node: &NodeRecord| seating.has_free_seat() || seating.is_new_zone(&node.zone);
        let asked = roster
            .nodes
            .iter()
            .filter(|(_, node)| node.state == NodeState::Active && !is_seated(node) && is_wanted(node));
        let configs = options.certificate()?.current();
        let deadline = Instant::now() + ANSWER_TIME;
        let answers = each(asked.collect(), |(name, node): (&NodeName, &NodeRecord)| {
            transport::newest_version(&node.address, name, &configs, deadline).ok()?;
            Some(Candidate { name: name.clone(), zone: node.zone.clone(), is_proven: is_proven(name) })
        });
        Ok(seating.with_candidates(answers.into_iter().flatten().collect()))
    }

    /// Chooses the candidates that may apply, and the voter that has to make room for another zone.
    fn with_candidates(mut self, mut candidates: Vec<Candidate>) -> Seating {
        let has_new_zone = candidates.iter().any(|candidate| self.is_new_zone(&candidate.zone));
        if has_new_zone {
            candidates.retain(|candidate| self.is_new_zone(&candidate.zone));
        }
        let learns_new_zone = self.learner().is_some_and(|seat| seat.stays() && self.is_new_zone(&seat.zone));
        let is_improvable = (has_new_zone || learns_new_zone) && self.voters().all(|seat| seat.member.answers);
        if self.staying_voters() > VOTERS || self.staying_voters() == VOTERS && is_improvable {
            self.drain_crowded_zone();
        }
        // The seat of the learner is where a host proves itself.
        let is_proving = self.has_single_voter() && self.learner().is_none();
        if candidates.iter().any(|candidate| candidate.is_proven != is_proving) {
            candidates.retain(|candidate| candidate.is_proven != is_proving);
        }
        if self.has_free_seat() {
            self.waiting = candidates;
        }
        self
    }

    /// Lets one of the voters that share a zone hand its seat on.
    fn drain_crowded_zone(&mut self) {
        let staying = || self.voters().filter(|seat| seat.stays());
        let is_crowded = |seat: &&Seat| staying().filter(|other| other.zone == seat.zone).count() > 1;
        let crowded = staying().filter(|seat| seat.state.is_some()).filter(is_crowded);
        let leaver = crowded.max_by_key(|seat| (!seat.member.answers, &seat.member.name)).map(|seat| seat.member.id);
        if let Some(seat) = self.seats.iter_mut().find(|seat| Some(seat.member.id) == leaver) {
            seat.state = Some(NodeState::Draining);
        }
    }

    /// Whether this is a zone in which no voter stays.
    fn is_new_zone(&self, zone: &Option<Zone>) -> bool {
        zone.is_some() && !self.voters().any(|seat| seat.stays() && seat.zone == *zone)
    }

    /// The seat of a node, at its present address.
    pub(crate) fn seat_of(&self, node: &SiteNode) -> Option<&Seat> {
        self.seats.iter().find(|seat| seat.member.peer_url == node.peer_url())
    }

    /// The seat of a member that has started under the name of a node, at any address.
    pub(crate) fn seat_named(&self, node: &NodeName) -> Option<&Seat> {
        self.seats.iter().find(|seat| seat.member.name.as_deref() == Some(node.as_str()))
    }

    /// The seat that a node still has at an earlier address.
    pub(crate) fn seat_left_by(&self, node: &SiteNode) -> Option<&Seat> {
        if self.seat_of(node).is_some() { None } else { self.seat_named(&node.name) }
    }

    /// The state of the node that has a member. `None` for a member on a host that is no node.
    pub(crate) fn state_of(&self, member: MemberId) -> Option<NodeState> {
        self.seats.iter().find(|seat| seat.member.id == member)?.state
    }

    /// The setting `view` that names all members.
    pub(crate) fn view(&self) -> String {
        let addresses = self.seats.iter().filter_map(|seat| HostAddress::of_endpoint(&seat.member.peer_url));
        view_of(addresses.map(|address| address.url(CLIENT_PORT)).collect::<BTreeSet<_>>())
    }

    /// Whether etcd has reached its quota, and takes no changes.
    pub(crate) fn is_full(&self) -> bool {
        self.seats.iter().flat_map(|seat| &seat.member.alarms).any(|alarm| alarm.contains("NOSPACE"))
    }

    /// Whether a host that waits can bring etcd further than a silent learner does.
    pub(crate) fn gains_by_other_learner(&self) -> bool {
        let is_on_trial = self.has_single_voter() && self.learner().is_some_and(|seat| !seat.is_proven);
        !is_on_trial || !matches!(&self.waiting[..], [only] if only.is_proven)
    }

    /// The next change that any host may make.
    pub fn next_change(&self) -> Option<SeatChange> {
        if let Some(seat) = self.seats.iter().find(|seat| seat.member.lacks_vote && seat.state.is_some()) {
            return self.can_do_without(seat.member.id).then_some(SeatChange::Remove(seat.member.id));
        }
        // From 3.6 on, etcd accepts two hosts that apply at the same time.
        let learners = self.seats.iter().filter(|seat| !seat.member.votes && seat.state.is_some());
        if learners.clone().count() > 1 {
            return learners.max_by_key(|seat| seat.member.id.0).map(|seat| SeatChange::Remove(seat.member.id));
        }
        if let Some(learner) = self.learner()
            && learner.state.is_some()
        {
            if !learner.stays() || !self.has_free_seat() {
                return Some(SeatChange::Remove(learner.member.id));
            }
            if learner.member.answers && self.wants_voter() {
                return Some(SeatChange::Promote(learner.member.id));
            }
            if learner.member.answers && learner.is_proven && !self.waiting.is_empty() {
                return Some(SeatChange::Remove(learner.member.id));
            }
        }
        let leaver = self.voters().find(|seat| self.is_due_to_go(seat) && self.can_do_without(seat.member.id))?;
        Some(SeatChange::Remove(leaver.member.id))
    }

    /// Whether no host has anything left to do.
    pub fn is_settled(&self) -> bool {
        let awaits_learner = match self.learner() {
            Some(learner) => !learner.member.answers || !self.waiting.is_empty(),
            None => !self.waiting.is_empty() && self.takes_learner(),
        };
        self.next_change().is_none() && !awaits_learner && !self.is_full()
    }

    /// Whether etcd accepts a new learner. It has only one at a time, and takes none while a voter is away.
    pub fn takes_learner(&self) -> bool {
        self.learner().is_none() && self.voters().all(|seat| seat.member.answers)
    }

    /// Whether the voters that answer are still a majority after one is removed.
    pub fn can_do_without(&self, member: MemberId) -> bool {
        let others = || self.voters().filter(|seat| seat.member.id != member);
        let answering = others().filter(|seat| seat.member.answers).count();
        2 * answering > others().count()
    }

    /// Whether a member is one of two voters, and runs. Its host may know no other member yet, and would then lose the
    /// way to etcd with its seat. So that host removes the member, after it has noted the other one.
    pub fn is_handed_over(&self, member: MemberId) -> bool {
        self.voters().count() == 2 && self.voters().any(|seat| seat.member.id == member && seat.member.answers)
    }

    pub fn learner(&self) -> Option<&Seat> {
        self.seats.iter().find(|seat| !seat.member.votes)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|seat| seat.member.has_vote())
    }

    fn staying_voters(&self) -> usize {
        self.voters().filter(|seat| seat.stays()).count()
    }

    fn has_free_seat(&self) -> bool {
        self.staying_voters() < VOTERS
    }

    /// Whether a further voter makes etcd safer. A second one does only if a third can follow, or the first leaves.
    fn wants_voter(&self) -> bool {
        !self.has_single_voter() || self.waiting.iter().any(|candidate| candidate.is_proven)
    }

    /// Whether etcd has one voter, which stays.
    fn has_single_voter(&self) -> bool {
        self.voters().count() == 1 && self.staying_voters() == 1
    }

    /// Whether a voter has handed its seat on, or has to go first for that.
    fn is_due_to_go(&self, seat: &Seat) -> bool {
        let has_successor = self.learner().is_some() || !self.waiting.is_empty();
        match seat.state {
            None | Some(NodeState::Active) => false,
            Some(_) if !self.has_free_seat() => true,
            Some(_) if has_successor => !seat.member.answers,
            Some(NodeState::Removed) => self.staying_voters() > 0,
            // Three voters are better than two, and one is better than two.
            Some(NodeState::Draining) => self.staying_voters() > 0 && self.voters().count() != VOTERS,
        }
    }
}

impl Seat {
    fn stays(&self) -> bool {
        matches!(self.state, None | Some(NodeState::Active))
    }
}

/// The state of the node on a member's host. A host may have had other names before, or several replicas.
fn state_of(member: &EtcdMember, nodes: &BTreeMap<NodeName, NodeRecord>) -> Option<NodeState> {
    let on_host = || nodes.values().filter(|node| is_on_host_of(member, node));
    for state in [NodeState::Active, NodeState::Draining, NodeState::Removed] {
        if on_host().any(|node| node.state == state) {
            return Some(state);
        }
    }
    let namesake = nodes.get(&member.name.as_ref()?.parse::<NodeName>().ok()?)?;
    // The node has moved, or its replica is in another network. Only a member that is silent was left behind.
    if member.answers { Some(namesake.state) } else { Some(NodeState::Removed) }
}

fn is_on_host_of(member: &EtcdMember, node: &NodeRecord) -> bool {
    HostAddress::of_endpoint(&node.address)
        .is_some_and(|address| HostAddress::of_endpoint(&member.peer_url) == Some(address))
}

/// How many voters a site of at least so many nodes has.
pub const VOTERS: usize = 3;
const ANSWER_TIME: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    const STATES: [NodeState; 3] = [NodeState::Active, NodeState::Draining, NodeState::Removed];

    /// Makes a seating from a word for each member: `V` votes or `L` learns, `d` drains, `r` is removed, `-` is silent.
    fn seating(members: &str, waiting: usize) -> Seating {
        let mut seats = Vec::new();
        for (word, id) in members.split(' ').zip(0..) {
            let state = match word {
                _ if word.contains('d') => NodeState::Draining,
                _ if word.contains('r') => NodeState::Removed,
                _ => NodeState::Active,
            };
            seats.push(seat(id, word.contains('V'), !word.contains('-'), state));
        }
        Seating { seats, waiting: vec![candidate(None, true); waiting] }
    }

    fn candidate(zone: Option<&str>, is_proven: bool) -> Candidate {
        Candidate { name: "node-x".parse().unwrap(), zone: zone.map(|zone| zone.parse().unwrap()), is_proven }
    }

    fn seat(id: u64, votes: bool, answers: bool, state: NodeState) -> Seat {
        let peer_url = format!("https://10.0.0.{id}:2380");
        let name = Some(format!("node-{id}"));
        Seat {
            member: EtcdMember {
                id: MemberId(id),
                name,
                peer_url,
                votes,
                lacks_vote: false,
                peers: None,
                answers,
                is_cut_off: false,
                alarms: Vec::new(),
            },
            state: Some(state),
            zone: None,
            is_proven: true,
        }
    }

    /// Makes all changes that the hosts would make, and fails if one costs the majority.
    fn settle(mut seating: Seating) -> Seating {
        for id in 100..120 {
            match seating.next_change() {
                Some(SeatChange::Remove(gone)) => seating.seats.retain(|seat| seat.member.id != gone),
                Some(SeatChange::Promote(learner)) => {
                    seating.seats.iter_mut().find(|seat| seat.member.id == learner).unwrap().member.votes = true;
                }
                None if seating.takes_learner() && seating.has_free_seat() && seating.waiting.pop().is_some() => {
                    seating.seats.push(seat(id, false, true, NodeState::Active));
                }
                None => return seating,
            }
            assert!(has_majority(&seating), "{seating:?}");
        }
        panic!("the changes do not end: {seating:?}");
    }

    fn has_majority(seating: &Seating) -> bool {
        2 * seating.voters().filter(|seat| seat.member.answers).count() > seating.voters().count()
    }

    fn voters_after(members: &str, waiting: usize) -> Vec<u64> {
        settle(seating(members, waiting)).voters().map(|seat| seat.member.id.0.min(100)).collect()
    }

    #[test]
    fn site_has_one_voter_until_it_has_three_nodes() {
        assert_eq!(voters_after("V", 1), [0]);
        assert_eq!(voters_after("V L", 0), [0]);
        assert_eq!(voters_after("V L", 1), [0, 1, 100]);
        assert_eq!(voters_after("V", 5), [0, 100, 100]);
    }

    #[test]
    fn learner_that_does_not_answer_gets_no_vote() {
        for members in ["V L-", "V V L-", "Vd L-"] {
            assert_eq!(seating(members, 1).next_change(), None, "{members}");
            assert!(!seating(members, 1).is_settled(), "{members}");
        }
    }

    #[test]
    fn second_voter_comes_only_when_a_third_host_has_run_etcd() {
        let with = |members, is_proven| seating(members, 0).with_candidates(vec![candidate(None, is_proven)]);
        assert_eq!(with("V L", false).next_change(), Some(SeatChange::Remove(MemberId(1))));
        assert_eq!(with("V L", true).next_change(), Some(SeatChange::Promote(MemberId(1))));
        let mut failed = with("V L-", true);
        failed.seats[1].is_proven = false;
        assert!(failed.next_change().is_none() && !failed.gains_by_other_learner());
    }

    #[test]
    fn voter_of_a_crowded_zone_hands_its_seat_to_a_new_zone() {
        let in_zones = |members, zones: &str, candidates: &[&str]| {
            let mut seating = seating(members, 0);
            for (seat, zone) in seating.seats.iter_mut().zip(zones.split(' ')) {
                seat.zone = zone.parse().ok();
            }
            seating.with_candidates(candidates.iter().map(|zone| candidate(Some(zone), false)).collect())
        };
        assert_eq!(in_zones("V V V", "x x y", &["y", "z"]).waiting.len(), 1);
        assert_eq!(in_zones("V V V L", "x x y z", &[]).next_change(), Some(SeatChange::Promote(MemberId(3))));
        assert_eq!(in_zones("V V V V", "x x y z", &[]).next_change(), Some(SeatChange::Remove(MemberId(1))));
        for settled in [
            in_zones("V V V", "x y z", &["w"]),
            in_zones("V V V", "x x y", &["y"]),
            in_zones("V V V-", "x x y", &["z"]),
        ] {
            assert!(settled.is_settled() && settled.waiting.is_empty(), "{settled:?}");
        }
    }

    #[test]
    fn leaving_node_hands_its_seat_on() {
        assert_eq!(voters_after("Vd V V", 1), [1, 2, 100]);
        assert_eq!(voters_after("Vr- V V", 1), [1, 2, 100]);
        assert_eq!(voters_after("Vd- V V", 1), [1, 2, 100]);
        assert_eq!(voters_after("Vd L", 0), [1]);
        assert_eq!(voters_after("Vr- V V", 0), [1, 2]);
        // A successor comes before a member that still runs goes.
        assert_eq!(seating("Vd V V", 1).next_change(), None);
    }

    #[test]
    fn seat_stays_without_a_decision_or_a_successor() {
        assert_eq!(voters_after("V- V V", 1), [0, 1, 2]);
        assert_eq!(voters_after("Vd V V", 0), [0, 1, 2]);
        assert_eq!(voters_after("Vr", 0), [0]);
        assert_eq!(voters_after("Vr V- V", 0), [0, 1, 2]);
    }

    #[test]
    fn no_change_costs_the_majority_whatever_the_members_are() {
        let kinds: Vec<(bool, NodeState)> =
            [true, false].into_iter().flat_map(|answers| STATES.map(|state| (answers, state))).collect();
        for count in 1..=5_u32 {
            for choice in 0..kinds.len().pow(count) {
                for (has_learner, waiting) in [(false, 0), (false, 1), (false, 3), (true, 0), (true, 1)] {
                    let mut start = seating("V", waiting);
                    start.seats.clear();
                    for index in 0..count {
                        let (answers, state) = kinds[choice / kinds.len().pow(index) % kinds.len()];
                        start.seats.push(seat(index.into(), index > 0 || !has_learner, answers, state));
                    }
                    if has_majority(&start) {
                        settle(start);
                    }
                }
            }
        }
    }

    #[test]
    fn member_belongs_to_the_node_on_its_host() {
        let record = |host: u8, state| NodeRecord {
            address: format!("10.0.0.{host}:7420"),
            left_addresses: Vec::new(),
            zone: None,
            state,
        };
        let nodes = [("node-1", record(1, NodeState::Removed)), ("new", record(1, NodeState::Active))];
        let moved = ("node-2", record(9, NodeState::Active));
        let nodes = nodes.into_iter().chain([moved]).map(|(name, node)| (name.parse().unwrap(), node)).collect();
        let state = |id, answers| state_of(&seat(id, true, answers, NodeState::Active).member, &nodes);
        assert_eq!(state(1, false), Some(NodeState::Active));
        assert_eq!(state(2, true), Some(NodeState::Active));
        assert_eq!(state(2, false), Some(NodeState::Removed));
        assert_eq!(state(3, false), None);
    }

    #[test]
    fn member_without_its_vote_goes_first_and_counts_for_no_majority() {
        let second_lacks_vote = |members| {
            let mut seating = seating(members, 0);
            seating.seats[1].member.lacks_vote = true;
            seating
        };
        for members in ["V V", "V V-", "Vd V", "V V L", "Vr V V"] {
            assert_eq!(second_lacks_vote(members).next_change(), Some(SeatChange::Remove(MemberId(1))), "{members}");
        }
        assert!(!second_lacks_vote("V V").can_do_without(MemberId(0)));
        assert_eq!(second_lacks_vote("V V V-").next_change(), None);
    }

    #[test]
    fn second_learner_makes_way() {
        assert_eq!(seating("V L L", 0).next_change(), Some(SeatChange::Remove(MemberId(2))));
    }
}
