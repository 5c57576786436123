//! Disks with copies on three nodes with etcd, set up by the blocks of `docs/hosts/by-hand.md`.
//! The first node also runs the others' processes.

use std::fs;

use support::guest::Guest;
use support::pattern::pattern;
use support::wait_until;

use super::Host;

#[test]
fn documented_nodes_serve_disks_with_copies_by_their_names() {
    // Debian starts an etcd on `localhost` with the host.
    let layer = tempfile::tempdir().unwrap();
    fs::create_dir(layer.path().join("etc")).unwrap();
    fs::write(layer.path().join("etc/hosts"), "127.0.0.1 localhost\n").unwrap();
    let host = Host(support::host::Host::boot_with("debian-etcd", ETCD_PACKAGES, layer.path().to_str().unwrap()));
    host.install_package();
    host.run("echo g kvm - | systemd-sysusers -");
    let [bootstrap, etcd, defaults, replica, start, add, settings] = blocks(BY_HAND, "Set up the nodes by hand");
    assert!(host.fail(add).contains("needs `view` and this node's certificate in /etc/sealblk/defaults.yaml"));
    host.run(&format!(
        "ip link add lan up type bridge && ip address add 10.0.0.1/24 dev lan && cd /srv && {bootstrap}"
    ));
    for (file, text) in [("default/etcd", etcd), ("sealblk/defaults.yaml", defaults), ("sealblk/replica.yaml", replica)]
    {
        host.write(&format!("etc/{file}"), text);
    }
    host.run(&format!("set -e; cd /srv; {start}"));
    start_other_node(&host, etcd, "b", 2);
    start_other_node(&host, etcd, "c", 3);
    host.run("systemctl start etcd && sealblk check-config");
    let before = host.everything();

    let status = host.run(&format!("set -e; {add}"));
    assert!(status.contains("disk          vm-7 (") && status.contains("3 of 3"), "{status}");
    let written = host.run("cat /etc/sealblk/disks/vm-7.yaml");
    assert!(written.starts_with("id: ") && written.lines().skip(1).eq(settings.lines().skip(1)), "{written}");
    host.run("echo image | sealblk volume import vm-7 - --raw");
    // The import has put the service on standby, so the command borrows the volume.
    host.run("sealblk volume set vm-7 --failure-mode hard");
    host.run("systemctl reload sealblk@vm-7");
    wait_until("the claim", || host.run("sealblk volume status vm-7").contains("served by"));
    assert!(host.run("sealblk volume list").contains("\nvm-7 ") && host.run("sealblk top").contains("\nvm-7 "));

    // As on a node that only has a copy.
    host.run("systemctl stop sealblk@vm-7 && mv /etc/sealblk/disks/vm-7.yaml /");
    assert!(host.run("sealblk volume list").contains("\nvm-7 "));
    assert!(host.run("sealblk volume status vm-7").contains("mode hard"));
    let export = "sealblk volume export vm-7 - --key file:/etc/sealblk/keys/vm-7.yaml | head -c 6";
    assert_eq!(host.run(export), "image\n");
    host.run("mv /vm-7.yaml /etc/sealblk/disks && systemctl start sealblk@vm-7");

    host.run("sealblk disk add vm-1 --size 64M");
    let socket = host.path("run/sealblk/vm-1");
    let mut guest = Guest::connect(&socket);
    guest.write(1 << 20, &pattern(1, 65536));
    let [replicate] = blocks(REPLICATE, "Replicate the disk");
    host.run(&format!("set -e; {replicate} sealblk check-config"));
    guest.reconnect(&socket);
    guest.stay();
    guest.write(0, &pattern(2, 4096));
    wait_until("three copies", || host.run("sealblk volume status vm-1").contains("3 of 3"));
    host.run("sealblk volume scrub vm-1");
    assert!(guest.read(1 << 20, 65536) == pattern(1, 65536));
    assert!(guest.read(0, 4096) == pattern(2, 4096));
    drop(guest);
    wait_until("no machine", || host.run("sealblk volume status vm-1").contains("none is connected"));

    host.run("sealblk volume snapshot vm-1 v1 && sealblk disk add vm-2 --from vm-1@v1");
    host.run("sealblk volume delete-snapshot vm-1 v1");
    assert!(host.run("sealblk volume snapshots vm-1").contains("vm-2, filled to 0 %"));
    host.run("sealblk volume fill vm-2");
    wait_until("the end of the snapshot", || host.run("sealblk volume snapshots vm-1") == "no snapshots\n");
    assert!(Guest::connect(&host.path("run/sealblk/vm-2")).read(1 << 20, 65536) == pattern(1, 65536));
    wait_until("no machine", || host.run("sealblk volume status vm-2").contains("none is connected"));
    deleted_parent_gives_up_its_name(&host);

    host.run("sealblk volume set vm-1 --name vm-7 && mv /etc/sealblk/disks/vm-7.yaml /");
    assert!(host.fail("sealblk volume delete vm-7 --yes").contains("several volumes of this host have that name"));
    host.run("mv /vm-7.yaml /etc/sealblk/disks && sealblk disk remove vm-7 --yes && sealblk disk remove vm-1 --yes");
    assert_eq!(host.everything(), before);
    assert_eq!(host.run("ls /srv/b /srv/c | grep -c -- - || true"), "0\n");
}

