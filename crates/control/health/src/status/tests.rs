//! The verdict on a site of three hosts with one disk, when one fact at a time is wrong or missing.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use serde_json::{Value, json};
use uuid::Uuid;

use super::acceptance::Decision;
use super::disks::data::Scrubs;
use super::gather::judge;
use super::host_report::{DiskReport, Guest, HostProofs, HostReport, KeyTrial, Role, WrappingKey};
use super::hosts::SeenHost;
use super::report::{ProofRow, Report};
use super::site::{SiteRecords, SiteState, Source};
use crate::limits::SCRUB_EVERY_S;
use crate::problem::Problem;
use crate::proof::{DiskProofs, Guarantee, Proof, State};
use admin::snapshots::now_s;
use manager::site::hosts::Reading;
use manager::site::wishes::CopyWish;
use manager::site::{Answer, Inventory, Node, Site, SiteVolume, Standing};
use model::{
    AcceptedBlocks, DriveReport, Incarnation, Member, MemberState, NodeName, Origin, OriginSource, Replacement,
    ScrubRecord, Snapshot, View,
};
use replication_io::wire::ListedCopy;
use site_setup::Signing;
use upkeep::hosts::Judge;

/// The facts of a site. The host `a` asks, and `b` serves the disk.
struct Facts {
    view: View,
    records: SiteRecords,
    hosts: Vec<HostProofs>,
    /// What the host `b` sends in place of its proofs.
    message: Option<Value>,
}

impl Facts {
    fn sound() -> Facts {
        let view = sound_view();
        let signing = NODES.map(|node| (name(node), Signing::Possible)).into();
        let records = SiteRecords { signing, wrapped_keys: [VOLUME].into(), ..SiteRecords::default() };
        let host = |_| {
            let present = "00000000000000aa".parse().unwrap();
            let trial =
                KeyTrial { present, is_rotating: false, saved: [(present, 1)].into(), opened: Some([VOLUME].into()) };
            HostProofs { wrapping_key: WrappingKey::Tried(trial), ..HostProofs::default() }
        };
        let mut facts = Facts { view, records, hosts: NODES.map(host).into(), message: None };
        facts.hosts[1].disks.push(disk(Role::Writer, Guest::Active("web".to_owned())));
        facts
    }

    fn change_keys(&mut self, change: fn(&mut KeyTrial)) {
        for host in &mut self.hosts {
            if let WrappingKey::Tried(trial) = &mut host.wrapping_key {
                change(trial);
            }
        }
    }

    fn report(mut self) -> Report {
        let state = state_with(vec![self.view], self.records);
        let mut hosts = Vec::new();
        for (node, proofs) in NODES.into_iter().zip(self.hosts) {
            let report =
                HostReport { certificate_seconds: Some(1 << 30), proofs: Some(proofs), ..HostReport::default() };
            if node == "a" {
                hosts.push(SeenHost::own(report, Some(&state)));
                continue;
            }
            let message = self.message.take().unwrap_or_else(|| report.into_message());
            hosts.push(SeenHost::other(serde_json::from_value(message).unwrap(), name(node), &state));
        }
        judge(Some(&state), &hosts, Vec::new(), Report::default())
    }
}

/// A view with three copies in sync, which were just scrubbed.
pub(super) fn sound_view() -> View {
    let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
    let mut view =
        View::example(NODES.map(|node| Member { address: format!("{node}:1"), ..Member::example(node, in_sync) }));
    view.upkeep.sums = Some(true);
    view.upkeep.last_server = Some(name("b"));
    view.upkeep.scrub = Some(ScrubRecord { ended_s: now_s(), ..ScrubRecord::default() });
    view
}

/// A site whose nodes all answer, and have the copies of these views.
pub(super) fn state_with(views: Vec<View>, records: SiteRecords) -> SiteState {
    let mut site = Site::default();
    for node in NODES {
        let root = DriveReport { free_bytes: 1 << 40, total_bytes: 1 << 40, ..DriveReport::default() };
        let mut inventory = Inventory::of_root(root);
        for view in views.iter().filter(|view| view.member_on(&name(node)).is_some()) {
            inventory.copies.insert(view.volume, ListedCopy { made_s: 1, ..ListedCopy::default() });
        }
        let answer = Answer::Inventory(inventory);
        site.nodes.insert(name(node), Node { answer, ..Node::new(format!("{node}:1"), None, Standing::Open) });
    }
    let labels = views.iter().map(|view| (view.volume, "vm".to_owned())).collect();
    site.volumes.extend(views.into_iter().map(|view| SiteVolume::new(Arc::new(view))));
    let reading = Reading { site, unreadable: Vec::new() };
    SiteState {
        plan: reading.judge(),
        reading,
        labels,
        own_names: vec![name("a")],
        is_tended: true,
        source: Source::Hosts(Box::new(records)),
        host_answers: sync_channel(0).1,
    }
}

