//! Zones, and how the copies of a volume are spread over them.
//!
//! The machines of a **zone** fail together: it is a rack, a room, or a zone of a cloud. An operator gives the zone
//! when a node is added, and a Kubernetes cluster by the label `topology.kubernetes.io/zone` of the `Node`. The writer
//! ignores zones. They only show whether a volume would survive the loss of one.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The name of a zone: a valid value of a Kubernetes label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Zone(String);

impl Zone {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Zone {
    type Err = ZoneError;

    fn from_str(text: &str) -> Result<Self, ZoneError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_name = text.len() <= ZONE_BYTES_MAX
            && text.bytes().all(is_allowed)
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.ends_with(|last: char| last.is_ascii_alphanumeric());
        if is_name {
            Ok(Self(text.to_owned()))
        } else {
            Err(ZoneError { name: text.chars().take(ZONE_BYTES_MAX).collect() })
        }
    }
}

impl TryFrom<String> for Zone {
    type Error = ZoneError;

    fn try_from(text: String) -> Result<Self, ZoneError> {
        text.parse()
    }
}

impl From<Zone> for String {
    fn from(zone: Zone) -> String {
        zone.0
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The error for a text that is not a valid [`Zone`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a zone: use at most {ZONE_BYTES_MAX} letters, digits, '-', '_' and '.'")]
pub struct ZoneError {
    name: String,
}

/// The node and the zone of one copy.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'a> {
    pub node: &'a str,
    /// The zone of the node, if it is known.
    pub zone: Option<&'a Zone>,
}

/// How copies are spread over zones. With more than one zone, the loss of a zone leaves some copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Spread {
    /// The copies are in several zones. The map lists the nodes in each.
    Zones(BTreeMap<Zone, Vec<String>>),
    /// All copies are in this zone.
    OneZone(Zone),
    /// The zones of these nodes are unknown, so that all copies may be in one zone.
    Unknown(Vec<String>),
    /// No zone is known.
    NotGiven,
}

impl Spread {
    /// Classifies the spread of `copies`.
    pub fn of<'a>(copies: impl Iterator<Item = Placement<'a>>) -> Spread {
        let mut zones = BTreeMap::<Zone, Vec<String>>::new();
        let mut unknown = Vec::new();
        for Placement { node, zone } in copies {
            match zone {
                Some(zone) => zones.entry(zone.clone()).or_default().push(node.to_owned()),
                None => unknown.push(node.to_owned()),
            }
        }
        if zones.len() > 1 {
            return Spread::Zones(zones);
        }
        match zones.into_keys().next() {
            None => Spread::NotGiven,
            Some(zone) if unknown.is_empty() => Spread::OneZone(zone),
            Some(_) => Spread::Unknown(unknown),
        }
    }

    /// Returns a warning if a change from `before` to `after` leaves the copies spread badly: all in one zone, in fewer
    /// zones than before, or with a difference of more than one copy between two zones.
    pub fn worse<'a>(
        before: impl Iterator<Item = Placement<'a>>,
        after: impl Iterator<Item = Placement<'a>>,
    ) -> Option<String> {
        let mut counts = BTreeMap::<&Zone, usize>::new();
        for zone in before.filter_map(|copy| copy.zone) {
            counts.insert(zone, 0);
        }
        let zones_before = counts.len();
        let mut unknown = Vec::new();
        let mut total = 0;
        for Placement { node, zone } in after {
            total += 1;
            match zone {
                Some(zone) => *counts.entry(zone).or_default() += 1,
                None => unknown.push(node),
            }
        }
        if counts.is_empty() || total < 2 {
            return None;
        }
        if !unknown.is_empty() {
            return Some(format!("the zone of {} is unknown", unknown.join(", ")));
        }
        let used = counts.values().filter(|&&count| count > 0).count();
        let (fullest, most) = counts.iter().max_by_key(|(_, count)| **count)?;
        let least = counts.values().min()?;
        if used == 1 {
            return Some(format!("all {total} copies are in zone {fullest}"));
        }
        if used < zones_before {
            return Some(format!("the copies would be in {used} zones, and were in {zones_before}"));
        }
        if most - least > 1 {
            return Some(format!("zone {fullest} has {most} copies and another has {least}"));
        }
        None
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Zones(zones) => {
                let zones = zones.iter().map(|(zone, nodes)| format!("{zone} ({})", nodes.join(", ")));
                write!(f, "the copies in sync are in zones {}", zones.collect::<Vec<_>>().join(", "))
            }
            Self::OneZone(zone) => write!(f, "all copies in sync are in zone {zone}"),
            Self::Unknown(nodes) => write!(f, "the zone of {} is unknown", nodes.join(", ")),
            Self::NotGiven => f.write_str("no copy in sync has a zone"),
        }
    }
}

const ZONE_BYTES_MAX: usize = 63;

#[cfg(test)]
mod tests {
    use super::*;

    /// One zone for each letter, and an unknown one for each dash.
    fn zones(text: &str) -> Vec<Option<Zone>> {
        text.chars().map(|zone| (zone != '-').then(|| zone.to_string().parse().unwrap())).collect()
    }

    fn placed(zones: &[Option<Zone>]) -> impl Iterator<Item = Placement<'_>> {
        zones.iter().map(|zone| Placement { node: "node", zone: zone.as_ref() })
    }

    #[test]
    fn zone_names_are_label_values() {
        for text in ["a", "eu-central-1a", "rack_7", "A.b", &"z".repeat(63)] {
            assert_eq!(text.parse::<Zone>().unwrap().as_str(), text);
        }
        for text in ["", "-a", "a-", "a b", "a/b", "a=b", "z\u{fc}rich", &"z".repeat(64)] {
            assert!(text.parse::<Zone>().is_err(), "{text}");
        }
    }

    #[test]
    fn spread_needs_two_zones() {
        let spread = |text: &str| Spread::of(placed(&zones(text)));
        assert!(matches!(spread("ab"), Spread::Zones(zones) if zones.len() == 2));
        assert!(matches!(spread("aab-"), Spread::Zones(_)), "the zone of the last copy does not matter");
        assert_eq!(spread("aaa"), Spread::OneZone("a".parse().unwrap()));
        assert_eq!(spread("a"), Spread::OneZone("a".parse().unwrap()));
        assert_eq!(spread("aa-"), Spread::Unknown(vec!["node".to_owned()]));
        assert_eq!((spread("---"), spread("")), (Spread::NotGiven, Spread::NotGiven));
        let text = spread("abb").to_string();
        assert_eq!(text, "the copies in sync are in zones a (node), b (node, node)");
    }

    #[test]
    fn change_that_spreads_copies_badly_has_a_warning() {
        let worse = |before: &str, after: &str| {
            let (before, after) = (zones(before), zones(after));
            Spread::worse(placed(&before), placed(&after))
        };
        for (before, after) in [("ab", "abc"), ("ab", "abb"), ("ab", "a"), ("a", "a"), ("--", "---"), ("aa", "ab")] {
            assert_eq!(worse(before, after), None, "{before} {after}");
        }
        for (before, after, why) in [
            ("a", "aa", "all 2 copies are in zone a"),
            ("abc", "aab", "in 2 zones, and were in 3"),
            ("aab", "aaab", "zone a has 3 copies and another has 1"),
            ("ab", "aa", "all 2 copies are in zone a"),
            ("a", "a-", "the zone of node is unknown"),
        ] {
            let warning = worse(before, after).unwrap();
            assert!(warning.contains(why), "{before} {after}: {warning}");
        }
    }
}
