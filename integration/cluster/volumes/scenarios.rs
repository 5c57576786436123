//! Volumes are created, attached, moved and resynced, and the API server fails.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use admin::client::volume_status;
use admin::volume_status::CopyState;
use block_io::statistics::PvcRef;
use rustix::process::Signal;
use serde_json::{Value, json};
use support::guest::Guest;
use support::model::{BLOCK, Model};
use support::nodes::status;
use support::process::Process;
use support::serving::Serving;
use support::workload::{Load, Manner};
use support::{PATIENCE, wait_until};

use super::fixture::{Fixture, HUNG, NODES, SECRET, STOPPED, VOLUME, deployed, fail, name, succeed};
use super::views::replace_status;
use crate::kubernetes::controller::DEPLOY;
use crate::stories::{self, BLOCKS, Busy, DISKLESS};

#[test]
fn attach_by_name_and_kubectl_columns() {
    let mut fixture = Fixture::start_alone().with_volume();
    fixture.await_column("IN-SYNC", "3/3");
    let writer = fixture.serve(0);
    fixture.await_column("WRITER", "node-a");
    for (head, value) in [("NAME", VOLUME), ("SIZE", "64Mi"), ("IN-SYNC", "3/3"), ("READY", "True")] {
        fixture.await_column(head, value);
    }
    let degraded = fixture.condition("Degraded");
    assert_eq!(degraded.0, "False");
    let ready = fixture.condition("Ready");

    let load = Load::start(&writer.socket, Model::new(BLOCKS), Manner::usual(61));
    load.await_progress(200);
    fixture.kill_replica(2);
    fixture.await_column("IN-SYNC", "2/3");
    load.await_progress(200);
    assert_eq!(fixture.condition("Degraded").0, "True");
    assert_eq!(fixture.condition("Ready"), ready, "it was ready all the time");
    let mut command = fixture.command("volume");
    command.args(["status", "--volume", &fixture.volume(), "--kubeconfig"]).arg(fixture.cluster.admin_kubeconfig());
    let status = status(&mut command);
    assert_eq!((status.in_sync, status.members[2].state), (2, CopyState::Behind));
    assert_eq!(status.writer.as_deref(), Some("node-a"));

    fixture.start_replica(2);
    fixture.await_column("IN-SYNC", "3/3");
    fixture.await_events(&["Attached", "CopyLost", "ResyncStarted", "CopyInSync"]);
    // At rest, nodes make no requests.
    let rested = (0..RESTS_MAX).any(|_| {
        let (view, before) = (fixture.view_number(), fixture.asked());
        load.await_progress(500);
        thread::sleep(Duration::from_secs(3));
        load.await_progress(500);
        let asked = fixture.asked();
        // On a busy machine a copy may have been too slow to stay in sync.
        let nothing_changed = fixture.view_number() == view;
        assert!(!nothing_changed || asked == before, "{:?}", fixture.requests());
        nothing_changed
    });
    assert!(rested, "the view never stays as it is");
    load.finish();
    writer.process.terminate();
    fixture.assert_equal();
    let refused: Vec<_> = fixture.requests().into_iter().filter(|request| request.ends_with(" 403")).collect();
    assert_eq!(refused, [] as [String; 0], "deploy/ grants what it takes");
}

#[test]
fn volume_shows_whose_claim_it_is() {
    let mut fixture = Fixture::start();
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {
            "namespace": fixture.namespace, "name": "vm-1",
            "annotations": {"storageos.com/encryption-secret-name": SECRET},
        },
        "spec": {
            "accessModes": ["ReadWriteOnce"], "storageClassName": "",
            "resources": {"requests": {"storage": "64Mi"}},
        },
    });
    fixture.cluster.apply(&claim.to_string());
    let mut manifest = fixture.manifest();
    manifest["spec"]["key"] = json!({"claimName": "vm-1"});
    fixture.cluster.apply(&manifest.to_string());
    succeed(&mut fixture.create(&[]));

    let writer = fixture.serve(0);
    fixture.await_column("CLAIM", "vm-1");
    let device = volume_status(&writer.socket).expect("an answer").expect("a volume").device;
    assert_eq!(device.name, format!("{}/vm-1", fixture.namespace));
    assert_eq!(device.pvc, Some(PvcRef { namespace: fixture.namespace.clone(), name: "vm-1".to_owned() }));
    wait_until("events of the claim", || {
        let shown = fixture.cluster.kubectl(&["-n", &fixture.namespace, "describe", "pvc", "vm-1"]);
        shown.contains("created copies on") && shown.contains("node node-a now serves the volume")
    });
    writer.process.terminate();
}

