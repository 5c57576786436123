//! The VMs of libvirt come through power cuts and shutdowns of their site, and each runs once.

use std::thread;
use std::time::Duration;

use super::super::copies::blocks;
use super::super::libvirt::PACKAGES;
use super::hosts::{A, B, C, D, Site, patiently};
use super::libvirt::installation;

#[test]
fn vm_comes_back_once_after_each_power_cut_and_holds_no_other_up() {
    let mut site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M && qemu-img create -f qcow2 /var/lib/libvirt/images/router.qcow2 1M");
    site.install_guest(A);
    site.run(
        A,
        "virt-install --name router --memory 32 --osinfo linux2022 --import --disk /var/lib/libvirt/images/router.qcow2 \
         --network none --graphics none --noautoconsole --autostart && virsh autostart vm-1",
    );
    site.await_result(A, "flushed");

    [A, B, C].into_iter().for_each(|host| site.hosts[host].cut_power());
    let flushed = site.last_flushed(A);
    site.boot_without_network(A);
    patiently("the router", || site.runs(A, "router"));
    assert!(!site.runs(A, "vm-1"));
    site.connect(A);
    site.remedy(A, "virsh start vm-1");
    for host in [C, B] {
        site.boot_without_network(host);
        site.connect(host);
    }
    patiently("the VM", || site.runs(A, "vm-1"));
    site.await_result(A, "flushed");
    site.assert_found(A, flushed);
    site.await_well(&[A]);

    // The other host keeps a definition and a saved state that are soon outdated, and sees a migration that is called off.
    site.run(A, "virsh managedsave vm-1 && virsh dumpxml --inactive vm-1 | ssh 10.0.0.2 virsh define /dev/stdin");
    site.run(A, "cp /var/lib/libvirt/qemu/save/vm-1.save /srv && virsh managedsave-remove vm-1 && scp /srv/vm-1.save 10.0.0.2:/srv");
    site.run(A, "sleep 2 && virsh start vm-1");
    site.await_result(A, "flushed");
    site.run(A, "sealblk disk add log --size 4M");
    site.run(A, "sealblk disk print log --for libvirt --vm vm-1 | virsh attach-device vm-1 /dev/stdin --persistent");
    site.run(A, "systemd-run --unit sealblk-test virsh migrate --live --bandwidth 1 --migrateuri tcp://10.0.0.2 vm-1 qemu+ssh://host-1/system");
    patiently("the migration", || site.runs(B, "vm-1"));
    thread::sleep(Duration::from_secs(8));
    site.run(A, "journalctl -u sealblk-test >&2; virsh domjobabort vm-1");
    patiently("the end of the migration", || !site.runs(B, "vm-1"));

    site.run(B, "mv /srv/vm-1.save /var/lib/libvirt/qemu/save && systemctl restart libvirtd");

    assert!(site.fail(B, "sealblk node take-over node-a --yes").contains("its host answers"));
    site.hosts[A].cut_power();
    let flushed = site.last_flushed(A);
    site.run(B, "sealblk node take-over node-a --yes && grep '<name>vm-1' /etc/sealblk/vms/vm-1.xml");
    site.run(B, "ls /var/lib/libvirt/qemu/save/vm-1.outdated-*");
    site.await_result(B, "vdb");
    site.assert_found(B, flushed);
    assert!(site.fail(B, "sealblk node take-over node-a --yes").contains("knows no VM"));

    site.boot_without_network(A);
    patiently("the router", || site.runs(A, "router"));
    site.connect(A);
    patiently("the end of the wait", || {
        site.hosts[A].run("journalctl -b -t sealblk").contains("the VM vm-1 stays off")
    });
    assert!(!site.runs(A, "vm-1"));
    patiently("the record", || {
        site.fail(C, "sealblk node take-over node-a vm-1 --yes").contains("last run on node node-b")
    });
    patiently("the warning", || {
        String::from_utf8_lossy(&site.output(A, "sealblk status").stdout).contains("virsh autostart --disable vm-1")
    });
    site.run(B, "virsh reset vm-1");
    site.await_result(B, "flushed");

    // The thief of a host could have written its definitions.
    site.hosts[B].cut_power();
    let shut_out = "sealblk site shut-out node-b /root/new.key --yes";
    patiently("the answer", || site.fail(A, shut_out).contains("run this command again after that"));
    assert!(site.fail(A, "sealblk node take-over node-b --yes").contains("a thief has their key"));
}

