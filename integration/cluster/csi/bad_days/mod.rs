//! The test of the whole product in a cluster: tenants and an administrator work, while objects, etcd and whole clusters are lost.
//!
//! | module | what it has |
//! | --- | --- |
//! | `step` | what can happen |
//! | `model` | which steps can be taken, what each volume is afterwards, and the random story of a seed |
//! | `run` | plays a story, through restarts of the control plane |
//! | `tenant`, `administrator`, `maintenance`, `faults` | the steps, as the manual describes them |
//! | `judge` | compares the cluster with the model |
//! | `absent_nodes` | what waits for a node that does not answer |
//! | `targets` | what a rotation does to a target |
//! | `without_file` | what holds in a cluster whose administrator has saved no wrapping key |
//!
//! The administrator keeps only the file that sealblk has told them to keep, and has only the accounts of `deploy/tools`.

mod absent_nodes;
mod administrator;
mod faults;
mod judge;
mod maintenance;
mod model;
mod run;
mod step;
mod targets;
mod tenant;
mod without_file;

use std::env;
use std::time::{Duration, Instant};

use csi::messages::DeleteVolumeRequest;
use rustix::process::Signal;
use serde_json::json;
use support::wait_until;

use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::succeed;
pub use administrator::printed;
pub use judge::RECORD_FILE;
use run::{play, play_and};
use step::Step::*;
use step::{Form, Object, Policy};

#[test]
fn pvcs_outlast_yesterdays_etcd_and_their_cluster() {
    play(&[
        Create(0, Form::Clear, Policy::Delete),
        SaveKey,
        Create(1, Form::Wrapped, Policy::Retain),
        Boot(0),
        BackUp,
        SaveEtcd,
        Write(0),
        Create(2, Form::Clear, Policy::Delete),
        Boot(2),
        BackUp,
        RestoreEtcd,
        RestartReplica(1),
        Write(0),
        Write(2),
        Delete(1),
        Shred(1),
        RotateKey,
        NewCluster,
    ]);
}

mod tier_long {
    use super::*;

    #[test]
    fn volumes_that_were_bound_after_the_backup_of_etcd_come_back_to_their_later_pvcs() {
        play(&[
            SaveKey,
            Create(0, Form::Clear, Policy::Delete),
            SaveEtcdWithPending(2),
            Move(0, 1),
            Write(1),
            RotateKey,
            RestoreEtcd,
        ]);
    }

    #[test]
    fn saved_file_restores_all_namespaces_whatever_became_of_their_keys() {
        play(&[
            SaveKey,
            Create(0, Form::Clear, Policy::Delete),
            BackUp,
            Lose(0, Object::NamespaceKey),
            Create(2, Form::Clear, Policy::Delete),
            Create(1, Form::Wrapped, Policy::Delete),
            BackUp,
            RotateNamespaceKey(1),
            RotateKey,
            BackUp,
            NewDrives,
        ]);
    }

    #[test]
    fn retained_volume_outlasts_a_drill_and_is_shredded_only_on_request() {
        play(&[
            Create(0, Form::Clear, Policy::Retain),
            SaveKey,
            Drill(0),
            Delete(0),
            Reuse(0),
            RestoreObjects(0),
            Delete(0),
            Shred(0),
            NewCluster,
        ]);
    }

    #[test]
    fn any_maintenance_and_a_blackout_leave_pvcs_that_restore() {
        play(&[
            SaveKey,
            Create(0, Form::Clear, Policy::Delete),
            CloneAcrossClasses(0, 2),
            RestoreUnderCordon(0, 4, 1),
            Boot(2),
            Grow(2),
            Drain(2),
            Boot(0),
            Blackout(0),
            Return(0),
            BackUp,
            NewDrives,
        ]);
    }

    #[test]
    fn any_lost_object_comes_back() {
        let mut steps = vec![SaveKey, Create(0, Form::Clear, Policy::Delete), Clone(0, 2)];
        steps.extend(Object::ALL.map(|object| Lose(0, object)));
        steps.push(NewCluster);
        play(&steps);
    }

    #[test]
    fn absent_clone_keeps_its_origin_in_a_parent_whose_guest_runs_through_a_restore_of_etcd() {
        play(&[
            SaveKey,
            Create(0, Form::Clear, Policy::Delete),
            SaveEtcd,
            Clone(0, 2),
            Boot(0),
            RestoreEtcd,
            Write(0),
            Write(2),
        ]);
    }

