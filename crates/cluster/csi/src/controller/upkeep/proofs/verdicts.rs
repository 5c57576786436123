//! Puts proofs into the conditions of a `Volume`. No message has an age, so that the time alone changes no object.

use health::problem::Finding;
use health::proof::{DiskProofs, Guarantee, Proof, State};
use health::status::site::cluster::KeyState;
use view_store::kubernetes::{Verdict, WatchedVolume};

pub fn of(proofs: DiskProofs) -> Vec<Verdict> {
    proofs.into_list().iter().map(|(guarantee, proof)| verdict(*guarantee, proof)).collect()
}

/// Replaces the verdict on the key by the one that the object has, if it has one.
pub fn keep_stored_key(verdicts: &mut [Verdict], volume: &WatchedVolume) {
    if let Some(stored) = volume.verdicts.iter().find(|verdict| verdict.guarantee == KEY)
        && let Some(verdict) = verdicts.iter_mut().find(|verdict| verdict.guarantee == KEY)
    {
        verdict.clone_from(stored);
    }
}

/// The result of the controller's last trial of a key, as the object has it.
pub fn stored_key(volume: &WatchedVolume) -> Option<KeyState> {
    match volume.verdicts.iter().find(|verdict| verdict.guarantee == KEY)?.reason.as_str() {
        // The other problems of a key are judged anew.
        "Proven" | "KeyNotWrapped" | "KeyNotOnCopy" | "PvcOwnKey" | "OtherWrappingKey" => {
            Some(KeyState::FitsForController)
        }
        "SecretLost" | "Shredded" | "KeyOnDrives" => Some(KeyState::Missing),
        "SecretWrong" => Some(KeyState::Wrong),
        "KeyOutOfReach" => Some(KeyState::OutOfReach("sealblk-csi cannot get at it")),
        _ => None,
    }
}

fn verdict(guarantee: Guarantee, proof: &Proof) -> Verdict {
    let state = proof.state();
    let cause = proof.findings().iter().find(|&finding| Proof::from(finding.clone()).state() == state);
    let message = match cause {
        Some(finding) => message_of(finding),
        None if guarantee == Guarantee::Data && proof.age_s().is_some() => {
            "no block is known to be lost, and no scrub is overdue".to_owned()
        }
        None => proof.evidence().to_owned(),
    };
    Verdict {
        guarantee: camel_case(&guarantee.to_string()),
        holds: (state != State::Unknown).then_some(state.is_well()),
        reason: camel_case(&cause.map_or_else(|| state.to_string(), |finding| finding.code.clone())),
        message: message.chars().take(MESSAGE_CHARACTERS_MAX).collect(),
    }
}

fn message_of(finding: &Finding) -> String {
    let Finding { code, subject, description, remedy, .. } = finding;
    let description = if WITH_AGE.contains(&code.as_str()) { "no scrub has ended in time" } else { description };
    let warning = if finding.is_warning() { "warning: " } else { "" };
    let colon = if subject.is_empty() { "" } else { ": " };
    format!("{warning}{subject}{colon}{description}. Remedy: {remedy}")
}

/// Turns `secret-lost` into `SecretLost`.
pub fn camel_case(code: &str) -> String {
    let letters = code.split('-').flat_map(str::char_indices);
    letters.map(|(index, letter)| if index == 0 { letter.to_ascii_uppercase() } else { letter }).collect()
}

const KEY: &str = "Key";
/// The problems whose description has the age of the last scrub.
const WITH_AGE: [&str; 2] = ["scrub-overdue", "no-scrub"];
const MESSAGE_CHARACTERS_MAX: usize = 2048;