#[test]
fn vm_that_was_cut_off_takes_no_disk_back_and_is_not_taken_for_its_successor() {
    let mut site = Site::with_libvirt(&[A, B]);
    site.set_up();
    // The firmware finds nothing to boot, and never writes.
    site.run(A, "sealblk disk add vm-1 --size 4M");
    site.run(A, &installation("--memory 64"));
    thread::sleep(Duration::from_secs(8));

    site.run(D, "ip link set port0 nomaster");
    site.run(B, "sealblk node take-over node-a --yes");
    thread::sleep(Duration::from_secs(8));
    // libvirt gives a VM that was saved while it was paused the state of a migration.
    site.run(B, "virsh suspend vm-1 && virsh managedsave vm-1 && virsh start vm-1");
    site.run(D, "ip link set port0 master lan");
    patiently("the refusal", || site.hosts[A].run("journalctl -u sealblk@vm-1").contains("has taken over from"));
    site.run(B, "systemctl stop sealblk@vm-1");
    site.run(A, "systemctl restart sealblk@vm-1 && ! journalctl -u sealblk@vm-1 | grep 'taken over from node-b'");
    site.run(B, "systemctl start sealblk@vm-1");

    site.hosts[B].cut_power();
    assert!(site.fail(A, "sealblk node take-over node-b --yes").contains("virsh destroy"));
    site.run(A, "virsh destroy vm-1 && sealblk node take-over node-b --yes");
}

#[test]
fn vm_whose_host_dies_during_its_migration_is_taken_over() {
    let mut site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M");
    site.install_guest(A);
    site.await_result(A, "flushed");
    site.run(A, "systemd-run virsh migrate --live --bandwidth 1 vm-1 qemu+ssh://host-1/system");
    patiently("the migration", || site.runs(B, "vm-1"));
    thread::sleep(Duration::from_secs(5));
    site.run(D, "ip link set port0 nomaster");
    site.hosts[A].cut_power();
    assert!(site.fail(B, "sealblk node take-over node-a --yes").contains("virsh destroy"));
    site.run(B, "virsh destroy vm-1; sealblk node take-over node-a --yes");
    site.await_result(B, "flushed");
}

