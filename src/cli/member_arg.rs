//! The argument that names a node for a copy. The site knows the address and the zone of each of its nodes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use super::{CliError, site_args};
use manager::VolumeOptions;
use manager::site::{Site, Standing};
use model::{NewMember, NodeName, Zone};
use site_setup::node::REPLICA_PORT;

/// A node as the command line names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberArg {
    node: NodeName,
    /// `None` for the address that the site has for the node.
    address: Option<String>,
    zone: Option<Zone>,
}

/// The form of a member on the command line.
pub const MEMBER: &str = "NAME[=HOST[:PORT]][,zone=ZONE]";

impl FromStr for MemberArg {
    type Err = String;

    fn from_str(text: &str) -> Result<MemberArg, String> {
        let (place, zone) = match text.split_once(',') {
            Some((place, option)) => {
                let zone = option.strip_prefix("zone=").ok_or_else(|| format!("write {MEMBER}"))?;
                (place, Some(zone.parse().map_err(|error| format!("{error}"))?))
            }
            None => (text, None),
        };
        let (node, address) = match place.split_once('=') {
            Some((node, address)) => (node, Some(with_usual_port(address))),
            None => (place, None),
        };
        Ok(MemberArg { node: node.parse().map_err(|error| format!("{error}"))?, address, zone })
    }
}

impl fmt::Display for MemberArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.node)?;
        if let Some(address) = &self.address {
            write!(f, "={address}")?;
        }
        if let Some(zone) = &self.zone {
            write!(f, ",zone={zone}")?;
        }
        Ok(())
    }
}

impl MemberArg {
    /// The member with its address. See [`resolve`].
    pub fn resolve(&self, options: &VolumeOptions) -> Result<NewMember, CliError> {
        let mut members = resolve(std::slice::from_ref(self), options)?;
        Ok(members.remove(0))
    }

    fn in_site(&self, site: &Site) -> Result<NewMember, CliError> {
        let MemberArg { node, address, zone } = self.clone();
        if let Some(address) = address {
            return Ok(NewMember { node, address, zone });
        }
        let reason = match site.nodes.get(&node) {
            Some(known) if known.standing != Standing::Gone => {
                return Ok(NewMember { node, address: known.address.clone(), zone: zone.or(known.zone.clone()) });
            }
            Some(_) => "was removed",
            None => "is not a node of the site",
        };
        Err(CliError::Usage(format!("{node} {reason}: see `sealblk node list`, or write {node}=HOST")))
    }
}

/// The members with their addresses. The site that `options` lead to is read only if an address is missing.
pub fn resolve(members: &[MemberArg], options: &VolumeOptions) -> Result<Vec<NewMember>, CliError> {
    let mut site = Site::default();
    if let Some(MemberArg { node, .. }) = members.iter().find(|member| member.address.is_none()) {
        let mut access = site_args::open_to_list(options.clone()).map_err(|error| match error {
            CliError::Usage(_) => CliError::Usage(format!("no site knows the address of {node}: write {node}=HOST")),
            error => error,
        })?;
        site = access.read()?.site;
    }
    members.iter().map(|member| member.in_site(&site)).collect()
}

/// Adds the usual port of a replica to an address that has none.
pub fn with_usual_port(address: &str) -> String {
    if let Ok(address) = address.parse::<IpAddr>() {
        return SocketAddr::new(address, REPLICA_PORT).to_string();
    }
    let lacks_port = !address.is_empty() && (!address.contains(':') || address.ends_with(']'));
    if lacks_port { format!("{address}:{REPLICA_PORT}") } else { address.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use manager::site::Node;

    fn member(text: &str) -> Result<String, CliError> {
        let mut site = Site::default();
        let node = |standing| Node::new("10.0.0.9:7421".to_owned(), "rack-9".parse().ok(), standing);
        site.nodes.insert("known".parse().unwrap(), node(Standing::Open));
        site.nodes.insert("gone".parse().unwrap(), node(Standing::Gone));
        let NewMember { node, address, zone } = text.parse::<MemberArg>().map_err(CliError::Usage)?.in_site(&site)?;
        Ok(format!("{node} {address} {}", zone.map(|zone| zone.to_string()).unwrap_or_default()))
    }

    #[test]
    fn missing_parts_of_a_member_come_from_the_site_and_the_usual_port() {
        for (text, expected) in [
            ("known", "known 10.0.0.9:7421 rack-9"),
            ("known,zone=eu-1a", "known 10.0.0.9:7421 eu-1a"),
            ("known=10.0.0.1", "known 10.0.0.1:7420 "),
            ("node-a=10.0.0.1:7", "node-a 10.0.0.1:7 "),
            ("node-a=a.example", "node-a a.example:7420 "),
            ("node-a=fd00::1", "node-a [fd00::1]:7420 "),
            ("node-a=[fd00::1]", "node-a [fd00::1]:7420 "),
            ("node-a=[fe80::1%eth0]:7420,zone=eu-1a", "node-a [fe80::1%eth0]:7420 eu-1a"),
        ] {
            assert_eq!(member(text).unwrap(), expected);
        }
    }

    #[test]
    fn unknown_nodes_and_wrong_forms_are_refused() {
        let wrong = ["", "Node=1:1", "=10.0.0.1:7420", "a=b:1,", "a=b:1,zone=", "a=b:1,rack=c", "a=b:1,zone=c,d"];
        for text in ["node-a", "gone"].into_iter().chain(wrong) {
            assert!(member(text).is_err(), "{text}");
        }
    }
}