#[test]
fn deleted_object_stays_until_its_copies_are_gone() {
    let mut fixture = Fixture::start().with_volume();
    let copies: Vec<_> = (0..NODES).map(|node| fixture.copy(node)).collect();
    let namespace = fixture.namespace.clone();
    fixture.cluster.kubectl(&["-n", &namespace, "delete", "volumes.sealblk.io", VOLUME, "--wait=false"]);
    assert!(fixture.object()["metadata"]["deletionTimestamp"].is_string());
    // The disk works as before.
    let writer = fixture.serve(0);
    Guest::connect(&writer.socket).write(0, &[1; BLOCK]);
    let error = fail(&mut fixture.delete());
    assert!(error.contains("is served on node-a"), "{error}");
    writer.process.terminate();

    fixture.kill_replica(1);
    let error = fail(&mut fixture.delete());
    assert!(error.contains("cannot reach node node-b"), "{error}");
    fixture.object();
    fixture.start_replica(1);
    succeed(&mut fixture.delete());
    assert!(copies.iter().all(|copy| !copy.exists()));
    let get = ["-n", &namespace, "get", "volumes.sealblk.io", VOLUME];
    assert!(!fixture.cluster.try_kubectl_as(&fixture.cluster.admin_kubeconfig(), &get).status.success());
}

/// Nodes may change the status of every volume, and members read and write one without encryption.
#[test]
fn unencrypted_volume_ignores_members_only_in_status() {
    let mut fixture = Fixture::start();
    let mut manifest = fixture.manifest();
    let spec = manifest["spec"].as_object_mut().unwrap();
    spec.remove("key");
    spec.insert("encrypted".to_owned(), false.into());
    spec["members"].as_array_mut().unwrap().pop();
    fixture.cluster.apply(&manifest.to_string());
    succeed(&mut fixture.create(&[]));
    let writer = fixture.serve(0);
    fixture.await_column("IN-SYNC", "2/2");

    // An administrator can add a member by changing the spec.
    let member = format!("{}={}", name(2), fixture.address(2));
    let add = |fixture: &Fixture| {
        let mut command = fixture.command("volume");
        command.arg("add-member").arg(fixture.copy(0)).args([&member, "--wait"]);
        command
    };
    let said = fail(&mut add(&fixture));
    assert!(said.contains("node-c is not in the spec") && said.contains("--volume"), "{said}");
    let admin = fixture.cluster.admin_kubeconfig();
    succeed(add(&fixture).args(["--volume", &fixture.volume(), "--kubeconfig"]).arg(admin));
    fixture.await_column("IN-SYNC", "3/3");
    assert_eq!(fixture.object()["spec"]["members"][2]["node"], name(2));
    writer.process.terminate();
    let writer = fixture.serve(2);
    writer.process.terminate();

    let stranger = json!({"node": "node-x", "address": "127.0.0.1:1", "state": "Added"});
    replace_status(&fixture, |status| status["view"]["members"].as_array_mut().unwrap().push(stranger));
    let before = fixture.view_number();
    let mut refused = fixture.begin_to_serve(1);
    assert_eq!(refused.process.await_end().code(), Some(1));
    assert!(refused.process.said().contains("node-x is not in the spec"), "{}", refused.process.said());
    assert_eq!(fixture.view_number(), before, "the volume was claimed");
}

#[test]
fn volume_create_makes_kubernetes_object() {
    let mut fixture = Fixture::start();
    let key = format!("kubernetes:{}/{SECRET}", fixture.namespace);
    let members: Vec<String> =
        (0..3).map(|node| format!("--member={}={}", name(node), fixture.address(node))).collect();
    let mut arguments = vec!["--size", "64M", "--key", &key, "--failure-mode", "2"];
    arguments.extend(members.iter().map(String::as_str));
    succeed(&mut fixture.create(&arguments));
    // A process that ends at once has sent its events.
    assert_eq!(fixture.events(), ["Created"]);
    let spec = fixture.object()["spec"].clone();
    assert_eq!((&spec["size"], &spec["failureMode"]), (&"64Mi".into(), &"2".into()));
    assert_eq!(spec["key"]["secretName"], SECRET);
    let said = fail(&mut fixture.create(&arguments));
    assert!(said.contains("exists already"), "{said}");
    let said = fail(&mut fixture.create(&[]));
    assert!(said.contains("has its copies already"), "{said}");

    let writer = fixture.serve(1);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[5; BLOCK]);
    guest.flush();
    drop(guest);
    writer.process.terminate();
    assert!(fixture.events().iter().any(|reason| reason == "Attached"), "{:?}", fixture.events());
    let writer = fixture.serve(2);
    assert_eq!(Guest::connect(&writer.socket).read(0, BLOCK), [5; BLOCK]);
    writer.process.terminate();
    fixture.assert_equal();
}

