//! The requests that processes of this machine send to a writer or a replica, and the answers.
//!
//! A request is one line of JSON. Most answers are one line, too; a comparison of the copies is answered by many, of
//! which the last says how it ended. A request that cannot be carried out is answered by [`Refused`].

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::snapshots::SnapshotEdit;
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use model::{Incarnation, NewMember, NodeName, ViewNumber};
use replication::writer;

/// A request. A process that serves a volume answers all but [`Delete`](Self::Delete), a replica only that,
/// [`Status`](Self::Status) and [`Release`](Self::Release).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "kebab-case")]
pub enum AdminRequest {
    /// Answered by a process that serves a volume with a [`VolumeStatus`](super::volume_status::VolumeStatus), by a replica
    /// with a [`ReplicaStatus`](super::replica_status::ReplicaStatus). A client that sends nothing gets this, too.
    Status,
    /// Whether a guest uses the volume. Answered by a writer with a [`WriterPresence`].
    Presence,
    /// Makes a node a member and has it make its copy. Answered by an [`ChangeResult`].
    AddMember(NewMember),
    /// Takes a member out for good. Answered by an [`ChangeResult`].
    RemoveMember { node: NodeName },
    /// Compares the copies. Answered by [`ScrubLine`]s. It ends early if the client closes the connection.
    Scrub(ScrubRequest),
    /// Closes the copy of a volume, so that another process of the node can open it. Answered by [`Released`]. A writer
    /// does this while no guest runs, or if another writer has replaced it.
    Release {
        volume: Uuid,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<Successor>,
    },
    /// Deletes the copy of a volume that does not need it. Answered by an [`ChangeResult`].
    Delete { volume: Uuid },
    /// Makes the volume larger, while its guest runs. Answered by an [`ChangeResult`].
    Resize { size_bytes: u64 },
    /// Changes the limits of the disk until the process ends. Answered by an [`ChangeResult`].
    SetLimits(IoLimits),
    /// Names the PVC that the volume is for now. Answered by an [`ChangeResult`].
    #[serde(rename = "set-claim")]
    SetPvc(PvcRef),
    /// Changes the name or the failure mode of a replicated volume, for good. Answered by a [`ChangeResult`].
    SetView(writer::ViewSettings),
    /// Answered by a `Result` with a [`SnapshotList`](super::snapshots::SnapshotList).
    Snapshots,
    /// Takes or deletes a snapshot. Answered by a `Result` with [`Edited`](super::snapshots::Edited).
    EditSnapshots { edit: SnapshotEdit },
    /// Has the fill of a clone begin now, while a machine uses it. Answered by a [`ChangeResult`].
    Fill,
}

/// The answer to a request that was not understood or not begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The reason, as a sentence.
    pub refused: String,
}

/// A writer that may have replaced another one: it has, if its view is higher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub node: NodeName,
    pub view: ViewNumber,
}

/// What a writer says of itself to a process that wants its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterPresence {
    /// The name of its claim in the view; none on standby.
    pub attachment: Option<Uuid>,
    /// Queues of a guest are served.
    pub guest_is_running: bool,
}

/// How a change ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub enum ChangeResult {
    /// The change was made.
    Done,
    /// It was not, or not all of it.
    Failed { reason: String },
}

/// Why a process did not do what it was asked. A client gets it as a sentence.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

impl From<Result<(), Failure>> for ChangeResult {
    fn from(done: Result<(), Failure>) -> ChangeResult {
        match done {
            Ok(()) => ChangeResult::Done,
            Err(error) => ChangeResult::Failed { reason: error.to_string() },
        }
    }
}

/// How a copy was given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    #[serde(flatten)]
    pub outcome: ChangeResult,
    /// The copy's incarnation, if it was open and everything is on the disk: the next process goes on in it. An older process does
    /// not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

/// How to compare the copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRequest {
    /// Repair copies that differ from the majority.
    #[serde(default)]
    pub repair: bool,
    /// Repair from the copy on this node instead, wherever it can be read.
    #[serde(default)]
    pub trust: Option<String>,
    /// The most bytes a second to read of each copy. Without it, the comparison is as fast as the guest's requests
    /// allow.
    #[serde(default)]
    pub rate: Option<u64>,
}

/// One line of the answer to [`AdminRequest::Scrub`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ScrubLine {
    /// How far the comparison is.
    Progress {
        /// Every byte before this one has been compared.
        position: u64,
        /// Size of the volume in bytes.
        size: u64,
    },
    /// Copies differ, or differed before they were repaired, or cannot be read.
    Found(FoundRange),
    /// The comparison has ended.
    Outcome(ScrubOutcome),
    /// The comparison could not begin, or had to stop. The reason, as a sentence.
    Refused(String),
}

