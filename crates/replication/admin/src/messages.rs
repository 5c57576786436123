//! The requests that processes of this machine send to a writer or a replica, and the answers.
//!
//! A request is one line of JSON. Most answers are one line, too. A scrub is answered by many lines, the last of which
//! says how it ended. A request that cannot be carried out is answered by [`Refused`].

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::snapshots::SnapshotEdit;
use block_io::pass::DataProgress;
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use model::{DriveId, DriveState, FormerCopy, Incarnation, NewMember, NodeName, ViewNumber};
use replication::writer;

/// A request on an admin socket.
///
/// A process that serves a volume answers all requests except [`Delete`](Self::Delete) and [`Drive`](Self::Drive). A
/// replica answers only those two, [`Status`](Self::Status) and [`Release`](Self::Release).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "kebab-case")]
pub enum AdminRequest {
    /// Asks for the status. A serving process answers with a [`VolumeStatus`](super::volume_status::VolumeStatus), and
    /// a replica with a [`ReplicaStatus`](super::replica_status::ReplicaStatus). This is also the answer to a client
    /// that sends nothing.
    Status,
    /// Asks a writer whether a guest uses the volume. Answered by a [`WriterPresence`].
    Presence,
    /// Adds a node as a member, which then creates its copy. Answered by a [`ChangeResult`].
    AddMember(NewMember),
    /// Removes a member permanently. Answered by a [`ChangeResult`].
    RemoveMember { node: NodeName },
    /// Begins a repair of the copies for upkeep. Answered by a [`ChangeResult`].
    Repair(MemberRepair),
    /// Compares the copies. Answered by [`ScrubLine`]s. It ends early if the client closes the connection.
    Scrub(ScrubRequest),
    /// Closes the copy of a volume, so that another process of the node can open it. Answered by [`Released`].
    ///
    /// A writer agrees only if no guest is running, or if `successor` has replaced it.
    Release {
        volume: Uuid,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<Successor>,
    },
    /// Deletes a replica's copy of a volume that no longer needs it. Answered by a [`ChangeResult`].
    Delete { volume: Uuid },
    /// Grows the volume, even while its guest runs. Answered by a [`ChangeResult`].
    Resize { size_bytes: u64 },
    /// Changes the I/O limits of the disk until the process ends. Answered by a [`ChangeResult`].
    SetLimits(IoLimits),
    /// Names the PVC that the volume is for now. Answered by an [`ChangeResult`].
    #[serde(rename = "set-claim")]
    SetPvc(PvcRef),
    /// Changes the name or the failure mode of a replicated volume, for good. Answered by a [`ChangeResult`].
    SetView(writer::ViewSettings),
    /// Gives a volume sums or takes them away, for good. Answered by a [`ChangeResult`].
    SetSums { sums: bool },
    /// Lists the snapshots. Answered by a `Result` with a [`SnapshotList`](super::snapshots::SnapshotList).
    Snapshots,
    /// Takes or deletes a snapshot. Answered by a `Result` with [`Edited`](super::snapshots::Edited).
    EditSnapshots { edit: SnapshotEdit },
    /// Keeps the guest's new requests waiting. Answered by a [`ChangeResult`].
    ///
    /// The client then sends [`EditSnapshots`](Self::EditSnapshots) on the same connection, and gets a `Result` with a
    /// [`PausedEdit`](super::snapshots::PausedEdit). The pause ends with that edit, with the connection, or after some seconds.
    Pause,
    /// Starts the fill of a clone that a machine uses, without the usual delay. Answered by a [`ChangeResult`].
    Fill,
    /// Has a process on standby claim the volume again, if a command such as an import has taken the volume from its
    /// node. Does nothing in any other case. Answered by a [`ChangeResult`].
    ClaimBack,
    /// Changes a drive of a replica, or a copy on one. Answered by a [`ChangeResult`].
    Drive(DriveChange),
    /// Has a replica go on for some seconds even if it is told to stop, as its node shuts down. Answered by [`Lingering`].
    Linger,
}

/// The answer of a replica to [`AdminRequest::Linger`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lingering {
    /// The id of the replica's process.
    pub process: u32,
    /// The nodes whose writers are connected, each with the address from which it connects. Repairs do not count.
    pub writers: BTreeMap<String, IpAddr>,
}

/// A request about the drives of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "kebab-case")]
pub enum DriveChange {
    /// Drains, removes or activates a drive. A sound drive is removed only if it is empty.
    Set {
        drive: DriveId,
        state: DriveState,
    },
    /// Makes a former copy the node's copy again. The present copy, which no writer may be using, becomes a former one.
    Recall(FormerCopy),
    DeleteFormer(FormerCopy),
    /// Makes the node's copy a former one, unless it has accepted a later view than `newest`.
    SetAside {
        volume: Uuid,
        newest: ViewNumber,
    },
    /// Drops the link to a copy on a faulty drive. The node finds that copy again if the drive returns.
    Forget {
        volume: Uuid,
    },
}

