//! The guarantees of a disk and of a site, and the answer for each.
//!
//! Invariant: a proof is good only with evidence, and what is added to it later can only make it worse.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::problem::{Finding, Kind, Problem, kebab_case};
use admin::snapshots::now_s;

/// Something that the status has to prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guarantee {
    /// The host that should serve the disk does, its guest is not refused, and its VM runs once.
    Served,
    /// As many copies as wanted are in sync, on sound drives, apart from each other.
    Copies,
    /// No block is lost, the scrub is not overdue, and what a clone still needs is there.
    Data,
    /// The file that was last saved opens the disk.
    Key,
    /// A scheduled backup is fresh, and that file opens it.
    Backup,
    /// etcd survives the loss of one host.
    Etcd,
    /// All hosts answer, reach each other, and have one wrapping key.
    Hosts,
    /// The certificates are valid, and can be renewed.
    Certificates,
    /// A host can be invited.
    Invitations,
}

/// The answer for a guarantee, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The guarantee does not apply, such as that of the key to a disk without encryption.
    Unneeded,
    Proven,
    /// A user has accepted all warnings.
    Accepted,
    Warning,
    Unknown,
    Failed,
}

/// The answer for one guarantee of one subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    state: State,
    /// What was seen, or why nothing was. Empty if the findings say all.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    evidence: String,
    /// The age of the evidence, unless the status has just seen it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    findings: Vec<Finding>,
}

/// The five proofs of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskProofs {
    pub served: Proof,
    pub copies: Proof,
    pub data: Proof,
    pub key: Proof,
    pub backup: Proof,
}

impl State {
    pub fn is_well(self) -> bool {
        self <= State::Warning
    }
}

impl Proof {
    pub fn proven(evidence: impl Display) -> Proof {
        Proof::new(State::Proven, evidence)
    }

    pub fn unneeded(reason: impl Display) -> Proof {
        Proof::new(State::Unneeded, reason)
    }

    /// A proof that lacks its evidence because of another subject's problem, such as a silent host.
    pub fn unknown(reason: impl Display) -> Proof {
        Proof::new(State::Unknown, reason)
    }

    /// A proof that fails because of another subject's problem, such as a faulty drive.
    pub fn failed(reason: impl Display) -> Proof {
        Proof::new(State::Failed, reason)
    }

    fn new(state: State, evidence: impl Display) -> Proof {
        Proof { state, evidence: evidence.to_string(), age_s: None, findings: Vec::new() }
    }

    /// Gives the evidence its time, in seconds since 1970.
    pub fn at(self, time_s: u64) -> Proof {
        Proof { age_s: Some(now_s().saturating_sub(time_s)), ..self }
    }

    pub fn state(&self) -> State {
        self.state
    }

    pub fn evidence(&self) -> &str {
        &self.evidence
    }

    pub fn age_s(&self) -> Option<u64> {
        self.age_s
    }

    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Adds a problem, or another part of the proof. The worse part gives the state and the evidence.
    pub fn add(&mut self, part: impl Into<Proof>) {
        let Proof { state, evidence, age_s, findings } = part.into();
        if state > self.state {
            self.state = state;
            self.evidence = evidence;
            self.age_s = age_s;
        }
        for finding in findings {
            if !self.findings.contains(&finding) {
                self.findings.push(finding);
            }
        }
    }

    /// As [`add`](Self::add), for any number of parts.
    pub fn and(mut self, parts: impl IntoIterator<Item = impl Into<Proof>>) -> Proof {
        parts.into_iter().for_each(|part| self.add(part));
        self
    }

    /// Makes one proof of several parts. `None` without any.
    pub fn join(parts: impl IntoIterator<Item = Proof>) -> Option<Proof> {
        let mut parts = parts.into_iter();
        Some(parts.next()?.and(parts))
    }

    /// Notes whether a user has accepted all warnings.
    pub(crate) fn accept(&mut self, is_accepted: impl Fn(&Finding) -> bool) {
        if self.state == State::Warning && self.findings.iter().all(is_accepted) {
            self.state = State::Accepted;
        }
    }
}

impl DiskProofs {
    /// The same answer for all five guarantees.
    pub fn all(proof: Proof) -> DiskProofs {
        DiskProofs {
            served: proof.clone(),
            copies: proof.clone(),
            data: proof.clone(),
            key: proof.clone(),
            backup: proof,
        }
    }

    /// The proofs by their guarantees.
    pub fn into_list(self) -> [(Guarantee, Proof); 5] {
        let DiskProofs { served, copies, data, key, backup } = self;
        [
            (Guarantee::Served, served),
            (Guarantee::Copies, copies),
            (Guarantee::Data, data),
            (Guarantee::Key, key),
            (Guarantee::Backup, backup),
        ]
    }

    /// Gives a subject to the findings that have none.
    pub(crate) fn name(&mut self, subject: &str, owner: Option<String>) {
        for finding in self.findings_mut().filter(|finding| finding.subject.is_empty()) {
            subject.clone_into(&mut finding.subject);
            finding.owner.clone_from(&owner);
        }
    }

    pub(crate) fn findings_mut(&mut self) -> impl Iterator<Item = &mut Finding> {
        let DiskProofs { served, copies, data, key, backup } = self;
        [served, copies, data, key, backup].into_iter().flat_map(|proof| &mut proof.findings)
    }
}

impl From<Finding> for Proof {
    fn from(finding: Finding) -> Proof {
        let state = match finding.kind {
            None => State::Warning,
            Some(Kind::Unseen) => State::Unknown,
            Some(_) => State::Failed,
        };
        Proof { findings: vec![finding], ..Proof::new(state, "") }
    }
}

/// The proof of a disk with this problem. The disk is named later.
impl From<Problem> for Proof {
    fn from(problem: Problem) -> Proof {
        problem.without_subject().into()
    }
}

impl Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&kebab_case(&format!("{self:?}")))
    }
}

impl Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&kebab_case(&format!("{self:?}")))
    }
}
