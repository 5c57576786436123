//! PVCs of every kind are backed up. Then their cluster is gone, and they come back in a new one.

mod agent;
mod groups;

use std::path::Path;
use std::process::{Command, Output};
use std::{env, fs};

use serde_json::{Value, json};
use support::guest::Guest;
use support::nodes::fail;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::{archive, releases, wait_until};
use tempfile::TempDir;

use super::drives;
use super::fencing::await_status;
use super::fixture::Fixture;
use super::platform::{Platform, SECRET_NAME};
use super::proofs::await_proof;
use super::sidecars::{Volume, text};
use crate::kubernetes::commands::{documented, replaced, run_commands};
use crate::kubernetes::controller::{DEPLOY, SYSTEM, await_key};
use crate::volumes::fixture::{NODES, succeed};

/// What is left of the first cluster.
struct Saved {
    /// It has the directory `target`, and the saved key.
    folder: TempDir,
    namespace: String,
    /// The name of the first backup of the PVC `disk`.
    first_of_disk: String,
}

/// A cluster with the permissions of `deploy/tools`.
struct Site<'a> {
    platform: Platform<'a>,
    /// The directory in which commands run.
    folder: &'a Path,
}

#[test]
fn pvc_comes_back_with_the_copies_and_the_mode_that_a_command_has_set() {
    let folder = folder_with_target();
    let fixture = Fixture::start_upkept(&[]);
    let site = Site::start(&fixture, folder.path());
    let Site { platform, .. } = &site;
    let cluster = platform.cluster;
    let vms = platform.controller.namespace("vms");
    let mut class = cluster.get("", "storageclass/sealblk");
    class["metadata"] = json!({"name": "single"});
    class["parameters"]["replicas"] = json!("1");
    cluster.create(&class);
    let claim = platform.claim((&vms, "disk"), &Value::Null, &json!({"storageClassName": "single"}));
    let disk = platform.sidecars().provision(&claim).id;
    fixture.import(&disk, &original()[..MIB]);
    succeed(fixture.in_tools("set").arg(format!("kubernetes:{disk}")).args(["--copies=3", "--failure-mode=hard"]));
    fixture.await_whole(&disk, 3);
    cluster.kubectl(&["label", "namespace", &vms, "sealblk.io/backup=true"]);
    succeed(&mut site.backup("pvcs target --key-is-saved"));

    site.restore(&format!("restore-pvcs {vms}/disk target --name restored"));
    let restored = format!("{SYSTEM}/{}", text(&cluster.get(&vms, "pvc/restored")["spec"]["volumeName"]));
    fixture.await_whole(&restored, 3);
    assert_eq!(fixture.object(&restored)["spec"]["failureMode"], "hard");

    // As after a salvage, a labelled volume has fewer copies than it is to get.
    cluster.kubectl(&["-n", &vms, "label", "pvc/disk", "storageos.com/replicas=1"]);
    fixture.await_whole(&disk, 2);
    cluster.kubectl(&["cordon", "node-a", "node-b", "node-c"]);
    fixture.modify(&disk, "replicas", "3").unwrap();
    succeed(&mut site.backup("pvcs target --key-is-saved"));
    assert_eq!(fixture.object(&disk)["status"]["inSync"], "2/2");
    cluster.kubectl(&["uncordon", "node-a", "node-b", "node-c"]);
    site.restore(&format!("restore-pvcs {vms}/disk target --name refilled"));
    let refilled = format!("{SYSTEM}/{}", text(&cluster.get(&vms, "pvc/refilled")["spec"]["volumeName"]));
    fixture.await_whole(&refilled, 3);
}

mod tier_upgrade {
    use super::*;

