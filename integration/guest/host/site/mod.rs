//! A site of four booted hosts, set up and repaired by the commands of the manual.

mod addresses;
mod certificates;
mod etcd;
mod hosts;
mod load;
mod recovery;

use std::time::{Duration, Instant};

use support::guest::Guest;
use support::pattern::pattern;

use super::Host;
use super::copies::{THREE_HOSTS, blocks};
use hosts::{A, B, C, D, Site, patiently};

#[test]
fn site_is_set_up_in_five_commands_and_survives_the_loss_of_its_first_host() {
    let mut site = Site::boot();
    let [setup, _, _, _] = blocks(THREE_HOSTS, "Set up the site");
    let commands: Vec<&str> = setup.lines().collect();
    assert_eq!(commands.iter().map(|line| line.matches("sealblk ").count()).sum::<usize>(), 5);
    killed_init_is_finished_by_the_same_command(&site.hosts[A], commands[0]);
    // This disk knows only the first member of etcd.
    site.hosts[A].run("sealblk disk add early --size 64M");
    wrong_invitations_change_nothing(&site);
    init_by_mistake_is_undone(&site);
    // This invitation, too, knows only the first member.
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 'cat >/old-invitation'");
    for command in &commands[1..] {
        site.run(A, command);
    }
    assert_eq!(site.voters(A), "node-a node-b node-c");
    site.run(A, "sealblk disk set early --copies 3");
    assert!(site.run(A, "sealblk disk add vm-7 --size 10G").contains("3 copies"));
    assert!(!site.run(A, "sealblk disk add local --size 64M --no-copies").contains("copies"));
    for disk in ["early", "vm-7"] {
        Guest::connect(&site.hosts[A].path(&format!("run/sealblk/{disk}"))).write(1 << 20, &pattern(1, 65536));
    }
    restored_disk_gets_copies(&site);
    // This leaves the disk's service on standby.
    site.run(A, "sealblk disk add imported --size 64M && echo image | sealblk disk import imported - --raw");
    site.await_well(&[A, B, C]);
    stopped_services_are_noticed_on_other_hosts(&site);
    stopped_units_and_a_missing_backup_have_their_metrics(&site);
    host_without_its_defaults_is_not_well(&site);
    lost_key_of_a_certificate_is_noticed_on_other_hosts(&site);
    member_of_etcd_that_is_cut_off_is_noticed(&site);
    site.output(A, "sealblk status");
    let as_nobody = site.output(A, "setpriv --reuid 65534 --regid 65534 --clear-groups sealblk status");
    let said = String::from_utf8_lossy(&as_nobody.stdout);
    assert!(!as_nobody.status.success() && said.contains("sudo sealblk status") && !said.contains("etcd"), "{said}");

    silent_member_of_etcd_is_noticed_and_one_without_data_is_replaced(&site);
    // An export on another host does not make the disk that host's.
    site.run(C, "sealblk disk attach early && sealblk disk export early - >/dev/null && sealblk disk detach early");
    site.hosts[A].cut_power();
    remedies_of_the_status_mend_the_loss(&site);
    for disk in ["early", "vm-7"] {
        let mut guest = Guest::connect(&site.hosts[B].path(&format!("run/sealblk/{disk}")));
        assert!(guest.read(1 << 20, 65536) == pattern(1, 65536), "{disk}");
    }
    assert_eq!(site.hosts[B].run("sealblk disk export imported - | head -c 6"), "image\n");
    site.run(B, "sealblk site join /old-invitation");
    certificates_are_renewed(&site);
    returning_host_takes_the_seat_of_a_drained_one(&mut site);
    copies_go_and_come_by_their_number(&site);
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
    site.run(C, "sealblk site init node-c 10.0.0.3 && sealblk disk add mistake --size 64M");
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

fn stopped_services_are_noticed_on_other_hosts(site: &Site) {
    site.hosts[C].run("systemctl stop sealblk-site");
    assert_eq!(site.remedies(A), ["systemctl start sealblk-site.service    # on node-c"]);
    site.hosts[C].run("systemctl start sealblk-site && systemctl stop sealblk-replica");
    let remedies = site.remedies(A);
    assert!(remedies[0].starts_with("systemctl start sealblk-replica    # on node-c"), "{remedies:?}");
    site.hosts[C].run("systemctl start sealblk-replica");
    site.await_well(&[A]);
    assert!(site.fail(A, "sealblk status vm-7").contains("`sealblk disk status vm-7`"));
}

fn stopped_units_and_a_missing_backup_have_their_metrics(site: &Site) {
    let host = &site.hosts[B];
    host.run("sealblk disk add saved --size 64M --no-copies && systemctl stop sealblk-backup.timer sealblk-site");
    host.run("cd /etc/sealblk/disks && echo 'backup: /srv' >>saved.yaml && touch --date '2 days ago' saved.yaml");
    let remedies = [
        "systemctl start sealblk-site.service    # on node-b",
        "systemctl start sealblk-backup.timer    # on node-b",
        "systemctl enable --now sealblk-backup.timer; systemctl start sealblk-backup    # on node-b",
    ];
    assert_eq!(site.remedies(A), remedies);
    let samples = [
        r#"sealblk_unit_running{unit="sealblk-site.service"} 0"#,
        r#"sealblk_unit_running{unit="sealblk-backup.timer"} 0"#,
        r#"sealblk_backup_first_overdue{volume="",name="saved"} 1"#,
    ];
    // This spares the test the pause between two looks.
    host.run("systemctl restart sealblk-upkeep");
    patiently("metrics of the duties", || {
        let scrape = host.run(SCRAPE);
        samples.iter().all(|sample| scrape.contains(sample))
    });
    host.run("systemctl start sealblk-site && sealblk disk remove saved --yes");
    site.await_well(&[A]);
}

fn host_without_its_defaults_is_not_well(site: &Site) {
    site.hosts[C].run("rm /etc/sealblk/defaults.yaml");
    let remedy = site.remedy(C, "sealblk site invite");
    assert!(site.fail(C, "sealblk site leave").contains("the site cannot be asked"));
    site.run(A, &remedy);
    site.await_well(&[C]);

    site.hosts[C].run("cd /etc/sealblk && rm wrapping-key.yaml && sealblk key generate --output wrapping-key.yaml");
    site.run(C, &site.remedy(A, "mv "));
    site.run(A, &site.remedy(A, "sealblk site invite"));
    site.await_well(&[A]);
}

fn lost_key_of_a_certificate_is_noticed_on_other_hosts(site: &Site) {
    site.hosts[C].run("rm /etc/sealblk/tls/key.pem");
    assert_eq!(site.remedies(A), ["sealblk site renew    # on node-c"]);
    site.run(C, "sealblk site renew");
}

fn member_of_etcd_that_is_cut_off_is_noticed(site: &Site) {
    let rules = |verb| format!("for end in sport dport; do ip rule {verb} $end 2380 prohibit; done");
    site.hosts[A].run(&rules("add"));
    let remedy = "journalctl -u etcd    # on node-a; check the network for https://10.0.0.1:2380";
    for host in [A, C] {
        patiently("problem of the member that is cut off", || site.remedies(host) == [remedy]);
    }
    site.hosts[A].run(&rules("delete"));
    site.await_well(&[C]);
}

fn silent_member_of_etcd_is_noticed_and_one_without_data_is_replaced(site: &Site) {
    site.hosts[B].run("systemctl stop etcd");
    assert_eq!(site.remedies(C), ["systemctl start etcd    # on node-b"]);
    let silent = r#"sealblk_etcd_member_answers{member="node-b"} 0"#;
    patiently("metric of the silent member", || site.hosts[C].run(SCRAPE).contains(silent));
    site.hosts[B].run("systemctl start etcd");
    site.await_well(&[C]);

    // Without its data, the first member must not found a second etcd.
    site.hosts[A].run("systemctl stop sealblk-site etcd && rm -r /var/lib/etcd/sealblk");
    site.hosts[A].fail("systemctl start etcd");
    site.hosts[A].run("systemctl start sealblk-site");
    site.await_well(&[A, B, C]);
    assert_eq!(site.voters(C), "node-a node-b node-c");
}

fn remedies_of_the_status_mend_the_loss(site: &Site) {
    let begun = Instant::now();
    site.fail(B, "sealblk status");
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let attach = "sealblk disk attach --from node-a";
    patiently("the end of the dead host's connections", || site.remedies(B).iter().any(|one| one.starts_with(attach)));
    assert!(site.remedies(B).iter().any(|remedy| remedy.starts_with("sealblk node remove node-a")));

    site.run(B, attach);
    assert!(site.run(B, "sealblk node remove node-a --yes").contains("etcd votes on node-b, node-c."));
    site.run(B, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.await_well(&[B, C, D]);
    assert_eq!(site.voters(D), "node-b node-c node-d");
    site.hosts[D].run("test ! -e /etc/sealblk/wrapping-key.yaml && test ! -e /etc/sealblk/authority");
    assert!(site.fail(D, "sealblk site invite node-e 10.0.0.5").contains("cannot make certificates"));
}

fn certificates_are_renewed(site: &Site) {
    let certificates = |host: usize| {
        site.hosts[host].run("cmp /etc/sealblk/tls/cert.pem /etc/etcd/cert.pem && cat /etc/etcd/cert.pem")
    };
    let before = [B, D].map(certificates);
    site.run(B, "sealblk site renew");
    assert!(site.fail(B, "sealblk site invite node-d 10.0.0.4").contains("was invited for storage only"));
    site.run(B, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    assert!(certificates(B) != before[0] && certificates(D) != before[1]);
    site.await_well(&[B, C, D]);
}

fn returning_host_takes_the_seat_of_a_drained_one(site: &mut Site) {
    site.hosts[A].0.boot_again_in_any_state();
    site.connect(A);
    patiently("the end of the removed member", || site.hosts[A].path("var/lib/etcd/sealblk.old").exists());
    site.run(B, "sealblk site invite node-a 10.0.0.1 | ssh 10.0.0.1 sealblk site join");
    assert_eq!(site.voters(A), "node-b node-c node-d");
    new_host_gets_its_share(site);
    assert!(site.run(B, "sealblk node drain node-c").contains("etcd votes on node-a, node-b, node-d\n"));
    assert!(site.fail(C, "sealblk site leave").contains("it is still a node"));
    site.run(B, "sealblk node remove node-c --yes");
    assert!(site.remedy(C, "sealblk site invite").contains("site leave"));
    site.run(C, "sealblk site leave");
    site.hosts[C].cut_power();
    site.await_well(&[B, D]);
}

fn new_host_gets_its_share(site: &Site) {
    // The host has come back with the settings of the disks that another host now serves.
    site.run(A, "sealblk disk detach early && sealblk disk detach vm-7 && sealblk disk detach imported");
    site.await_well(&[B]);
    assert!(site.run(B, "sealblk node rebalance").contains("moved 2 copies"));
    site.run(B, "sealblk node list");
}

fn copies_go_and_come_by_their_number(site: &Site) {
    assert!(site.fail(B, "sealblk disk set vm-7 --copies 4").contains("only 3 of the site's nodes"));
    let said = site.run(B, "sealblk disk set early --copies 2");
    assert!(said.contains("gives its copy up") && !said.contains("node-b"), "{said}");
    site.run(B, "sealblk disk add plain --size 64M --no-copies && systemctl stop sealblk@plain");
    assert_eq!(site.remedies(B), ["systemctl start sealblk@plain"]);
    assert_eq!(site.remedies(D), ["systemctl start sealblk@plain    # on node-b"]);
    // Upkeep would wrap the key, too, but only after a while.
    site.hosts[B].run("systemctl stop sealblk-upkeep");
    site.run(B, "sealblk disk replicate plain --copies 2");
    site.run(A, "sealblk disk attach plain && sealblk disk detach plain");
    site.hosts[B].run("systemctl start sealblk-upkeep sealblk@plain");
    assert!(site.run(B, "sealblk disk rekey early --yes 2>&1").lines().count() < 15);
    site.run(B, "sealblk disk add named --size 64M --member node-b --member node-a=10.0.0.1");
    site.run(B, "sealblk disk move named node-a node-d");
    let export = "sealblk disk export named - 2>&1 >/dev/null";
    assert!(!site.run(B, export).contains("connected to node"));
    assert!(site.run(B, &export.replace(" - ", " - --verbose ")).contains("connected to node"));
    site.await_well(&[B]);
}

const SCRAPE: &str =
    r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/9475; printf "GET /metrics HTTP/1.0\r\n\r\n" >&3; cat <&3'"#;

/// Stores a key in the etcd that Debian has started.
const STORE_A_KEY: &str = r#"
body='{"key":"YQ==","value":"YQ=="}'
exec 3<>/dev/tcp/127.0.0.1/2379
printf 'POST /v3/kv/put HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s' ${#body} "$body" >&3
grep revision <&3
"#;
