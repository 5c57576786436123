//! The proofs of a cluster's volume, when one fact at a time is wrong or missing.

use uuid::Uuid;

use super::*;
use crate::proof::State;
use crate::status::tests::{sound_view, state_with};
use model::View;

/// The guarantees that are not proven after a change, each with its state and the names of its findings.
fn unproven(change: impl FnOnce(&mut View, &mut VolumeFacts)) -> String {
    let mut view = sound_view();
    let mut volume = sound_volume();
    change(&mut view, &mut volume);
    // The copies here have no records, so only a key that needs none meets a wrapping key.
    let keys = Vec::from_iter((volume.wrapping == KeyWrapping::OnRequest).then(|| 1.into()));
    let wrapping = Ok(WrappingFacts { keys, ..WrappingFacts::default() });
    let facts = DiskFacts {
        nightly_job: Ok(None),
        nodes: Default::default(),
        volumes: [(view.volume, volume)].into(),
        idle_scrubs: Scrubs::Every(SCRUB_EVERY_S),
        keys: KeyFacts { wrapping, lost_authority: Ok(None), is_kms_failing: false },
    };
    let state = state_with(vec![view], Default::default());
    let site = &state.reading.site;
    let health = &state.plan.health[&Uuid::nil()];
    let disk = SiteDisk {
        site,
        view: &site.volumes[0].view,
        health,
        label: "vms/disk",
        other_name: None,
        object: Some("sealblk-system/pvc-1"),
    };
    let mut lines = Vec::new();
    for (guarantee, proof) in prove_volume(disk, &facts).into_list() {
        if proof.state() > State::Proven {
            let codes: String = proof.findings().iter().map(|finding| format!(" {}", finding.code)).collect();
            lines.push(format!("{guarantee} {}{codes}", proof.state()));
        }
    }
    lines.join(", ")
}

fn sound_volume() -> VolumeFacts {
    VolumeFacts {
        namespace: "sealblk-system".to_owned(),
        name: "pvc-1".to_owned(),
        twin: None,
        is_of_driver: true,
        is_encrypted: true,
        is_retired: false,
        is_given_up: false,
        is_stray_clone: false,
        lost_clones: Vec::new(),
        is_shredded: false,
        is_pvc_lost: false,
        is_bound: false,
        second_pvc: None,
        own_secret: Some("sealblk-system/pvc-1".to_owned()),
        pod_secret: super::PodSecret::Own,
        key: KeyState::Fits,
        wrapping: KeyWrapping::Wanted,
        backup_key: None,
        moved_to: None,
        coverage: Coverage::Exempt,
        backed_up_s: None,
        is_backup_lost: false,
        backup_begun_s: None,
    }
}

#[test]
fn single_copy_is_a_warning_unless_the_volume_is_deleted() {
    let with = |copies, is_retired| {
        unproven(|view, volume| {
            view.members.truncate(copies);
            volume.is_retired = is_retired;
        })
    };
    assert_eq!(with(2, false), "");
    assert_eq!(with(1, false), "copies warning one-copy");
    assert_eq!(with(1, true), "");
}

#[test]
fn deleted_parent_with_its_own_key_stays_a_warning() {
    let found = unproven(|view, volume| {
        view.is_kept = true;
        volume.wrapping = KeyWrapping::OnRequest;
    });
    assert!(found.contains("key warning pvc-own-key"), "{found}");
}

#[test]
fn key_is_well_only_if_it_was_tried_or_a_user_keeps_it_elsewhere() {
    let with = |key| unproven(|_, volume| volume.key = key);
    assert_eq!(with(KeyState::FitsForController), "");
    assert_eq!(with(KeyState::OutOfReach("it is in a file")), "key warning key-out-of-reach");
    assert_eq!(with(KeyState::Untried), "key unknown unseen");
    assert_eq!(with(KeyState::Unseen("no answer".to_owned())), "key unknown unseen");
    assert_eq!(with(KeyState::Missing), "key failed secret-lost");
    assert_eq!(with(KeyState::Wrong), "key failed secret-wrong");
}

#[test]
fn lost_pvc_fails_and_ended_backups_are_a_warning() {
    assert_eq!(unproven(|_, volume| volume.is_pvc_lost = true), "served failed pvc-lost");
    assert_eq!(unproven(|_, volume| volume.second_pvc = Some("vms/other".to_owned())), "served warning pvc-twice");
    assert_eq!(unproven(|_, volume| volume.is_stray_clone = true), "served warning stray-clone");
    assert_eq!(unproven(|_, volume| volume.backed_up_s = Some(1)), "backup warning backup-job-gone");
}

#[test]
fn persistent_volume_needs_a_secret_and_another_one_is_a_warning() {
    let with = |secret| unproven(|_, volume| volume.pod_secret = secret);
    assert_eq!(with(PodSecret::Absent), "key failed pod-secret-missing");
    assert_eq!(with(PodSecret::Other("vms/key".to_owned())), "key warning pod-secret-untried");
}

#[test]
fn controller_that_cannot_write_vouches_for_nothing() {
    let with = |unwritten_s| {
        let upkeep = Some(UpkeepFacts {
            round_s: now_s(),
            unwritten_s,
            idle_scrubs: Scrubs::Unscheduled,
            records: None,
            unheard: Default::default(),
            without_drive: Default::default(),
        });
        ControllerFacts { renewed_s: Some(now_s()), upkeep }
    };
    assert!(with(None).keeps_conditions() && with(Some(now_s())).keeps_conditions());
    assert!(!with(Some(now_s() - UNWRITTEN_MAX_S)).keeps_conditions());
}