    /// The archive `pvc-backups` of each release has a target, and the key of the namespace.
    #[test]
    fn pvcs_come_back_from_stored_backups_up_to_the_last_release() {
        let archives = releases::archives(STORED_BACKUPS);
        let fixture = Fixture::start();
        let folder = TempDir::new().unwrap();
        let site = Site::start(&fixture, folder.path());
        for stored in archives {
            archive::unpack(&stored, folder.path());
            let from = fs::read_to_string(folder.path().join("namespace")).unwrap();
            let key = folder.path().join(format!("{from}.key"));
            let to = site.platform.controller.namespace("restored");
            site.restore(&format!(
                "restore-pvcs {from} target --namespace {to} --namespace-key file:{}",
                key.display()
            ));
            site.assert_restored((&to, "disk"), "disk", &stored_content());
            assert_eq!(site.platform.cluster.get(&to, "pvc/disk")["metadata"]["labels"]["app"], "db");
            fs::remove_dir_all(folder.path().join("target")).unwrap();
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn thin_pvc_with_an_unmet_label_comes_back_while_a_node_is_cordoned() {
        let folder = folder_with_target();
        let fixture = Fixture::start_upkept(&[]);
        let site = Site::start(&fixture, folder.path());
        let Site { platform, .. } = &site;
        let cluster = platform.cluster;
        let vms = platform.controller.namespace("vms");
        let size_bytes = 300 * MIB;
        let provision = |name: &str, mut spec: Value| {
            spec["resources"] = json!({"requests": {"storage": size_bytes.to_string()}});
            platform.sidecars().provision(&platform.claim((&vms, name), &Value::Null, &spec)).id
        };
        let disk = provision("disk", json!({}));
        fixture.import(&disk, &original());
        cluster.kubectl(&["-n", &vms, "label", "pvc/disk", "storageos.com/replicas=3"]);
        cluster.kubectl(&["label", "namespace", &vms, "sealblk.io/backup=true"]);
        succeed(&mut site.backup("pvcs target --key-is-saved"));

        let _drives = drives::mount_on_all(&fixture, "default/a", 256 << 20);
        cluster.kubectl(&["cordon", "node-c"]);
        let output = site.restore(&format!("restore-pvcs {vms}/disk target --name restored"));
        assert!(String::from_utf8_lossy(&output.stderr).contains("begins with 2 of 3 copies"), "{output:?}");
        let restored = format!("{SYSTEM}/{}", text(&cluster.get(&vms, "pvc/restored")["spec"]["volumeName"]));
        let clone = provision("clone", json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "disk"}}));
        let second = provision("second", json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "clone"}}));
        for id in [&restored, &second, &clone] {
            assert_eq!(fixture.object(id)["spec"]["failureMode"], "soft");
            fixture.assert_content(id, &original(), size_bytes as i64);
        }
        fixture.expand(&clone, 5 << 40).expect("a member without a copy is no obstacle");
        cluster.kubectl(&["uncordon", "node-c"]);
        [&restored, &clone].into_iter().for_each(|id| fixture.await_whole(id, 3));
        assert!(fixture.object(&restored)["spec"]["copies"].is_null(), "the unmet label has come along");

        cluster.kubectl(&["cordon", "node-b", "node-c"]);
        let mut waiting = site.backup(&format!("restore-pvcs {vms}/disk target --name waiting"));
        let log = folder.path().join("log");
        let mut waiting = waiting.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
        let helper = || cluster.get(SYSTEM, "pvc")["items"][0].clone();
        wait_until("a helper", || helper()["status"]["phase"] == "Pending");
        let refusal = platform.sidecars().try_create(&helper()).unwrap_err();
        let metadata = &helper()["metadata"];
        cluster.create(&json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"namespace": SYSTEM, "name": "refusal"},
            "involvedObject": {"namespace": SYSTEM, "name": metadata["name"], "uid": metadata["uid"]},
            "type": "Warning", "message": refusal.message(),
        }));
        wait_until("the reason", || fs::read_to_string(&log).unwrap().contains("uncordon or start a node"));
        waiting.kill().unwrap();
        waiting.wait().unwrap();
    }

    #[test]
    fn pvcs_of_every_kind_come_back_in_a_new_cluster() {
        let saved = back_up_first_cluster();
        saved_key_is_checked_without_a_cluster(&saved);
        let fixture = Fixture::start();
        let site = Site::start(&fixture, saved.folder.path());
        let vms = &saved.namespace;
        let restore_all = format!("restore-pvcs {vms} target");
        assert!(fail(&mut site.backup(&restore_all)).contains(&format!("there is no namespace {vms}")));
        site.platform.cluster.kubectl(&["create", "namespace", vms]);
        assert!(fail(&mut site.backup(&restore_all)).contains("Restore the Secret storageos-namespace-key"));
        site.run_page("kubernetes/backup.md", "give it that key before it gets any PVC", vms);

        interrupted_restores_show_no_pvc(&site, &saved);
        let said = printed(&site.restore(&restore_all));
        assert_eq!(said.lines().filter(|line| line.starts_with("restored ")).count(), 3, "{said}");
        assert!(said.contains(&format!("an earlier command has restored {vms}/disk@")), "{said}");
        for (name, kind, content) in [
            ("disk", "disk", changed()),
            ("clone", "disk", original()),
            ("files", "ext4", original()),
            ("block", "block", original()),
        ] {
            site.assert_restored((vms, name), kind, &content);
        }
        assert_eq!(site.platform.cluster.get(vms, "pvc/files")["metadata"]["labels"]["app"], "db");
        wait_until("the end of the helpers", || {
            site.platform.cluster.get(SYSTEM, "pvc")["items"] == json!([]) && site.platform.keys(SYSTEM).is_empty()
        });
        older_backup_is_restored_beside_the_pvc(&site, &saved);
        what_a_restore_leaves_out_has_its_own_exit_status(&site, &saved);
    }

    /// `integration/upgrade/stored/make` runs this with the program of a release, and keeps the archive by `STORE_IN`.
    #[test]
    fn pvc_backups_to_store_can_be_made() {
        let folder = folder_with_target();
        let fixture = Fixture::start();
        let site = Site::start(&fixture, folder.path());
        let vms = site.platform.controller.namespace("vms");
        fs::write(folder.path().join("namespace"), &vms).unwrap();
        let spec = json!({"resources": {"requests": {"storage": SIZE_BYTES.to_string()}}});
        let claim = site.platform.claim((&vms, "disk"), &json!({"labels": {"app": "db"}}), &spec);
        let disk = site.platform.sidecars().provision(&claim);
        fixture.import(&disk.id, &stored_content());
        site.run_page("kubernetes/backup.md", "## 3. Save the key", &vms);
        site.platform.cluster.kubectl(&["label", "namespace", &vms, "sealblk.io/backup=true"]);
        let said = printed(&succeed(&mut site.backup("pvcs target")));
        assert!(said.contains("/disk@"), "{said}");

        let Some(release) = env::var_os("STORE_IN") else { return };
        let stored = archive::of(Path::new(&release), STORED_BACKUPS);
        if !stored.exists() {
            archive::pack(folder.path(), &stored);
        }
    }
}

