//! What a node without keys can do with its certificate and its drive, and the answer to a stolen host.

use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use model::View;
use serde_json::{Value, json};
use support::forger::{
    DELETION, ONE_COPY_BEHIND, RENAMED_SNAPSHOT, WITHOUT_ORIGIN, WITHOUT_SNAPSHOTS, WRONG_ADDRESS, forge,
};
use view_store::dump::Dump;
use view_store::site::RecordKind;

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn node_without_keys_deletes_no_data_and_gives_no_vm_another_disk() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    for disk in ["payroll", "tenant"] {
        site.add_disk(A, disk);
    }
    disk_reads_no_key_of_the_site(&site);
    let [payroll, tenant] = ["payroll", "tenant"].map(|disk| volume_of(&site, A, disk));
    site.run(A, "sealblk disk detach payroll --yes && sealblk disk detach tenant --yes");
    await_rounds();

    swapped_names_are_refused(&site, &payroll, &tenant);
    overwritten_key_comes_back(&site, &payroll);
    forged_serial_is_not_taken(&site, &tenant);
    forged_deletion_deletes_nothing(&site, &payroll);
    only_the_wrapping_key_vouches_for_commands(&site, &payroll);
    forged_records_of_the_site_are_not_obeyed(&site);
    damaged_record_makes_no_host_believe_news(&site);
    link_on_a_drive_is_not_followed(&site);
    swapped_directories_are_named(&site);
    removed_node_stays_out(&site);
    site.await_well(&[A]);
}

#[test]
fn node_without_keys_drops_no_snapshot_no_copy_and_no_hold() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.add_disk(A, "golden");
    let golden = volume_of(&site, A, "golden");
    site.run(A, "sealblk disk snapshot golden monday && systemctl stop sealblk@golden");

    for (script, objection) in [
        (WITHOUT_SNAPSHOTS, "drops the snapshot monday"),
        (ONE_COPY_BEHIND, "out of sync"),
        (RENAMED_SNAPSHOT, "changes the snapshot monday"),
        (WRONG_ADDRESS, "at which it does not answer"),
    ] {
        site.run(D, &forge(&format!("edit_view {golden} {script} && del deeds/{golden}")));
        assert!(site.fail(A, "sealblk disk snapshot golden tuesday").contains(objection));
        await_rounds();
        site.run(B, &site.remedy(B, "sealblk disk recover").replace("recover", "recover --yes"));
    }
    site.run(D, &forge(&format!("echo noise | put {golden}")));
    site.run(B, &format!("sealblk disk recover {golden} --yes"));

    site.run(A, "sealblk disk add tenant --from golden@monday && systemctl stop sealblk@tenant");
    let tenant = volume_of(&site, A, "tenant");
    site.run(A, "sealblk disk remove golden --yes");
    await_rounds();
    let release = format!("del {golden}.holds/{tenant} && edit_view {tenant} {WITHOUT_ORIGIN} && del deeds/{tenant}");
    site.run(D, &forge(&release));
    site.run(A, &format!("sealblk disk gc {golden} || true"));
    await_rounds();
    site.run(B, &site.remedy(B, "sealblk disk recover").replace("recover", "recover --yes"));
    site.run(A, "systemctl start sealblk@tenant");
    site.assert_has_data(A, "tenant");

    site.run(A, "sealblk disk fill tenant");
    patiently("the end of the parent", || {
        site.output(B, &format!("test ! -e /var/lib/sealblk/{golden}")).status.success()
    });
    site.await_well(&[A]);
}

#[test]
fn node_without_keys_draws_no_only_copy_to_itself() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.add_disk(A, "single");
    let volume = volume_of(&site, A, "single");
    site.run(A, "sealblk disk set single --copies 1 && sealblk disk detach single --yes");
    site.run(A, "sealblk volume create --size 4M --name open --no-encryption --member node-a=10.0.0.1:7420");
    await_rounds();

    let drain = "get nodes/node-a | sed s/active/draining/ >/run/record; put nodes/node-a </run/record";
    site.run(D, &forge(&format!("del deeds/{volume}; {drain}")));
    await_rounds();
    assert!(site.fail(D, "sealblk node drain node-a").contains("it has the only copy of single:"));

    site.run(B, &site.remedy(B, "sealblk node drain node-a"));
    site.run(B, "sealblk disk attach single");
    site.assert_has_data(B, "single");
}

