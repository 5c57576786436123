//! A cluster whose keys exist only as Secrets, as after an upgrade.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use support::exporter::get;
use support::{releases, wait_until};

use super::administrator::printed;
use super::judge::RECORD_FILE;
use super::run::{Run, play_and};
use super::step::Step::{BackUp, Create, Delete, RotateNamespaceKey, SaveKey};
use super::step::{Form, Object, Policy};
use crate::csi::proofs::await_proof;
use crate::csi::sidecars::text;
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, fail, succeed};

fn copies_of_an_earlier_release_are_paired_by_their_keys(run: &mut Run<'_>) {
    let fixture = run.platform.fixture;
    for pvc in [0, 2] {
        run.restore_objects(pvc);
        let id = &run.disk(pvc).id;
        (0..NODES).for_each(|node| fs::remove_file(fixture.cluster.copies(node).join(id).join(RECORD_FILE)).unwrap());
    }
    let view = format!("--view=kubernetes:{}", run.disk(0).volume.id);
    assert!(fail(fixture.administer("create").arg(&view)).contains("site recover"));
    let mut swapped = fixture.administer("restore-view");
    swapped.args([&view, "--id", &run.disk(2).id, "--yes", &format!("--member=node-a={}", fixture.cluster.address(0))]);
    assert!(fail(&mut swapped).contains("key"));
    run.recover();
    run.judge();

    // A StorageClass names a Secret with text, of any type.
    let mut of_class = run.platform.backup(SYSTEM, &run.story.disks[&0].volume.name);
    of_class["metadata"] = json!({"namespace": "even", "name": "of-class"});
    of_class["type"] = json!("Opaque");
    run.platform.cluster.create(&of_class);
    let volume = format!("kubernetes:{}", run.disk(0).volume.id);
    succeed(fixture.administer("export").args([&volume, "-", "--key=kubernetes:even/of-class"]));
}

fn lost_authority_fails(run: &Run<'_>) {
    let cluster = run.platform.cluster;
    let metadata = json!({"namespace": SYSTEM, "name": "sealblk-authorities"});
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"signing.crt": ""}})
            .to_string(),
    );
    await_failure(run, "its Secret sealblk-authority is gone");
    cluster.delete(SYSTEM, "configmap/sealblk-authorities");
}

