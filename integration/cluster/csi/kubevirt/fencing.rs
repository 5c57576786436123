//! Which pods of VMs the controller deletes on a lost node. KubeVirt restarts a VM once its node has no launcher of it.

use serde_json::{Value, json};
use support::wait_until;

use super::objects::{Disks, Machine, define_kinds};
use crate::csi::fencing::{LOST, Tenant, await_status};
use crate::csi::fixture::Fixture;
use crate::volumes::fixture::name;

mod tier_long {
    use super::*;

    #[test]
    fn machine_loses_the_finished_launchers_of_its_lost_node_too() {
        let fixture = Fixture::start();
        let tenant = prepare(&fixture);
        let define = |name| Machine::define(&tenant, name, Some("true"), Disks { fixed: &["ours"], hotplugged: &[] });
        let returned = define("returned").run_on(&[LOST, 0, LOST]);
        define("left").run_on(&[LOST, 0]);
        let arriving = define("arriving").run_on(&[0]);
        arriving.create_launcher(1, LOST, "Running");
        // A person, or an earlier release, has deleted only the launcher that ran.
        define("stuck").run_on(&[LOST, 0, LOST]);
        delete_pod(&tenant, "virt-launcher-stuck-2");

        tenant.set_ready(LOST, "Unknown");
        tenant.await_event("virt-launcher-returned-2", "Fenced");
        assert!(!tenant.pods().contains("returned-0"), "KubeVirt takes this pod for the present one");
        tenant.await_event("virt-launcher-stuck-0", "Fenced");
        tenant.await_event("virt-launcher-arriving-1", "Fenced");
        assert_eq!(tenant.pods().replace("virt-launcher-", ""), "arriving-0 left-0 left-1 returned-1 stuck-1");
        for object in [&returned.instance, &returned.machine] {
            wait_until("the VM's event", || {
                events_of(&tenant, object).contains("pod virt-launcher-returned-2 deleted")
            });
        }
        assert_eq!(events_of(&tenant, &arriving.machine), "", "this VM runs on");
    }

    #[test]
    fn hotplugged_disks_decide_whether_a_machine_moves() {
        let fixture = Fixture::start_with(&["--fence-all-pods"]);
        let tenant = prepare(&fixture);
        tenant.claim_as("ReadWriteMany", "shared", "csi.example.com", "a");
        tenant.claim("exclusive", "csi.example.com", "b");
        let run = |name, fenced, disks| Machine::define(&tenant, name, fenced, disks).run_on(&[LOST]);
        let only_hotplugged = Disks { fixed: &[], hotplugged: &["ours"] };
        let with_shared = Disks { fixed: &["ours"], hotplugged: &["shared"] };
        run("plugged", None, only_hotplugged);
        run("exempt", Some("false"), only_hotplugged);
        run("vouched", Some("true"), Disks { fixed: &["ours"], hotplugged: &["exclusive"] });
        let mixed = run("mixed", None, with_shared);
        run("labelled", Some("true"), Disks { fixed: &["ours", "shared"], hotplugged: &[] });
        // QEMU keeps a disk whose attachment pod has gone.
        run("evicted", Some("true"), with_shared);
        delete_pod(&tenant, "hp-volume-evicted");
        run("unplugging", Some("true"), with_shared).begin_to_unplug();
        delete_pod(&tenant, "hp-volume-unplugging");

        tenant.set_ready(LOST, "Unknown");
        let reason = "stays on node node-d, which is not ready: PVC shared is not sealblk's";
        tenant.await_event("virt-launcher-mixed-0", "node node-d");
        assert!(tenant.pods().contains("mixed-0"), "two guests would write the other driver's disk");
        tenant.await_event("virt-launcher-plugged-0", "Fenced");
        tenant.await_event("virt-launcher-vouched-0", "Fenced");
        let status = await_status(&fixture, reason);
        let staying = "hp-volume-exempt hp-volume-mixed evicted-0 exempt-0 labelled-0 mixed-0 unplugging-0";
        assert_eq!(tenant.pods().replace("virt-launcher-", ""), staying);
        assert!(events_of(&tenant, &mixed.machine).contains(reason));
        assert!(status.contains(&format!("VM {}/exempt: stays", tenant.namespace)), "{status}");

        // The remedy of the status moves the VM.
        let remedy = status.lines().find(|line| line.contains(" label pod ")).expect("a remedy");
        tenant.cluster.kubectl(&remedy.split_whitespace().skip(1).collect::<Vec<_>>());
        tenant.await_event("virt-launcher-exempt-0", "Fenced");
        tenant.set_ready(LOST, "True");
        assert!(!await_status(&fixture, "with all copies in sync").contains("node-d"));
    }
}

/// Makes KubeVirt's kinds, the node that will be lost, and the PVC `ours`.
fn prepare(fixture: &Fixture) -> Tenant<'_> {
    let tenant = Tenant::of(fixture);
    define_kinds(&tenant);
    tenant.cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name(LOST)}}));
    tenant.claim_as("ReadWriteMany", "ours", "csi.sealblk.io", &fixture.create("pvc-1"));
    tenant
}

fn delete_pod(tenant: &Tenant<'_>, pod: &str) {
    tenant.cluster.kubectl(&["-n", tenant.namespace, "delete", "pod", pod, "--force"]);
}

/// The events that `kubectl describe` shows for an object.
fn events_of(tenant: &Tenant<'_>, object: &Value) -> String {
    let uid = object["metadata"]["uid"].as_str().expect("a UID");
    let kind = object["kind"].as_str().expect("a kind");
    let selector = format!("involvedObject.uid={uid},involvedObject.kind={kind}");
    tenant.cluster.kubectl(&["-n", tenant.namespace, "get", "events", "--field-selector", &selector])
}
