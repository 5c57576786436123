//! The `status` of a `Volume`: the view, and a summary of it for people.
//!
//! Copies delete the snapshots that their view lacks, and an API server drops the fields that its definition of a
//! `Volume` lacks. Together that could lose snapshots. So a status with snapshots also carries the condition
//! `Snapshots`, which every definition keeps, and a status with that condition and no list of snapshots is refused. The
//! condition `Origin` protects the origin of a clone in the same way.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::observed::Observed;
use super::origin::StoredOrigin;
use crate::RecordDamage;
use disk_format::features;
use model::{
    Checkpoint, FailureMode, History, Incarnation, Layer, Member, MemberState, NodeName, ORIGIN_FEATURE,
    SNAPSHOTS_FEATURE, Snapshot, SnapshotName, Spread, Upkeep, View, ViewNumber, WriterId, Zone,
};

/// The `status` of a `Volume`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    /// The generation of the spec when the status was written.
    pub observed_generation: Option<i64>,
    /// The number of copies that are in sync and answer, and of those that the volume should have: `2/3`.
    pub in_sync: Option<String>,
    /// The nodes of those copies, with commas between them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
    /// `None` until the volume's copies have been made.
    pub view: Option<StoredView>,
    #[serde(default)]
    pub conditions: Vec<Condition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_refusal: Option<SnapshotRefusal>,
}

/// Why the node that serves the volume has not taken or deleted a snapshot for the CSI driver's controller. The status
/// keeps the last refusal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRefusal {
    /// The id of the controller's request.
    pub request: String,
    /// The gRPC status code that the controller is to answer with.
    pub code: i32,
    pub message: String,
}

/// A complete view, with the field names of Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredView {
    /// The features that a program has to know in order to use this view.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    features: Vec<String>,
    volume: Uuid,
    number: ViewNumber,
    #[serde(default, skip_serializing_if = "History::is_empty")]
    history: History,
    #[serde(default)]
    writer: Option<WriterId>,
    members: Vec<StoredMember>,
    failure_mode: FailureMode,
    /// 0 in a view of the first release.
    #[serde(default, skip_serializing_if = "is_zero")]
    size_bytes: u64,
    lease_milliseconds: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<StoredSnapshot>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<StoredOrigin>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    kept: bool,
    #[serde(default, skip_serializing_if = "Upkeep::is_empty")]
    upkeep: Upkeep,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredSnapshot {
    layer: Layer,
    name: SnapshotName,
    taken_seconds: u64,
    size_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "sealed")]
    committed: Option<Checkpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredMember {
    node: NodeName,
    address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    zone: Option<Zone>,
    state: StoredState,
    /// Only a copy in sync has an incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incarnation: Option<Incarnation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum StoredState {
    InSync,
    Behind,
    Added,
    Retired,
}

impl Status {
    /// The view, once the volume has copies.
    pub fn checked_view(&self) -> Result<Option<View>, RecordDamage> {
        let Some(stored) = &self.view else { return Ok(None) };
        let has = |kind| self.conditions.iter().any(|condition| condition.type_ == kind);
        let lacks_snapshots = has(SNAPSHOTS_CONDITION) && stored.snapshots.is_empty();
        let lacks_origin = has(ORIGIN_CONDITION) && stored.origin.is_none();
        if lacks_snapshots || lacks_origin {
            return Err(RecordDamage::SnapshotsDropped);
        }
        stored.view().map(Some)
    }

    /// The time since which a condition has this status. `None` if it has another.
    pub fn since(&self, kind: &str, status: &str) -> Option<Time> {
        let unchanged = self.conditions.iter().find(|before| before.type_ == kind && before.status == status)?;
        Some(unchanged.last_transition_time.clone())
    }

    /// The next status, in which `view` is the current one. It has no [verdicts](super::Verdict).
    pub fn next(&self, view: &View, generation: Option<i64>, now: Timestamp) -> Status {
        let observed = match (&self.observed, self.checked_view()) {
            (Some(observed), Ok(Some(before))) => Some(observed.following(&before, view)),
            (observed, _) => observed.clone(),
        };
        let copies = Copies::of(view, observed.clone().unwrap_or_default());
        let mut conditions = Vec::new();
        for Fact { kind, status, reason, message } in facts(&copies) {
            let last_transition_time = self.since(kind, status).unwrap_or(Time(now));
            conditions.push(Condition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time,
                observed_generation: generation,
            });
        }
        Status {
            observed_generation: generation,
            in_sync: Some(format!("{}/{}", copies.count(), view.wanted_copies())),
            nodes: Some(copies.in_sync.join(",")),
            observed,
            view: Some(StoredView::of(view)),
            conditions,
            snapshot_refusal: self.snapshot_refusal.clone(),
        }
    }
}