fn disk(role: Role, guest: Guest) -> DiskReport {
    let proofs = DiskProofs::all(Proof::proven("seen"));
    let scrubs = Scrubs::Every(SCRUB_EVERY_S);
    DiskReport {
        name: "vm".to_owned(),
        volume: Some(VOLUME),
        is_replicated: true,
        role,
        guest,
        machine: None,
        scrubs,
        lacks_checksums: false,
        proofs,
    }
}

fn name(node: &str) -> NodeName {
    node.parse().unwrap()
}

/// The guarantees that are not proven after a change, each with its state and the names of its findings.
fn unproven(change: impl FnOnce(&mut Facts)) -> String {
    let mut facts = Facts::sound();
    change(&mut facts);
    let report = facts.report();
    assert_eq!(report.ok, report.proofs.iter().all(|row| row.proof.state().is_well()));
    let mut lines = Vec::new();
    for row in report.proofs.iter().filter(|row| row.proof.state() > State::Proven) {
        let codes: String = row.proof.findings().iter().map(|finding| " ".to_owned() + &finding.code).collect();
        lines.push(format!("{} {}{codes}", row.guarantee, row.proof.state()));
    }
    lines.join(", ")
}

#[test]
fn sound_site_has_each_proof() {
    let report = Facts::sound().report();
    let states: Vec<State> = report.proofs.iter().map(|row| row.proof.state()).collect();
    assert_eq!(states, [State::Proven; 8]);
    assert!(report.ok && report.remarks.is_empty());
}

#[test]
fn missing_evidence_is_never_well() {
    assert_eq!(unproven(|facts| facts.hosts.truncate(1)), "served unknown, backup unknown");
    assert_eq!(unproven(|facts| facts.change_keys(|key| key.opened = None)), "key unknown");
    assert_eq!(unproven(|facts| facts.records.signing.clear()), "certificates unknown, invitations unknown");
}

#[test]
fn second_vm_fails_unless_it_migrates() {
    let with_second = |guest| unproven(|facts| facts.hosts[2].disks.push(disk(Role::Standby, guest)));
    assert_eq!(with_second(Guest::Active("web".to_owned())), "served failed vm-runs-twice");
    assert_eq!(with_second(Guest::Connected), "served warning vm-waits");
    assert_eq!(with_second(Guest::Migrating), "");
    assert_eq!(with_second(Guest::None), "");
}

#[test]
fn disk_without_a_host_fails_if_it_has_lost_that_host() {
    let detached = |change: fn(&mut SiteRecords) -> bool| {
        unproven(|facts| {
            facts.hosts[1].disks.clear();
            change(&mut facts.records);
        })
    };
    assert_eq!(detached(|_| true), "served warning no-host");
    assert_eq!(detached(|records| records.orphans.insert(VOLUME)), "served failed host-reinstalled");
    assert_eq!(detached(|records| records.removed.insert(name("b"))), "served failed host-lost");
}

#[test]
fn few_copies_are_a_choice_a_warning_or_a_debt() {
    let with = |copies, wish: Option<CopyWish>| {
        unproven(|facts| {
            facts.view.members.truncate(copies);
            facts.records.wishes.extend(wish.map(|wish| (VOLUME, wish)));
        })
    };
    assert_eq!(with(1, None), "copies warning one-copy");
    assert_eq!(with(1, Some(CopyWish::Chosen(2))), "copies warning one-copy");
    assert_eq!(with(2, None), "copies warning two-copies");
    assert_eq!(with(2, Some(CopyWish::Chosen(2))), "");
    assert_eq!(with(2, Some(CopyWish::Owed(3))), "copies failed copies-owed");
    assert_eq!(unproven(|facts| facts.view.members[0].state = MemberState::Behind), "copies failed degraded");
}

