//! Compares a cluster with the model.

use std::fs;
use std::process::Output;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use support::wait_until;

use super::administrator::printed;
use super::model::State;
use super::run::{Disk, Run};
use super::step::{Pvc, name_of, namespace_of};
use crate::kubernetes::controller::{await_key, condition};
use crate::volumes::fixture::{NODES, succeed};

impl Run<'_> {
    /// Waits until the status is well, and then checks that this is true.
    pub fn judge(&mut self) {
        self.await_well();
        for (pvc, volume) in self.story.model.volumes.clone() {
            let claim = format!("pvc/{}", name_of(pvc));
            let has_pvc = self.platform.cluster.exists(namespace_of(pvc), &claim);
            assert_eq!(has_pvc, volume.state == State::Bound, "{claim} is {:?}", volume.state);
            match volume.state {
                State::Bound => {
                    let object = self.platform.cluster.get("", &format!("pv/{}", self.disk(pvc).volume.name));
                    assert_eq!(object["spec"]["persistentVolumeReclaimPolicy"], format!("{:?}", volume.policy));
                    self.await_bound(pvc);
                    self.assert_content(pvc, &format!("pvc:{}/{}", namespace_of(pvc), name_of(pvc)));
                }
                State::Retained => {
                    self.assert_content(pvc, &format!("kubernetes:{}", self.story.disks[&pvc].volume.id))
                }
                State::Shredded => self.await_shredded(pvc),
                State::Deleted => {}
            }
        }
    }

    pub fn status(&self) -> Output {
        self.status_with(&[])
    }

    pub fn status_with(&self, options: &[&str]) -> Output {
        let mut status = self.tools(&["status"]);
        self.platform.fixture.cluster.identify(NODES, status.args(options));
        status.output().unwrap()
    }

    /// Whether the status has no problem, apart from the free space of this machine.
    pub fn is_well(&self) -> bool {
        let output = self.status_with(&["--json"]);
        let Ok(report) = serde_json::from_slice::<Value>(&output.stdout) else { return false };
        let problems = report["problems"].as_array().expect("a list");
        let lacks_only_space = !problems.is_empty() && problems.iter().all(|problem| problem["code"] == "space-low");
        output.status.success() || lacks_only_space
    }

    /// Follows the remedies that the status names for keys and lost objects.
    fn await_well(&self) {
        let mut last = String::new();
        wait_until("a status that is well", || {
            let said = printed(&self.status());
            let findings: Vec<&str> = said.lines().skip_while(|line| !line.starts_with("backup ")).collect();
            if findings.join("\n") != last {
                last = findings.join("\n");
                println!("{said}");
            }
            // A cluster that has lost all its objects cannot know of the file.
            let lacks_key = self.story.model.has_saved_key && said.contains("sealblk key load");
            if lacks_key {
                self.load_key();
            } else if said.contains("sealblk site recover") {
                self.recover();
            } else if said.contains("its rotation has not ended") {
                let said = printed(&self.tools(&["key", "rotate"]).output().unwrap());
                println!("{said}");
                if said.contains("NEW-FILE") {
                    self.rotate_key();
                }
            }
            !lacks_key && self.is_well()
        });
    }

    fn await_bound(&self, pvc: Pvc) {
        let cluster = self.platform.cluster;
        wait_until("a bound PVC", || {
            let claim = await_key(cluster, namespace_of(pvc), &name_of(pvc));
            assert_eq!(claim["spec"]["volumeName"], self.story.disks[&pvc].volume.name.as_str());
            let ready = condition(&claim, "sealblk.io/KeyReady");
            // The message is the name of the Secret only while the key is ready.
            let secret = format!("secret/{}", ready["message"].as_str().unwrap_or_default());
            if claim["status"]["phase"] != "Bound"
                || ready["status"] != "True"
                || !cluster.exists(namespace_of(pvc), &secret)
            {
                return false;
            }
            // The controller replaces a wrapped key that has lost its namespace key at its next look.
            let is_clear = cluster.get(namespace_of(pvc), &secret)["data"]["key"].is_string();
            is_clear || cluster.exists(namespace_of(pvc), "secret/storageos-namespace-key")
        });
    }

    /// Reads a volume through its guest, or else with this key.
    fn assert_content(&mut self, pvc: Pvc, key: &str) {
        // An export would have terabytes of zeros.
        if self.story.model.volumes[&pvc].is_large && self.disk(pvc).guest.is_none() {
            self.boot(pvc);
            self.assert_content(pvc, key);
            return self.stop_guest(pvc);
        }
        let mut export = self.platform.fixture.administer("export");
        let Disk { volume, ledger, guest, .. } = self.disk(pvc);
        let image = match guest {
            Some(guest) => guest.read(0, SIZE_BYTES),
            None => succeed(export.args([&format!("kubernetes:{}", volume.id), "-", "--key", key])).stdout,
        };
        assert_eq!(image.len(), SIZE_BYTES);
        ledger.observe(0, &image).unwrap_or_else(|wrong| panic!("{}: {wrong}", name_of(pvc)));
    }

    /// Waits for the seconds that upkeep needs to tell the drives of a deleted PVC, or of a reclaim policy.
    pub fn await_records(&self) {
        for (&pvc, volume) in self.story.model.volumes.iter().filter(|(_, volume)| volume.state != State::Deleted) {
            let policy = format!(r#""reclaim_policy":"{:?}""#, volume.policy);
            let is_current = |text: &String| {
                let has_holder = text.contains(&format!(r#""name":"{}""#, name_of(pvc)));
                has_holder && text.contains(&policy) && text.contains(r#""pvc":null"#) != (volume.state == State::Bound)
            };
            wait_until("current records", || self.records(pvc).iter().all(is_current));
        }
    }

    /// The recovery records of a volume's copies, without the escapes of their nested JSON.
    pub fn records(&self, pvc: Pvc) -> Vec<String> {
        let folder = |node| self.platform.fixture.cluster.copies(node).join(&self.story.disks[&pvc].id);
        let read = |node| fs::read_to_string(folder(node).join(RECORD_FILE)).unwrap_or_default();
        (0..NODES).map(|node| read(node).replace('\\', "")).collect()
    }

    /// Waits until no drive has the key of a volume in wrapped form, and checks that no Secret has that key.
    pub fn await_shredded(&self, pvc: Pvc) {
        let key = &self.story.disks[&pvc].key;
        wait_until("the end of the wrapped keys", || {
            !self.records(pvc).iter().any(|text| text.contains(r#"wrapped_key":""#))
        });
        let secrets = self.platform.cluster.kubectl(&["get", "secrets", "--all-namespaces", "-o", "json"]);
        let in_secret = key.as_str().expect("a key");
        let as_text = STANDARD.decode(in_secret).expect("base64");
        for form in [in_secret, &String::from_utf8_lossy(&as_text)] {
            assert!(!secrets.contains(form), "a Secret has the key of {}", name_of(pvc));
        }
    }
}

pub const RECORD_FILE: &str = "wrapped-key.json.spare";
const SIZE_BYTES: usize = 1 << 20;
