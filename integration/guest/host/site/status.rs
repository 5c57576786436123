//! What `sealblk status` finds on a site, whether its remedies work as they are printed, and who else hears of it.

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn faults_of_services_and_files_are_found_and_their_remedies_work() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    site.await_well(&[A, B, C]);
    stopped_services_are_noticed_on_other_hosts(&site);
    stopped_units_and_a_missing_backup_have_their_metrics(&site);
    host_without_its_defaults_is_not_well(&site);
    lost_key_of_a_certificate_is_noticed_on_other_hosts(&site);
    member_of_etcd_that_is_cut_off_is_noticed(&site);
    let as_nobody = site.output(A, "setpriv --reuid 65534 --regid 65534 --clear-groups sealblk status");
    let said = String::from_utf8_lossy(&as_nobody.stdout);
    assert!(!as_nobody.status.success() && said.contains("sudo sealblk status") && !said.contains("etcd"), "{said}");
    silent_member_of_etcd_is_noticed_and_one_without_data_is_replaced(&site);
}

#[test]
fn what_would_be_missed_later_is_found_and_reaches_a_command_and_a_metric() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    upkeep_is_confined(&site);
    lists_name_the_serving_host(&site);
    command_and_metric_follow_the_status(&site);
    backups_that_stay_behind_are_noticed(&site);
    interrupted_restores_are_named_and_can_be_given_up(&site);
    missing_node_is_added_by_the_remedy(&site);
}

fn interrupted_restores_are_named_and_can_be_given_up(site: &Site) {
    site.add_disk(B, "original");
    site.run(B, "mkdir /once && sealblk backup create original /once");
    let remedy = || {
        let status = site.status(B);
        let mut remarks = status["remarks"].as_array().unwrap().iter();
        let remark = remarks.find(|remark| remark["subject"] == "disk half")?;
        Some(remark["remedy"].as_str().unwrap().to_owned())
    };
    let in_site = || site.status(B)["disks"]["in_site"].clone();
    let before = in_site();
    for place in ["--no-copies", "--copies 3"] {
        let restore = format!("sealblk backup restore original /once --name half {place}");
        let mut kills = 0;
        while remedy().is_none() {
            kills += 1;
            assert!(site.hosts[B].is_killed_at("fsync", kills, &restore));
        }
        site.run(B, remedy().unwrap().split('`').nth(1).unwrap());
        assert_eq!(remedy(), None);
        assert_eq!(in_site(), before);
    }
}

fn upkeep_is_confined(site: &Site) {
    let inside = "nsenter --mount --target $(systemctl show --value --property MainPID sealblk-upkeep)";
    site.hosts[A].run(&format!("{inside} test -e /etc/sealblk/tls/key.pem"));
    site.hosts[A].fail(&format!("{inside} test -e /etc/sealblk/authority/ca-key.pem"));
}

fn lists_name_the_serving_host(site: &Site) {
    let load = site.load(A, "vm");
    assert!(site.run(B, "sealblk disk list").contains("on node-a"));
    load.finish();
    site.hosts[A].run("systemctl stop sealblk@vm");
    patiently("end of the connection", || site.hosts[B].run("sealblk disk list").contains("not served here"));
    site.run(A, &site.remedy(B, "systemctl start sealblk@vm"));
}

fn command_and_metric_follow_the_status(site: &Site) {
    let host = &site.hosts[B];
    host.run("systemctl stop sealblk-status.timer && systemctl start sealblk-replica && systemctl is-active sealblk-status.timer");
    host.run("systemctl stop sealblk-status.timer");
    host.run("echo 'on-status: test ! -e /broken && (echo $SEALBLK_STATUS; cat) >>/told' >>/etc/sealblk/defaults.yaml");
    let look = "systemctl start sealblk-status";
    // Space may be short on the machine that runs the test.
    host.run(&format!("{look}; {look}; : >/told"));
    let is_short = site.status(B)["ok"] == false;

    site.hosts[C].run("mv /etc/sealblk/wrapping-key.yaml /");
    host.run(&format!("{look} && test ! -s /told && touch /broken && ! {look} && rm /broken && {look} && {look}"));
    let told = host.run("cat /told");
    assert!(told.starts_with("bad\n") && told.matches("the wrapping key on node-c").count() == 1, "{told}");
    let sample = r#"sealblk_status_findings{kind="certificate",subject="the wrapping key on node-c"} 1"#;
    assert!(host.run(SCRAPE).contains(sample));

    site.hosts[C].run("mv /wrapping-key.yaml /etc/sealblk");
    // A reboot does not lose the all-clear.
    host.run(&format!(": >/told && rm /run/sealblk/.on-status && {look} && {look}"));
    assert_eq!(host.run("cat /told").starts_with("well\n"), !is_short);
    assert!(!host.run(SCRAPE).contains(sample));
}

fn backups_that_stay_behind_are_noticed(site: &Site) {
    let members = "--member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420";
    site.run(A, &format!("sealblk volume create --size 4M --name open --no-encryption {members}"));
    site.run(A, "sealblk disk attach open --no-encryption && echo 'backup: /srv' >>/etc/sealblk/disks/open.yaml");
    patiently("stored settings", || site.hosts[B].run("cat /var/lib/sealblk/.site-dump.json").contains("settings/"));
    site.run(A, "sealblk disk detach open --yes");
    site.run(B, "sealblk disk attach open --no-encryption && ! grep ^backup /etc/sealblk/disks/open.yaml");
    site.run(B, &site.remedy(A, "sed "));
    site.hosts[B].run("grep -x 'backup: /srv' /etc/sealblk/disks/open.yaml");
    site.await_well(&[A]);
}

fn missing_node_is_added_by_the_remedy(site: &Site) {
    site.hosts[C].run("systemctl stop sealblk-replica");
    site.run(A, "sealblk node remove node-c --yes");
    site.hosts[A].write("remedy", &site.remedy(A, "read "));
    site.run(A, "echo node-d 10.0.0.4 | bash /remedy");
    site.await_well(&[A, D]);
}

fn stopped_services_are_noticed_on_other_hosts(site: &Site) {
    site.hosts[C].run("systemctl stop sealblk-site");
    assert_eq!(site.remedies(A), ["systemctl start sealblk-site.service    # on node-c"]);
    site.run(C, &site.remedies(A)[0]);
    site.hosts[C].run("systemctl stop sealblk-replica");
    site.run(C, &site.remedy(A, "systemctl start sealblk-replica    # on node-c"));
    site.await_well(&[A]);
    assert!(site.fail(A, "sealblk status vm").contains("`sealblk disk status vm`"));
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
    remedies.iter().for_each(|remedy| _ = site.run(B, remedy));
    site.await_well(&[A]);
    host.run("sealblk disk remove saved --yes");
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
    site.run(B, &site.remedies(C)[0]);
    site.await_well(&[C]);

    // Without its data, the first member must not found a second etcd.
    site.hosts[A].run("systemctl stop sealblk-site etcd && rm -r /var/lib/etcd/sealblk");
    site.hosts[A].fail("systemctl start etcd");
    site.hosts[A].run("systemctl start sealblk-site");
    site.await_well(&[A, B, C]);
    assert_eq!(site.voters(C), "node-a node-b node-c");
}

pub const SCRAPE: &str =
    r#"bash -c 'exec 3<>/dev/tcp/127.0.0.1/9475; printf "GET /metrics HTTP/1.0\r\n\r\n" >&3; cat <&3'"#;
