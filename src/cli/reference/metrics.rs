//! The page of metrics, from a scrape of an example host.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::markdown::{Page, code_list};
use crate::cli::volume::{activity, status};
use admin::failed_devices::FailedDevice;
use admin::replica_status::{CopyStatus, LocalCopyState, ReplicaStatus};
use admin::snapshots::{SnapshotList, SnapshotStatus};
use admin::volume_status::{ReplicationStatus, VolumeStatus};
use block_io::statistics::DeviceStatus;
use health::metrics::{self, Answer, Disk, DiskName, FileSystem, Host, Obstacle, Replica, StoredSnapshots};
use manager::operations::backup::ScheduledDisk;
use upkeep::{Condition, CopyCount, CopyHealth, NodeSummary, Summary, VolumeLabel, VolumeSummary};

/// Writes `metrics.md`.
pub fn page() -> Page {
    let label = VolumeLabel { name: "a".to_owned(), pvc: None };
    let unproven = metrics::controller::Unproven {
        disk: Some((Default::default(), label)),
        guarantee: "key".to_owned(),
        reason: "SecretLost".to_owned(),
    };
    let of_controller = metrics::controller::text(false, Default::default(), vec![unproven]).unwrap();
    let scrape = metrics::text(example_host()).unwrap() + &of_controller;
    let mut rows = BTreeMap::new();
    for text in scrape.split("# HELP ").skip(1) {
        let family = Family::parse(text);
        rows.insert(family.name, family.row());
    }
    let mut page = Page::new("Metrics");
    page.paragraph(INTRODUCTION);
    page.table(["metric", "type", "labels", "meaning"], &Vec::from_iter(rows.into_values()));
    page
}

/// One family of metrics in a scrape.
struct Family<'a> {
    name: &'a str,
    help: &'a str,
    kind: &'a str,
    labels: Vec<&'a str>,
}