#[test]
fn copies_are_together_by_the_present_addresses_and_zones_of_their_nodes() {
    let remedies = |change: fn(&str, &mut Node)| {
        let mut view = sound_view();
        view.members.truncate(2);
        let mut state = state_with(vec![view], SiteRecords::default());
        state.reading.site.nodes.iter_mut().for_each(|(name, node)| change(name.as_str(), node));
        let warnings = judge(Some(&state), &[], Vec::new(), Report::default()).remarks.into_iter();
        warnings.filter(|warning| warning.code == "copies-together").map(|warning| warning.remedy).collect::<Vec<_>>()
    };
    assert_eq!(remedies(|name, node| node.zone = name.parse().ok()), [""; 0]);
    assert_eq!(remedies(|_, node| node.zone = "one".parse().ok()), [""; 0]);
    assert_eq!(remedies(|name, node| node.zone = name.replace('a', "b").parse().ok()), ["sealblk disk move vm a c"]);
    assert_eq!(remedies(|_, node| node.address = node.address.replace("a:1", "b:2")), ["sealblk disk move vm b c"]);
}

#[test]
fn move_by_hand_fails_no_proof() {
    let replacing = |is_planned| {
        unproven(|facts| {
            facts.view.members[2].state = MemberState::Added;
            facts.view.upkeep.replacements.push(Replacement {
                old: name("a"),
                new: name("c"),
                is_planned,
                uncompared: None,
            });
            facts.records.wishes.insert(VOLUME, CopyWish::Chosen(2));
        })
    };
    assert_eq!(replacing(true), "");
    assert_eq!(replacing(false), "copies failed degraded");
}

#[test]
fn host_alone_proves_no_disk_of_its_site() {
    let proofs = HostProofs { disks: vec![disk(Role::Writer, Guest::None)], ..HostProofs::default() };
    let host = SeenHost::own(HostReport { proofs: Some(proofs), ..HostReport::default() }, None);
    let report = judge(None, &[host], Vec::new(), Report { is_site_unseen: true, ..Report::default() });
    let states: Vec<State> = report.proofs.iter().map(|row| row.proof.state()).collect();
    assert_eq!(states[..3], [State::Unknown; 3]);
}

#[test]
fn data_needs_a_recent_scrub_and_its_origin() {
    let scrubbed = |days_ago: u64, scrubs| {
        unproven(|facts| {
            facts.view.upkeep.scrub =
                Some(ScrubRecord { ended_s: now_s() - days_ago * 86400, ..ScrubRecord::default() });
            facts.hosts[1].disks[0].scrubs = scrubs;
        })
    };
    assert_eq!(scrubbed(36, Scrubs::Every(SCRUB_EVERY_S)), "");
    assert_eq!(scrubbed(38, Scrubs::Every(SCRUB_EVERY_S)), "data failed scrub-overdue");
    assert_eq!(scrubbed(38, Scrubs::Unscheduled), "data warning no-scrub");
    assert_eq!(unproven(|facts| facts.view.origin = Some(Origin::example(4096).into())), "data failed origin-lost");
}

#[test]
fn clone_needs_each_ancestor_that_it_still_reads() {
    let data_of_clone = |change: fn(&mut View)| {
        let mut line = [0, 1, 2].map(|id| View { volume: Uuid::from_u128(id), ..sound_view() });
        for index in [0, 1] {
            let mut origin = Origin::example(4096);
            let OriginSource::Parent(parent) = &mut origin.source else { unreachable!() };
            parent.volume = line[index + 1].volume;
            parent.depth = if index == 0 { 2 } else { 1 };
            let name = "a".parse().unwrap();
            let snapshot =
                Snapshot { layer: parent.layer, name, taken_s: parent.taken_s, size_bytes: 4096, committed: None };
            line[index + 1].snapshots.push(snapshot);
            line[index].origin = Some(origin.into());
        }
        change(&mut line[2]);
        let report = judge(Some(&state_with(line.into(), SiteRecords::default())), &[], Vec::new(), Report::default());
        let is_meant = |row: &&ProofRow| row.volume == Some(VOLUME) && row.guarantee == Guarantee::Data;
        report.proofs.iter().find(is_meant).unwrap().proof.state()
    };
    assert_eq!(data_of_clone(|_| {}), State::Proven);
    assert_eq!(data_of_clone(|oldest| oldest.upkeep.scrub.as_mut().unwrap().wrong_bytes = 4096), State::Unknown);
    assert_eq!(data_of_clone(|oldest| oldest.snapshots.clear()), State::Failed);
    assert_eq!(data_of_clone(|oldest| oldest.members.truncate(1)), State::Warning);
}

