//! Chooses the nodes for new copies.
//!
//! A drive that keeps rotting gets a copy only if no other node is left. Copies are spread over as many hosts as possible,
//! and then over as many zones. Nodes with one address, such as two replicas on two ports, are one host. Beyond that
//! chance decides, and a node with twice the free space is twice as likely. So new copies do not all go to the emptiest
//! node.

use std::hash::{DefaultHasher, Hash, Hasher};

use uuid::Uuid;

use super::{Node, Site, Standing};
use model::{DriveClass, NewMember, NodeName};

/// A node that can take a copy.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub member: NewMember,
    /// How likely the node is chosen, compared with others. A node of infinite weight is the first of its zone.
    pub weight: f64,
    /// True if the node's drive keeps rotting.
    pub is_rotting: bool,
}

impl Candidate {
    /// A node of a surveyed site.
    pub fn of(name: &NodeName, node: &Node, class: &DriveClass, weight: f64) -> Candidate {
        Candidate { member: node.as_member(name), weight, is_rotting: node.is_rotting(class) }
    }
}

/// The active nodes of a site, by whether they can take a copy of a new volume.
#[derive(Default)]
pub struct Openings {
    /// Each has its free space as its weight.
    pub candidates: Vec<Candidate>,
    pub unfit: Vec<UnfitNode>,
}

/// A node that can take no copy now.
#[derive(Debug)]
pub struct UnfitNode {
    pub name: NodeName,
    /// The end of a sentence, such as `does not answer`.
    pub why: String,
}

impl Openings {
    /// Sorts the nodes of a surveyed site.
    pub fn of(site: &Site, class: &DriveClass) -> Openings {
        let mut openings = Openings::default();
        for (name, node) in site.nodes.iter().filter(|(_, node)| node.standing == Standing::Open) {
            match node.room_for_new_volume(class) {
                Ok(bytes) => openings.candidates.push(Candidate::of(name, node, class, bytes as f64)),
                Err(why) => openings.unfit.push(UnfitNode { name: name.clone(), why }),
            }
        }
        openings
    }
}

/// How many copies of a volume would fail together with a node. The less, the better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbours {
    on_host: usize,
    /// Nodes without a zone count as one zone.
    in_zone: usize,
}

impl Neighbours {
    /// Counts the neighbours of `node` among the nodes that have a copy.
    pub fn of(node: &NewMember, copies: &[NewMember]) -> Neighbours {
        Neighbours {
            on_host: copies.iter().filter(|copy| is_same_host(&copy.address, &node.address)).count(),
            in_zone: copies.iter().filter(|copy| copy.zone == node.zone).count(),
        }
    }

    /// Whether there are no more neighbours than `other` has, both on the host and in the zone.
    pub fn is_within(self, other: Neighbours) -> bool {
        self.on_host <= other.on_host && self.in_zone <= other.in_zone
    }
}

/// Whether two addresses differ at most in their ports.
pub fn is_same_host(one: &str, other: &str) -> bool {
    host_of(one).eq_ignore_ascii_case(host_of(other))
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Draws up to `count` candidates by their weights. Sound drives come first, and each has the fewest [`Neighbours`]
/// among those before it. The same `seed` draws the same nodes.
pub fn spread(candidates: Vec<Candidate>, seed: Uuid, count: usize) -> Vec<NewMember> {
    complete(Vec::new(), candidates, seed, count)
}

/// Adds candidates to the nodes that are `chosen` already, as [`spread`] does, until there are `count`.
pub fn complete(
    mut chosen: Vec<NewMember>,
    mut candidates: Vec<Candidate>,
    seed: Uuid,
    count: usize,
) -> Vec<NewMember> {
    candidates.sort_by_cached_key(|candidate| lot(candidate, seed));
    while chosen.len() < count {
        let rank = |&index: &usize| (candidates[index].is_rotting, Neighbours::of(&candidates[index].member, &chosen));
        let Some(next) = (0..candidates.len()).min_by_key(rank) else { break };
        chosen.push(candidates.remove(next).member);
    }
    chosen
}

/// Draws a random number for a candidate. The chance that this number is the lowest is the candidate's share of all
/// weights.
fn lot(candidate: &Candidate, seed: Uuid) -> u64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    candidate.member.node.as_str().hash(&mut hasher);
    // Above 0 and below 1.
    let uniform = ((hasher.finish() >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    // Positive numbers have the order of their bits.
    (-uniform.ln() / candidate.weight).to_bits()
}

/// How many copies a disk gets if its site has enough nodes.
pub const USUAL_COPIES: usize = 3;

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;

    fn nodes(zones: &[&str]) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (index, zone) in zones.iter().enumerate() {
            let node = format!("node-{index}").parse().unwrap();
            let member = NewMember { node, address: format!("10.0.0.{index}:7420"), zone: zone.parse().ok() };
            candidates.push(Candidate { member, weight: 1.0, is_rotting: false });
        }
        candidates
    }

    #[test]
    fn copies_are_spread_over_zones() {
        for volume in 0..20 {
            let chosen = spread(nodes(&["a", "a", "a", "a", "b", "c"]), Uuid::from_u128(volume), 3);
            let zones: HashSet<_> =
                chosen.iter().map(|member| member.zone.as_ref().map(model::Zone::to_string)).collect();
            assert_eq!(zones.len(), 3);
        }
        assert_eq!(spread(nodes(&["a", "a"]), Uuid::nil(), 3).len(), 2);
    }

    #[test]
    fn volumes_are_spread_over_nodes_by_their_free_space() {
        let copies = |candidates: &[Candidate], count| {
            let mut copies: HashMap<String, usize> = HashMap::new();
            for volume in 0..1000 {
                for member in spread(candidates.to_vec(), Uuid::from_u128(volume), count) {
                    *copies.entry(member.node.to_string()).or_default() += 1;
                }
            }
            copies
        };
        let mut candidates = nodes(&["a"; 10]);
        let even = copies(&candidates, 3);
        assert!(even.len() == 10 && even.values().all(|count| (200..400).contains(count)), "{even:?}");

        // As much as all others together.
        candidates[0].weight = 9.0;
        let uneven = copies(&candidates, 1);
        assert!(uneven.len() == 10 && (400..600).contains(&uneven["node-0"]), "{uneven:?}");

        candidates[0].weight = f64::INFINITY;
        assert_eq!(copies(&candidates, 3)["node-0"], 1000);
    }
}
