//! Each VM of a site gets its own disk, with its settings, and no other VM gets that disk.

use support::guest::Guest;
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_RO;

use super::super::copies::blocks;
use super::hosts::{A, B, C, Site, patiently};
use super::libvirt::installation;

#[test]
fn paused_vm_owns_its_disk_and_no_second_one_starts() {
    let site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M");
    site.run(B, "sealblk disk attach vm-1 && truncate -s 1M /srv/image");
    site.install_guest(A);
    site.await_result(A, "flushed");

    site.run(A, "virsh migrate --offline --persistent vm-1 qemu+ssh://host-1/system");
    site.assert_no_start(B, "vm-1", "uses it on node node-a");

    site.run(A, "virsh suspend vm-1");
    assert!(
        site.fail(B, "sealblk disk import vm-1 /srv/image --raw")
            .contains("in use by a virtual machine on node node-a")
    );
    site.run(B, "sealblk disk export vm-1 /srv/export");
    site.run(A, "systemctl stop sealblk@vm-1");
    assert!(site.fail(B, "sealblk disk remove vm-1 --yes").contains("a virtual machine on node-a"));
    assert!(site.fail(A, "sealblk disk remove vm-1 --yes").contains("virtual machine vm-1"));
    site.run(A, "systemctl start sealblk@vm-1");
    assert!(site.fail(A, "sealblk disk rename vm-1 other").contains("virtual machine vm-1"));
    let qemu = "timeout 10 qemu-system-x86_64 -display none -M q35 $(sealblk disk print vm-1 --for qemu --memory 64M)";
    site.output(B, qemu);
    site.run(B, "journalctl -u sealblk@vm-1 | grep 'in use by a virtual machine on node node-a'");
    site.run(A, "virsh resume vm-1");
    site.await_result(A, "flushed");

    // Another hook has changed the quotes.
    let hook = "/etc/libvirt/hooks/qemu.d/filter";
    site.hosts[B].write(&hook[1..], "#!/bin/sh\n[ \"$2\" != migrate ] || tr \"'\" '\"'\n");
    site.run(B, &format!("chmod +x {hook}"));
    site.run(A, "virsh suspend vm-1 && virsh migrate --live --persistent vm-1 qemu+ssh://host-1/system");
    let import = "truncate -s 1M /srv/image && sealblk disk import vm-1 /srv/image --raw";
    assert!(site.fail(C, import).contains("in use by a virtual machine on node node-b"));
    assert!(site.fail(B, import).contains("virtual machine vm-1"));
    assert!(site.fail(B, "sealblk disk map vm-1").contains("virtual machine vm-1"));
    site.run(B, "virsh managedsave vm-1 && sealblk disk snapshot vm-1 saved && virsh start vm-1");
    assert!(site.fail(B, "sealblk disk revert vm-1@saved").contains("virtual machine vm-1"));
    let by_id = "sealblk disk import $(sealblk disk list --all --json | grep -o '[0-9a-f-]\\{36\\}') /srv/image --raw";
    assert!(site.fail(B, by_id).contains("virtual machine vm-1"));
    let by_folder = "sealblk disk import /var/lib/sealblk/*-*-*-*-* /srv/image --raw";
    assert!(site.fail(B, by_folder).contains("virtual machine vm-1"));
    site.run(B, "virsh resume vm-1");
    site.await_result(B, "flushed");

    for _ in 0..3 {
        [A, B].into_iter().for_each(|host| _ = site.output(host, "virsh destroy vm-1"));
        let starts = [A, B].map(|host| site.hosts[host].command("virsh start vm-1").spawn().unwrap());
        let started = starts.map(|mut start| start.wait().unwrap().success());
        assert_eq!(started.into_iter().filter(|&has_started| has_started).count(), 1);
    }
}