/// The copies of a volume, by its view and by what was observed.
struct Copies<'a> {
    view: &'a View,
    observed: Observed,
    /// The nodes whose copies are in sync, and not known to be absent.
    in_sync: Vec<&'a str>,
}

impl Copies<'_> {
    fn of(view: &View, observed: Observed) -> Copies<'_> {
        let nodes = view.present().map(|member| &member.node);
        let in_sync = nodes.filter(|node| view.is_in_sync(node) && !observed.absent.contains(node));
        Copies { view, in_sync: in_sync.map(NodeName::as_str).collect(), observed }
    }

    fn count(&self) -> usize {
        self.in_sync.len().min(self.view.wanted_copies())
    }
}

/// The part of a condition that does not depend on the time.
struct Fact {
    kind: &'static str,
    /// `True`, `False` or `Unknown`.
    status: &'static str,
    reason: &'static str,
    message: String,
}

/// The conditions of a volume with these copies.
fn facts(copies: &Copies<'_>) -> Vec<Fact> {
    let view = copies.view;
    let mut facts = vec![ready(copies), degraded(copies), spread(view)];
    if !view.snapshots.is_empty() {
        let message = format!("snapshots: {}", view.snapshots.len());
        facts.push(Fact { kind: SNAPSHOTS_CONDITION, status: "True", reason: "HasSnapshots", message });
    }
    if let Some(origin) = &view.origin {
        let percent = u128::from(origin.filled_bytes) * 100 / u128::from(origin.size_bytes.max(1));
        let message = format!("filled to {percent} % from {}", origin.source);
        facts.push(Fact { kind: ORIGIN_CONDITION, status: "True", reason: "NotFilled", message });
    }
    facts
}

fn ready(copies: &Copies<'_>) -> Fact {
    if copies.observed.is_origin_absent() {
        let message = "no copy of the clone's origin answers".to_owned();
        return Fact { kind: "Ready", status: "False", reason: "OriginAbsent", message };
    }
    let needed = copies.view.in_sync_min();
    let wanted = copies.view.wanted_copies();
    let message = format!("{} of {wanted} copies are in sync, and writes need {needed}", copies.count());
    if copies.in_sync.len() >= needed {
        Fact { kind: "Ready", status: "True", reason: "EnoughCopies", message }
    } else {
        Fact { kind: "Ready", status: "False", reason: "TooFewCopies", message }
    }
}

fn degraded(copies: &Copies<'_>) -> Fact {
    let Copies { view, observed, in_sync } = copies;
    let mut lacking: Vec<&str> = view.present().map(|member| member.node.as_str()).collect();
    lacking.retain(|node| !in_sync.contains(node));
    let (status, reason, by_view) = if copies.count() < view.wanted_copies() {
        let is_behind = view.in_sync().count() < view.wanted_copies();
        let reason = if is_behind { "CopiesBehind" } else { "CopiesAbsent" };
        ("True", reason, format!("not in sync: {}", lacking.join(", ")))
    } else if let Some(count) = &observed.origin {
        ("True", "OriginDegraded", format!("the origin has {count} copies"))
    } else {
        ("False", "AllCopiesInSync", "all copies are in sync".to_owned())
    };
    let message = if observed.message.is_empty() { by_view } else { observed.message.clone() };
    Fact { kind: "Degraded", status, reason, message }
}

fn spread(view: &View) -> Fact {
    let spread = view.spread();
    let (status, reason) = match spread {
        Spread::Zones(_) => ("True", "SeveralZones"),
        Spread::OneZone(_) => ("False", "OneZone"),
        Spread::Unknown(_) => ("Unknown", "ZoneNotKnown"),
        Spread::NotGiven => ("Unknown", "NoZones"),
    };
    Fact { kind: "Spread", status, reason, message: spread.to_string() }
}