#[test]
fn guest_writes_until_it_is_saved_when_all_hosts_shut_down_and_goes_on_after_their_boot() {
    let mut site = Site::with_libvirt(&[A]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M");
    site.install_guest(A);
    let [commands] = blocks(include_str!("../../../../docs/hosts/nodes.md"), "Reboot a host, or shut the site down");
    site.run(A, commands);
    // The guest has work to do when the other hosts are ready to power off.
    site.run(A, "systemd-run -p After=libvirt-guests.service -p RemainAfterExit=yes -p ExecStop='/bin/sleep 20' true");
    site.await_result(A, "flushed");

    // One host alone waits for nothing.
    site.hosts[C].shut_down();
    site.boot_without_network(C);
    site.connect(C);
    site.await_three_copies(A, "vm-1");
    site.await_well(&[A, C]);

    [B, C, A].into_iter().for_each(|host| site.hosts[host].begin_shutdown());
    thread::sleep(Duration::from_secs(8));
    let flushed = site.last_flushed(A);
    [B, C, A].into_iter().for_each(|host| site.hosts[host].await_shutdown());
    assert!(site.last_flushed(A) > flushed, "the guest could not write");

    // The power returns only for a moment.
    site.boot_without_network(A);
    site.connect(A);
    site.remedy(A, "virsh start vm-1");
    patiently("libvirt-guests", || site.output(A, "test ! -e /var/lib/libvirt/libvirt-guests").status.success());
    site.run(A, "sync");
    site.hosts[A].cut_power();

    site.boot_without_network(A);
    site.connect(A);
    // The manual's command ends the wait. The VM then waits again, as it did after the boot.
    let service = "sealblk-vm@$(virsh domuuid vm-1)";
    let waits = || site.output(A, &format!("systemctl is-active {service}")).status.success();
    site.remedy(A, "virsh start vm-1");
    patiently("the wait", waits);
    site.run(A, &format!("systemctl disable {service}"));
    patiently("the end of the wait", || !waits());
    site.run(A, &format!("systemctl enable --now {service}"));
    for host in [B, C] {
        site.boot_without_network(host);
        site.connect(host);
    }
    patiently("the VM", || site.runs(A, "vm-1"));
    site.await_result(A, "flushed");
    assert_eq!(site.results(A, "found").len(), 1, "the guest has booted anew");
    site.run(A, "systemctl is-active libvirt-guests");
    let is_enabled = format!("systemctl is-enabled {service}");
    patiently("the end of the wait", || !site.output(A, &is_enabled).status.success());
}

#[test]
fn guest_of_two_hosts_and_a_witness_outlasts_either_of_the_others() {
    let mut site = Site::boot();
    let [commands] = blocks(include_str!("../../../../docs/hosts/nodes.md"), "Two hosts and a witness");
    site.run(A, &format!("set -e\n{}", commands.replace("10G", "4M")));
    patiently("three voters", || site.voters(A) == "node-a node-b witness");
    site.run(C, "test -z \"$(ls /var/lib/sealblk)\"");
    let load = site.load(A, "vm-7");
    for host in [B, C] {
        site.await_well(&[A]);
        site.hosts[host].cut_power();
        load.await_progress();
        site.boot_without_network(host);
        site.connect(host);
    }
    load.finish();
    site.await_well(&[A]);
}

#[test]
fn pacemaker_restarts_a_vm_after_a_power_cut() {
    let packages = format!("{PACKAGES},pacemaker,pacemaker-cli-utils,corosync,resource-agents,crmsh");
    let mut site = Site::boot_debian("debian-pacemaker", &packages).with_libvirt_on(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M");
    site.install_guest(A);
    for host in [A, B, C] {
        site.hosts[host].write("etc/corosync/corosync.conf", COROSYNC);
        site.run(
            host,
            "systemctl stop pacemaker corosync && rm -f /var/lib/pacemaker/cib/* && systemctl start pacemaker",
        );
    }
    // These hosts have no device for fencing, and the third one has no libvirt.
    let settings = "crm configure property stonith-enabled=false && crm node standby host-2";
    patiently("Pacemaker", || site.output(A, settings).status.success());
    let [commands] =
        blocks(include_str!("../../../../docs/failures/dead-host.md"), "Restart VMs automatically with Pacemaker");
    site.run(A, &format!("set -e\n{commands}"));
    patiently("the resource", || {
        site.run(A, "crm_resource --locate --resource vm-1 || true").contains("is running on")
    });
    let (first, second) = if site.runs(A, "vm-1") { (A, B) } else { (B, A) };
    site.await_result(first, "flushed");

    site.hosts[first].cut_power();
    let flushed = site.last_flushed(first);
    site.await_result(second, "flushed");
    site.assert_found(second, flushed);
}

const COROSYNC: &str = "totem {\nversion: 2\ncluster_name: site\n}\nquorum {\nprovider: corosync_votequorum\n}\nsystem {\nsched_rr: no\n}\n\
    nodelist {\nnode {\nname: host-0\nnodeid: 1\nring0_addr: 10.0.0.1\n}\nnode {\nname: host-1\nnodeid: 2\nring0_addr: 10.0.0.2\n}\n\
    node {\nname: host-2\nnodeid: 3\nring0_addr: 10.0.0.3\n}\n}\n";
