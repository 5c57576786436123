//! Commands reach the volume that the operator means, and no other: not the live one behind a backup, nor one of the same name.

use super::Host;

#[test]
fn backup_of_a_copy_is_read_by_itself() {
    let host = Host::with_backup();
    // A backup may keep the folder's name, and even have the replica's socket beside it.
    host.run("cp --archive /var/lib/sealblk /srv/all && cp --archive /srv/mon/. /srv/all/*-*");
    for volume in [format!("/srv/mon {KEY}"), format!("/srv/all/*-* {KEY}"), "monday".to_owned()] {
        assert_eq!(host.content(&volume), "monday\n", "{volume}");
    }
    assert_eq!(host.content(&format!("/var/lib/sealblk/*-* {KEY}")), "friday\n");
}

#[test]
fn backup_of_a_copy_does_not_lead_to_its_volume() {
    let host = Host::with_backup();
    for command in [
        format!("echo other | sealblk volume import /srv/mon - --raw {KEY}"),
        "echo other | sealblk volume import monday - --raw".to_owned(),
        format!("sealblk volume resize /srv/mon 32M {KEY}"),
        format!("timeout 60 sealblk serve /srv/mon --socket /run/mon {KEY}"),
        format!("sealblk volume delete /srv/mon --yes {KEY}"),
    ] {
        assert!(host.fail(&command).contains("is one copy of a replicated volume"), "{command}");
    }
    assert_eq!(host.content("s"), "friday\n");
}

#[test]
fn removal_of_a_disk_on_one_copy_keeps_the_volume() {
    let host = Host::with_backup();
    let said = host.run("sealblk disk remove monday --yes");
    assert_eq!(host.content("s"), "friday\n");
    assert!(said.contains("/srv/mon stays"), "{said}");
    assert_eq!(host.content(&format!("/srv/mon {KEY}")), "monday\n");

    host.disk("own", "dir: $(echo /var/lib/sealblk/*-*)\nread-only: true");
    host.run("sealblk disk remove own --yes");
    host.disk("twin", "dir: /srv/mon\nview: file:/srv/views");
    assert!(host.fail("sealblk disk remove twin --yes").contains("disk s has the same volume"));
    assert_eq!(host.content("s"), "friday\n");
    let said = host.run("rm /etc/sealblk/disks/s.yaml && sealblk disk remove twin --yes");
    assert!(said.lines().next().unwrap().contains("with its copies on all nodes"), "{said}");
}

#[test]
fn name_of_a_disk_and_of_another_volume_is_refused() {
    let host = Host::with_replicas();
    host.run("sealblk disk add db --size 16M");
    let key = "--key file:/etc/sealblk/keys/db.yaml";
    host.run(&format!("sealblk volume create --name db --size 16M {key} {MEMBERS}"));
    for command in [&format!("delete db --yes {key}"), "status db", "info db", "export db -", "resize db 32M"] {
        let error = host.fail(&format!("sealblk volume {command}"));
        assert!(error.contains("several volumes of this host have that name"), "{command}: {error}");
    }
    // A creation that is killed before it has stored its view leaves such copies.
    host.run("mkdir /srv/aside && mv /srv/views/*.json /srv/aside");
    assert!(host.run("sealblk volume status db").contains("16 MiB"));
    host.run("mv /srv/aside/* /srv/views");
    host.run(&format!("sealblk disk remove db --yes && sealblk volume delete db --yes {key}"));
}

#[test]
fn removal_keeps_the_key_and_volume_of_a_parked_disk() {
    let host = Host::with_package();
    host.run(&format!("sealblk disk add s --size 16M && sealblk volume create /srv/o2 --size 16M {KEY}"));
    host.disk("o2", "dir: /srv/o2");
    host.run("cd /etc/sealblk/disks && mv o2.yaml o2.yaml.off && cp s.yaml s.yaml~ && cp s.yaml o3.yaml.off && echo notes >README");
    assert!(host.fail("sealblk disk remove s --yes").contains("disk o3.yaml.off has the same volume"));
    host.run("rm /etc/sealblk/disks/o3.yaml.off && sealblk disk remove s --yes");
    assert_eq!(host.content(&format!("/srv/o2 {KEY}")), "");
}

#[test]
fn relative_paths_of_a_disk_are_not_looked_for_in_the_present_folder() {
    let host = Host::with_package();
    host.run("sealblk key generate --output /etc/sealblk/keys/s.yaml");
    host.run(&format!("sealblk volume create /srv/data --size 16M {KEY}"));
    host.disk("s", "dir: data");
    for command in ["disk remove s --yes", "volume import s /etc/passwd --raw"] {
        let error = host.fail(&format!("cd /srv && sealblk {command}"));
        assert!(error.contains("s.yaml, line 1: write an absolute path"), "{command}: {error}");
    }
    assert_eq!(host.content(&format!("/srv/data {KEY}")), "");
}