#[test]
fn name_means_one_volume_and_a_backup_has_the_definition() {
    let site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 4M");
    site.run(A, &installation("--memory 64"));
    assert!(
        site.fail(B, "sealblk disk add vm-1 --size 4M --no-copies").contains("the site has another disk of that name")
    );
    site.run(B, "sealblk disk add own --size 4M --no-copies");
    assert!(site.fail(B, "sealblk disk rename own vm-1").contains("is taken"));
    let has_record = |host: usize, text: &str| {
        site.output(host, &format!("grep -q '{text}' /var/lib/sealblk/.site-dump.json")).status.success()
    };
    patiently("the names", || {
        has_record(A, r#"local_disks[^]]*own"#) && has_record(B, "holdings-node-a.*wrapping_key")
    });
    assert!(site.fail(A, "sealblk disk add own --size 4M").contains("node node-b has another disk of that name"));
    site.run(C, "! grep '<domain' /var/lib/sealblk/.site-dump.json");

    // Release 0.9.0 has allowed this.
    site.run(
        B,
        "sed 's|^socket:.*|socket: /run/sealblk/vm-1|' /etc/sealblk/disks/own.yaml >/etc/sealblk/disks/vm-1.yaml",
    );
    site.run(
        B,
        "systemctl disable --now sealblk@own && rm /etc/sealblk/disks/own.yaml && systemctl start sealblk@vm-1",
    );
    patiently("the names", || has_record(A, r#"local_disks[^]]*vm-1"#));
    site.run(A, "virsh destroy vm-1 && virsh dumpxml vm-1 | ssh 10.0.0.2 virsh define /dev/stdin");
    site.assert_no_start(B, "vm-1", "the VM may mean that one");
    assert!(site.fail(B, "sealblk disk replicate vm-1 --copies 3").contains("another disk of that name"));
    site.run(A, "virsh start vm-1 && virsh destroy vm-1");
    site.run(B, "sealblk disk rename vm-1 other && virsh start vm-1 && virsh destroy vm-1 && virsh undefine vm-1");

    site.run(A, "mkdir /srv/backups && sealblk backup create vm-1 /srv/backups && ! grep -r '<domain' /srv/backups");
    site.run(B, "sealblk disk detach vm-1 --yes");
    site.run(A, "virsh undefine vm-1 && sealblk disk remove vm-1 --yes");
    site.run(A, "sealblk backup restore vm-1 /srv/backups | grep /etc/sealblk/vms/vm-1.xml");
    site.run(A, "virsh define /etc/sealblk/vms/vm-1.xml && virsh start vm-1");

    // A disk without copies is restored on another host, while its own host still has it.
    site.run(A, "virsh destroy vm-1 && sealblk disk remove vm-1 --yes && sealblk disk add vm-1 --size 4M --no-copies");
    site.run(A, "virsh start vm-1 && mkdir /srv/later && sealblk backup create vm-1 /srv/later && scp -r /srv/later 10.0.0.2:/srv");
    patiently("the names", || has_record(B, r#"local_disks[^]]*vm-1"#));
    site.run(B, "sealblk backup restore vm-1 /srv/later --no-copies && virsh define /etc/sealblk/vms/vm-1.xml");
    // The site learns of a run within some seconds.
    patiently("the start", || site.output(B, "virsh start vm-1").status.success());
    site.remedy(C, "virsh destroy vm-1");
}

#[test]
fn outdated_definition_gets_no_disk_of_another_vm() {
    let site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 4M");
    site.run(A, &installation("--memory 64"));
    site.run(A, "virsh migrate --live --persistent vm-1 qemu+ssh://host-1/system && virsh dumpxml vm-1 >/srv/vm.xml");
    site.run(B, "virsh destroy vm-1 && sealblk disk rename vm-1 mail");
    site.run(B, "virsh dumpxml vm-1 | sed s,sealblk/vm-1,sealblk/mail, | virsh define /dev/stdin && virsh start vm-1");
    site.run(B, "sealblk disk add vm-1 --size 4M");
    site.run(B, &installation("--memory 64").replace("--name vm-1", "--name two"));
    // The site learns of a run within some seconds.
    std::thread::sleep(std::time::Duration::from_secs(12));
    site.run(B, "virsh destroy two");
    site.assert_no_start(A, "vm-1", "a disk of the VM two");
    site.run(B, "virsh destroy vm-1");
    site.run(A, "sed s,sealblk/vm-1,sealblk/mail, /srv/vm.xml | virsh define /dev/stdin && virsh start vm-1");

    // The same on the VM's own host, where the other VM has left its disk.
    site.run(A, "sleep 8 && virsh destroy vm-1 && sealblk disk rename mail old");
    site.run(B, "sealblk disk detach mail --yes; sealblk disk rename vm-1 mail");
    site.run(B, "virsh dumpxml two | sed s,sealblk/vm-1,sealblk/mail, | virsh define /dev/stdin && virsh start two");
    site.run(B, "virsh migrate --live --persistent two qemu+ssh://host-0/system");
    site.run(A, "sleep 12 && virsh destroy two");
    site.assert_no_start(A, "vm-1", "a disk of the VM two");

    // The same with disks without copies.
    site.run(A, "virsh undefine vm-1 && virsh undefine two");
    for vm in ["first", "second"] {
        site.run(A, "sealblk disk rename boot before; sealblk disk add boot --size 4M --no-copies");
        let command = installation("--memory 64").replace("--name vm-1", &format!("--name {vm}"));
        site.run(A, &command.replace("vm-1", "boot"));
        site.run(A, &format!("sleep 12 && virsh destroy {vm}"));
    }
    site.assert_no_start(A, "first", "a disk of the VM second");
    site.run(A, "virsh start second --paused && truncate -s 1M /srv/image");
    let by_folder = "sealblk disk import /var/lib/sealblk/boot /srv/image --raw";
    assert!(site.fail(A, by_folder).contains("virtual machine second"));
}

#[test]
fn name_that_two_hosts_take_gives_no_vm_the_other_disk() {
    let site = Site::with_libvirt(&[A, B]);
    site.set_up();
    for (round, options) in [["", ""], ["", "--no-copies"], ["--no-copies", "--no-copies"]].into_iter().enumerate() {
        let add = |host: usize| format!("sealblk disk add twin-{round} --size 4M {}", options[host]);
        let adds = [A, B].map(|host| site.hosts[host].command(&add(host)).spawn().unwrap());
        assert_ne!(adds.map(|mut add| add.wait().unwrap().success()), [true, true]);
    }
    site.run(A, "sealblk disk add own --size 4M --no-copies");
    site.fail(B, "sealblk disk add own --size 4M");
    site.run(A, "sealblk disk remove own --yes");
    site.run(B, "sealblk disk add own --size 4M");

    site.run(A, "sealblk disk add vm-1 --size 4M");
    site.run(A, &installation("--memory 64"));
    let has_run = "sealblk node take-over node-a --yes 2>&1 | grep 'its host answers'";
    patiently("the record of the VM", || site.output(B, has_run).status.success());
    // That record may be from the moment before the start.
    std::thread::sleep(std::time::Duration::from_secs(8));
    site.run(A, "virsh destroy vm-1 && virsh dumpxml vm-1 | ssh 10.0.0.2 virsh define /dev/stdin");
    site.run(B, "sealblk disk attach vm-1 && sealblk disk rename vm-1 old && sealblk disk add vm-1 --size 4M");
    site.assert_no_start(B, "vm-1", "where the VM has last run");
    site.run(A, "virsh start vm-1 && virsh destroy vm-1");
    site.run(A, "sealblk status | grep 'sealblk disk rename vm-1 NEW' && sealblk disk rename vm-1 old");
    site.run(B, "virsh dumpxml vm-1 | sed s,sealblk/vm-1,sealblk/old, | virsh define /dev/stdin && virsh start vm-1");
}

#[test]
fn settings_follow_a_disk_and_an_image_is_named_while_it_is_needed() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    site.run(A, "printf 'serial: books\\nread-only: true\\niops: 900\\n' >>/etc/sealblk/disks/vm.yaml && systemctl restart sealblk@vm");
    patiently("the settings", || {
        let attach = "sealblk disk attach vm && grep 'serial: books' /etc/sealblk/disks/vm.yaml || { sealblk disk detach vm --yes; false; }";
        site.output(B, attach).status.success()
    });
    site.run(B, "echo 'iops: 1000' >>/etc/sealblk/disks/vm.yaml && systemctl reload sealblk@vm");
    site.assert_has_data(B, "vm");
    site.run(B, "sealblk disk set /run/sealblk/vm --bandwidth 0 | grep '1000 requests/s'");
    assert_ne!(Guest::connect(&site.socket(B, "vm")).offered & 1 << VIRTIO_BLK_F_RO, 0);
    site.run(B, "sealblk disk snapshot vm monday");
    assert!(site.fail(B, "sealblk go-back 0.9.0 >&2").contains("refuses read-only"));
    site.run(B, "sed -i /read-only/d /etc/sealblk/disks/vm.yaml && sealblk go-back 0.9.0");
    assert_eq!(site.run(B, "grep iops /etc/sealblk/disks/vm.yaml"), "iops: 1000\n");

    site.run(A, "yes | head -c 4M >/srv/legacy.raw");
    let mentions = |line: &str| site.run(A, line).matches("/srv/legacy.raw").count();
    assert_eq!(
        mentions(
            "sealblk disk add moved --from /srv/legacy.raw; sealblk disk add local --from /srv/legacy.raw --no-copies"
        ),
        2
    );
    assert_eq!([mentions("sealblk disk list"), mentions("sealblk disk list --all")], [2, 1]);
    site.run(A, "sealblk disk fill moved && sealblk disk fill local");
    assert_eq!([mentions("sealblk disk list"), mentions("sealblk disk list --all")], [0, 0]);
}

#[test]
fn paused_guest_on_a_silent_host_outlasts_the_fill_of_its_clone() {
    let site = Site::of_three();
    site.run(A, "sealblk disk add golden --size 4M && echo image | sealblk disk import golden - --raw");
    site.run(A, "sealblk disk snapshot golden@v1 && sealblk disk add vm --from golden@v1");
    site.run(B, "sealblk disk attach vm");
    let mut guest = Guest::connect(&site.socket(B, "vm"));
    guest.stay();
    guest.write(1 << 20, &[7; 4096]);
    guest.pause();
    let refusal = site.fail(A, "sealblk disk fill vm");
    assert!(refusal.contains("is served on node node-b"), "{refusal}");

    site.run(B, "systemctl stop sealblk-upkeep");
    let refusal = site.fail(A, "sealblk disk fill vm --without-origin --yes");
    assert!(refusal.contains("shut its VM down"), "{refusal}");
    site.run(A, "sealblk disk fill vm");
    patiently("status without the origin", || !site.run(B, "sealblk disk status vm").contains("golden"));
    guest.resume();
    assert!(guest.read(0, 4096).starts_with(b"image\n"));
    assert_eq!(guest.read(1 << 20, 4096), [7; 4096]);
}

#[test]
fn existing_vm_is_brought_over() {
    let site = Site::with_libvirt(&[A]);
    site.set_up();
    let image = "/var/lib/libvirt/images/legacy.qcow2";
    site.run(A, &format!("yes | head -c 8M >/srv/raw && qemu-img convert -O qcow2 /srv/raw {image}"));
    let options = "--memory 64 --osinfo linux2022 --import --network none --graphics none --print-xml";
    site.run(A, &format!("virt-install --name legacy --disk {image} {options} | virsh define /dev/stdin"));
    let [commands] = blocks(include_str!("../../../../docs/hosts/hypervisors.md"), "Bring an existing VM over");
    site.run(A, &format!("set -e\n{commands}"));
    patiently("the fill", || site.output(A, "sealblk disk fill legacy").status.success());
    site.run(A, &format!("rm {image} && virsh destroy legacy && systemctl restart sealblk@legacy"));
    site.run(A, "sealblk disk export legacy /srv/export && cmp /srv/export /srv/raw");
}

#[test]
fn disk_with_copies_has_a_user_of_its_own() {
    let site = Site::of_three();
    site.add_disk(A, "vm-1");
    let page = include_str!("../../../../docs/hosts/settings.md");
    let [settings, commands] = blocks(page, "Change the user");
    let [for_copies] = blocks(page, "A disk with copies");
    site.run(A, "mkdir /etc/systemd/system/sealblk@vm-1.service.d");
    site.hosts[A].write("etc/systemd/system/sealblk@vm-1.service.d/override.conf", &format!("{settings}{for_copies}"));
    site.run(A, &format!("set -e; systemctl daemon-reload\n{commands}"));
    site.assert_has_data(A, "vm-1/blk");
    let load = site.load(A, "vm-1/blk");
    site.run(A, "sealblk site renew && systemctl reload sealblk@vm-1 && sealblk disk snapshot vm-1 monday");
    site.run(B, "systemctl restart sealblk-replica");
    load.await_progress();
    load.finish();
    site.await_three_copies(A, "vm-1");
    site.await_well(&[A]);
    assert_eq!(site.run(A, "stat --format %U /proc/$(systemctl show -p MainPID --value sealblk@vm-1)/task"), "vm-1\n");
}
