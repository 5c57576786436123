//! The status of a served or replicated volume, for people and programs.
//!
//! How fresh it is depends on its [`StatusSource`]. The process that serves the volume knows the present state. The
//! store of views knows the state at the last view change, and a copy knows the last view that it accepted.

use serde::{Deserialize, Serialize};

use super::integrity::Integrity;
use block_io::pass::JobStatus;
use block_io::statistics::DeviceStatus;
use model::{DiskName, DriveClass, FailureMode, MemberState, Placement, Spread, View, Zone};
use replication::region::Regions;

/// The status that a process reports for the volume that it serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// The disk and its virtual machine.
    pub device: DeviceStatus,
    /// The copies of a replicated volume.
    #[serde(flatten)]
    pub copies: Option<ReplicationStatus>,
    /// The damage of the disk. `None` from a process of 0.7.0, and for a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<Integrity>,
    /// The jobs that run in the process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobStatus>,
}

/// The state of a replicated volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationStatus {
    /// The volume's id.
    pub volume: String,
    /// The volume's name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    /// Where this status comes from.
    #[serde(default)]
    pub source: StatusSource,
    /// The number of the view in force.
    pub view: u64,
    /// The node of the writer.
    pub writer: Option<String>,
    /// How many copies have to be in sync.
    pub failure_mode: FailureMode,
    /// The class of the drives for the copies.
    #[serde(default, skip_serializing_if = "DriveClass::is_default")]
    pub class: DriveClass,
    /// How many copies are in sync.
    pub in_sync: usize,
    /// True if writes are accepted. Always false if the source is a copy, which cannot know.
    pub writable: bool,
    /// Why the guest's writes do not succeed at present: "wait until ..." or "fail until ...".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<String>,
    /// For how many seconds the guest's oldest write or flush has been waiting.
    #[serde(default)]
    pub oldest_write_seconds: u64,
    /// The next view, if the writer wants one that is not in force yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_view: Option<NextView>,
    /// Seconds until this node's certificate expires; 0 if it has expired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_seconds: Option<u64>,
    /// The number of regions in which the copies may differ since the last writer ended, and which are being
    /// reconciled.
    pub unreconciled_regions: usize,
    /// The size of a region in bytes, or 0 if the volume's size is not known.
    pub region_bytes: u64,
    /// Whether the copies in sync are in more than one zone. `None` if the zones are not known.
    pub spread: Option<bool>,
    /// Every copy, including removed ones.
    pub members: Vec<MemberStatus>,
}

/// The source of a status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StatusSource {
    /// The process that serves the volume, which knows the present state.
    #[default]
    Writer,
    /// The store of views, which knows the state at the last view change.
    Store,
    /// A copy, which knows the last view that it accepted.
    Copy,
    /// The store of views, as read by a standby: a process that would serve the volume if its virtual machine ran.
    Standby,
}

/// A view that is not in force yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextView {
    /// The number of the view.
    pub number: u64,
    /// Seconds since the writer first proposed the view.
    pub seconds: u64,
    /// Why the last attempt to store the view failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// The state of one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The node that stores the copy.
    pub node: String,
    /// The address of the node's replica.
    pub address: String,
    /// The node's zone, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
    /// The state of the copy. A copy that the writer has given up is behind, even while the stored view still calls it
    /// in sync.
    pub state: CopyState,
    /// True if the copy was added, and has not been in sync yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joining: bool,
    /// True if the writer has a session with the copy.
    pub connected: bool,
    /// An upper bound on the bytes that the copy must receive to be in sync.
    pub behind_bytes: u64,
    /// The number of requests that the copy has not answered yet.
    pub requests_in_flight: usize,
    /// The total size of those requests.
    pub bytes_in_flight: u64,
    /// How long the copy takes to answer, in microseconds, or 0 if that is not known.
    #[serde(default)]
    pub answer_us: u64,
    /// The copy's last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<LastTrouble>,
}

/// Why a copy left the in-sync set, or could not join it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTrouble {
    /// Seconds since the error.
    pub seconds_ago: u64,
    /// The reason, as a sentence.
    pub reason: String,
    /// True if an operator has to act, because waiting does not help.
    pub is_lasting: bool,
}