impl StoredView {
    fn of(view: &View) -> StoredView {
        StoredView {
            features: view.features().into_iter().map(str::to_owned).collect(),
            volume: view.volume,
            number: view.number,
            history: view.history.clone(),
            writer: view.writer.clone(),
            members: view.members.iter().map(StoredMember::of).collect(),
            failure_mode: view.failure_mode,
            size_bytes: view.size_bytes,
            lease_milliseconds: view.lease_ms,
            snapshots: view.snapshots.iter().map(StoredSnapshot::of).collect(),
            origin: view.origin.clone().map(|origin| (*origin).into()),
            kept: view.is_kept,
            upkeep: view.upkeep.clone(),
        }
    }

    /// Converts the stored fields into a view. Fails if the view is impossible, comes from a newer sealblk, or has lost
    /// its snapshots.
    ///
    /// A view that the first release has stored has no size: see [`View::sized`].
    pub fn view(&self) -> Result<View, RecordDamage> {
        features::check(&self.features)?;
        let has = |name| self.features.iter().any(|feature| feature == name);
        let lacks_snapshots = has(SNAPSHOTS_FEATURE) && self.snapshots.is_empty();
        let lacks_origin = has(ORIGIN_FEATURE) && self.origin.is_none();
        if lacks_snapshots || lacks_origin {
            return Err(RecordDamage::SnapshotsDropped);
        }
        match self.unchecked_view() {
            Some(view) if view.check_stored().is_ok() => Ok(view),
            _ => Err(RecordDamage::Impossible),
        }
    }

    fn unchecked_view(&self) -> Option<View> {
        Some(View {
            volume: self.volume,
            name: None,
            number: self.number,
            history: self.history.clone(),
            writer: self.writer.clone(),
            members: self.members.iter().map(StoredMember::member).collect::<Option<_>>()?,
            failure_mode: self.failure_mode,
            size_bytes: self.size_bytes,
            lease_ms: self.lease_milliseconds,
            snapshots: self.snapshots.iter().map(StoredSnapshot::snapshot).collect(),
            origin: self.origin.clone().map(|origin| Box::new(origin.into())),
            is_kept: self.kept,
            signature: Default::default(),
            upkeep: self.upkeep.clone(),
        })
    }
}

impl StoredMember {
    fn of(member: &Member) -> StoredMember {
        let Member { node, address, zone, state } = member.clone();
        let (state, incarnation) = match state {
            MemberState::InSync(incarnation) => (StoredState::InSync, Some(incarnation)),
            MemberState::Behind => (StoredState::Behind, None),
            MemberState::Added => (StoredState::Added, None),
            MemberState::Retired => (StoredState::Retired, None),
        };
        StoredMember { node, address, zone, state, incarnation }
    }

    /// `None` if the state and the incarnation contradict each other.
    fn member(&self) -> Option<Member> {
        let StoredMember { node, address, zone, state, incarnation } = self.clone();
        let state = match (state, incarnation) {
            (StoredState::InSync, Some(incarnation)) => MemberState::InSync(incarnation),
            (StoredState::Behind, None) => MemberState::Behind,
            (StoredState::Added, None) => MemberState::Added,
            (StoredState::Retired, None) => MemberState::Retired,
            _ => return None,
        };
        Some(Member { node, address, zone, state })
    }
}

impl StoredSnapshot {
    fn of(snapshot: &Snapshot) -> StoredSnapshot {
        let Snapshot { layer, name, taken_s, size_bytes, committed } = snapshot.clone();
        StoredSnapshot { layer, name, taken_seconds: taken_s, size_bytes, committed }
    }

    fn snapshot(&self) -> Snapshot {
        let StoredSnapshot { layer, name, taken_seconds, size_bytes, committed } = self.clone();
        Snapshot { layer, name, taken_s: taken_seconds, size_bytes, committed }
    }
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

const SNAPSHOTS_CONDITION: &str = "Snapshots";
const ORIGIN_CONDITION: &str = "Origin";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::tests::first_view;
    use super::*;

    const VOLUME: Uuid = Uuid::from_bytes([7; 16]);