/// Makes PVCs, backs them up twice, and saves the key of their namespace before the last PVC exists.
fn back_up_first_cluster() -> Saved {
    let folder = folder_with_target();
    let fixture = Fixture::start();
    let site = Site::start(&fixture, folder.path());
    let Site { platform, .. } = &site;
    let vms = platform.controller.namespace("vms");
    let provision = |name: &str, metadata: Value, mut spec: Value| {
        spec["resources"] = json!({"requests": {"storage": SIZE_BYTES.to_string()}});
        platform.sidecars().provision(&platform.claim((&vms, name), &metadata, &spec))
    };
    let disk = provision("disk", Value::Null, json!({}));
    fixture.import(&disk.id, &original());
    site.run_page("kubernetes/backup.md", "## 3. Save the key", &vms);
    provision("clone", Value::Null, json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "disk"}}));
    let once = |mode| json!({"storageClassName": "sealblk-ext4", "accessModes": ["ReadWriteOnce"], "volumeMode": mode});
    let files = provision("files", json!({"labels": {"app": "db"}}), once("Filesystem"));
    let block = provision("block", Value::Null, once("Block"));
    for volume in [&files, &block] {
        fixture.import(&volume.id, &original());
    }
    let cache = provision("cache", json!({"labels": {"sealblk.io/backup": "false"}}), json!({}));
    platform.claim((&vms, "pending"), &Value::Null, &Value::Null);

    assert!(fail(&mut site.backup("pvcs target")).contains("no namespace has the label"));
    platform.cluster.kubectl(&["label", "namespace", &vms, "sealblk.io/backup=true"]);
    // The test runs the job, so Kubernetes must not.
    let schedule = fs::read_to_string(format!("{DEPLOY}/backup/schedule.yaml")).unwrap();
    platform.cluster.apply(&replaced(&schedule, "concurrencyPolicy: Forbid", "suspend: true"));
    await_proof(platform.cluster, &disk.name, "BackupProven", "True FirstPvcBackup");
    await_proof(platform.cluster, &cache.name, "BackupProven", "True Unneeded");
    let first = printed(&succeed(&mut site.backup("pvcs target")));
    assert_eq!(first.matches("read 3 MiB").count(), 4, "{first}");
    assert_eq!(first.matches("skipped ").count(), 2, "{first}");
    let first_of_disk = first.split([' ', ':']).find(|word| word.contains("/disk@")).unwrap().to_owned();

    backup_is_proven_while_it_is_fresh_and_scheduled(platform, &vms, &disk);
    write_first_piece(&fixture, &disk);
    let second = printed(&succeed(&mut site.backup("pvcs target --keep-last 2")));
    assert_eq!((second.matches("read 4 KiB").count(), second.matches("read 0 ").count()), (1, 3), "{second}");

    // The snapshot of a backup is none for Kubernetes, and does not keep a deleted volume.
    assert_eq!(fixture.controller().snapshots("", ""), [""; 0]);
    let object = format!("volumes.sealblk.io/{}", block.name);
    assert_eq!(platform.cluster.get(SYSTEM, &object)["status"]["view"]["snapshots"].as_array().unwrap().len(), 1);
    platform.delete(&vms, "pvc/block");
    platform.sidecars().delete(&block);
    assert!(!platform.cluster.exists(SYSTEM, &object));
    backups_of_deleted_volume_expire(&site, &vms);
    lost_backup_is_not_proven(&site, &vms, &files);
    each_of_two_pvcs_of_a_volume_keeps_its_new_backup(&site, &vms, &files);
    drop(site);
    Saved { folder, namespace: vms, first_of_disk }
}