#[test]
fn removal_that_leaves_copies_fails_and_can_be_repeated() {
    let host = Host::with_replicas();
    let before = host.everything();
    host.run(&format!("sealblk disk add s --size 16M {MEMBERS}"));
    host.run("mkdir /srv/others && sed -i s,/srv/views,/srv/others, /etc/sealblk/defaults.yaml");
    assert!(host.fail("sealblk disk remove s --yes").contains("check `view`"));
    host.run("sed -i s,/srv/others,/srv/views, /etc/sealblk/defaults.yaml && systemctl restart sealblk@s");

    host.run("systemctl stop node-b");
    let error = host.fail("sealblk disk remove s --yes");
    assert!(error.contains("node-b") && !error.contains("cannot start"), "{error}");
    assert_eq!(host.run("systemctl list-units --plain --no-legend 'sealblk@*'"), "");
    host.start_replica("b", 7421);
    host.run("sealblk disk remove s --yes");
    assert_eq!(host.everything(), before);
}

#[test]
fn disk_is_added_on_a_node_without_a_copy() {
    let host = Host::with_replicas();
    host.run(
        "sealblk disk add s --size 16M --member node-b=127.0.0.1:7421 && echo image | sealblk volume import s - --raw",
    );
    assert_eq!(host.content("s"), "image\n");
    host.run("sealblk disk remove s --yes");
}

#[test]
fn interrupted_replication_of_a_disk_is_finished_by_the_same_command() {
    let host = Host::with_replicas();
    // What a crash leaves before the folder has moved, and after it.
    for (name, undo) in [("early", "mv /var/lib/sealblk/*-* /var/lib/sealblk/early"), ("late", "true")] {
        let (dir, key) = (format!("/var/lib/sealblk/{name}"), format!("--key file:/etc/sealblk/keys/{name}.yaml"));
        host.run(&format!("sealblk disk add {name} --size 16M && echo {name} | sealblk volume import {name} - --raw"));
        host.run(&format!("systemctl stop sealblk@{name} && sealblk volume replicate {dir} {key} {MEMBERS} && {undo}"));
        host.run(&format!("! systemctl start sealblk@{name}"));
        host.run(&format!("systemctl stop sealblk@{name} && sealblk volume replicate {name} {MEMBERS}"));
        host.run(&format!("systemctl start sealblk@{name} && grep '^id: ' /etc/sealblk/disks/{name}.yaml"));
        assert_eq!(host.content(name), format!("{name}\n"));
    }
}

impl Host {
    /// It is `node-a`, and also runs the replica of `node-b`.
    pub(super) fn with_replicas() -> Host {
        let host = Host::with_package();
        host.run("mkdir /srv/views /srv/b && sealblk tls bootstrap /srv/tls --node node-a --node node-b --node node-c");
        let tls = "tls-cert: /srv/tls/node-a/cert.pem\ntls-key: /srv/tls/node-a/key.pem\ntls-ca: /srv/tls/ca.pem\n";
        host.write("etc/sealblk/defaults.yaml", &format!("view: file:/srv/views\n{tls}"));
        host.write("etc/sealblk/replica.yaml", "root: /var/lib/sealblk\nlisten: 127.0.0.1:7420\n");
        host.run("systemctl start sealblk-replica");
        host.start_replica("b", 7421);
        host
    }

    /// The stopped disk `s` has "friday". The read-only disk `monday` is on `/srv/mon`, a backup of its copy with "monday".
    fn with_backup() -> Host {
        let host = Host::with_replicas();
        host.run(&format!("sealblk disk add s --size 16M {MEMBERS} && systemctl stop sealblk@s"));
        host.run("echo monday | sealblk volume import s - --raw && cp --archive /var/lib/sealblk/*-* /srv/mon");
        host.run("echo friday | sealblk volume import s - --raw");
        host.disk("monday", "dir: /srv/mon\nread-only: true");
        host
    }

    pub(super) fn start_replica(&self, node: &str, port: u16) {
        let tls = format!("/srv/tls/node-{node}");
        self.run(&format!(
            "systemd-run --unit node-{node} --collect --property Type=notify sealblk replica --root /srv/{node} \
             --listen 127.0.0.1:{port} --tls-cert {tls}/cert.pem --tls-key {tls}/key.pem --tls-ca /srv/tls/ca.pem"
        ));
    }

    /// Writes the file of a disk that has the key of `s`.
    fn disk(&self, name: &str, volume: &str) {
        let rest = format!("socket: /run/sealblk/{name}\nkey: file:/etc/sealblk/keys/s.yaml");
        self.run(&format!("echo \"{volume}\n{rest}\" >/etc/sealblk/disks/{name}.yaml"));
    }

    /// What a volume has besides zeros.
    pub(super) fn content(&self, volume: &str) -> String {
        self.run(&format!("sealblk volume export {volume} - >/image && tr -d '\\0' </image"))
    }
}

const KEY: &str = "--key file:/etc/sealblk/keys/s.yaml";
pub(super) const MEMBERS: &str = "--member node-a=127.0.0.1:7420 --member node-b=127.0.0.1:7421";
