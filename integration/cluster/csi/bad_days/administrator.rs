//! What the administrator does, with the accounts of `deploy/tools`.

use std::fs;
use std::process::{Command, Output};

use csi::messages::NodeStageVolumeRequest;
use support::wait_until;

use super::model::State;
use super::run::Run;
use super::step::{Step, name_of, namespace_of};
use crate::csi::sidecars::{Volume, text};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, succeed};

impl Run<'_> {
    pub fn save_key(&mut self) {
        let file = self.story.path(SAVED_FILE);
        let _ = fs::remove_file(&file);
        succeed(self.tools(&["key", "save"]).arg(file));
    }

    /// Rotates the wrapping key, and destroys the earlier file, as the command has to allow.
    pub fn rotate_key(&self) {
        let new = self.story.path("new.key");
        let said = printed(&succeed(self.tools(&["key", "rotate", "--yes"]).arg(&new)));
        assert!(said.contains("Destroy the earlier file"), "{said}");
        fs::rename(new, self.story.path(SAVED_FILE)).unwrap();
    }

    pub fn back_up(&mut self) {
        succeed(&mut self.backup_job());
        for pvc in Vec::from_iter(self.story.model.in_state(State::Bound)) {
            let disk = self.disk(pvc);
            disk.in_backup = Some(disk.content());
        }
    }

    /// The nightly job. It keeps only the last backup, so that a wrong one replaces the good one.
    pub fn backup_job(&self) -> Command {
        let mut job = self.command_as("sealblk-backup", &["backup", "pvcs", "--keep-last=1", "--expire=1d"]);
        self.platform.fixture.cluster.identify(NODES, job.arg(self.story.path("target")));
        job
    }

    /// Does what the manual says after a fault, and judges the outcome.
    pub fn recover_from(&mut self, fault: Step) {
        match fault {
            Step::RestartReplica(_) | Step::Return(_) => {}
            Step::Drain(node) => self.uncordon(node),
            Step::Blackout(away) => return self.work_without(away),
            Step::NewDrives => self.restore_backups(),
            Step::RestoreEtcd => {
                self.ask_for_pending_pvcs();
                self.await_retention_of_moved_volumes();
                self.run_job_before_recovery();
                self.recover();
                self.repeat_what_etcd_has_lost();
            }
            _ => self.recover(),
        }
        self.judge();
    }

    /// The provisioner asks again for each PVC that was pending in the backup. None may get an empty volume.
    fn ask_for_pending_pvcs(&self) {
        for pvc in self.story.model.in_state(State::Bound) {
            let name = format!("pvc/{}", name_of(pvc));
            if !self.platform.cluster.exists(namespace_of(pvc), &name) {
                continue;
            }
            let claim = self.platform.cluster.get(namespace_of(pvc), &name);
            if claim["spec"]["volumeName"].is_null() {
                wait_until("a refusal that names the remedy", || {
                    let refused = self.platform.sidecars().try_create(&claim).expect_err("an empty volume");
                    refused.to_string().contains("sealblk site recover")
                });
            }
        }
    }

    /// A PVC that has come back must not destroy the data of a later one, also before anybody has loaded a key.
    fn await_retention_of_moved_volumes(&self) {
        let cluster = self.platform.cluster;
        for &pvc in &self.story.model.moved {
            let name = format!("pvc/{}", name_of(pvc));
            if !cluster.exists(namespace_of(pvc), &name) {
                continue;
            }
            let claim = cluster.get(namespace_of(pvc), &name);
            let Some(volume) = claim["spec"]["volumeName"].as_str() else { continue };
            let policy = || cluster.get("", &format!("pv/{volume}"))["spec"]["persistentVolumeReclaimPolicy"].clone();
            let has_copies = self.story.disks.values().any(|disk| disk.volume.name == volume);
            if !has_copies {
                continue;
            }
            wait_until("a retained volume", || policy() == "Retain");
            let object = format!("volumes.sealblk.io/{volume}");
            wait_until("its mark", || {
                cluster.get(SYSTEM, &object)["metadata"]["annotations"]["sealblk.io/moved-to"].is_string()
            });
            // Nor may the pod of that PVC get the data.
            let fixture = self.platform.fixture;
            let refused = fixture
                .controller()
                .try_snapshot(&format!("{SYSTEM}/{volume}"), "of-later-data")
                .expect_err("a snapshot");
            assert!(refused.message().contains("site recover"), "{refused}");
            let secrets = self.platform.sidecars().secrets(SYSTEM, volume);
            let request = NodeStageVolumeRequest { secrets, ..fixture.stage_request(&format!("{SYSTEM}/{volume}")) };
            let idle = (0..NODES).find(|&node| fixture.disks(node).is_empty());
            if let Some(node) = idle {
                let refused =
                    fixture.node(node).call::<()>("Node/NodeStageVolume", &request).expect_err("a staged volume");
                assert!(refused.message().contains("site recover"), "{refused}");
            }
        }
    }

    /// The job may fail, and must take no volume for deleted that lives.
    fn run_job_before_recovery(&mut self) {
        let output = self.backup_job().output().unwrap();
        let said = printed(&output);
        println!("{said}");
        for &pvc in &self.story.model.moved {
            assert!(!said.contains(&format!("backed up {}/{}@", namespace_of(pvc), name_of(pvc))), "{said}");
        }
        for (pvc, volume) in &mut self.story.model.volumes {
            let name = format!("{}/{}", namespace_of(*pvc), name_of(*pvc));
            assert!(volume.state == State::Deleted || !said.contains(&format!("{name} is deleted")), "{said}");
            if said.contains(&format!("backed up {name}@")) {
                let disk = self.story.disks.get_mut(pvc).expect("a disk");
                disk.in_backup = Some(disk.content());
                volume.has_backup = true;
            }
        }
    }

    /// Runs `site recover`, and loads the saved file only when a command asks for it.
    pub fn recover(&self) {
        wait_until("a complete recovery", || {
            let mut recover = self.tools(&["site", "recover", "--yes"]);
            self.platform.fixture.cluster.identify(NODES, &mut recover);
            let output = recover.output().unwrap();
            let said = printed(&output);
            println!("{said}");
            if said.contains("sealblk key load") {
                self.load_key();
            }
            // The copies of a volume that was deleted after the backup of etcd are gone.
            for &pvc in &self.story.model.moved {
                if said.contains(&format!("delete the PVC {}/{} again", namespace_of(pvc), name_of(pvc))) {
                    self.platform.delete(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
                }
            }
            assert!(!said.contains("Release 0.9.0"), "no process of that release has run");
            assert!(!said.contains("systemd"), "the command has taken this machine for a host");
            let without_copies = said.matches("no node has a copy").count();
            output.status.success() || without_copies > 0 && said.matches("LEFT OUT").count() == without_copies
        });
    }

    pub fn load_key(&self) {
        println!("{}", printed(&succeed(self.tools(&["key", "load"]).arg(self.story.path(SAVED_FILE)))));
    }

    /// Deletes the PVCs again that have come back, and gives retained volumes to the PVCs that have had them since.
    fn repeat_what_etcd_has_lost(&mut self) {
        for (pvc, volume) in self.story.model.volumes.clone() {
            let exists = self.platform.cluster.exists(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
            let was_in_etcd = self.story.model.in_saved_etcd.as_ref().is_some_and(|all| all.contains(&pvc));
            match volume.state {
                State::Bound if !exists && volume.was_reused => self.reuse(pvc),
                State::Retained | State::Deleted if was_in_etcd => self.delete(pvc),
                _ => {}
            }
        }
    }

    fn restore_backups(&mut self) {
        self.load_key();
        let mut restore = self.tools(&["backup", "restore-pvcs", "--all"]);
        self.platform.fixture.cluster.identify(NODES, restore.arg(self.story.path("target")));
        let output = self.platform.sidecars().provision_during(&mut restore);
        assert!(output.status.success(), "{}", printed(&output));
        let earlier = std::mem::take(&mut self.story.disks);
        for pvc in Vec::from_iter(self.story.model.in_state(State::Bound)) {
            let claim = self.platform.cluster.get(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
            let name = text(&claim["spec"]["volumeName"]).to_owned();
            let content = earlier[&pvc].in_backup.clone().expect("a backup");
            self.add_disk(pvc, Volume { id: format!("{SYSTEM}/{name}"), name }, content.clone());
            self.disk(pvc).in_backup = Some(content);
            self.provide_namespace(pvc);
        }
    }

    /// A command in the pod `sealblk-tools`.
    pub fn tools(&self, words: &[&str]) -> Command {
        self.command_as("sealblk-tools", words)
    }

    fn command_as(&self, account: &str, words: &[&str]) -> Command {
        let mut command = self.platform.fixture.cluster.command(words[0]);
        command.args(&words[1..]).env("TARGET", self.story.path("target"));
        command.env("KUBECONFIG", self.platform.cluster.kubeconfig(SYSTEM, account));
        command
    }
}

/// Both streams of a command.
pub fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

const SAVED_FILE: &str = "saved.key";