fn backup_is_proven_while_it_is_fresh_and_scheduled(platform: &Platform<'_>, vms: &str, disk: &Volume) {
    let cluster = platform.cluster;
    await_proof(cluster, &disk.name, "BackupProven", FRESH_WITH_UNPROVEN_KEY);
    let long_ago = json!({"seen_s": 1, "newest_s": 1, "has_damage": false}).to_string();
    let long_ago = json!({"metadata": {"annotations": {"sealblk.io/last-backup": long_ago}}});
    cluster.patch(SYSTEM, &format!("volumes.sealblk.io/{}", disk.name), &long_ago);
    await_proof(cluster, &disk.name, "BackupProven", "False PvcBackupOld");
    await_status(platform.fixture, &format!("disk {vms}/disk: no job has backed it up"));

    // A job of release 0.9.0 leaves only its snapshot, and its success.
    let success = json!({"status": {"lastSuccessfulTime": "2100-01-01T00:00:00Z"}}).to_string();
    cluster.kubectl(&["-n", SYSTEM, "patch", "cronjob/sealblk-backup", "--subresource=status", "-p", &success]);
    await_proof(cluster, &disk.name, "BackupProven", FRESH_WITH_UNPROVEN_KEY);
    cluster.kubectl(&["label", "namespace", vms, "sealblk.io/backup-"]);
    await_proof(cluster, &disk.name, "BackupProven", "False BackupsEnded");
    cluster.kubectl(&["label", "namespace", vms, "sealblk.io/backup=true"]);
}

fn each_of_two_pvcs_of_a_volume_keeps_its_new_backup(site: &Site<'_>, vms: &str, files: &Volume) {
    let cluster = site.platform.cluster;
    let mut spec = cluster.get("", &format!("pv/{}", files.name))["spec"].clone();
    spec["claimRef"] = json!({"namespace": vms, "name": "twin"});
    cluster
        .create(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "twin"}, "spec": spec}));
    let mut spec = cluster.get(vms, "pvc/files")["spec"].clone();
    spec["volumeName"] = json!("twin");
    site.platform.claim((vms, "twin"), &Value::Null, &spec);
    await_proof(cluster, &files.name, "ServedProven", "True PvcTwice");

    let target = TempDir::new().unwrap();
    let job = format!("pvcs {} --namespace {vms} --pvc files --pvc twin --keep-daily 7", target.path().display());
    let said = printed(&succeed(&mut site.backup(&job)));
    assert!(said.contains("keeps 2 of 2 backups"), "{said}");
}