    #[test]
    fn the_json_of_a_view_is_pinned_and_complete() {
        let view = first_view(VOLUME);
        let stored = serde_json::to_value(StoredView::of(&view)).unwrap();
        let expected = json!({
            "volume": "07070707-0707-0707-0707-070707070707",
            "number": 1,
            "writer": null,
            "members": [
                {"node": "node-1", "address": "node-1.example:7000", "state": "InSync",
                 "incarnation": "01010101-0101-0101-0101-010101010101"},
                {"node": "node-2", "address": "node-2.example:7000", "state": "Behind"},
            ],
            "failureMode": "soft",
            "sizeBytes": 1 << 30,
            "leaseMilliseconds": 5000,
        });
        assert_eq!(stored, expected);
        assert_eq!(serde_json::from_value::<StoredView>(stored).unwrap().view(), Ok(view.clone()));
        let writer = Some(WriterId { node: "node-1".parse().unwrap(), attachment: VOLUME });
        let mut view = view;
        view.members[0].zone = Some("eu-1a".parse().unwrap());
        let stored = serde_json::to_value(StoredView::of(&view)).unwrap();
        assert_eq!(stored["members"][0]["zone"], "eu-1a");
        let mut view = View { number: ViewNumber::MAX, writer, ..view };
        for state in [MemberState::Added, MemberState::Retired] {
            view.members[1].state = state;
            let stored = serde_json::to_value(StoredView::of(&view)).unwrap();
            assert_eq!(serde_json::from_value::<StoredView>(stored).unwrap().view().as_ref(), Ok(&view));
        }
        let stored = serde_json::to_value(StoredView::of(&view)).unwrap();
        assert_eq!(serde_json::from_value::<StoredView>(stored).unwrap().view(), Ok(view));
    }

    #[test]
    fn view_that_has_lost_its_snapshots_is_refused() {
        let name = "monday".parse().unwrap();
        let snapshot = Snapshot { layer: Layer(2), name, taken_s: 9, size_bytes: 512, committed: Some(Checkpoint(4)) };
        let view = View { number: ViewNumber(3), snapshots: vec![snapshot], ..first_view(VOLUME) };
        let stored = json!(Status::default().next(&view, None, Timestamp::UNIX_EPOCH));
        let expected = json!([{"layer": 2, "name": "monday", "takenSeconds": 9, "sizeBytes": 512, "sealed": 4}]);
        assert_eq!((&stored["view"]["snapshots"], &stored["view"]["features"]), (&expected, &json!(["snapshots"])));
        let read = |stored: &serde_json::Value| Status::deserialize(stored).unwrap().checked_view();
        assert_eq!(read(&stored), Ok(Some(view)));
        for (part, list) in [("view", "features"), ("status", "conditions")] {
            let mut pruned = stored.clone();
            pruned["view"]["snapshots"] = json!([]);
            let parent = if part == "view" { &mut pruned["view"] } else { &mut pruned };
            parent[list] = json!([]);
            assert_eq!(read(&pruned), Err(RecordDamage::SnapshotsDropped), "without {list}");
        }
    }

    #[test]
    fn an_impossible_view_is_an_error() {
        let stored = StoredView::of(&first_view(VOLUME));
        let mut alive_and_behind = stored.clone();
        alive_and_behind.members[1].incarnation = Some(Incarnation(VOLUME));
        let mut lifeless = stored.clone();
        lifeless.members[0].incarnation = None;
        let twice = StoredView { members: vec![stored.members[0].clone(); 2], ..stored.clone() };
        let unnumbered = StoredView { number: ViewNumber::NONE, ..stored };
        for impossible in [alive_and_behind, lifeless, twice, unnumbered] {
            assert_eq!(impossible.view(), Err(RecordDamage::Impossible), "{impossible:?}");
        }
    }

    #[test]
    fn views_of_other_versions_are_read() {
        let mut stored = serde_json::to_value(StoredView::of(&first_view(VOLUME))).unwrap();
        let read = |stored: &serde_json::Value| serde_json::from_value::<StoredView>(stored.clone()).unwrap().view();
        stored["more"] = json!({"than": "today"});
        stored["members"][0]["more"] = json!(1);
        assert_eq!(read(&stored), Ok(first_view(VOLUME)));
        let of_first_version = stored.as_object_mut().unwrap();
        of_first_version.remove("sizeBytes");
        of_first_version.insert("writers".to_owned(), json!(["node-7"]));
        assert_eq!(read(&stored).map(|view| view.sized(1 << 30)), Ok(first_view(VOLUME)));
        stored["features"] = json!(["of-a-later-release"]);
        assert!(read(&stored).unwrap_err().is_of_newer_version());
    }