/// A range in which the copies in sync are not all equal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundRange {
    /// The first byte.
    pub offset: u64,
    /// In bytes.
    pub len: u64,
    /// The range is in what was written before this snapshot, and after the one before. None for what was written since the last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_snapshot: Option<String>,
    /// Nodes whose copies count as right.
    pub right: Vec<String>,
    /// Nodes whose copies differ from those. If no copy counts as right, they differ from each other.
    pub differing: Vec<String>,
    /// Nodes whose copies cannot be read there.
    pub unreadable: Vec<String>,
    /// Whether the range was repaired.
    pub outcome: writer::Outcome,
}

impl fmt::Display for FoundRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FoundRange { offset, len, before_snapshot, right, differing, unreadable, outcome } = self;
        let mut wrong = Vec::new();
        if !differing.is_empty() {
            let from = if right.is_empty() { "each other".to_owned() } else { right.join(", ") };
            wrong.push(format!("{} differs from {from}", differing.join(", ")));
        }
        if !unreadable.is_empty() {
            wrong.push(format!("{} cannot be read", unreadable.join(", ")));
        }
        let what = match outcome {
            writer::Outcome::Reported => "not repaired",
            writer::Outcome::Repaired => "repaired",
            writer::Outcome::Undecided => "not repaired, as no majority of the copies agrees",
            writer::Outcome::Failed => "not repaired, as it is wrong again after it was written",
        };
        let layer = before_snapshot.as_ref().map(|name| format!(" in snapshot {name}")).unwrap_or_default();
        write!(f, "{len} bytes at {offset}{layer}: {}: {what}", wrong.join("; "))
    }
}

/// The result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubOutcome {
    /// Size of the volume in bytes.
    pub size: u64,
    /// Bytes that were wrong on some copy and have been repaired.
    pub repaired_bytes: u64,
    /// Bytes that still differ, or cannot be read, on some copy.
    pub left_bytes: u64,
    /// Ranges for which there was no [`ScrubLine::Found`], because there were too many.
    pub untold: u64,
    /// Every member of the volume.
    pub members: Vec<Compared>,
}

/// How much of one copy was compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    pub node: String,
    /// Bytes that were compared with another copy. The rest could not be read, or the copy was not in sync.
    pub bytes: u64,
}