#[test]
fn folder_becomes_a_volume_of_the_cluster_whose_failure_mode_changes() {
    let mut fixture = Fixture::start_alone();
    let (key, admin) = (format!("--key=kubernetes:{}/{SECRET}", fixture.namespace), fixture.cluster.admin_kubeconfig());
    // The rules of the last release allowed no other mode.
    let of_last = json!([{"op": "add", "value": [{"rule": "self == oldSelf"}],
        "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/failureMode/x-kubernetes-validations"}]);
    for patch in [format!("--patch={of_last}"), format!("--patch-file={DEPLOY}/volume-rules.yaml")] {
        fixture.cluster.kubectl(&["patch", "crd", "volumes.sealblk.io", "--type=json", &patch]);
    }
    succeed(fixture.command("volume").args(["create", "disk", "--size=64M", &key, "--kubeconfig"]).arg(&admin));
    let folder = fixture.copies(0).with_file_name("disk");
    let serving = Serving::start(&folder, &[&key, "--kubeconfig", admin.to_str().unwrap()]);
    let mut guest = Guest::connect(serving.socket());
    guest.write(0, &[1; BLOCK]);
    serving.terminate();
    let mut replicate = fixture.command("volume");
    replicate
        .args(["replicate", "disk", &key, "--root", &name(0), "--view", &fixture.volume(), "--kubeconfig"])
        .arg(&admin);
    replicate.args((0..3).map(|node| format!("--member={}={}", name(node), fixture.address(node))));
    fixture.identify(0, &mut replicate);
    succeed(&mut replicate);
    let writer = fixture.serve(0);
    guest.reconnect(&writer.socket);
    fixture.await_column("IN-SYNC", "3/3");

    let volume = |arguments: &[&str]| {
        let mut command = fixture.command("volume");
        command.arg(arguments[0]).arg(&writer.socket).args(&arguments[1..]);
        command
    };
    let status: Value = serde_json::from_slice(&succeed(&mut volume(&["status", "--json"])).stdout).unwrap();
    assert_eq!(format!("kubernetes:{}", status["device"]["name"].as_str().unwrap()), fixture.volume());
    assert!(fail(&mut volume(&["set", "--name", "vm-7"])).contains("has the name of its PVC"));
    succeed(volume(&["set", "--failure-mode", "hard", "--volume", &fixture.volume(), "--kubeconfig"]).arg(&admin));
    let object = fixture.object();
    assert_eq!([&object["spec"]["failureMode"], &object["status"]["view"]["failureMode"]], ["hard"; 2]);
    guest.write(BLOCK as u64, &[2; BLOCK]);
    assert!(guest.read(0, 2 * BLOCK) == [[1; BLOCK], [2; BLOCK]].concat());
    drop(guest);
    writer.process.terminate();
}

#[test]
fn concurrent_attach_has_one_winner() {
    let mut fixture = Fixture::start().with_volume();
    let mut writers = [fixture.begin_to_serve(0), fixture.begin_to_serve(1)];
    let deadline = Instant::now() + PATIENCE;
    let loser = loop {
        if let Some(loser) = (0..2).find(|&node| writers[node].process.said().contains("on standby")) {
            break loser;
        }
        assert!(Instant::now() < deadline, "both serve the volume");
        thread::sleep(Duration::from_millis(20));
    };
    let winner = 1 - loser;
    let said = writers[loser].process.said();
    assert!(said.contains(&format!("on standby: node {} serves the volume", name(winner))), "{said}");
    let socket = writers[winner].socket.clone();
    writers[winner].await_socket();
    let mut guest = Guest::connect(&socket);
    guest.write(0, &[1; BLOCK]);
    guest.flush();
    fixture.await_column("WRITER", &name(winner));
}

