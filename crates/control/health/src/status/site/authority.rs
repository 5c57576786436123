//! Proves that the certificates of a site can be renewed, and that a host can be invited.

use super::{SiteRecords, SiteState};
use crate::problem::{Problem, Seconds};
use crate::proof::Proof;
use crate::status::host::certificate;
use crate::status::hosts::SeenHost;
use manager::site::Standing;
use model::NodeName;
use site_setup::Signing;

pub fn prove_certificates(state: &SiteState, records: &SiteRecords, hosts: &[SeenHost]) -> Proof {
    let Some(life) = hosts.iter().filter_map(|host| host.report.certificate_seconds).min().map(Seconds) else {
        return Proof::unknown("no host has reported on its certificate");
    };
    let signer = signers(records, hosts).find(|host| !host.are_keys_unreadable());
    let mut proof = match signer.and_then(|host| host.node.as_ref()) {
        _ if !state.is_tended => Proof::proven(format!("valid for {life}, and renewed by hand")),
        Some(node) => Proof::proven(format!("valid for {life}, and {node} can renew them")),
        None => without_signer(state, records),
    };
    let findings = hosts.iter().flat_map(|host| &host.report.problems).map(|problem| &problem.finding);
    proof = proof.and(findings.filter(|finding| finding.subject.starts_with(certificate::SUBJECT)).cloned());
    if records.is_replacing_authority {
        return proof.and([Problem::AuthorityChanges.of(SUBJECT)]);
    }
    let unusable = members(state).filter(|node| records.signing.get(node) == Some(&Signing::Unusable));
    proof.and(unusable.map(|node| Problem::AuthorityUnusable { node: node.clone() }.of(SUBJECT)))
}

pub fn prove_invitations(state: &SiteState, records: &SiteRecords, hosts: &[SeenHost]) -> Proof {
    if records.is_replacing_authority {
        return Problem::AuthorityChanges.of(SUBJECT).into();
    }
    let inviter = signers(records, hosts).find(|host| host.key_trial().is_some() || host.earlier_release.is_some());
    match inviter.and_then(|host| host.node.as_ref()) {
        Some(node) => Proof::proven(format!("{node} has the keys to invite a host")),
        None => without_signer(state, records),
    }
}

/// The hosts that have answered, and have a usable key of the authority.
fn signers<'a>(records: &SiteRecords, hosts: &'a [SeenHost]) -> impl Iterator<Item = &'a SeenHost> {
    hosts
        .iter()
        .filter(|host| host.node.as_ref().and_then(|node| records.signing.get(node)) == Some(&Signing::Possible))
}

fn without_signer(state: &SiteState, records: &SiteRecords) -> Proof {
    if members(state).all(|node| records.signing.get(node) == Some(&Signing::NoKey)) {
        return Problem::AuthorityLost.of(SUBJECT).into();
    }
    Proof::unknown("no host that answers can use the CA's key and the wrapping key")
}

fn members(state: &SiteState) -> impl Iterator<Item = &NodeName> {
    let nodes = state.reading.site.nodes.iter();
    nodes.filter(|(_, node)| matches!(node.standing, Standing::Open | Standing::Leaving)).map(|(name, _)| name)
}

const SUBJECT: &str = "the CA";
