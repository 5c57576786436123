//! The first day of a site, with commands that are killed or wrong, and with disks that are older than its second host.

use super::super::Host;
use super::super::copies::{THREE_HOSTS, blocks};
use super::hosts::{A, B, C, D, Site};

#[test]
fn mistakes_in_the_setup_change_nothing_or_are_undone() {
    let mut site = Site::boot();
    let [setup] = blocks(THREE_HOSTS, "Set up the site");
    let commands: Vec<&str> = setup.lines().collect();
    killed_init_is_finished_by_the_same_command(&site.hosts[A], commands[0]);
    // This disk knows only the first member of etcd.
    site.add_disk(A, "early");
    wrong_invitations_change_nothing(&site);
    init_by_mistake_is_undone(&site);
    // This invitation, too, knows only the first member.
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 'cat >/old-invitation'");
    assert!(site.hosts[B].is_killed_at("fsync", 16, "sealblk site join /old-invitation"));
    site.run(A, &site.remedy(B, "sealblk site invite node-b"));
    site.run(A, commands[2]);
    assert_eq!(site.voters(A), "node-a node-b node-c");
    // Upkeep adds the copies at the same time.
    site.run(A, "sealblk disk set early --copies 3");
    site.await_three_copies(A, "early");
    assert!(site.run(A, "sealblk disk add vm-7 --size 10G").contains("3 copies"));
    assert!(!site.run(A, "sealblk disk add local --size 64M --no-copies").contains("copies"));
    restored_disk_gets_copies(&site);
    site.await_well(&[A, B, C]);

    site.hosts[A].cut_power();
    site.run(B, &site.remedy(B, "sealblk disk attach --from node-a"));
    site.assert_has_data(B, "early");
    site.run(B, "sealblk site join /old-invitation");
}

fn killed_init_is_finished_by_the_same_command(host: &Host, init: &str) {
    let before = host.run("ls -R /etc/sealblk");
    assert!(host.fail("sealblk site init node-a 10.0.0.2").contains("does not have the address"));
    host.run("echo ETCD_NAME=other >/etc/default/etcd");
    assert!(host.fail(init).contains("/etc/default/etcd has settings"));
    host.run("rm /etc/default/etcd");
    assert_eq!(host.run("ls -R /etc/sealblk"), before);

    let mut call = 1;
    while host.is_killed_at("fsync", call, init) {
        call += 3;
    }
    assert!(call > 10, "{call}");
    let keys = "cat /etc/sealblk/wrapping-key.yaml /etc/sealblk/authority/*";
    let first_keys = host.run(keys);
    println!("{}", host.run(init));
    assert_eq!(host.run(keys), first_keys);
    assert!(host.fail("sealblk site init node-x 10.0.0.1").contains("already node node-a"));
}

fn wrong_invitations_change_nothing(site: &Site) {
    let before = site.hosts[B].run("ls -R /etc/sealblk; systemctl is-active etcd");
    for (command, error) in [
        ("sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.2 sealblk site join", "does not have the address"),
        ("sealblk site invite node-b 10.0.0.2 | sed 5d | ssh 10.0.0.2 sealblk site join", "incomplete or changed"),
        ("true | ssh 10.0.0.2 sealblk site join", "has no invitation"),
        ("sealblk site invite node-a 10.0.0.2", "node node-a has the address 10.0.0.1:7420"),
    ] {
        let said = site.fail(A, command);
        assert!(said.contains(error), "{command}: {said}");
    }
    assert_eq!(site.hosts[B].run("ls -R /etc/sealblk; systemctl is-active etcd"), before);

    site.hosts[D].write("put", STORE_A_KEY);
    site.hosts[D].run("bash /put");
    let said = site.fail(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    assert!(said.contains("keys were stored in it"), "{said}");
    site.hosts[D].run("systemctl is-active etcd && systemctl stop etcd && rm -r /var/lib/etcd/default");
}

fn init_by_mistake_is_undone(site: &Site) {
    assert!(site.hosts[C].is_killed_at("fsync", 6, "sealblk site init node-c 10.0.0.3"));
    site.run(C, &site.remedy(C, "sealblk site init"));
    site.run(C, "sealblk disk add mistake --size 64M");
    let said = site.fail(A, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    assert!(said.contains("belongs to another site"), "{said}");
    site.run(C, "rm /etc/sealblk/defaults.yaml && sealblk site init node-c 10.0.0.3");
    assert!(site.fail(C, "sealblk site leave").contains("it has the disk mistake"));
    assert!(site.fail(C, "sealblk disk detach mistake && sealblk site leave").contains("the site has disks"));
    site.run(C, "sealblk disk attach mistake && sealblk disk remove mistake --yes");
    assert!(site.hosts[C].is_killed_at("fsync", 6, "sealblk site leave"));
    assert_eq!(site.remedies(C)[0], "sealblk site leave    # as before");
    site.run(C, "sealblk site leave && test -s /etc/sealblk/wrapping-key.yaml.left-1 && sealblk check-config");
    site.await_well(&[C]);
}

fn restored_disk_gets_copies(site: &Site) {
    site.run(A, "mkdir /srv/backups && sealblk backup create local /srv/backups");
    let restore = "sealblk backup restore local /srv/backups --key file:/etc/sealblk/keys/local.yaml --name restored";
    assert!(site.run(A, &format!("{restore} && sealblk disk status restored")).contains("3 of 3"));
    site.run(A, "cat /etc/sealblk/keys/local.yaml | ssh 10.0.0.2 'cat >/key' && scp -qr /srv/backups 10.0.0.2:/srv/");
    let refusal = site.fail(B, "sealblk backup restore local /srv/backups --key file:/key --name restored");
    assert!(refusal.contains("has that name") && !site.hosts[B].path("etc/sealblk/keys/restored.yaml").exists());
    site.run(A, "sealblk backup create restored /srv/backups");
    assert!(site.run(B, "sealblk disk attach restored 2>&1").contains("restored has had backups"));
    site.run(B, "sealblk disk detach restored");
    site.run(A, &format!("sealblk disk remove restored --yes && {restore} --no-copies"));
    site.run(A, "test -d /var/lib/sealblk/restored && sealblk disk remove restored --yes");
}

/// Stores a key in the etcd that Debian has started.
const STORE_A_KEY: &str = r#"
body='{"key":"YQ==","value":"YQ=="}'
exec 3<>/dev/tcp/127.0.0.1/2379
printf 'POST /v3/kv/put HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s' ${#body} "$body" >&3
grep revision <&3
"#;
