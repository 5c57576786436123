//! Chooses the nodes for new copies.
//!
//! Copies are spread over as many zones as possible. Beyond that chance decides, and a node with twice the free space
//! is twice as likely. So new copies do not all go to the emptiest node.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use uuid::Uuid;

use model::{NewMember, Zone};

/// A node that can take a copy.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub member: NewMember,
    /// How likely the node is chosen, compared with others. A node of infinite weight is the first of its zone.
    pub weight: f64,
}

/// How many copies of a volume each zone has. Nodes without a zone count as one zone.
#[derive(Default)]
pub struct ZoneCounts(BTreeMap<Option<String>, usize>);

impl ZoneCounts {
    pub fn add(&mut self, zone: Option<&Zone>) {
        *self.0.entry(zone.map(Zone::to_string)).or_default() += 1;
    }

    pub fn of(&self, zone: Option<&Zone>) -> usize {
        self.0.get(&zone.map(Zone::to_string)).copied().unwrap_or(0)
    }
}

/// Draws up to `count` candidates by their weights. Each comes from a zone that has the fewest copies so far. The same
/// `seed` draws the same nodes.
pub fn spread(mut candidates: Vec<Candidate>, seed: Uuid, count: usize) -> Vec<NewMember> {
    candidates.sort_by_cached_key(|candidate| lot(candidate, seed));
    let mut chosen = Vec::new();
    let mut zones = ZoneCounts::default();
    while chosen.len() < count {
        let copies_in_zone = |index: &usize| zones.of(candidates[*index].member.zone.as_ref());
        let Some(next) = (0..candidates.len()).min_by_key(copies_in_zone) else { break };
        let Candidate { member, .. } = candidates.remove(next);
        zones.add(member.zone.as_ref());
        chosen.push(member);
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

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;

    fn nodes(zones: &[&str]) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (index, zone) in zones.iter().enumerate() {
            let node = format!("node-{index}").parse().unwrap();
            let member = NewMember { node, address: format!("10.0.0.{index}:7420"), zone: zone.parse().ok() };
            candidates.push(Candidate { member, weight: 1.0 });
        }
        candidates
    }

    #[test]
    fn copies_are_spread_over_zones() {
        for volume in 0..20 {
            let chosen = spread(nodes(&["a", "a", "a", "a", "b", "c"]), Uuid::from_u128(volume), 3);
            let zones: HashSet<_> = chosen.iter().map(|member| member.zone.as_ref().map(Zone::to_string)).collect();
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