/// Gives the job another target, which then loses the backup of the PVC `files`.
fn lost_backup_is_not_proven(site: &Site<'_>, vms: &str, files: &Volume) {
    let cluster = site.platform.cluster;
    let [nightly, other] = [(); 2].map(|()| TempDir::new().unwrap());
    let back_up = |dir: &TempDir| {
        let mut job = site.backup(&format!("pvcs {} --namespace {vms} --pvc files", dir.path().display()));
        let said = printed(&succeed(job.env("TARGET", nightly.path())));
        said.split([' ', ':']).find(|word| word.contains("/files@")).unwrap().to_owned()
    };
    let in_tools = |words: &[&str]| {
        let mut command = site.platform.fixture.cluster.command("backup");
        command.args(words).arg(nightly.path()).env("KUBECONFIG", cluster.kubeconfig(SYSTEM, "sealblk-tools"));
        command.env("TARGET", nightly.path());
        command
    };
    // A job of release 0.9.0 leaves no note.
    cluster.kubectl(&["-n", SYSTEM, "annotate", "volumes.sealblk.io", &files.name, "sealblk.io/last-backup-"]);
    fail(&mut in_tools(&["verify"]));
    await_proof(cluster, &files.name, "BackupProven", "False PvcBackupLost");
    let never = json!({"status": {"lastSuccessfulTime": null}}).to_string();
    cluster.kubectl(&["-n", SYSTEM, "patch", "cronjob/sealblk-backup", "--subresource=status", "-p", &never]);
    let only = back_up(&nightly);
    await_proof(cluster, &files.name, "BackupProven", FRESH_WITH_UNPROVEN_KEY);
    succeed(&mut in_tools(&["delete", &only]));
    await_proof(cluster, &files.name, "BackupProven", "False PvcBackupLost");
    back_up(&nightly);
    await_proof(cluster, &files.name, "BackupProven", FRESH_WITH_UNPROVEN_KEY);
    succeed(Command::new("find").arg(nightly.path()).args(["-size", "+1000k", "-delete"]));
    cluster.kubectl(&["-n", SYSTEM, "annotate", "volumes.sealblk.io", &files.name, "sealblk.io/last-backup-"]);
    fail(&mut in_tools(&["verify"]));
    back_up(&other);
    await_proof(cluster, &files.name, "BackupProven", "False PvcBackupLost");

    back_up(&nightly);
    await_proof(cluster, &files.name, "BackupProven", FRESH_WITH_UNPROVEN_KEY);
    succeed(Command::new("find").arg(nightly.path()).args([
        "-path",
        "*/backups/*",
        "-exec",
        "truncate",
        "-s9",
        "{}",
        "+",
    ]));
    fail(&mut in_tools(&["verify", "--disk", &format!("{vms}/files")]));
    await_proof(cluster, &files.name, "BackupProven", "False PvcBackupLost");
}

/// Works on a copy of the target, in which only the backups of the deleted PVC `block` expire.
fn backups_of_deleted_volume_expire(site: &Site<'_>, vms: &str) {
    let copy = site.folder.join("expiring");
    succeed(Command::new("cp").arg("--archive").arg(site.folder.join("target")).arg(&copy));
    let job = format!("pvcs {} --namespace {vms} --pvc cache --expire 1d", copy.display());
    let said = printed(&succeed(&mut site.backup(&job)));
    assert!(said.matches("is deleted").count() == 1 && said.contains(&format!("{vms}/block is deleted")), "{said}");

    // The nights that would have passed have left these marks.
    let mark = printed(&succeed(Command::new("find").arg(&copy).args(["-name", "*.gone-*"])));
    let (backup, _) = mark.rsplit_once('-').unwrap();
    for seen_s in [1, 100_000] {
        fs::write(format!("{backup}-{seen_s}"), "").unwrap();
    }
    let said = printed(&succeed(&mut site.backup(&job)));
    assert_eq!(said.matches(&format!("deleted {vms}/block@")).count(), 2, "{said}");
    assert_eq!(printed(&succeed(Command::new("find").arg(&copy).args(["-name", "*.manifest"]))).lines().count(), 6);
}

