//! `disk attach` and `disk detach`, with and without a wrapping key, and `disk add --copies`.

use support::guest::Guest;
use support::pattern::pattern;

use super::Host;
use super::lookalikes::MEMBERS;

const KEY: &str = "/etc/sealblk/keys/s.yaml";
const WRAPPING_KEY: &str = "/etc/sealblk/wrapping-key.yaml";
const ATTACH: &str = "sealblk disk attach s";
const DETACH: &str = "sealblk disk detach s";

#[test]
fn disk_is_attached_with_its_key_and_leaves_a_running_machine_alone() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "image");
    let settings = host.run("cat /etc/sealblk/disks/s.yaml");
    host.run("systemctl stop sealblk@s");
    host.start_on_node_b();
    let mut other_guest = Guest::connect(&host.path("srv/second"));
    other_guest.write(1 << 20, &pattern(1, 4096));

    assert!(host.run(DETACH).contains("stays, as it may be the only copy"));
    host.run(&format!("mv {KEY} /srv/saved && sealblk key generate --output /srv/wrong"));
    let before = host.everything();
    for (arguments, error) in [
        ("s", "names no `wrapping-key`"),
        ("s --key file:/srv/wrong", "this is not the key of disk s"),
        ("s --no-encryption", "is encrypted"),
        ("t", "no replicated disk of that name"),
    ] {
        let said = host.fail(&format!("sealblk disk attach {arguments}"));
        assert!(said.contains(error), "{arguments}: {said}");
        assert_eq!(host.everything(), before, "{arguments}");
    }

    host.run(&format!("mv /srv/saved {KEY}"));
    let said = host.run(ATTACH);
    assert!(said.contains("is on standby on /run/sealblk/s: node node-b"), "{said}");
    assert_eq!(host.run("cat /etc/sealblk/disks/s.yaml"), settings);
    assert!(host.fail("sealblk disk attach s --name t").contains("disk s has the same volume"));
    assert!(other_guest.read(1 << 20, 4096) == pattern(1, 4096));
    other_guest.write(1 << 20, &pattern(2, 4096));

    host.run("systemctl kill --signal KILL sealblk@second; systemctl stop sealblk@second");
    let mut guest = Guest::connect(&host.path("run/sealblk/s"));
    assert!(guest.read(1 << 20, 4096) == pattern(2, 4096));
    assert!(host.fail(DETACH).contains("shut that down first"));
    drop(guest);
    host.await_no_machine("s");

    service_starts_after_its_copy_has_moved(&host);
    assert!(host.fail("sealblk disk add f --size 4M && sealblk disk detach f").contains("--keep-volume"));
}

/// `disk add` names a volume by its id. Settings that a person has written may name the folder of this node's copy.
fn service_starts_after_its_copy_has_moved(host: &Host) {
    host.run("sed -i 's,^id: ,dir: /var/lib/sealblk/,' /etc/sealblk/disks/s.yaml && systemctl restart sealblk@s");
    host.run("sealblk volume remove-member s node-a && systemctl restart sealblk@s");
    host.run("rm -r /var/lib/sealblk/*-*");
    host.run("systemctl restart sealblk@s && sealblk check-config && sealblk volume snapshot s moved");

    host.run("echo 'engine: threads' >>/etc/sealblk/disks/s.yaml");
    assert!(host.fail(DETACH).contains("confirm with --yes"));
    assert!(host.run("sealblk disk detach s --yes").contains("lost      engine: threads"));
    assert!(host.run(ATTACH).contains("/run/sealblk/s"));
    assert!(Guest::connect(&host.path("run/sealblk/s")).read(1 << 20, 4096) == pattern(2, 4096));
}