    #[test]
    fn former_tenant_cannot_shred_a_volume_that_has_moved_on() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Retain), Delete(0)], |run| {
            let volume = run.disk(0).volume.name.clone();
            let cluster = run.platform.cluster;
            let object = format!("volumes.sealblk.io/{volume}");
            // Upkeep would take the mark away, as these copies know no later PVC.
            run.platform.fixture.drivers["controller-3"].signal(Signal::STOP);
            cluster.patch(
                SYSTEM,
                &object,
                &json!({"metadata": {"annotations": {"sealblk.io/moved-to": "odd/disk-1"}}}),
            );
            let secret = cluster.get(SYSTEM, &object)["spec"]["claim"]["secretName"].clone();
            run.platform.delete("even", &format!("secret/{}", secret.as_str().unwrap()));
            // The controller looks every five seconds.
            std::thread::sleep(Duration::from_secs(12));
            assert!(cluster.exists(SYSTEM, &format!("secret/{volume}")));
        });
    }

    #[test]
    fn restored_etcd_lets_no_earlier_pvc_decide_over_a_retained_volume() {
        let retained = [SaveKey, Create(0, Form::Clear, Policy::Retain), Delete(0), SaveEtcd];
        play_and(&[&retained[..], &[Reuse(0), Move(0, 1), Delete(1), RestoreEtcd]].concat(), |run| {
            let volume = &run.story.disks[&1].volume;
            let cluster = run.platform.cluster;
            let object = format!("volumes.sealblk.io/{}", volume.name);
            wait_until("the later PVC", || cluster.get(SYSTEM, &object)["spec"]["claim"]["name"] == "disk-1");

            // Without a PersistentVolume, upkeep does not count the changes again.
            run.platform.delete("", &format!("pv/{}", volume.name));
            wait_until("an outdated count that stays", || {
                cluster.patch(SYSTEM, &object, &json!({"metadata": {"annotations": {"sealblk.io/binding": null}}}));
                std::thread::sleep(Duration::from_secs(1));
                cluster.get(SYSTEM, &object)["metadata"]["annotations"]["sealblk.io/binding"].is_null()
            });
            let request = DeleteVolumeRequest { volume_id: volume.id.clone(), ..DeleteVolumeRequest::default() };
            let refused =
                run.platform.fixture.controller().call::<()>("Controller/DeleteVolume", &request).unwrap_err();
            assert!(refused.message().contains("later changes"), "{refused}");
        });
    }

    #[test]
    fn retained_volume_that_loses_all_its_secrets_is_not_shredded() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Retain)], |run| {
            let volume = run.disk(0).volume.name.clone();
            let cluster = run.platform.cluster;
            let object = || cluster.get(SYSTEM, &format!("volumes.sealblk.io/{volume}"));
            wait_until("a noted Secret", || object()["spec"]["claim"]["namespaceUid"].is_string());
            run.delete(0);
            run.story.model.apply(Delete(0));
            run.await_records();
            let of_pvc = format!("secret/{}", object()["spec"]["claim"]["secretName"].as_str().unwrap());
            run.remove(SYSTEM, &format!("secret/{volume}"));
            run.remove("even", &of_pvc);
            run.recover();
            // The controller looks every second.
            std::thread::sleep(Duration::from_secs(4));
            assert!(cluster.exists(SYSTEM, &format!("secret/{volume}")));
            run.judge();
        });
    }

    #[test]
    fn retained_volume_of_a_deleted_namespace_gets_its_lost_secret_back() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Retain), Delete(0)], |run| {
            let volume = run.disk(0).volume.name.clone();
            let cluster = run.platform.cluster;
            cluster.kubectl(&["delete", "namespace/even", "--wait=false"]);
            let object = || cluster.get(SYSTEM, &format!("volumes.sealblk.io/{volume}"));
            wait_until("the mark", || object()["metadata"]["annotations"]["sealblk.io/outlasted"].is_string());
            run.remove(SYSTEM, &format!("secret/{volume}"));
            run.judge();
        });
    }

    #[test]
    fn retained_volume_tells_its_copies_of_a_new_pvc_while_the_wrapping_key_is_lost() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Retain)], |run| {
            run.lose(0, Object::WrappingKey);
            run.lose(0, Object::Bookkeeping);
            // This command waits until the controller has seen the loss.
            let said = administrator::printed(&run.tools(&["key", "save", "-"]).output().unwrap());
            assert!(said.contains("sealblk key load"), "{said}");
            run.move_volume(0, 1);
            run.story.model.apply(Move(0, 1));
            run.await_records();
            assert!(run.records(1).iter().all(|text| text.contains(r#"wrapped_key":""#)));
        });
    }

    #[test]
    fn rotation_names_the_file_that_an_unrecovered_volume_needs() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Delete), Create(1, Form::Clear, Policy::Delete)], |run| {
            let volume = run.disk(0).volume.name.clone();
            run.lose(0, Object::Volume);
            run.lose(0, Object::WrappingKey);
            assert!(!run.platform.cluster.exists(SYSTEM, &format!("volumes.sealblk.io/{volume}")));
            let output = run.tools(&["key", "rotate", "--yes"]).arg(run.story.path("new.key")).output().unwrap();
            let said = administrator::printed(&output);
            assert!(said.contains("Some copies need the file") && !said.contains("Destroy"), "{said}");

            // In a new cluster, nothing says which of two files is the later one.
            run.platform.cluster.kubectl(&["-n", SYSTEM, "delete", "configmaps", "--all"]);
            run.lose(1, Object::WrappingKey);
            run.load_key();
            succeed(run.tools(&["key", "load"]).arg(run.story.path("new.key")));
            let said = administrator::printed(&run.tools(&["key", "rotate"]).output().unwrap());
            assert!(said.contains("NEW-FILE") && !said.contains("Destroy"), "{said}");
        });
    }

    /// `make soak-cluster`: one cluster after the other for `SOAK_SECONDS`, from `SEED` on.
    #[test]
    fn any_seed_holds_in_a_cluster() {
        let number =
            |name| env::var(name).ok().filter(|text| !text.is_empty()).map(|text| text.parse().expect("a number"));
        let end = Instant::now() + Duration::from_secs(number("SOAK_SECONDS").unwrap_or(0));
        let mut faults = 0;
        for seed in number("SEED").unwrap_or(1).. {
            println!("seed {seed}");
            let steps = model::story(seed);
            play(&steps);
            faults += steps.iter().filter(|step| step.is_fault()).count();
            println!("{faults} faults so far");
            if Instant::now() > end {
                return;
            }
        }
    }
}