/// One PVC has a damaged piece, and the manifests of another one are all damaged.
fn what_a_restore_leaves_out_has_its_own_exit_status(site: &Site<'_>, saved: &Saved) {
    let vms = &saved.namespace;
    let in_archive = |pvc: &str, script: &str| {
        let find = format!("cd $(dirname $(grep -rl '\"{vms}/{pvc}\"' target | head -1))/..; {script}");
        succeed(Command::new("sh").args(["-ec", &find]).current_dir(site.folder));
    };
    in_archive("files", "rm $(find pieces -size +1000k | head -1)");
    let partial = format!("restore-pvcs {vms}/files target --name rest --partial");
    for said in ["lost", "an earlier command"] {
        let output = site.try_restore(&partial);
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        assert!(printed(&output).contains(said) && printed(&output).contains("without 3 MiB"), "{output:?}");
    }

    in_archive("block", "truncate -s 10 backups/*.manifest");
    let output = site.try_restore(&format!("restore-pvcs {vms} target"));
    assert_eq!((output.status.code(), printed(&output).lines().count()), (Some(3), 3), "{output:?}");
}

fn saved_key_is_checked_without_a_cluster(saved: &Saved) {
    let verify = |file: &str| {
        let mut verify = Command::new(sealblk_program());
        verify.args(["backup", "verify", "target", "--namespace-key", &format!("file:{file}")]);
        verify.current_dir(saved.folder.path()).output().unwrap()
    };
    assert_eq!(printed(&verify(&format!("{}.key", saved.namespace))).matches(": ok").count(), 8);
    fs::write(saved.folder.path().join("other.key"), pattern(2, 32)).unwrap();
    let refused = verify("other.key");
    assert!(!refused.status.success() && !printed(&refused).contains(": ok"), "{refused:?}");
}

/// Changes the first piece of a disk from the [`original`] to the [`changed`] content, as a guest.
fn write_first_piece(fixture: &Fixture, disk: &Volume) {
    let socket = fixture.path("guest");
    let mut serve = fixture.cluster.command("serve");
    serve.args([&format!("kubernetes:{}", disk.id), "--socket"]).arg(&socket);
    serve.arg("--kubeconfig").arg(fixture.cluster.cluster.admin_kubeconfig());
    fixture.cluster.identify(NODES, &mut serve);
    let mut process = Process::start("serve", socket.parent().unwrap(), &mut serve);
    process.await_that("listens", |_| socket.exists());
    Guest::connect(&socket).write(0, &changed()[..4096]);
    process.terminate();
}

/// A restore is killed while it waits for its volume, and the next one finds a piece missing. A third one ends it.
fn interrupted_restores_show_no_pvc(site: &Site<'_>, saved: &Saved) {
    let cluster = site.platform.cluster;
    let restore = format!("restore-pvcs {}/disk target", saved.namespace);
    let waiting = Process::start("restore", site.folder, &mut site.backup(&restore));
    wait_until("the helper", || cluster.get(SYSTEM, "pvc")["items"] != json!([]));
    waiting.kill();

    let found = succeed(Command::new("find").arg(site.folder.join("target")).args(["-size", "+1000k"])).stdout;
    let pieces = String::from_utf8(found).unwrap();
    let (_, first_id) = saved.first_of_disk.split_once('@').unwrap();
    let of_disk: Vec<&str> = pieces.lines().filter(|piece| piece.contains(first_id)).collect();
    for piece in &of_disk {
        fs::rename(piece, format!("{piece}.away")).unwrap();
    }
    let failed = site.try_restore(&restore);
    assert!(String::from_utf8_lossy(&failed.stderr).contains("is missing in the target"), "{failed:?}");
    assert!(!cluster.exists(&saved.namespace, "pvc/disk"));
    for piece in &of_disk {
        fs::rename(format!("{piece}.away"), piece).unwrap();
    }

    site.restore(&restore);
    assert_eq!(site.platform.fixture.objects().lines().count(), 1, "all attempts had one volume");
}