impl ScrubOutcome {
    /// Whether every byte of every copy was compared, and all are equal now.
    pub fn is_equal(&self) -> bool {
        self.left_bytes == 0 && self.members.iter().all(|member| member.bytes >= self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_of_requests_and_outcomes_is_pinned() {
        let node: NodeName = "node-d".parse().unwrap();
        let address = "10.0.0.4:7420".to_owned();
        let new = NewMember { node: node.clone(), address, zone: Some("a".parse().unwrap()) };
        let successor = Some(Successor { node: "node-b".parse().unwrap(), view: ViewNumber(7) });
        let requests = [
            (AdminRequest::Status, r#"{"request":"status"}"#),
            (AdminRequest::Presence, r#"{"request":"presence"}"#),
            (
                AdminRequest::AddMember(NewMember { zone: None, ..new.clone() }),
                r#"{"request":"add-member","node":"node-d","address":"10.0.0.4:7420"}"#,
            ),
            (
                AdminRequest::AddMember(new),
                r#"{"request":"add-member","node":"node-d","address":"10.0.0.4:7420","zone":"a"}"#,
            ),
            (AdminRequest::RemoveMember { node }, r#"{"request":"remove-member","node":"node-d"}"#),
            (
                AdminRequest::Delete { volume: Uuid::nil() },
                r#"{"request":"delete","volume":"00000000-0000-0000-0000-000000000000"}"#,
            ),
            (
                AdminRequest::Release { volume: Uuid::nil(), successor: None },
                r#"{"request":"release","volume":"00000000-0000-0000-0000-000000000000"}"#,
            ),
            (
                AdminRequest::Release { volume: Uuid::nil(), successor },
                r#"{"request":"release","volume":"00000000-0000-0000-0000-000000000000","successor":{"node":"node-b","view":7}}"#,
            ),
            (
                AdminRequest::SetView(writer::ViewSettings {
                    name: "vm-7".parse().ok(),
                    failure_mode: "hard".parse().ok(),
                }),
                r#"{"request":"set-view","name":"vm-7","failure_mode":"hard"}"#,
            ),
            (AdminRequest::Resize { size_bytes: 1 << 30 }, r#"{"request":"resize","size_bytes":1073741824}"#),
            (
                AdminRequest::SetLimits(IoLimits { iops: Some(1000), bandwidth: Some(0), ..IoLimits::default() }),
                r#"{"request":"set-limits","iops":1000,"bandwidth":0}"#,
            ),
            (
                AdminRequest::SetPvc(PvcRef { namespace: "vms".to_owned(), name: "disk".to_owned() }),
                r#"{"request":"set-claim","namespace":"vms","name":"disk"}"#,
            ),
        ];
        for (request, text) in requests {
            assert_eq!(serde_json::to_string(&request).unwrap(), text);
            assert_eq!(serde_json::from_str::<AdminRequest>(text).unwrap(), request);
        }
        for text in
            [r#"{"request":"grow"}"#, r#"{"request":"remove-member"}"#, r#"{"request":"remove-member","node":"A"}"#]
        {
            assert!(serde_json::from_str::<AdminRequest>(text).is_err(), "{text}");
        }
        let failed = ChangeResult::Failed { reason: "no".to_owned() };
        for (outcome, text) in
            [(ChangeResult::Done, r#"{"outcome":"done"}"#), (failed, r#"{"outcome":"failed","reason":"no"}"#)]
        {
            assert_eq!(serde_json::to_string(&outcome).unwrap(), text);
            assert_eq!(serde_json::from_str::<ChangeResult>(text).unwrap(), outcome);
            let released = Released { outcome, incarnation: None };
            assert_eq!(serde_json::to_string(&released).unwrap(), text);
            assert_eq!(serde_json::from_str::<Released>(text).unwrap(), released);
        }
        let released = Released { outcome: ChangeResult::Done, incarnation: Some(Incarnation(Uuid::nil())) };
        let text = r#"{"outcome":"done","incarnation":"00000000-0000-0000-0000-000000000000"}"#;
        assert_eq!(serde_json::to_string(&released).unwrap(), text);
        assert_eq!(serde_json::from_str::<Released>(text).unwrap(), released);
        assert_eq!(
            serde_json::from_str::<ChangeResult>(text).unwrap(),
            ChangeResult::Done,
            "an older process reads it, too"
        );
    }

    #[test]
    fn the_json_of_comparisons_is_pinned() {
        let scrub = |text: &str| serde_json::from_str::<AdminRequest>(text).unwrap();
        assert_eq!(serde_json::to_string(&AdminRequest::Status).unwrap(), r#"{"request":"status"}"#);
        assert_eq!(scrub(r#"{"request":"scrub"}"#), AdminRequest::Scrub(ScrubRequest::default()));
        let all = ScrubRequest { repair: true, trust: Some("node-b".to_owned()), rate: Some(1 << 20) };
        let text = r#"{"request":"scrub","repair":true,"trust":"node-b","rate":1048576}"#;
        assert_eq!(serde_json::to_string(&AdminRequest::Scrub(all.clone())).unwrap(), text);
        assert_eq!(scrub(text), AdminRequest::Scrub(all));
        assert!(serde_json::from_str::<AdminRequest>(r#"{"request":"nonsense"}"#).is_err());

        let found = FoundRange {
            offset: 4096,
            len: 512,
            before_snapshot: None,
            right: vec!["a".to_owned()],
            differing: vec!["b".to_owned()],
            unreadable: Vec::new(),
            outcome: writer::Outcome::Repaired,
        };
        let text = r#"{"found":{"offset":4096,"len":512,"right":["a"],"differing":["b"],"unreadable":[],"outcome":"repaired"}}"#;
        assert_eq!(serde_json::to_string(&ScrubLine::Found(found)).unwrap(), text);
    }

    #[test]
    fn copies_are_equal_only_if_every_byte_was_compared() {
        let outcome = |left_bytes, bytes| ScrubOutcome {
            size: 100,
            repaired_bytes: 7,
            left_bytes,
            untold: 0,
            members: vec![Compared { node: "a".to_owned(), bytes: 100 }, Compared { node: "b".to_owned(), bytes }],
        };
        assert!(outcome(0, 100).is_equal());
        assert!(!outcome(1, 100).is_equal());
        assert!(!outcome(0, 99).is_equal());
    }

    #[test]
    fn finding_sentence_names_differing_and_unreadable_nodes() {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<String>>();
        let found = |right: &[&str], outcome| FoundRange {
            offset: 8192,
            len: 4096,
            before_snapshot: None,
            right: names(right),
            differing: names(&["node-c"]),
            unreadable: names(&[]),
            outcome,
        };
        assert_eq!(
            found(&["node-a", "node-b"], writer::Outcome::Repaired).to_string(),
            "4096 bytes at 8192: node-c differs from node-a, node-b: repaired"
        );
        let none = FoundRange { differing: names(&["node-a", "node-b"]), ..found(&[], writer::Outcome::Undecided) };
        assert!(none.to_string().contains("node-a, node-b differs from each other: not repaired"), "{none:?}");
        let unreadable = FoundRange {
            differing: names(&[]),
            unreadable: names(&["node-b"]),
            ..found(&["node-a"], writer::Outcome::Repaired)
        };
        assert_eq!(unreadable.to_string(), "4096 bytes at 8192: node-b cannot be read: repaired");
    }
}