impl<'a> Family<'a> {
    /// Reads the lines of one family, which begin behind `# HELP `.
    fn parse(text: &'a str) -> Family<'a> {
        let mut lines = text.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let Some(sample) = lines.find(|line| !line.starts_with('#')) else {
            panic!("{name} has no sample, so its labels are unknown: extend `example_host`");
        };
        Family { name, help, kind, labels: label_names(sample) }
    }

    fn row(&self) -> [String; 4] {
        let suffix = if self.kind == "counter" { "_total" } else { "" };
        [format!("`{}{suffix}`", self.name), self.kind.to_owned(), code_list(&self.labels), self.help.to_owned()]
    }
}

/// The names of the labels in a line such as `name{volume="a",node="b"} 1`.
fn label_names(sample: &str) -> Vec<&str> {
    let Some((_, labels)) = sample.split_once('{') else { return Vec::new() };
    let pairs = labels.split(',').filter_map(|label| label.split_once('='));
    pairs.map(|(name, _)| name).collect()
}

/// A host for which every family has a sample.
fn example_host() -> Host {
    let file_system = FileSystem { size_bytes: 1, free_bytes: 1 };
    Host {
        disks: example_disks(),
        replicas: example_replicas(),
        snapshots: vec![example_snapshots()],
        file_systems: BTreeMap::from([("/".into(), file_system)]),
        unread: BTreeMap::from([("/".into(), Obstacle::Permission)]),
        upkeep: Some(example_upkeep()),
        etcd: Some(metrics::EtcdState {
            members: vec![metrics::EtcdMemberState { name: "a".to_owned(), votes: true, answers: true, alarms: 0 }],
            ..Default::default()
        }),
        duties: Some(metrics::Duties {
            time_s: 1,
            units: vec![metrics::UnitState { duty: metrics::Duty::EtcdMembers, is_running: Some(true) }],
            unreached: vec![metrics::UnreachedDisk { name: "a".to_owned(), volume: None, is_overdue: false }],
        }),
        status: metrics::StatusSummary {
            findings: vec![metrics::Finding { kind: "node".to_owned(), subject: "a".to_owned() }],
            warnings: vec!["one-copy".to_owned()],
            proofs: [(health::proof::Guarantee::Key, [(health::proof::State::Proven, 1)].into())].into(),
        },
        backups: vec![ScheduledDisk {
            name: "a".to_owned(),
            volume: Some(Uuid::nil()),
            newest_s: 1,
            checked_s: 1,
            ..ScheduledDisk::default()
        }],
        failed_devices: vec![FailedDevice::now("a", None)],
    }
}

fn example_disks() -> Vec<Disk> {
    let device = DeviceStatus { origin: Some(activity::tests::example_origin()), ..admin::testing::device() };
    let name = DiskName::of(&device);
    let copies = ReplicationStatus { certificate_seconds: Some(1), ..status::tests::waiting() };
    let status = VolumeStatus {
        device,
        jobs: Vec::new(),
        copies: Some(copies),
        integrity: Some(crate::cli::volume::integrity::tests::example()),
    };
    let answers = [Answer::Status(status), Answer::Unknown(Obstacle::Timeout)];
    answers.map(|answer| Disk { name: name.clone(), is_expected: true, socket: None, answer }).into()
}

fn example_replicas() -> Vec<Replica> {
    let copy = CopyStatus { volume: Uuid::nil(), name: None, view: 1, state: LocalCopyState::InSync, connections: 1 };
    let status = ReplicaStatus {
        certificate_files: None,
        drives: Vec::new(),
        unused_mounts: Vec::new(),
        drive_fault: None,
        nodes: Vec::new(),
        certificate_seconds: 1,
        free_bytes: None,
        refused_version: None,
        copies: vec![copy],
    };
    let answers = [Answer::Status(status), Answer::Unknown(Obstacle::Timeout)];
    answers.map(|answer| Replica { root: "/".into(), names: BTreeMap::new(), answer }).into()
}

fn example_snapshots() -> StoredSnapshots {
    let name = "a".parse().unwrap();
    let snapshot =
        SnapshotStatus { name, taken_s: 1, size_bytes: 1, changed_bytes: Some(1), deleted: false, needed_by: None };
    let list = SnapshotList { snapshots: vec![snapshot], ..SnapshotList::default() };
    StoredSnapshots { volume: Uuid::nil(), name: "a".to_owned(), dir: "/".into(), list }
}

fn example_upkeep() -> Summary {
    let node = NodeSummary {
        name: "a".parse().unwrap(),
        answers: true,
        is_expected: true,
        has_drive_fault: true,
        drives: vec![model::DriveReport::default()],
        copies: 1,
        drain_waits_for: 0,
    };
    let count = CopyCount { in_sync: 1, wanted: 2 };
    let volume = VolumeSummary {
        volume: Uuid::nil(),
        label: VolumeLabel { name: "a".to_owned(), pvc: None },
        count,
        copies: vec![CopyHealth { node: node.name.clone(), condition: Condition::InSync }],
        origin: Some(count),
        wrong_bytes: 1,
        integrity: crate::cli::volume::integrity::tests::example(),
        outlook: Some("a".to_owned()),
    };
    Summary { time_s: 1, is_halted: false, scrub_every_s: None, nodes: vec![node], volumes: vec![volume] }
}

const INTRODUCTION: &str = "\
`sealblk metrics` reports all disks and the replica of one host to Prometheus, in the OpenMetrics format. In Kubernetes, the
controller of the CSI driver reports the metrics that begin with `sealblk_upkeep_`. [Alerts](../failures/alerts.md) explains
the rules that use these metrics.

The label `volume` is the volume's id, and `name` is the disk's name. For the disk of a PVC, `sealblk_volume_*`,
`sealblk_device_*` and `sealblk_upkeep_*` also carry the labels `namespace` and `persistentvolumeclaim`. Counters restart at zero with the process
that serves the disk.";