#[test]
fn data_that_no_checksum_confirms_is_a_warning() {
    let accepted = |accepted_s| {
        unproven(|facts| {
            facts.view.upkeep.accepted = AcceptedBlocks { blocks: 1, accepted_s, ..AcceptedBlocks::default() }
        })
    };
    assert_eq!(accepted(now_s()), "data warning blocks-unproven");
    assert_eq!(accepted(1), "");
    assert_eq!(unproven(|facts| facts.hosts[1].disks[0].lacks_checksums = true), "data warning checksums-missing");
}

#[test]
fn key_and_backup_need_the_saved_file() {
    let with_keys = |change| unproven(|facts| facts.change_keys(change));
    assert_eq!(with_keys(|key| key.saved.clear()), "key warning unsaved-key, backup warning unsaved-key");
    let outdated = "key failed saved-key-outdated, backup failed saved-key-outdated";
    assert_eq!(with_keys(|key| key.present = "00000000000000bb".parse().unwrap()), outdated);
    assert_eq!(with_keys(|key| key.opened = Some([].into())), "key failed key-not-wrapped");
}

#[test]
fn site_needs_its_authority_and_hosts_that_reach_each_other() {
    let without_authority = unproven(|facts| facts.records.signing.values_mut().for_each(|one| *one = Signing::NoKey));
    assert_eq!(without_authority, "certificates failed authority-lost, invitations failed authority-lost");
    let with_locked_signer = unproven(|facts| {
        facts.records.signing.extend([(name("a"), Signing::NoKey), (name("b"), Signing::NoKey)]);
        facts.hosts[2].wrapping_key = WrappingKey::Unreadable;
    });
    assert_eq!(with_locked_signer, "certificates unknown, invitations unknown");
    assert_eq!(unproven(|facts| facts.hosts[1].unreached.push(name("a"))), "hosts failed node-unreached");
}

#[test]
fn accepted_warning_hides_no_other_finding() {
    let mut single = Facts::sound();
    single.view.members.truncate(1);
    let warning = single.report().remarks.remove(0);
    let with = |copies| {
        unproven(|facts| {
            facts.view.members.truncate(copies);
            facts.records.accepted.apply(Decision::Accept, &[&warning]);
        })
    };
    assert_eq!(with(1), "copies accepted one-copy");
    assert_eq!(with(2), "copies warning two-copies");
}

#[test]
fn host_of_the_last_release_is_a_warning_and_its_problems_count() {
    let report_with = |problems| {
        let message = Some(json!({"disks": [VOLUME], "served": [VOLUME], "problems": problems}));
        Facts { message, ..Facts::sound() }.report()
    };
    let report = report_with(json!([]));
    assert!(report.ok && report.remarks.len() == 1 && report.remarks[0].code == "earlier-release");
    let problem = json!({"kind": "backup", "subject": "disk vm", "description": "a", "remedy": "b", "unless": null});
    assert_eq!(report_with(json!([problem])).remedies(), ["disk vm on b: b    # on b"]);
}

#[test]
fn host_of_the_last_release_owes_no_copies_and_its_stopped_disk_is_not_served() {
    let owed = unproven(|facts| {
        facts.message = Some(json!({"disks": [VOLUME], "served": [VOLUME]}));
        facts.view.members.truncate(2);
        facts.records.wishes.insert(VOLUME, CopyWish::Owed(3));
    });
    assert!(owed.contains("copies warning two-copies"), "{owed}");
    let stop =
        json!({"kind": "not-served", "subject": "a", "description": "b", "remedy": "c", "unless": {"in-use": VOLUME}});
    let stopped = unproven(|facts| facts.message = Some(json!({"disks": [VOLUME], "problems": [stop]})));
    assert!(stopped.contains("served failed"), "{stopped}");
}

#[test]
fn message_has_the_problems_for_the_last_release_and_says_what_it_lacks() {
    let mut stopped = disk(Role::Stopped, Guest::None);
    stopped.proofs.served = Problem::NoProcess { remedy: "start".to_owned() }.into();
    let message = |count| {
        let proofs = Some(HostProofs { disks: vec![stopped.clone(); count], ..HostProofs::default() });
        HostReport { proofs, ..HostReport::default() }.into_message()
    };
    assert_eq!(message(1)["problems"][0]["kind"], "not-served");
    assert_eq!(message(1)["problems"][0]["unless"], json!({"in-use": VOLUME}));
    assert_eq!(message(1000)["untold"], 0);
    let long = message(3000);
    assert!(long.to_string().len() < 1 << 20 && long["untold"].as_u64() > Some(2000));
}

const NODES: [&str; 3] = ["a", "b", "c"];
const VOLUME: Uuid = Uuid::nil();