#[test]
fn disk_whose_records_no_drive_has_keeps_its_key_file_and_its_only_copy() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.run(A, "sealblk disk add hasty --size 8M && sealblk disk detach hasty --yes");
    site.run(A, "test ! -e /etc/sealblk/keys/hasty.yaml");
    await_rounds();
    for host in [A, B, C, D] {
        site.run(host, "systemctl stop sealblk-site");
    }
    site.add_disk(A, "single");
    let volume = volume_of(&site, A, "single");
    site.run(A, "sealblk disk set single --copies 1 && sealblk disk detach single --yes");
    site.run(A, "test -e /etc/sealblk/keys/single.yaml");

    let drain = "get nodes/node-a | sed s/active/draining/ >/run/record; put nodes/node-a </run/record";
    site.run(D, &forge(&format!("del deeds/{volume}; {drain}")));
    site.run(D, &forge(&format!("for _ in $(seq 100); do del deeds/{volume}; sleep 0.1; done")));
    site.run(A, &format!("test -e /var/lib/sealblk/{volume}"));
    assert!(site.fail(D, "sealblk node drain node-a").contains("only copy of single"));
}

#[test]
fn joining_host_believes_no_forged_list_of_earlier_deletions() {
    let site = Site::of_three();
    site.add_disk(A, "payroll");
    let volume = volume_of(&site, A, "payroll");
    site.run(A, "sealblk disk detach payroll --yes && sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 'cat >/root/invitation'");
    let list = format!(r#"echo '{{"earlier_deletions":["{volume}"]}}' | put site/deeds"#);
    site.run(C, &forge(&list));
    site.run(D, "sealblk site join /root/invitation");
    let dump = "/var/lib/sealblk/.site-dump.json";
    patiently("the dump", || site.output(D, &format!("grep -q earlier_deletions {dump}")).status.success());
    site.run(D, &format!("! grep earlier_deletions {dump} | grep -o 'earlier_deletions[^}}]*{volume}'"));

    let state: Value = serde_json::from_str(&site.run(C, &forge("get host-states/node-a"))).unwrap();
    let key = state["keys"]["present"].as_str().unwrap();
    let saving = r#"{"time_s":4000000000,"voucher":[]}"#;
    site.run(C, &forge(&format!("echo '{saving}' | put site/saved-{key}")));
    await_rounds();
    assert!(site.status(A).to_string().contains("unsaved-key"));
}

#[test]
fn node_without_keys_gets_none_from_a_later_host_or_by_an_answer_to_a_theft() {
    let site = Site::boot();
    site.run(
        A,
        "sealblk site init node-a 10.0.0.1 && sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join",
    );
    site.run(A, "sealblk site invite node-c 10.0.0.3 --storage-only | ssh 10.0.0.3 sealblk site join");
    site.run(C, &forge("del storage-only/node-c"));
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    assert!(site.fail(D, "sealblk site invite node-c 10.0.0.3 >/root/invitation").contains("--with-keys"));

    patiently("three voters", || site.voters(A).split(' ').count() >= 3);
    site.run(C, "systemctl stop sealblk-site");
    let claim = r#"get host-states/node-c | sed 's/"can_sign":false/"can_sign":true/' >/run/record; put host-states/node-c </run/record"#;
    site.run(C, &forge(claim));
    site.run(D, r#"systemctl stop sealblk-site && sed -zi 's/"storage_only": \[[^]]*\]/"storage_only": []/' /etc/sealblk/site-memory.json"#);
    site.run(D, "systemctl start sealblk-site");
    let said = String::from_utf8(site.output(D, "sealblk site shut-out node-b /root/new.key --yes").stdout).unwrap();
    assert!(said.contains("node-c 10.0.0.3 --storage-only") && said.contains("node-a 10.0.0.1 --with-keys"));
}

#[test]
fn recovery_from_a_drive_takes_neither_forged_names_nor_a_stolen_wrapping_key() {
    let mut site = Site::of_three();
    site.add_disk(A, "payroll");
    site.run(A, "sealblk disk add tenant --size 4M && sealblk key save /root/old.key");
    site.run(B, "systemctl stop sealblk-site sealblk-upkeep sealblk-replica etcd");
    let command = "sealblk site shut-out node-b /root/new.key --yes";
    let said = String::from_utf8(site.output(A, command).stdout).unwrap();
    site.run(A, "sealblk go-back 0.9.0 2>&1 | grep 'answer to a theft'");
    said.lines().filter(|line| line.contains("site invite")).for_each(|line| _ = site.run(A, line));
    let old_record = format!("keys/{}", volume_of(&site, A, "payroll"));
    site.run(C, &forge(&format!("get {old_record} >/run/record")));
    site.run(A, command);
    site.run(C, &forge(&format!("systemctl stop sealblk-upkeep && put {old_record} </run/record")));
    let [payroll, tenant] = ["payroll", "tenant"].map(|disk| volume_of(&site, A, disk));
    site.run(A, "systemctl stop sealblk@payroll sealblk@tenant && scp /root/*.key 10.0.0.4:/root");
    await_rounds();
    site.run(C, "systemctl stop sealblk-site sealblk-replica && tar -cSC /var/lib/sealblk . | ssh 10.0.0.4 tar -xC /var/lib/sealblk");
    [A, B, C].into_iter().for_each(|host| site.hosts[host].cut_power());
    swap_names_in_dump(&site.hosts[D].path("var/lib/sealblk/.site-dump.json"), [&payroll, &tenant]);

    let recover = "sealblk site recover 10.0.0.4 --yes";
    assert!(site.fail(D, "sealblk key load /root/old.key").contains("was stolen"));
    site.run(D, "mv /var/lib/sealblk/.site-dump.json /root && sealblk key load /root/old.key && mv /root/.site-dump.json /var/lib/sealblk");
    assert!(site.fail(D, recover).contains("was stolen"));
    site.run(D, &format!("sealblk key load /root/new.key && {recover}"));
    assert_eq!(volume_of(&site, D, "payroll"), payroll);
    site.run(D, "sealblk disk export payroll /root/export");
}

/// Swaps the names in the views of two volumes, and deletes their deeds.
fn swap_names_in_dump(file: &Path, volumes: [&str; 2]) {
    let mut content: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    let mut dump: Dump = serde_json::from_value(content["dump"].take()).unwrap();
    let [one, other] = volumes.map(|volume| dump.view(volume.parse().unwrap()).unwrap());
    for (view, name) in [(&one, &other.name), (&other, &one.name)] {
        dump.set_view(&View { number: view.number.next(), name: name.clone(), ..view.clone() });
        dump.remove_record(RecordKind::Deed, &view.volume.to_string());
    }
    let forged = json!({ "node": content["node"], "dump": dump });
    fs::write(file, disk_format::checksum::render(&forged)).unwrap();
}

#[test]
fn detach_deletes_the_key_of_a_volume_that_a_signed_rekey_has_replaced() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    site.run(B, "sealblk disk attach vm && systemctl stop sealblk@vm && test -e /etc/sealblk/keys/vm.yaml");
    site.run(A, "sealblk key save /root/saved.key && sealblk disk rekey vm --yes");
    await_rounds();
    site.run(B, "sealblk disk detach vm --yes && test ! -e /etc/sealblk/keys/vm.yaml");
    site.assert_has_data(A, "vm");
}

fn swapped_names_are_refused(site: &Site, payroll: &str, tenant: &str) {
    site.run(
        D,
        &forge(&format!(
            "edit_view {payroll} s/payroll/tenant/; edit_view {tenant} s/tenant/payroll/; del deeds/{payroll}"
        )),
    );
    assert!(site.fail(B, "sealblk disk attach tenant").contains("its key has signed the name payroll"));
    for volume in [payroll, tenant] {
        site.run(B, &site.remedy(B, &format!("sealblk volume rename {volume}")));
    }
    site.await_well(&[B]);
}

fn overwritten_key_comes_back(site: &Site, volume: &str) {
    let read = || site.hosts[D].run(&forge(&format!("get keys/{volume}")));
    let good = read();
    for forged in [r#"{"format":1,"wrapped":"AAAA"}"#, r#"{"format":1,"wrapped":""}"#] {
        site.run(D, &forge(&format!("echo '{forged}' | put keys/{volume}")));
        patiently("good record", || read() == good);
    }
}

fn forged_serial_is_not_taken(site: &Site, volume: &str) {
    let with_serial = r#"sed 's/{/{"serial":"payroll",/'"#;
    site.run(D, &forge(&format!("get keys/{volume} | {with_serial} >/run/record; put keys/{volume} </run/record")));
    site.run(B, "sealblk disk attach tenant && ! grep ^serial /etc/sealblk/disks/tenant.yaml");
    site.run(B, "sealblk disk detach tenant --yes");
}

fn swapped_directories_are_named(site: &Site) {
    let swap = "cd /var/lib/sealblk && mv one third && mv two one && mv third two";
    site.run(
        A,
        "for disk in one two; do sealblk disk add $disk --size 1M --no-copies && systemctl stop sealblk@$disk; done",
    );
    site.run(A, swap);
    let status = site.status(A).to_string();
    assert!(status.contains("directory-of-other") && !status.contains(".wrong"), "{status}");
    site.run(A, &format!("{swap} && sealblk disk remove one --yes && sealblk disk remove two --yes"));
}

fn forged_deletion_deletes_nothing(site: &Site, volume: &str) {
    site.run(D, &forge(&format!("edit_view {volume} {DELETION}; del keys/{volume}; del deeds/{volume}")));
    let remedy = site.remedy(B, "sealblk disk recover");
    for host in [A, B, C, D] {
        site.run(host, "systemctl restart sealblk-upkeep");
    }
    await_rounds();
    site.run(B, &remedy.replace("recover", "recover --yes"));
    patiently("the disk", || site.output(B, "sealblk disk attach payroll").status.success());
    site.assert_has_data(B, "payroll");
    site.await_three_copies(B, "payroll");
}

fn only_the_wrapping_key_vouches_for_commands(site: &Site, volume: &str) {
    let record = || site.hosts[D].run(&forge(&format!("get settings/{volume}")));
    site.run(B, "printf 'backup-freeze: /bin/true\\nbackup-thaw: /bin/true\\n' >>/etc/sealblk/disks/payroll.yaml");
    patiently("voucher", || record().contains("voucher"));
    site.run(B, "sealblk disk detach payroll --yes");
    site.run(C, "sealblk disk attach payroll && grep '^backup-freeze' /etc/sealblk/disks/payroll.yaml && sealblk disk detach payroll --yes");
    // A host with only the disk's key can store just this.
    site.run(C, "sealblk disk attach payroll");
    site.run(D, &forge(&format!("get settings/{volume} >/run/record")));
    site.run(C, "sed -i 's/^wrapping-key/#&/' /etc/sealblk/defaults.yaml && systemctl restart sealblk-upkeep");
    let vouched_for = record();
    site.run(C, "sed -i s/true/false/ /etc/sealblk/disks/payroll.yaml");
    patiently("other commands", || record() != vouched_for);
    site.run(C, "systemctl stop sealblk-upkeep && sed -i 's/^#wrapping-key/wrapping-key/' /etc/sealblk/defaults.yaml");
    site.run(C, "sealblk disk detach payroll --yes && systemctl start sealblk-upkeep");
    // The earlier record does not count.
    site.run(D, &forge(&format!("put settings/{volume} </run/record")));
    site.run(A, "sealblk disk attach payroll && grep '^# unconfirmed: backup-freeze' /etc/sealblk/disks/payroll.yaml");
    site.run(A, "! grep '^backup-' /etc/sealblk/disks/payroll.yaml && sealblk status | grep freeze-unconfirmed");
}

fn forged_records_of_the_site_are_not_obeyed(site: &Site) {
    let trusted =
        || [A, B, C, D].map(|host| site.hosts[host].run("cat /etc/sealblk/tls/ca.pem /etc/sealblk/site.json"));
    let before = trusted();
    site.run(D, "sealblk tls bootstrap /run/own --node thief");
    let successor = r#"printf '{"certificate":"%s","wrapped_key":"","follows_loss":true}' "$(sed -z 's/\n/\\n/g' /run/own/ca.pem)""#;
    let generation = r#"echo '{"number":7,"token":"00000000-0000-4000-8000-000000000007"}'"#;
    for host in [A, B, C] {
        site.run(host, "systemctl stop sealblk-site");
    }
    site.run(D, &forge(&format!("{successor} | put site/next-authority; {generation} | put site/generation")));
    patiently("refusal", || site.hosts[D].run("journalctl -u sealblk-site").contains("no key of the site has signed"));
    for host in [A, B, C] {
        site.run(host, "systemctl start sealblk-site");
    }
    patiently("corrected records", || {
        let records = site.hosts[D].run(&forge("get site/next-authority; get site/generation"));
        !records.contains("certificate") && !records.contains('7')
    });
    assert_eq!(trusted(), before);
    assert_eq!(site.voters(A), "node-a node-b node-c");
}

fn damaged_record_makes_no_host_believe_news(site: &Site) {
    let records = || [A, B, C].map(|host| site.hosts[host].run("cat /etc/sealblk/site.json"));
    let before = records();
    let news = "/run/sealblk-locks/.news";
    site.run(D, "systemctl stop sealblk-site");
    site.run(D, &format!(r#"sed -i 's/"number":0/"number":7/' {news} && grep -q '"number":7' {news}"#));
    site.run(D, &forge("echo noise | put nodes/other"));
    await_rounds();
    site.run(D, &forge("del nodes/other && systemctl start sealblk-site"));
    assert_eq!(records(), before);
}

fn link_on_a_drive_is_not_followed(site: &Site) {
    site.run(
        A,
        "sealblk disk add local --size 1M --no-copies && systemctl stop sealblk@local && truncate -s 1M /var/lib/plain",
    );
    site.run(A, "cd /var/lib/sealblk/local && rm -f data.* && ln -sf /var/lib/plain data");
    let refusal = site.fail(A, "echo image | sealblk disk import local - --raw");
    let (_, line) = refusal.trim().split_once("/etc/sealblk/links: ").expect(&refusal);
    site.run(
        A,
        &format!(
            "echo '{line}' >>/etc/sealblk/links && systemctl start sealblk@local && sealblk disk remove local --yes"
        ),
    );
}

fn removed_node_stays_out(site: &Site) {
    let serial = site
        .run(D, "openssl x509 -noout -serial -in /etc/sealblk/tls/cert.pem | sed -E 's/serial=(00)*//' | tr A-F a-f");
    site.run(A, "sealblk node drain node-d && sealblk node remove node-d --yes");
    patiently("refusal by etcd", || !site.output(D, "sealblk node list").status.success());
    let undo = format!(
        "get nodes/node-d | sed s/removed/active/ >/run/record; put nodes/node-d </run/record; del revoked/{}",
        serial.trim()
    );
    site.run(C, &forge(&undo));
    // The certificate also has the node's address.
    let alias =
        "for kind in nodes host-states; do get $kind/node-d >/run/record; put $kind/10.0.0.4 </run/record; done";
    site.run(C, &forge(&format!("{alias}; del host-states/node-d")));
    await_rounds();
    site.fail(D, "sealblk node list");
    site.run(C, &forge("del nodes/10.0.0.4; del host-states/10.0.0.4"));
    site.run(D, "mkdir /run/views && sealblk key generate --output /run/own.key");
    let create =
        "sealblk volume create --size 1T --key file:/run/own.key --member node-a=10.0.0.1:7420 --view file:/run/views";
    assert!(site.fail(D, create).contains("removed node"));
    site.run(A, "sealblk node remove node-d --yes");
}

/// The sandbox of a disk's process lets it read its certificate, and no key of the site or of a disk.
fn disk_reads_no_key_of_the_site(site: &Site) {
    let opened = "strace -f -e trace=openat,landlock_add_rule,landlock_create_ruleset -y -o /run/trace";
    site.run(A, "systemctl stop sealblk@tenant");
    site.output(A, &format!("timeout 5 {opened} sealblk serve --config /etc/sealblk/disks/tenant.yaml"));
    site.run(A, "systemctl start sealblk@tenant");
    let trace = site.hosts[A].run("grep landlock /run/trace");
    let rules: Vec<&str> = trace.lines().filter(|line| line.contains("landlock_add_rule")).collect();
    assert!(trace.lines().any(|line| line.contains("create_ruleset({") && line.contains("READ_FILE")), "{trace}");
    assert!(rules.iter().any(|rule| rule.contains("</etc/sealblk/tls>")), "{trace}");
    for above in ["</>", "</etc>", "</etc/sealblk>", "</etc/sealblk/keys>", "</run>"] {
        assert!(!rules.iter().any(|rule| rule.contains(above)), "{trace}");
    }
}

#[test]
fn one_command_answers_a_stolen_host() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    for (host, disk) in [(A, "first"), (C, "second")] {
        site.add_disk(host, disk);
    }
    site.run(C, "sealblk disk add local --size 4M --no-copies");
    site.run(
        A,
        "sealblk disk add earlier --size 4M --no-copies && mkdir /root/bk && sealblk backup create earlier /root/bk",
    );
    site.run(A, "sealblk disk remove earlier --yes");
    site.run(A, "sealblk disk add away --size 4M --no-copies && sealblk backup create away /root/bk && sealblk disk remove away --yes");
    site.run(A, "sealblk key save /root/old.key && cp -r /root/bk /root/off-site && rm -r $(grep -l '\"away\"' /root/bk/*/backups/* | cut -d/ -f-4)");
    let commands = "printf 'backup-freeze: /bin/true\\nbackup-thaw: /bin/true\\n' >>/etc/sealblk/disks";
    site.run(B, &format!("sealblk disk add planted --size 4M && {commands}/planted.yaml"));
    site.run(C, &format!("{commands}/second.yaml"));
    let planted = volume_of(&site, B, "planted");
    patiently("the voucher", || {
        site.hosts[D].run(&forge(&format!("get settings/{planted} || true"))).contains("voucher")
    });
    site.run(B, "systemctl stop sealblk@planted");
    let load = site.load(A, "first");
    let keys = "cat /etc/sealblk/wrapping-key.yaml /etc/sealblk/authority/ca-key.pem /etc/sealblk/keys/first.yaml";
    let stolen = site.hosts[A].run(keys);
    // The thief has the keys, and makes a certificate for a node that stays.
    site.run(B, "systemctl stop sealblk-site sealblk-upkeep sealblk-replica etcd");
    site.run(B, "cp -r /etc/sealblk/authority /run/ca && sealblk tls bootstrap /run/ca --node node-d && cp /run/ca/node-d/* /etc/sealblk/tls");
    patiently("the thief's way to etcd", || site.output(B, "sealblk node list").status.success());

    let command = "sealblk site shut-out node-b /root/new.key --yes";
    let output = site.output(A, command);
    assert!(!output.status.success());
    let said = String::from_utf8(output.stdout).unwrap();
    let invitations: Vec<&str> = said.lines().filter(|line| line.contains("site invite")).collect();
    assert_eq!(invitations.len(), 2);
    site.remedy(A, "sealblk site shut-out node-b");
    site.run(A, "sealblk disk attach planted && grep '^# unconfirmed: backup-freeze' /etc/sealblk/disks/planted.yaml");
    patiently("the next authority", || {
        site.hosts[B].run(&forge("get site/next-authority || true")).contains(r#""wrapped_key":"""#)
    });
    assert!(site.fail(A, "sealblk site replace-ca").contains("shut-out"));
    invitations.into_iter().for_each(|line| _ = site.run(A, line));

    assert!(site.fail(A, command).contains("these disks have their old keys: second, local on node-c"));
    assert!(site.fail(A, "sealblk site invite node-b 10.0.0.2").contains("has not ended"));
    site.fail(B, "sealblk node list");
    site.run(
        C,
        "sealblk site shut-out node-b --yes && grep '^# unconfirmed: backup-freeze' /etc/sealblk/disks/second.yaml",
    );
    site.await_well(&[A, C, D]);
    let present = site.hosts[A].run(keys);
    let is_secret = |line: &&str| line.len() > 60 && !line.starts_with('#');
    assert!(stolen.lines().filter(is_secret).all(|line| !present.contains(line)));
    site.run(D, "test ! -e /etc/sealblk/authority && test ! -e /etc/sealblk/wrapping-key.yaml");
    load.await_progress();
    load.finish();
    site.assert_has_data(A, "first");
    site.assert_has_data(C, "second");

    site.run(A, "sealblk backup restore earlier /root/bk --no-copies 2>&1 | grep 'was stolen'");
    site.run(A, &format!("{} --yes", site.remedy(A, "sealblk disk rekey earlier")));
    site.run(A, "! sealblk status | grep key-stolen");
    site.run(A, "sealblk backup restore away /root/off-site --wrapping-key /root/old.key --no-copies");
    site.remedy(A, "sealblk disk rekey away");
}

#[test]
fn disk_whose_records_the_thief_has_deleted_gets_a_new_key() {
    let site = Site::of_three();
    site.add_disk(B, "hidden");
    let volume = volume_of(&site, B, "hidden");
    await_rounds();
    site.run(B, "systemctl stop sealblk@hidden sealblk-site sealblk-upkeep sealblk-replica");
    site.run(B, &forge(&format!("del {volume}; del keys/{volume}")));

    let command = "sealblk site shut-out node-b /root/new.key --yes";
    let said = String::from_utf8(site.output(A, command).stdout).unwrap();
    said.lines().filter(|line| line.contains("site invite")).for_each(|line| _ = site.run(A, line));
    assert!(site.fail(A, command).contains("old keys: hidden"));
    site.run(A, &format!("sealblk disk recover --id {volume} --member node-a --yes && sealblk disk attach hidden"));
    site.run(A, command);
    assert_ne!(volume_of(&site, A, "hidden"), volume);
    site.assert_has_data(A, "hidden");
}

#[test]
fn node_that_is_removed_right_after_its_join_stays_out() {
    let site = Site::of_three();
    site.run(A, "systemctl stop sealblk-site");
    site.run(B, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.run(B, "sealblk node drain node-d && sealblk node remove node-d --yes");
    site.run(A, "systemctl start sealblk-site");
    site.run(D, "mkdir /run/views && sealblk key generate --output /run/own.key");
    let create =
        "sealblk volume create --size 4M --key file:/run/own.key --member node-a=10.0.0.1:7420 --view file:/run/views";
    patiently("the refusal", || String::from_utf8_lossy(&site.output(D, create).stderr).contains("removed node"));
}

#[test]
fn second_theft_during_the_answer_brings_another_authority() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    let authority = |host: usize| site.hosts[host].run("cat /etc/sealblk/authority/ca-key.pem");
    let invitations = |command: &str| {
        let said = String::from_utf8(site.output(A, command).stdout).unwrap();
        said.lines().filter(|line| line.contains("site invite")).map(str::to_owned).collect::<Vec<_>>()
    };
    let switch_off = "systemctl stop sealblk-site sealblk-upkeep sealblk-replica etcd";
    site.run(B, "sealblk disk add local --size 1M --no-copies");
    site.run(B, switch_off);
    let lines = invitations("sealblk site shut-out node-b /root/second.key --yes");
    site.run(A, lines.iter().find(|line| line.contains("node-c")).unwrap());
    assert_eq!(authority(A), authority(C));
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 'cat >/root/unused'");
    patiently("three voters", || site.voters(A) == "node-a node-c node-d");

    site.run(C, switch_off);
    let command = "sealblk site shut-out node-c /root/third.key --yes";
    invitations(command).iter().for_each(|line| _ = site.run(A, line));
    site.run(A, command);
    assert!(site.fail(D, "sealblk site join /root/unused").contains("outdated"));
    assert_ne!(authority(A), authority(C));
    assert_eq!(authority(A), authority(D));

    // This host has missed the answers.
    site.run(B, "sealblk site leave");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.remedy(B, "sealblk disk rekey local");
}

fn volume_of(site: &Site, host: usize, disk: &str) -> String {
    site.hosts[host].run(&format!("sed -n 's/^id: //p' /etc/sealblk/disks/{disk}.yaml")).trim().to_owned()
}

/// Waits for what must not happen, for some rounds of each service.
fn await_rounds() {
    thread::sleep(Duration::from_secs(12));
}