#[test]
fn wrapped_key_brings_a_disk_back_and_goes_with_its_volume() {
    let host = Host::with_replicas();
    let before = host.everything();
    host.add_with_content("s", MEMBERS, "image");
    assert_eq!(host.wrapped_keys(), "");
    host.run(WRAPPING_KEY_BY_HAND);
    assert!(host.run(ATTACH).contains("and wrapped for the other hosts"));
    let first = host.id_of("s");
    assert_eq!(host.wrapped_keys(), format!("{first}.json\n"));

    other_wrapping_key_loses_no_key(&host);
    host.run(&format!("{DETACH} && test ! -e {KEY}"));
    for call in 1..=3 {
        assert!(host.is_killed_at("fsync", call * 2, ATTACH), "call {call}");
        host.run(&format!("{ATTACH} && {DETACH}"));
        assert_eq!(host.run("ls /etc/sealblk/keys"), "", "call {call}");
    }
    host.run(&format!("sealblk disk attach {first}"));
    assert_eq!(host.run(&format!("stat --format %a {KEY}")), "600\n");
    assert_eq!(host.content("s"), "image\n");

    // The old volume stays for its clone, and so does its wrapped key.
    host.run("sealblk volume snapshot s v1 && sealblk disk add c --from s@v1 && sealblk disk detach c");
    assert!(host.run("sealblk disk rekey s --yes").contains("`sealblk disk attach s`"));
    assert_eq!(host.wrapped_keys().lines().count(), 3);
    let serial = host.run("grep ^serial: /etc/sealblk/disks/s.yaml");
    // As on a host that still has the old key under the usual name.
    host.run(&format!("mv /etc/sealblk/keys/s.old-* /srv/old && {DETACH} && cp /srv/old {KEY} && {ATTACH}"));
    host.run(&format!("cmp {KEY} /srv/old"));
    assert_eq!(host.run("grep ^serial: /etc/sealblk/disks/s.yaml"), serial);
    assert_eq!(host.content("s"), "image\n");

    host.run("sealblk disk attach c");
    assert_eq!(host.content("c"), "image\n");
    host.run("sealblk disk remove c --yes");
    assert_eq!(host.wrapped_keys(), format!("{}.json\n", host.id_of("s")));
    host.run(&format!("sealblk disk remove s --yes && rm {WRAPPING_KEY} /etc/sealblk/keys/s.*"));
    assert_eq!(host.wrapped_keys(), "");
    assert!(host.fail(&format!("sealblk disk add s --size 4M {MEMBERS}")).contains("`wrapping-key` of the defaults"));
    assert_eq!(host.everything(), before);
}

/// The disk `s` is attached, before and afterwards.
fn other_wrapping_key_loses_no_key(host: &Host) {
    host.run(&format!("rm {WRAPPING_KEY} && sealblk key generate --output {WRAPPING_KEY}"));
    let record = host.run("cat /srv/views/keys/*");
    assert!(!host.run(ATTACH).contains("and wrapped for the other hosts"));
    assert!(host.run(DETACH).contains("stays, as it may be the only copy"));
    host.run(&format!("mv {KEY} /srv/saved"));
    assert!(host.fail(ATTACH).contains("needs the file with the wrapping key"));
    assert_eq!(host.run("cat /srv/views/keys/*"), record);
    host.run(&format!("mv /srv/saved {KEY} && {ATTACH} --key file:{KEY}"));
    assert_ne!(host.run("cat /srv/views/keys/*"), record);
}

#[test]
fn disk_add_chooses_this_host_and_then_other_zones() {
    let host = Host::with_replicas();
    host.run("mkdir /srv/c");
    host.start_replica("c", 7422);
    let before = host.everything();
    let add = |name: &str, count: u8| format!("sealblk disk add {name} --size 4M --copies {count}");
    assert!(host.fail(&add("s", 1)).contains("only 0 of the site's nodes"));
    for node in ["node-a 127.0.0.1:7420 --zone x", "node-b 127.0.0.1:7421 --zone x", "node-c 127.0.0.1:7422 --zone y"] {
        host.run(&format!("sealblk node add {node}"));
    }
    for name in ["s", "t", "u"] {
        let said = host.run(&format!("{} --failure-mode hard", add(name, 2)));
        assert!(said.contains("copies    node-a, node-c\n"), "{said}");
    }
    assert!(host.run("sealblk volume status s").contains("2 of 2, mode hard"));
    host.run(&format!("{DETACH} && mv {KEY} /srv"));
    assert!(host.fail(&add("s", 2)).contains("has that name"));
    host.run(&format!("mv /srv/s.yaml {KEY} && {ATTACH}"));

    host.run("systemctl stop node-b");
    assert!(host.fail(&add("v", 3)).contains("node-b does not answer"));
    host.run("for name in s t u; do sealblk disk remove $name --yes || exit; done");
    assert_eq!(host.everything(), before);
}

/// The commands by which the manual of 0.8.0 gives a host a wrapping key.
const WRAPPING_KEY_BY_HAND: &str = "sealblk key generate --output /etc/sealblk/wrapping-key.yaml
    echo 'wrapping-key: /etc/sealblk/wrapping-key.yaml' >> /etc/sealblk/defaults.yaml
    sealblk check-config";

impl Host {
    /// The names of the files with wrapped keys.
    fn wrapped_keys(&self) -> String {
        self.run("mkdir -p /srv/views/keys && ls /srv/views/keys")
    }

    pub(super) fn id_of(&self, name: &str) -> String {
        self.run(&format!("sed -n 's/^id: //p' /etc/sealblk/disks/{name}.yaml")).trim().to_owned()
    }
}
