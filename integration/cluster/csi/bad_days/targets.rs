//! What a rotation does to the wrapped keys in a target.

use std::fs;

use serde_json::json;

use super::administrator::printed;
use super::run::{Run, play_and};
use super::step::Step::{BackUp, Create, NewDrives, SaveKey};
use super::step::{Form, Policy};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, succeed};

fn brought_key_leaves_the_target_on_request(run: &mut Run<'_>) {
    let object = format!("volumes.sealblk.io/{}", run.disk(0).volume.name);
    let annotations = json!({"sealblk.io/wrap-key": "false"});
    let patch = json!({"metadata": {"annotations": annotations}, "spec": {"hasOwnKey": false}});
    run.platform.cluster.patch(SYSTEM, &object, &patch);
    succeed(&mut run.backup_job());
    let id = run.disk(0).id.clone();
    assert_eq!(wrapping_keys(run, &id), ["withdrawn"]);
}

mod tier_long {
    use super::*;

    #[test]
    fn rotation_takes_no_empty_directory_for_its_target() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Delete), BackUp], |run| {
            let target = run.story.path("target");
            fs::rename(&target, run.story.path("unmounted")).unwrap();
            fs::create_dir(&target).unwrap();
            let output = run.tools(&["key", "rotate", "--yes"]).arg(run.story.path("new.key")).output().unwrap();
            let said = printed(&output);
            assert!(!output.status.success() && said.contains("is not the target that it has been"), "{said}");

            fs::remove_dir_all(&target).unwrap();
            fs::rename(run.story.path("unmounted"), &target).unwrap();
            let said = printed(&succeed(&mut run.tools(&["key", "rotate"])));
            assert!(said.contains("backups of 1 volume") && said.contains("Destroy the earlier file,"), "{said}");

            brought_key_leaves_the_target_on_request(run);
        });
    }

    #[test]
    fn rotation_leaves_the_backups_of_another_cluster_their_keys() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Delete), BackUp, NewDrives], |run| {
            let mut archives = fs::read_dir(run.story.path("target")).unwrap().flatten();
            let id =
                archives.find_map(|entry| entry.file_name().to_str()?.parse::<uuid::Uuid>().ok()).unwrap().to_string();
            let before = wrapping_keys(run, &id);
            let said = printed(&succeed(run.tools(&["key", "rotate", "--yes"]).arg(run.story.path("new.key"))));
            assert!(said.contains("ONLY IF no other cluster uses"), "{said}");
            let after = wrapping_keys(run, &id);
            assert!(after.len() == 2 && after.contains(&before[0]), "{after:?}");
        });
    }

    #[test]
    fn backup_made_by_hand_hides_no_pvc_from_a_rotation_or_a_restore() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Delete), BackUp], |run| {
            let id = run.disk(0).id.clone();
            let before = wrapping_keys(run, &id);
            let mut by_hand = run.tools(&["backup", "create", "even/disk-0"]);
            run.platform.fixture.cluster.identify(NODES, by_hand.arg(run.story.path("target")));
            succeed(&mut by_hand);
            run.delete(0);
            run.rotate_key();
            let after = wrapping_keys(run, &id);
            assert!(after.len() == 1 && after != before, "{after:?}");

            let mut restore = run.tools(&["backup", "restore-pvcs", "--all"]);
            run.platform.fixture.cluster.identify(NODES, restore.arg(run.story.path("target")));
            let said = printed(&run.platform.sidecars().provision_during(&mut restore));
            assert!(said.contains("as PVC even/disk-0") && said.contains("has recorded no PVC"), "{said}");
        });
    }
}

fn wrapping_keys(run: &Run<'_>, volume: &str) -> Vec<String> {
    let entries = fs::read_dir(run.story.path("target").join(volume).join("keys")).unwrap().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}