/// A change of the members that upkeep or `disk move` orders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "repair", rename_all = "kebab-case")]
pub enum MemberRepair {
    /// Adds a member that is to take the place of another.
    Replace(writer::ReplaceMember),
    /// Creates the copy of a member that has none.
    Recreate { node: NodeName },
    /// Removes the new member of a replacement, which is not in sync.
    Abandon { node: NodeName },
    /// Stores the address to which a member's node has moved.
    Readdress { node: NodeName, address: String },
    /// Begins the comparison that has to pass before the sound copy of a member is renewed or removed.
    Compare { node: NodeName },
    /// Has a member make its copy anew, and keep the old one as a former copy.
    Renew {
        node: NodeName,
        /// The drive that has the copy. A late or repeated order fails by this.
        from: DriveId,
        /// How many other copies have to be in sync, if the copy is sound.
        others_min: usize,
        /// The drive for the new copy, which may be `from` or a closed root. With `None` the replica chooses another one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<DriveId>,
    },
    /// Has a member begin to mirror its copy to another of its drives. The copy stays in sync meanwhile.
    Mirror { node: NodeName, from: DriveId, to: DriveId },
    /// Has a member put the mirror, which has caught up, in the place of its copy.
    SwitchToMirror { node: NodeName },
    /// Heals lost blocks from the old copies on these nodes.
    Heal { nodes: Vec<model::NewMember> },
    /// Adds a member, unless the volume has `copies` already.
    Add { new: model::NewMember, copies: usize },
    /// Removes a member, if `copies` others are in sync. A sound copy has to pass [`Compare`](Self::Compare) first.
    Remove { node: NodeName, copies: usize },
}

/// The answer to a request that was not understood or not begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The reason, as a sentence.
    pub refused: String,
}

/// A writer that asks another one to give up its copy. It has replaced that writer if its view number is higher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub node: NodeName,
    pub view: ViewNumber,
}

/// A writer's answer to a process that wants to take over its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterPresence {
    /// The attachment id of the writer's claim. `None` on standby.
    pub attachment: Option<Uuid>,
    /// True while the writer serves the queues of a guest.
    pub guest_is_running: bool,
}

/// How a change ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub enum ChangeResult {
    /// The change was made.
    Done,
    /// The change failed, or was made only in part.
    Failed { reason: String },
}

/// The error with which a process declines or fails a request. The client receives its message.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

impl From<Result<(), Failure>> for ChangeResult {
    fn from(done: Result<(), Failure>) -> ChangeResult {
        match done {
            Ok(()) => ChangeResult::Done,
            Err(error) => ChangeResult::Failed { reason: error.to_string() },
        }
    }
}

/// The answer to [`AdminRequest::Release`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Released {
    #[serde(flatten)]
    pub outcome: ChangeResult,
    /// The incarnation in which the next process may continue the copy. Set if the copy was open and all its data is
    /// durable. Older releases never set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

/// The options of a scrub: a comparison of the copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRequest {
    /// Repair copies that differ from the majority.
    #[serde(default)]
    pub repair: bool,
    /// The node whose copy counts as right wherever it is readable, in place of the majority.
    #[serde(default)]
    pub trust: Option<String>,
    /// The most bytes per second to read from each copy. Without a limit, the scrub runs as fast as the guest's
    /// requests allow.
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
        /// The progress without the holes. Release 0.8.0 does not send it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        data: Option<DataProgress>,
    },
    /// A range in which copies differ or cannot be read. It may have been repaired.
    Found(FoundRange),
    /// The comparison has ended.
    Outcome(ScrubOutcome),
    /// The comparison could not begin or had to stop, for this reason.
    Refused(String),
}

/// A range in which the copies in sync are not all equal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundRange {
    /// The offset of the range, in bytes.
    pub offset: u64,
    /// The length of the range, in bytes.
    pub len: u64,
    /// The snapshot that ends the layer in which the range is. `None` for the top layer, written since the last
    /// snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_snapshot: Option<String>,
    /// Nodes whose copies count as right.
    pub right: Vec<String>,
    /// Nodes whose copies differ from the right ones. If no copy counts as right, they differ from each other.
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
        if wrong.is_empty() {
            wrong.push("cannot be read".to_owned());
        }
        let what = match outcome {
            writer::Outcome::Zeroed => "lost, and replaced by zeros",
            writer::Outcome::Repaired if right.is_empty() && differing.is_empty() => "repaired from an old copy",
            _ if right.is_empty() && differing.is_empty() => "lost",
            writer::Outcome::Unsaved => "not repaired, as the copy cannot save the block first",
            writer::Outcome::Reported => "not repaired",
            writer::Outcome::Repaired => "repaired",
            writer::Outcome::Undecided => "not repaired, as no majority of the copies agrees",
            writer::Outcome::Failed => "not repaired, as it is wrong again after it was written",
        };
        let layer = match before_snapshot {
            Some(name) => format!(" in snapshot {name}"),
            None => String::new(),
        };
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
    /// The number of bad ranges that were not reported as [`ScrubLine::Found`], because there were too many.
    pub untold: u64,
    /// For a volume in one folder, the stored bytes that were only read, because no sum protects them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked_bytes: Option<u64>,
    /// For a volume in one folder that is meant to have checksums, the bytes whose checksums are damaged or missing.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub unverified_bytes: u64,
    /// How much of each member's copy was compared. Empty for a volume in one folder.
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

fn is_zero(count: &u64) -> bool {
    *count == 0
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
                    class: None,
                    name: "vm-7".parse().ok(),
                    failure_mode: "hard".parse().ok(),
                    sums: None,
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
            unchecked_bytes: None,
            unverified_bytes: 0,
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