/// The new PVC has another name, namespace and class. Neither an existing PVC nor a class of another kind gets the data.
fn older_backup_is_restored_beside_the_pvc(site: &Site<'_>, saved: &Saved) {
    let cluster = site.platform.cluster;
    let older = format!("restore-pvcs {} target", saved.first_of_disk);
    assert!(fail(&mut site.backup(&older)).contains("a restore overwrites nothing"));

    let as_disk = format!("restore-pvcs {}/files target --name other --storage-class sealblk", saved.namespace);
    let refused = site.try_restore(&as_disk);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("the backup has the kind ext4"), "{refused:?}");

    let mut class = cluster.get("", "storageclass/sealblk");
    class["metadata"] = json!({"name": "late"});
    class["volumeBindingMode"] = json!("WaitForFirstConsumer");
    cluster.create(&class);
    let other = site.platform.controller.namespace("other");
    let key = site.folder.join(format!("{}.key", saved.namespace));
    let options = format!("--namespace {other} --name old --storage-class late --namespace-key file:{}", key.display());
    site.restore(&format!("{older} {options}"));
    let old_key = site.assert_restored((&other, "old"), "disk", &original());
    assert_ne!(old_key, site.assert_restored((&saved.namespace, "disk"), "disk", &changed()));
}

impl<'a> Site<'a> {
    fn start(fixture: &'a Fixture, folder: &'a Path) -> Site<'a> {
        let platform = Platform::start(fixture);
        platform.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
        Site { platform, folder }
    }

    /// `sealblk backup` with these words, and with the account of the nightly job or of the tools' pod.
    fn backup(&self, words: &str) -> Command {
        let nodes = &self.platform.fixture.cluster;
        let mut command = nodes.command("backup");
        for word in words.split(' ') {
            command.arg(if word == "target" { self.folder.join(word) } else { word.into() });
        }
        let account = if words.starts_with("pvcs ") { "sealblk-backup" } else { "sealblk-tools" };
        command.arg("--kubeconfig").arg(self.platform.cluster.kubeconfig(SYSTEM, account));
        nodes.identify(NODES, &mut command);
        command
    }

    fn try_restore(&self, words: &str) -> Output {
        self.platform.sidecars().provision_during(&mut self.backup(words))
    }

    fn restore(&self, words: &str) -> Output {
        let output = self.try_restore(words);
        assert!(output.status.success(), "{output:?}");
        output
    }

    /// Runs the commands of a page for this namespace.
    fn run_page(&self, page: &str, heading: &str, namespace: &str) {
        let commands = replaced(&documented(page, heading), "vms", namespace);
        run_commands(self.platform.cluster, &format!("cd {}\n{commands}", self.folder.display()));
    }

    /// Checks that a PVC is bound to a volume of this kind, which the PVC's own key opens. Returns that key.
    fn assert_restored(&self, (namespace, name): (&str, &str), kind: &str, content: &[u8]) -> Value {
        let cluster = self.platform.cluster;
        let pvc = await_key(cluster, namespace, name);
        assert_eq!(pvc["status"]["phase"], "Bound");
        let volume = text(&pvc["spec"]["volumeName"]);
        let spec = &cluster.get(SYSTEM, &format!("volumes.sealblk.io/{volume}"))["spec"];
        assert_eq!(spec["kind"].as_str().unwrap_or("disk"), kind);
        let mut export = self.platform.fixture.administer("export");
        export.args([&format!("kubernetes:{SYSTEM}/{volume}"), "-", &format!("--key=pvc:{namespace}/{name}")]);
        let mut expected = content.to_vec();
        expected.resize(SIZE_BYTES, 0);
        assert!(succeed(&mut export).stdout == expected, "{namespace}/{name} has other content");
        let secret = format!("secret/{}", text(&pvc["metadata"]["annotations"][SECRET_NAME]));
        cluster.get(namespace, &secret)["data"]["key"].clone()
    }
}

/// A folder with the empty target `target`.
fn folder_with_target() -> TempDir {
    let folder = TempDir::new().unwrap();
    fs::create_dir(folder.path().join("target")).unwrap();
    folder
}

fn original() -> Vec<u8> {
    pattern(1, 3 * MIB)
}

/// What the PVC in stored backups holds. This never changes.
fn stored_content() -> Vec<u8> {
    pattern(3, 8192)
}

fn changed() -> Vec<u8> {
    let mut content = original();
    content[..4096].fill(7);
    content
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

const STORED_BACKUPS: &str = "pvc-backups";
const MIB: usize = 1 << 20;
const SIZE_BYTES: usize = 32 * MIB;

/// The condition of a fresh backup, as long as no saved file has opened it.
const FRESH_WITH_UNPROVEN_KEY: &str = "True PvcBackupKeyUnproven";