impl MemberStatus {
    /// The node and the zone of the copy.
    pub fn placement(&self) -> Placement<'_> {
        Placement { node: &self.node, zone: self.zone.as_ref() }
    }
}

/// Whether a copy has all writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyState {
    /// The copy contains every acknowledged write.
    InSync,
    /// The copy lacks writes, and is receiving them.
    Resyncing,
    /// The copy lacks writes.
    Behind,
    /// The copy is new, and has received nothing yet. It counts for the failure mode once it has been in sync.
    Added,
    /// The copy was removed from the volume.
    Retired,
}

impl ReplicationStatus {
    /// All copies that were not removed.
    pub fn present(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|member| member.state != CopyState::Retired)
    }

    /// Recomputes `in_sync` and `spread`. Call it after changing the states of members.
    pub fn count_in_sync(&mut self) {
        let in_sync = || self.members.iter().filter(|member| member.state == CopyState::InSync);
        let spread = is_spread(&Spread::of(in_sync().map(MemberStatus::placement)));
        self.in_sync = in_sync().count();
        self.spread = spread;
    }

    /// The status according to the last view that a copy has accepted.
    pub fn of_record(view: &View) -> ReplicationStatus {
        ReplicationStatus { source: StatusSource::Copy, writable: false, ..ReplicationStatus::of_view(view) }
    }

    /// The status according to the stored view.
    pub fn of_store(view: &View) -> ReplicationStatus {
        ReplicationStatus { source: StatusSource::Store, ..ReplicationStatus::of_view(view) }
    }

    /// The part of a writer's status that a view alone can tell. The writer fills in the rest.
    pub fn of_view(view: &View) -> ReplicationStatus {
        let region_bytes = Regions::of(view.size_bytes).region_bytes();
        let members = view.members.iter().map(|member| MemberStatus {
            node: member.node.to_string(),
            address: member.address.clone(),
            zone: member.zone.clone(),
            state: match member.state {
                MemberState::InSync(_) => CopyState::InSync,
                MemberState::Behind => CopyState::Behind,
                MemberState::Added => CopyState::Added,
                MemberState::Retired => CopyState::Retired,
            },
            joining: member.state == MemberState::Added,
            connected: false,
            behind_bytes: 0,
            requests_in_flight: 0,
            bytes_in_flight: 0,
            answer_us: 0,
            trouble: None,
        });
        let in_sync = view.in_sync().count();
        ReplicationStatus {
            volume: view.volume.to_string(),
            name: view.name.clone(),
            source: StatusSource::Writer,
            view: view.number.0,
            writer: view.holder().map(|writer| writer.node.to_string()),
            failure_mode: view.failure_mode,
            class: view.class().clone(),
            in_sync,
            writable: in_sync >= view.in_sync_min(),
            writes: None,
            oldest_write_seconds: 0,
            next_view: None,
            certificate_seconds: None,
            unreconciled_regions: 0,
            region_bytes,
            spread: is_spread(&view.spread()),
            members: members.collect(),
        }
    }
}

fn is_spread(spread: &Spread) -> Option<bool> {
    match spread {
        Spread::Zones(_) => Some(true),
        Spread::OneZone(_) => Some(false),
        Spread::Unknown(_) | Spread::NotGiven => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::device;
    use super::*;

    #[test]
    fn the_copies_of_a_volume_are_optional_in_its_status() {
        let text = r#"{"volume":"v","view":3,"writer":"node-b","failure_mode":"soft","in_sync":1,"writable":true,
            "unreconciled_regions":0,"region_bytes":0,"spread":null,"members":[]}"#;
        for copies in [None, Some(serde_json::from_str::<ReplicationStatus>(text).unwrap())] {
            let status =
                VolumeStatus { device: device(), jobs: Vec::new(), copies, integrity: Some(Integrity::default()) };
            let text = serde_json::to_string(&status).unwrap();
            assert_eq!(serde_json::from_str::<VolumeStatus>(&text).unwrap(), status, "{text}");
            assert_eq!(text.contains("in_sync"), status.copies.is_some());
        }
    }
}