fn last_backup_that_the_saved_key_opens_stays(run: &mut Run<'_>) {
    let mut verify = verify_with_present_key(run, "even.key");
    succeed(run.backup_job().arg("--key-is-saved"));
    // Release 0.9.0 notes no id of the saved key.
    fs::remove_dir_all(run.story.path("target/labels")).unwrap();

    run.lose(0, Object::NamespaceKey);
    let said = printed(&run.backup_job().arg("--key-is-saved").output().unwrap());
    assert!(said.contains("no namespace key opens this backup") || said.contains("has another key"), "{said}");
    run.platform.disk(("even", "later"), &json!({}), 1);
    for _ in 0..2 {
        run.write(0);
        let said = printed(&run.backup_job().arg("--key-is-saved").output().unwrap());
        assert!(said.contains("has another key than the one that was saved"), "{said}");
    }
    await_failure(run, "its newest backup is not under the namespace key that was saved");
    assert_eq!(printed(&succeed(&mut verify)).matches(": ok").count(), 2);
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn key_that_was_replaced_under_the_last_release_outlasts_a_prune() {
        play_and(&[Create(0, Form::Clear, Policy::Delete)], |run| {
            let mut verify = verify_with_present_key(run, "first.key");
            let mut earlier_job = Command::new(releases::program());
            earlier_job.args(["backup", "pvcs", "--key-is-saved"]).arg(run.story.path("target"));
            earlier_job.env("KUBECONFIG", run.platform.cluster.kubeconfig(SYSTEM, "sealblk-backup"));
            earlier_job.current_dir(verify.get_current_dir().expect("the folder of the certificates"));
            run.platform.fixture.cluster.identify(NODES, &mut earlier_job);
            for _ in 0..2 {
                succeed(&mut earlier_job);
                run.rotate_namespace_key(0);
            }
            succeed(&mut earlier_job);

            succeed(run.tools(&["backup", "prune", "--keep-last=1"]).arg(run.story.path("target")));
            succeed(run.backup_job().arg("--key-is-saved"));
            let said = printed(&succeed(&mut verify));
            assert!(said.contains("this key is NOT proven") && said.matches(": ok").count() == 1, "{said}");

            succeed(&mut verify_with_present_key(run, "third.key"));
            succeed(&mut run.backup_job());
            assert!(fail(&mut verify).contains("another key"), "a rotation ends the use of the earlier key");
        });
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn keys_in_secrets_are_proven_and_pair_volumes_with_their_copies() {
        play_and(&[Create(0, Form::Clear, Policy::Delete), Create(2, Form::Clear, Policy::Delete)], |run| {
            await_finding(run, "cluster-key-unsaved");
            copies_of_an_earlier_release_are_paired_by_their_keys(run);
            lost_authority_fails(run);
            last_backup_that_the_saved_key_opens_stays(run);
            lost_secrets_fail(run);
        });
    }

    #[test]
    fn key_that_was_proven_after_the_last_backup_outlasts_the_next_rotation() {
        play_and(&[Create(0, Form::Clear, Policy::Delete)], |run| {
            succeed(run.backup_job().arg("--key-is-saved"));
            run.rotate_namespace_key(0);
            succeed(run.backup_job().arg("--key-is-saved"));
            let mut verify = verify_with_present_key(run, "second.key");
            succeed(&mut verify);

            run.rotate_namespace_key(0);
            run.write(0);
            succeed(run.backup_job().arg("--key-is-saved"));
            assert_eq!(printed(&succeed(&mut verify)).matches(": ok").count(), 2);
        });
    }

    #[test]
    fn option_confirms_no_key_that_has_replaced_the_first_one() {
        play_and(&[Create(0, Form::Clear, Policy::Delete)], |run| {
            let mut by_hand = run.tools(&["backup", "create", "even/disk-0"]);
            run.platform.fixture.cluster.identify(NODES, by_hand.arg(run.story.path("target")));
            let said = printed(&succeed(&mut by_hand));
            assert!(said.contains("`sealblk backup pvcs` stores the key"), "{said}");

            let mut verify = verify_with_present_key(run, "first.key");
            succeed(&mut run.backup_job());
            run.rotate_namespace_key(0);
            for _ in 0..2 {
                run.write(0);
                let said = printed(&succeed(run.backup_job().arg("--key-is-saved")));
                assert!(said.contains("has another key than the one that was saved"), "{said}");
            }
            succeed(&mut verify);
        });
    }

    #[test]
    fn option_proves_no_key_and_an_empty_target_hides_no_change() {
        play_and(&[Create(0, Form::Clear, Policy::Delete)], |run| {
            let unproven = "no saved key was seen to open its backups";
            succeed(run.backup_job().arg("--key-is-saved"));
            await_finding(run, unproven);
            succeed(&mut verify_with_present_key(run, "first.key"));
            succeed(run.backup_job().arg("--key-is-saved"));
            await_proof(run.platform.cluster, &run.story.disks[&0].volume.name, "BackupProven", "True Proven");
            assert!(!printed(&run.status()).contains(unproven));

            run.rotate_namespace_key(0);
            succeed(run.backup_job().arg("--key-is-saved"));
            fs::rename(run.story.path("target"), run.story.path("old-target")).unwrap();
            fs::create_dir(run.story.path("target")).unwrap();
            let said = printed(&succeed(run.backup_job().arg("--key-is-saved")));
            assert!(said.contains("has another key than the one that was saved"), "{said}");
            await_failure(run, "its newest backup is not under the namespace key that was saved");
        });
    }

    #[test]
    fn first_saved_file_opens_the_backups_of_a_retained_volume_after_a_rotation() {
        play_and(
            &[Create(0, Form::Wrapped, Policy::Retain), BackUp, RotateNamespaceKey(0), Delete(0), SaveKey],
            |run| {
                let mut verify = run.tools(&["backup", "verify", "--wrapping-key"]);
                succeed(verify.arg(run.story.path("saved.key")).arg(run.story.path("target")));
            },
        );
    }
}

/// Saves the key of the namespace `even` in a file, and returns the command that proves it.
fn verify_with_present_key(run: &Run<'_>, file: &str) -> Command {
    let saved = run.story.path(file);
    let secret = run.platform.cluster.get("even", "secret/storageos-namespace-key");
    fs::write(&saved, STANDARD.decode(text(&secret["data"]["key"])).unwrap()).unwrap();
    let mut verify = run.tools(&["backup", "verify", "--disk=even/disk-0"]);
    verify.arg(run.story.path("target")).arg(format!("--namespace-key=file:{}", saved.display()));
    verify
}

fn lost_secrets_fail(run: &mut Run<'_>) {
    let cluster = run.platform.cluster;
    let secret = run.secret_of(2);
    // The controller may make the first Secret again before the second is gone.
    wait_until("the loss of both Secrets", || {
        run.lose(2, Object::BothSecrets);
        std::thread::sleep(std::time::Duration::from_secs(2));
        !cluster.exists("even", &secret) && !cluster.exists(SYSTEM, &format!("secret/{}", run.disk(2).volume.name))
    });
    await_failure(run, "the Secret with its key is gone");
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, run.story.metrics_port));
    wait_until("the metric of the alert", || {
        get(address, "/metrics").1.contains(r#"guarantee="key",reason="SecretLost"} 1"#)
    });
    let mut verify = run.platform.fixture.cluster.command("key");
    let output = verify.args(["verify", "even", "--kubeconfig"]).arg(cluster.admin_kubeconfig()).output().unwrap();
    assert!(!output.status.success() && printed(&output).contains("disk-2"), "{output:?}");
}

fn await_finding(run: &Run<'_>, words: &str) {
    wait_until(words, || printed(&run.status()).contains(words));
}

fn await_failure(run: &Run<'_>, words: &str) {
    await_finding(run, words);
    assert!(!run.is_well());
}