/// As when a golden image is renewed. The copies of the old one stay for its clone, and have its name in their records.
fn deleted_parent_gives_up_its_name(host: &Host) {
    host.run("sealblk volume snapshot vm-2 old && sealblk disk add vm-3 --from vm-2@old");
    assert!(host.run("sealblk disk remove vm-2 --yes").contains("clones    vm-3"));
    assert!(host.run("sealblk volume snapshots vm-2").contains("vm-3, filled to 0 %"));
    for members in ["", "--member node-a=10.0.0.1:7420", "--member node-b=10.0.0.2:7420"] {
        host.run(&format!("sealblk disk add vm-2 --size 64M {members} && sealblk volume snapshot vm-2 new"));
        host.run("sealblk disk add vm-4 --from vm-2@new && systemctl stop sealblk@vm-2");
        let listed = host.run("sealblk volume snapshots vm-2");
        assert!(listed.contains("vm-4") && !listed.contains("vm-3"), "{members}: {listed}");
        assert!(host.run("sealblk volume list").contains(" deleted "), "{members}");
        let said = host.run("sealblk disk remove vm-2 --yes");
        assert!(said.lines().any(|line| line.starts_with("clones ") && line.ends_with("vm-4")), "{said}");
        host.run("sealblk disk remove vm-4 --yes");
    }
    host.run("sealblk disk add vm-2 --size 64M && sed s/:2379/:1/g /etc/sealblk/defaults.yaml >/tmp/away.yaml");
    let said = host.fail("SEALBLK_DEFAULTS=/tmp/away.yaml sealblk volume status vm-2");
    assert!(said.contains("not known which are deleted"), "{said}");
    // The export leaves the service on standby.
    host.run("sealblk disk remove vm-2 --yes && sealblk volume export vm-3 - >/dev/null && sealblk volume fill vm-3");
    assert!(!host.run("sealblk volume status vm-3").contains("origin"));
    host.run("sealblk disk remove vm-3 --yes");
}

/// Starts etcd and the replica of another node in a network of its own, with the settings of the first one.
fn start_other_node(host: &Host, etcd: &str, node: &str, number: u8) {
    let tls = format!("/srv/tls/node-{node}");
    let own = |line: &str| match line.starts_with("ETCD_INITIAL_CLUSTER=") {
        true => format!("{line}\n"),
        false => {
            let line = line.replace("node-a", &format!("node-{node}")).replace("10.0.0.1", &format!("10.0.0.{number}"));
            line.replace("/etc/etcd", &tls) + "\n"
        }
    };
    host.write(&format!("etcd-{node}"), &etcd.lines().map(own).collect::<String>());
    host.run(&format!(
        "set -e; mkdir /srv/{node}; ip netns add {node}; ip link add to-{node} up master lan type veth peer name lan netns {node}; \
         ip -n {node} address add 10.0.0.{number}/24 dev lan; ip -n {node} link set lan up; ip -n {node} link set lo up; \
         run='systemd-run --property NetworkNamespacePath=/run/netns/{node}'; \
         $run --property EnvironmentFile=/etcd-{node} etcd; \
         $run --property Type=notify sealblk replica --root /srv/{node} --listen 10.0.0.{number}:7420 \
         --tls-cert {tls}/cert.pem --tls-key {tls}/key.pem --tls-ca {tls}/ca.pem"
    ));
}

/// The blocks of code below a heading.
pub fn blocks<const COUNT: usize>(page: &'static str, heading: &str) -> [&'static str; COUNT] {
    let section = page.split_once(&format!("# {heading}\n")).expect(heading).1.split("\n##").next().unwrap();
    let blocks = section.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1);
    blocks.collect::<Vec<_>>().try_into().expect("the section has other blocks now")
}

pub const ETCD_PACKAGES: &str = support::host::ETCD_PACKAGES;
pub const THREE_HOSTS: &str = include_str!("../../../docs/hosts/three-hosts.md");
const BY_HAND: &str = include_str!("../../../docs/hosts/by-hand.md");
const REPLICATE: &str = include_str!("../../../docs/hosts/copies.md");
