//! Growth, cordons, drains and blackouts, and the remedies that the status prints meanwhile.

use std::process::Command;

use csi::messages::CreateVolumeRequest;
use csi::notices::tag;
use serde_json::{Value, json};
use support::paths::sealblk_program;
use support::wait_until;

use super::administrator::printed;
use super::model::State;
use super::run::Run;
use super::step::{Pvc, name_of, namespace_of};
use super::tenant::node_of;
use crate::csi::clones::create_by;
use crate::csi::sidecars::text;
use crate::csi::snapshot_calls::source;
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::name;

impl Run<'_> {
    /// Does what a user, the resizer and a kubelet do.
    pub fn grow(&mut self, pvc: Pvc) {
        let fixture = self.platform.fixture;
        let cluster = self.platform.cluster;
        let volume = &self.story.disks[&pvc].volume;
        let id = volume.id.clone();
        let claim = format!("pvc/{}", name_of(pvc));
        let size = json!({"storage": LARGE_BYTES.to_string()});
        wait_until("a bound PVC", || cluster.get(namespace_of(pvc), &claim)["status"]["phase"] == "Bound");
        cluster.patch(namespace_of(pvc), &claim, &json!({"spec": {"resources": {"requests": size}}}));
        wait_until("a stored size", || {
            fixture.expand(&id, LARGE_BYTES).inspect_err(|error| println!("{error}")).is_ok()
        });
        self.platform.change(volume, &json!({ "capacity": size }));
        self.write(pvc);
        wait_until("a larger volume", || fixture.object(&id)["status"]["view"]["sizeBytes"] == LARGE_BYTES);
    }

    pub fn clone_across_classes(&mut self, parent: Pvc, pvc: Pvc) {
        let fixture = self.platform.fixture;
        let id = self.disk(parent).volume.id.clone();
        fixture.await_whole(&id, 3);
        fixture.modify(&id, "replicas", "1").unwrap();
        fixture.await_whole(&id, 1);
        self.create_clone(parent, pvc);
        assert!(fixture.object(&self.disk(pvc).volume.id)["status"]["view"]["origin"].is_null());
        wait_until("a remedy for the single copy", || {
            self.paste_remedies() && fixture.object(&id)["spec"]["copies"] == 3
        });
        fixture.await_whole(&id, 3);
    }

    pub fn restore_under_cordon(&mut self, parent: Pvc, pvc: Pvc, node: usize) {
        let fixture = self.platform.fixture;
        let driver = fixture.controller();
        let name_of_snapshot = format!("snapshot-{}", uuid::Uuid::new_v4());
        let snapshot = driver.snapshot(&self.disk(parent).volume.id, &name_of_snapshot).snapshot_id;
        self.platform.cluster.kubectl(&["cordon", &name(node)]);
        let claim = self.platform.claim((namespace_of(pvc), &name_of(pvc)), &Value::Null, &Value::Null);
        let volume = self.platform.sidecars().provision_by(&claim, |request| {
            create_by(
                &driver,
                &CreateVolumeRequest { volume_content_source: Some(source(&snapshot)), ..request.clone() },
            )
        });
        driver.delete_snapshot(&snapshot);
        let id = volume.id.clone();
        let content = self.disk(parent).content();
        self.add_disk(pvc, volume, content);
        self.write(pvc);
        assert!(self.paste_remedies());
        let remedy = format!("kubectl uncordon {}", name(node));
        wait_until("the cordon in the status", || printed(&self.status_with(&[])).contains(&remedy));
        self.uncordon(node);
        fixture.await_whole(&id, 3);
    }

    /// Cordons a node, and waits until its guard may be evicted.
    pub fn await_turn_to_drain(&self, node: usize) {
        let cluster = self.platform.cluster;
        let guard = format!("sealblk-guard-{}", tag(&name(node)));
        let budget = format!("poddisruptionbudget/{guard}");
        wait_until("a guard", || cluster.exists(SYSTEM, &format!("pod/{guard}")) && cluster.exists(SYSTEM, &budget));
        cluster.kubectl(&["cordon", &name(node)]);
        wait_until("a drain that passes", || !cluster.exists(SYSTEM, &budget));
    }

    pub fn uncordon(&self, node: usize) {
        self.platform.cluster.kubectl(&["uncordon", &name(node)]);
    }

    /// Uses the PVCs of the other nodes while one node is away.
    pub fn work_without(&mut self, away: usize) {
        for pvc in Vec::from_iter(self.story.model.in_state(State::Bound)) {
            if node_of(pvc) != away {
                self.write(pvc);
            }
        }
        assert!(self.paste_remedies());
    }

    /// Runs each remedy that is a command for the pod of the tools, and asks nothing. Returns whether all have worked.
    fn paste_remedies(&self) -> bool {
        let report: Value = serde_json::from_slice(&self.status_with(&["--json"]).stdout).expect("a status");
        let findings = ["problems", "remarks"].into_iter().flat_map(|list| report[list].as_array().expect("a list"));
        let mut have_worked = true;
        for remedy in findings.map(|finding| text(&finding["remedy"])) {
            assert!(!remedy.contains("sealblk-upkeep") && !remedy.contains("sealblk-replica "), "for hosts: {remedy}");
            if !remedy.starts_with("sealblk disk ") || remedy.starts_with("sealblk disk recover") {
                continue;
            }
            let mut shell = Command::new("sh");
            shell.args(["-c", &remedy.replacen("sealblk", sealblk_program(), 1)]);
            let output = shell.envs(self.platform.fixture.environment_of_tools()).output().expect("a shell");
            println!("{remedy}\n{}", printed(&output));
            have_worked &= output.status.success();
        }
        have_worked
    }
}

const LARGE_BYTES: i64 = 5 << 40;