    #[test]
    fn the_condition_spread_says_whether_copies_are_in_several_zones() {
        let mut view = first_view(VOLUME);
        let spread = |view: &View| {
            let status = Status::default().next(view, None, Timestamp::UNIX_EPOCH);
            let found = status.conditions.into_iter().find(|condition| condition.type_ == "Spread").unwrap();
            (found.status, found.reason, found.message)
        };
        let said = |status: &str, reason: &str, message: &str| (status.into(), reason.into(), message.into());
        assert_eq!(spread(&view), said("Unknown", "NoZones", "no copy in sync has a zone"));
        view.members[0].zone = Some("a".parse().unwrap());
        view.members[1].zone = Some("b".parse().unwrap());
        assert_eq!(spread(&view), said("False", "OneZone", "all copies in sync are in zone a"), "the other is behind");
        view.members[1].state = MemberState::InSync(Incarnation(VOLUME));
        let zones = "the copies in sync are in zones a (node-1), b (node-2)";
        assert_eq!(spread(&view), said("True", "SeveralZones", zones));
        view.members[1].zone = None;
        let unknown = "the zone of node-2 is unknown";
        assert_eq!(spread(&view), said("Unknown", "ZoneNotKnown", unknown));
    }

    #[test]
    fn absent_copies_do_not_count_until_a_writer_has_brought_them_back() {
        let mut view = first_view(VOLUME);
        view.members[1].state = MemberState::InSync(Incarnation(VOLUME));
        let next = |status: &Status, view: &View| status.next(view, None, Timestamp::UNIX_EPOCH);
        let absent = vec![view.members[1].node.clone()];
        let observed = Some(Observed { absent, message: "node-2 is lost".to_owned(), ..Observed::default() });
        let status = next(&Status { observed, ..next(&Status::default(), &view) }, &view);
        assert_eq!(status.in_sync.as_deref(), Some("1/2"));
        assert_eq!(status.nodes.as_deref(), Some("node-1"));
        assert_eq!((&*status.conditions[1].reason, &*status.conditions[1].message), ("CopiesAbsent", "node-2 is lost"));

        let mut behind = view.clone();
        behind.members[1].state = MemberState::Behind;
        let status = next(&next(&status, &behind), &view);
        assert_eq!(status.in_sync.as_deref(), Some("2/2"));
        assert_eq!(status.conditions[1].message, "all copies are in sync");
    }

    #[test]
    fn conditions_keep_the_time_of_their_last_transition() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let states = |status: &Status| -> Vec<(String, String, i64)> {
            let conditions = status.conditions.iter().filter(|condition| condition.type_ != "Spread");
            let parts = conditions.map(|c| (c.reason.clone(), c.status.clone(), c.last_transition_time.0.as_second()));
            parts.collect()
        };
        let texts = |parts: [(&str, &str, i64); 2]| parts.map(|(r, s, t)| (r.to_owned(), s.to_owned(), t)).to_vec();

        let degraded = first_view(VOLUME);
        let status = Status::default().next(&degraded, Some(3), at(10));
        assert_eq!(status.in_sync.as_deref(), Some("1/2"));
        assert_eq!(states(&status), texts([("EnoughCopies", "True", 10), ("CopiesBehind", "True", 10)]));
        assert!(status.conditions[1].message.contains("node-2"), "{status:?}");

        let mut whole = degraded.clone();
        whole.members[1].state = MemberState::InSync(Incarnation(VOLUME));
        let status = status.next(&whole, Some(3), at(20));
        assert_eq!(states(&status), texts([("EnoughCopies", "True", 10), ("AllCopiesInSync", "False", 20)]));

        let hard = View { failure_mode: FailureMode::Hard, ..degraded };
        let status = status.next(&hard, Some(4), at(30));
        assert_eq!(states(&status), texts([("TooFewCopies", "False", 30), ("CopiesBehind", "True", 30)]));
        assert_eq!(status.conditions[0].observed_generation, Some(4));

        // A removed copy does not count. An added one does, but writes do not need it yet.
        let mut removed = hard.clone();
        removed.members[1].state = MemberState::Retired;
        let status = status.next(&removed, Some(4), at(40));
        assert_eq!(status.in_sync.as_deref(), Some("1/1"));
        assert_eq!(states(&status), texts([("EnoughCopies", "True", 40), ("AllCopiesInSync", "False", 40)]));
        let mut added = removed;
        added.members[1].state = MemberState::Added;
        let status = status.next(&added, Some(4), at(50));
        assert_eq!(status.in_sync.as_deref(), Some("1/2"));
        assert_eq!(states(&status), texts([("EnoughCopies", "True", 40), ("CopiesBehind", "True", 50)]));
    }
}
