//! Proves that a saved file opens a disk: some host's wrapping key has opened it, and some host knows that key to be saved.

use std::collections::BTreeMap;

use super::{Attachment, HostedDisk};
use crate::problem::remedies::on_host;
use crate::problem::{Finding, Problem};
use crate::proof::{DiskProofs, Proof, State};
use crate::status::host_report::{KeyTrial, WrappingKey};
use crate::status::hosts::SeenHost;
use keys::ring::KeyId;

/// The proof that it is saved, for the wrapping key of each host.
pub(super) struct SavedKeys(BTreeMap<KeyId, Proof>);

impl SavedKeys {
    pub fn of(hosts: &[SeenHost]) -> SavedKeys {
        let mut proofs = BTreeMap::new();
        for host in hosts {
            if let Some(trial) = host.key_trial() {
                proofs.entry(trial.present).or_insert_with(|| prove_saved(trial.present, host, hosts));
            }
        }
        SavedKeys(proofs)
    }

    /// The findings, which hold without any disk, too: the backups of removed disks need the key.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.0.values().flat_map(Proof::findings)
    }

    /// Turns what a host has proven for its wrapping key into proofs for the saved file.
    pub fn complete(&self, attachment: Attachment<'_>) -> DiskProofs {
        let mut proofs = attachment.disk.proofs.clone();
        let Some(trial) = attachment.host.key_trial().filter(|_| proofs.key.state() != State::Unneeded) else {
            return proofs;
        };
        if proofs.key.state() == State::Proven {
            proofs.key = self.prove(trial);
        }
        if proofs.backup.state() == State::Proven {
            proofs.backup.add(self.prove(trial));
        }
        proofs
    }

    fn prove(&self, trial: &KeyTrial) -> Proof {
        let rotation =
            trial.is_rotating.then(|| Proof::unknown("it may need the earlier file until the rotation has ended"));
        self.0[&trial.present].clone().and(rotation)
    }
}

/// Proves that a key of `host` is saved.
fn prove_saved(present: KeyId, host: &SeenHost, hosts: &[SeenHost]) -> Proof {
    let trials = hosts.iter().filter_map(SeenHost::key_trial);
    if let Some(saved_s) = trials.clone().filter_map(|trial| trial.saved.get(&present)).max() {
        return Proof::proven(format!("the wrapping key {present} opens it, and was saved")).at(*saved_s);
    }
    let earlier = trials.filter(|trial| trial.present == present).flat_map(|trial| &trial.saved);
    let problem = match earlier.max_by_key(|(_, saved_s)| **saved_s) {
        Some((&saved, _)) => Problem::SavedKeyOutdated { saved, present },
        None => Problem::UnsavedKey { present },
    };
    let mut finding = problem.of(WRAPPING_KEY);
    finding.owner = Some(present.to_string());
    if let Some(node) = host.remote_node() {
        finding.remedy = on_host(&finding.remedy, node);
    }
    finding.into()
}

pub(super) fn prove(hosted: &HostedDisk<'_>, saved: &SavedKeys) -> Proof {
    let HostedDisk { disk, hosts, attachments, .. } = hosted;
    let volume = disk.view.volume;
    let of_hosts = attachments.iter().map(|one| &one.disk.proofs.key);
    if disk.view.is_kept {
        return Proof::unneeded("its clones have its key");
    }
    if disk.is_unencrypted() {
        return Proof::unneeded("it has no encryption");
    }
    if let Some(unneeded) = of_hosts.clone().find(|proof| proof.state() == State::Unneeded) {
        return unneeded.clone();
    }
    let mut faults: Vec<Proof> = of_hosts.flat_map(Proof::findings).cloned().map(Proof::from).collect();
    let trials = hosts.iter().filter_map(SeenHost::key_trial);
    let openers = trials.filter(|trial| trial.opened.as_ref().is_some_and(|opened| opened.contains(&volume)));
    let Some(best) = openers.map(|trial| saved.prove(trial)).min_by_key(Proof::state) else {
        return Proof::join(faults).unwrap_or_else(|| prove_unopened(hosted));
    };
    // In a site that was made by hand, each host may have its own wrapping key.
    if attachments.is_empty() && hosts.iter().any(|host| host.report.unopened.contains(&volume)) {
        faults.push(Problem::OwnKey { remedy: attach_with_key(&disk.argument()) }.into());
    }
    best.and(faults)
}

/// Judges a volume that no host has opened, and of which no host has said why.
fn prove_unopened(hosted: &HostedDisk<'_>) -> Proof {
    let HostedDisk { disk, hosts, records, .. } = hosted;
    let remedy = attach_with_key(&disk.argument());
    if !records.wrapped_keys.contains(&disk.view.volume) {
        return Problem::OwnKey { remedy }.into();
    }
    if hosts.iter().filter_map(SeenHost::key_trial).any(|trial| trial.opened.is_some()) {
        return Problem::KeyNotWrapped { remedy }.into();
    }
    if let Some(warning) = hosts.iter().find_map(|host| host.earlier_release.clone()) {
        return warning.into();
    }
    if !hosted.state.is_tended && hosts.iter().all(|host| matches!(host.proofs.wrapping_key, WrappingKey::Absent)) {
        return Problem::OwnKey { remedy }.into();
    }
    Proof::unknown("no host has tried a wrapping key on it")
}

/// The remedy that wraps the key of a volume which is no disk.
pub fn attach_with_key(disk: &str) -> String {
    format!(
        "sealblk disk attach {disk} --key file:PATH    # with the disk's own key file; or keep a copy of its Secret"
    )
}

/// The subject of the findings about that key.
pub const WRAPPING_KEY: &str = "the wrapping key";