#[test]
fn writer_is_replaced_under_load() {
    stories::writer_is_replaced_under_load(&mut Fixture::start().with_volume());
}

#[test]
fn take_over_replaces_writer() {
    stories::volume_moves_between_nodes(&mut Fixture::start().with_volume());
}

#[test]
fn io_continues_without_api_server_until_a_copy_is_lost() {
    stories::io_continues_without_store_until_a_copy_is_lost(&mut Fixture::start_alone().with_volume(), STOPPED);
}

#[test]
fn sigterm_ends_serve_that_waits_for_api_server() {
    let mut fixture = Fixture::start_alone().with_volume();
    fixture.cluster.signal_api_server(Signal::STOP);
    stories::sigterm_ends_serve_that_waits(fixture.begin_to_serve(0), Process::await_first_wait);
    fixture.cluster.signal_api_server(Signal::CONT);
    let view = fixture.view_number();
    fixture.cluster.stop_api_server();
    stories::sigterm_ends_serve_that_waits(fixture.begin_to_serve(0), |process| {
        process.await_line("cannot get volume")
    });
    fixture.cluster.start_api_server();
    assert_eq!(fixture.view_number(), view, "nothing was claimed");
    fixture.serve(0).process.terminate();
}

#[test]
fn api_server_takes_validation_rules() {
    let fixture = Fixture::start_alone();
    let rules = std::fs::read_to_string(deployed("volume-rules.yaml")).expect("the rules");
    let rules: serde_json::Value = serde_saphyr::from_str(&rules).expect("a patch");
    assert!(rules.as_array().is_some_and(|rules| rules.len() >= 8), "{rules}");
    fixture.cluster.kubectl(&["patch", "crd", "volumes.sealblk.io", "--type=json", "-p", &rules.to_string()]);
    let crd = fixture.cluster.kubectl(&["get", "crd", "volumes.sealblk.io", "-o", "json"]);
    assert!(crd.contains("a volume keeps its sector size"), "{crd}");

    fixture.cluster.apply(&fixture.manifest().to_string());
    let mut other = fixture.manifest();
    other["spec"]["sectorSize"] = 512.into();
    // The server uses new rules after a moment.
    wait_until("the server has the rules", || {
        let output = fixture.cluster.try_with_manifest("apply", &other.to_string());
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(said.contains("a volume keeps its sector size"), !output.status.success(), "{said}");
        if output.status.success() {
            fixture.cluster.apply(&fixture.manifest().to_string());
        }
        !output.status.success()
    });

    // Without a spec that can be read, no other node can take over.
    for (field, value) in [
        ("size", json!("big")),
        ("size", json!(-1)),
        ("size", json!("99999999Ti")),
        ("failureMode", json!("9")),
        ("belowMin", json!("panic")),
        ("limits", json!({"iops": -1})),
        ("limits", json!({"bandwidth": -1})),
        ("limits", json!({"bandwidthBurst": "99999999Ti"})),
    ] {
        let mut nonsense = fixture.manifest();
        nonsense["spec"][field] = value.clone();
        nonsense["metadata"]["name"] = "nonsense".into();
        let output = fixture.cluster.try_with_manifest("create", &nonsense.to_string());
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(field), "{field} {value}: {said}");
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn attach_follows_member_changes() {
        let mut fixture = Fixture::start().with_volume();
        let writer = fixture.serve(0);
        fixture.await_column("IN-SYNC", "3/3");
        let spec = fixture.object()["spec"].clone();
        let load = Load::start(&writer.socket, Model::new(BLOCKS), Manner::usual(62));
        load.await_progress(200);

        fixture.kill_replica(2);
        fs::remove_dir_all(fixture.copy(2)).unwrap();
        fixture.await_column("IN-SYNC", "2/3");
        succeed(fixture.command("volume").arg("remove-member").arg(fixture.copy(0)).arg(name(2)));
        fixture.await_column("IN-SYNC", "2/2");
        fixture.await_column("READY", "True");
        assert_eq!(fixture.condition("Degraded").0, "False");
        assert_eq!(fixture.object()["status"]["view"]["members"][2]["state"], "Retired");
        load.await_progress(200);

        fixture.start_replica(2);
        let member = format!("{}={}", name(2), fixture.address(2));
        succeed(fixture.command("volume").arg("add-member").arg(fixture.copy(0)).args([&member, "--wait"]));
        fixture.await_column("IN-SYNC", "3/3");
        load.await_progress(200);
        assert_eq!(fixture.object()["spec"], spec, "the spec is the user's");
        // Nodes have no permission to change the spec. An administrator may, and the change takes effect.
        let with_spec = |fixture: &Fixture, arguments: &[&str], kubeconfig: &Path| {
            let mut command = fixture.command("volume");
            command.arg(arguments[0]).arg(fixture.copy(0)).args(&arguments[1..]);
            command.args(["--volume", &fixture.volume(), "--kubeconfig"]).arg(kubeconfig);
            command
        };
        let node = fixture.kubeconfig().to_owned();
        let said = fail(&mut with_spec(&fixture, &["remove-member", &name(1)], &node));
        assert!(said.contains("were changed, but its spec was not") && said.contains("set spec.members"), "{said}");
        fixture.await_column("IN-SYNC", "2/2");
        let admin = fixture.cluster.admin_kubeconfig();
        let member = format!("{}={},zone=a", name(2), fixture.address(2));
        let output = succeed(&mut with_spec(&fixture, &["add-member", &member], &admin));
        assert!(String::from_utf8_lossy(&output.stdout).contains("has its zone set"), "{output:?}");
        let members = json!([
            {"node": name(0), "address": fixture.address(0)},
            {"node": name(2), "address": fixture.address(2), "zone": "a"},
        ]);
        assert_eq!(fixture.object()["spec"]["members"], members);
        assert_eq!(fixture.condition("Spread").0, "Unknown");
        // A warning if all copies are in one zone.
        let member = format!("{}={},zone=a", name(0), fixture.address(0));
        let output = succeed(&mut with_spec(&fixture, &["add-member", &member], &admin));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(said.contains("could be spread better over zones: all 2 copies are in zone a"), "{said}");
        assert_eq!(fixture.condition("Spread").0, "False");
        let member = format!("{}={},zone=b", name(0), fixture.address(0));
        let output = succeed(&mut with_spec(&fixture, &["add-member", &member], &admin));
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
        assert_eq!(fixture.condition("Spread").0, "True");
        assert_eq!(fixture.object()["spec"]["members"][0]["zone"], "b");
        let model = load.finish();
        writer.process.terminate();

        let writer = fixture.serve(2);
        let load = Load::start(&writer.socket, model, Manner::usual(63));
        load.await_progress(200);
        let member = format!("{}={}", name(1), fixture.address(1));
        succeed(fixture.command("volume").arg("add-member").arg(fixture.copy(2)).args([&member, "--wait"]));
        load.finish();
        writer.process.terminate();
        fixture.assert_equal();
    }

    #[test]
    fn io_continues_with_hung_api_server_until_a_copy_is_lost() {
        stories::io_continues_without_store_until_a_copy_is_lost(&mut Fixture::start_alone().with_volume(), HUNG);
    }

    #[test]
    fn attach_by_name_without_local_copy() {
        let mut fixture = Fixture::start_alone().with_volume();
        let busy = Busy::start(&mut fixture, DISKLESS);
        fixture.await_column("READY", "True");
        fixture.kill_replica(0);
        fixture.await_column("IN-SYNC", "2/3");
        busy.load.await_progress(300);
        fixture.start_replica(0);
        fixture.await_column("IN-SYNC", "3/3");
        busy.load.await_progress(300);
        stories::volume_moves_to_a_copy_and_back(&mut fixture, busy);
        let refused: Vec<_> = fixture.requests().into_iter().filter(|request| request.ends_with(" 403")).collect();
        assert_eq!(refused, [] as [String; 0], "deploy/ grants what it takes");

        // A Volume whose sectors have another size than those of its copies is not attached.
        let view = fixture.view_number();
        let patch = r#"{"spec":{"sectorSize":512}}"#;
        fixture.cluster.kubectl(&[
            "-n",
            &fixture.namespace,
            "patch",
            "volumes.sealblk.io",
            VOLUME,
            "--type=merge",
            "-p",
            patch,
        ]);
        let mut writer = fixture.begin_to_serve(DISKLESS);
        assert_eq!(writer.process.await_end().code(), Some(1));
        let said = writer.process.said();
        assert!(said.contains("its sector size is 512 and that of its copies is 4096: set it back"), "{said}");
        assert_eq!(fixture.view_number(), view);
    }
}

/// How often the test tries to find a time without a change of the view.
const RESTS_MAX: usize = 10;
