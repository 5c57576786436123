//! Debian's libvirt runs VMs on the hosts of a site, with the commands of the manual.

use std::fs;

use support::images::Images;
use support::wait_until;

use super::super::copies::blocks;
use super::super::libvirt::{PACKAGES, prepare_libvirt};
use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn vm_is_installed_gets_a_disk_migrates_and_starts_elsewhere_after_a_power_cut() {
    let mut site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M && echo 'iops: 5000' >>/etc/sealblk/disks/vm-1.yaml");
    site.install_guest(A);
    site.await_result(A, "flushed");
    let [plug, _] = blocks(HYPERVISORS, "Add a disk to a VM");
    site.run(A, &plug.replace("10G", "64M"));
    site.await_result(A, "vdb");
    site.run(A, "virsh dumpxml --inactive vm-1 >/srv/vm-1.xml");

    site.migrate(A, B);
    site.await_result(B, "vdb");
    site.run(B, "grep 'iops: 5000' /etc/sealblk/disks/vm-1.yaml");
    assert_eq!(site.files_of_disks(A), "");
    site.run(A, "sealblk disk detach vm-1 && ! sealblk disk detach misspelt");
    site.await_well(&[A, B]);

    site.run(A, "virsh define /srv/vm-1.xml");
    site.assert_no_start(A, "vm-1", "virtual machine vm-1 uses it on node node-b");
    site.run(B, "virsh suspend vm-1");
    site.assert_no_start(A, "vm-1", "virtual machine vm-1 uses it on node node-b");
    site.run(B, "virsh resume vm-1 && systemctl stop sealblk-upkeep");
    site.assert_no_start(A, "vm-1", "it is in use on node node-b");
    assert_eq!(site.files_of_disks(A), "");
    site.await_result(B, "flushed");

    site.hosts[B].cut_power();
    // etcd has no leader for a moment, as if the dead host had been that.
    site.run(C, "systemctl stop sealblk-site && systemctl kill --signal STOP etcd");
    site.run(C, "systemd-run sh -c 'sleep 5; systemctl kill --signal CONT etcd'");
    let flushed = site.last_flushed(B);
    site.run(A, "virsh start vm-1");
    site.await_result(A, "vdb");
    site.assert_found(A, flushed);
}

#[test]
fn hook_keeps_what_only_its_host_has_and_follows_a_new_key() {
    let site = Site::with_libvirt(&[A, B]);
    site.set_up();
    site.run(A, "sealblk disk add vm-1 --size 64M");
    site.run(B, "sealblk disk attach vm-1 && cp /etc/sealblk/keys/vm-1.yaml /srv/old-key");
    site.install_guest(A);
    site.await_result(A, "flushed");

    site.run(A, "virsh dumpxml --inactive vm-1 | ssh 10.0.0.2 virsh define /dev/stdin");
    site.assert_no_start(B, "vm-1", "uses it on node node-a");
    site.run(B, "systemctl is-active sealblk@vm-1 && systemctl stop sealblk@vm-1");
    site.run(B, "echo 'take-over: true' >>/etc/sealblk/disks/vm-1.yaml");
    assert!(site.fail(A, &migration_to(B)).contains("remove `take-over`"));
    site.run(B, "sed -i /take-over/d /etc/sealblk/disks/vm-1.yaml && systemctl start sealblk@vm-1");

    site.run(A, "sealblk disk rekey vm-1 --yes && echo 'poll-us: 0' >>/etc/sealblk/disks/vm-1.yaml");
    site.migrate(A, B);
    site.await_result(B, "flushed");
    site.run(B, "cmp /etc/sealblk/keys/vm-1.old-*.yaml /srv/old-key");
    site.run(A, "grep poll-us /etc/sealblk/disks/vm-1.yaml && systemctl is-active sealblk@vm-1");

    site.run(B, "virsh suspend vm-1 && virsh dumpxml --inactive vm-1 >/srv/vm-1.xml");
    site.migrate(B, A);
    site.run(B, "virsh define /srv/vm-1.xml");
    site.assert_no_start(B, "vm-1", "virtual machine vm-1 uses it on node node-a");
    site.run(A, "virsh resume vm-1");
    site.await_result(A, "flushed");
    site.run(A, "sealblk disk add local --size 4M --no-copies");
    site.run(A, "sealblk disk print local --for libvirt --vm vm-1 | virsh attach-device vm-1 /dev/stdin");
    assert!(site.fail(A, &migration_to(B)).contains("A disk without copies stays on its own host"));
    site.await_result(A, "vdb");

    // The disk's writer needs no etcd for its next guest.
    for host in [A, B, C] {
        site.run(host, "systemctl stop sealblk-site etcd");
    }
    site.run(A, "virsh destroy vm-1 && virsh start vm-1 && ! journalctl -t sealblk | grep 'stays on this host'");
    site.await_result(A, "flushed");
    assert!(site.fail(B, "timeout 50 virsh start vm-1").contains("of etcd at"));
}

#[test]
fn slips_under_libvirt_are_refused_found_or_mended() {
    let site = Site::with_libvirt(&[D]);
    let run = |line: &str| site.run(D, line);
    run("sealblk disk add vm-1 --size 4M && sealblk disk add data --size 4M");
    run(&installation("--memory 128"));

    let owner = "stat --format %U:%G /run/sealblk/data";
    run("systemctl stop sealblk-upkeep && ! virsh attach-disk vm-1 /run/sealblk/data vdb");
    assert_eq!(run(owner), "root:root\n");
    run(&site.remedy(D, "systemctl start sealblk-sockets"));
    assert_eq!(run(owner), "root:kvm\n");
    run("systemctl start sealblk-upkeep && ! virsh attach-disk vm-1 /run/sealblk/data vdb");
    patiently("mended socket", || run(owner) == "root:kvm\n");

    let print = |disk: &str| site.fail(D, &format!("sealblk disk print {disk} --for libvirt --vm vm-1"));
    run("chmod 600 /run/sealblk/data");
    assert!(print("data").contains("QEMU's user libvirt-qemu cannot open it"));
    run("systemctl stop sealblk@data");
    assert!(print("data").contains("no process answers there"));
    assert!(print("vm-1").contains("it has that disk already, as vda"));
    run("sealblk disk remove data --yes");

    run("virsh destroy vm-1 && virt-clone --original vm-1 --name clone --auto-clone");
    run("systemctl stop sealblk@vm-1 && virsh start vm-1");
    assert!(run("sealblk disk list").contains("vm-1, clone (not connected)"));
    assert!(site.fail(D, "sealblk disk print other --for qemu").contains("this host has no disk other"));
    site.assert_no_start(D, "clone", "virtual machine vm-1");
    run(&site.remedy(D, "virsh detach-disk --config --domain clone"));
    site.await_well(&[D]);

    assert!(site.fail(D, "sealblk disk print vm-1 --for libvirt --vm clone").contains("virtual machine vm-1"));
    run("kill -STOP $(cat /run/libvirt/qemu/vm-1.pid) && systemctl restart sealblk@vm-1");
    run(&site.remedy(D, "journalctl"));
    run("kill -CONT $(cat /run/libvirt/qemu/vm-1.pid)");

    // Neither a VM that runs nor a VM without such a disk depends on the program.
    run("chmod -x /usr/bin/sealblk && systemctl restart libvirtd && virsh start clone && virsh destroy clone");
    run("chmod +x /usr/bin/sealblk && virsh destroy vm-1 && chmod 600 /run/sealblk/vm-1");
    site.assert_no_start(D, "vm-1", "QEMU's user libvirt-qemu cannot open it");
    run("systemctl stop sealblk@vm-1 && mv /etc/sealblk/keys/vm-1.yaml /srv");
    site.assert_no_start(D, "vm-1", "cannot start sealblk@vm-1");

    run("virsh autostart vm-1");
    site.assert_no_start(D, "vm-1", "sealblk starts the VM when its disks can be had");
    site.remedy(D, "virsh start vm-1");
    run("mv /srv/vm-1.yaml /etc/sealblk/keys");
    patiently("the VM", || site.runs(D, "vm-1"));

    // dpkg keeps the hook.
    run("virsh destroy vm-1 && dpkg --remove sealblk && virsh start vm-1");
}

#[test]
fn printed_arguments_start_qemu_and_a_foreign_back_end_is_left_alone() {
    let site = Site::with_libvirt(&[D]);
    let run = |line: &str| site.run(D, line);
    fs::copy(Images::get().boot_disk(), site.hosts[D].path("srv/image")).unwrap();
    run("sealblk disk add vm-1 --size 64M && sealblk disk import vm-1 /srv/image");
    let [qemu] = blocks(HYPERVISORS, "QEMU");
    let job = "-fw_cfg name=opt/sealblk/job,string=true -serial null -serial file:/srv/said";
    assert!(run(&format!("{} {job} && cat /srv/said", qemu.trim_end())).contains("DONE 0"));

    run("virt-install --name vm-1 --memory 128 --osinfo linux2022 --import --disk none --network none \
         --graphics none --print-xml | virsh define /dev/stdin");
    let [_, share_memory] = blocks(HYPERVISORS, "Add a disk to a VM");
    run(share_memory);
    run("qemu-storage-daemon --daemonize --blockdev null-co,node-name=n,read-zeroes=on \
         --export vhost-user-blk,id=e,node-name=n,num-queues=2,addr.type=unix,addr.path=/run/other && chmod 666 /run/other");
    run(
        "sealblk disk print vm-1 --for libvirt | sed s,sealblk/vm-1,other, | virsh attach-device vm-1 /dev/stdin --config",
    );
    run("virsh start vm-1");

    // The libvirt of a user calls the hook as that user.
    run(
        "virsh dumpxml vm-1 | setpriv --reuid 65534 --regid 65534 --clear-groups /etc/libvirt/hooks/qemu.d/sealblk vm-1 prepare begin -",
    );
}

impl Site {
    /// Boots the hosts, and gets libvirt ready on some of them.
    pub(super) fn with_libvirt(hosts: &[usize]) -> Site {
        Site::boot_debian("debian-libvirt", PACKAGES).with_libvirt_on(hosts)
    }

    pub(super) fn with_libvirt_on(self, hosts: &[usize]) -> Site {
        for &index in hosts {
            let host = &self.hosts[index];
            // libvirt migrates only between hosts that differ.
            host.run(&format!("hostname host-{index} && hostname >/etc/hostname"));
            host.write("etc/hosts", "127.0.0.1 localhost\n10.0.0.1 host-0\n10.0.0.2 host-1\n10.0.0.4 host-3\n");
            host.write("etc/libvirt/libvirtd.conf", &format!("host_uuid = \"{}\"\n", uuid::Uuid::new_v4()));
            // libvirt has to find a hook that comes while it runs.
            host.run("dpkg --purge sealblk");
            prepare_libvirt(host);
            host.run("virsh list");
            host.install_package();
            host.write("boot/job", include_str!("libvirt.sh"));
        }
        self
    }

    /// Creates and starts the VM `vm-1`, whose guest runs `libvirt.sh`.
    pub(super) fn install_guest(&self, host: usize) {
        let arguments = Images::get().arguments();
        // libvirt would round this size, which is that of `support::machine`, for the same reason.
        let memory = "-m 262152K -object memory-backend-memfd,id=odd,size=262152K,share=on -machine memory-backend=odd";
        let options = format!(
            "--memory 16 --vcpus 1 --cpu Nehalem,+rdrand --qemu-commandline='{memory}' \
             --boot 'kernel=/boot/vmlinuz,initrd=/boot/initramfs,cmdline={arguments}' \
             --sysinfo type=fwcfg,entry0.name=opt/sealblk/job,entry0.file=/boot/job \
             --serial file,path=/var/log/console --serial file,path=/{GUEST_LOG},xpath.set=./source/@append=on"
        );
        self.run(host, &installation(&options));
    }

    pub(super) fn migrate(&self, from: usize, to: usize) {
        self.run(from, &migration_to(to));
    }

    #[track_caller]
    pub(super) fn assert_no_start(&self, host: usize, vm: &str, reason: &str) {
        assert!(self.fail(host, &format!("virsh start {vm}")).contains(reason));
    }

    pub(super) fn runs(&self, host: usize, vm: &str) -> bool {
        self.hosts[host].run("timeout 20 virsh list --name || true").lines().any(|name| name == vm)
    }

    /// The last round that the guest has flushed on a host, also on one that is off.
    pub(super) fn last_flushed(&self, host: usize) -> u32 {
        let said = fs::read_to_string(self.hosts[host].drive().join(GUEST_LOG)).unwrap();
        details(&said, "flushed").pop().unwrap().parse().unwrap()
    }

    /// Checks that the guest which has just started has found the round that was `flushed`.
    pub(super) fn assert_found(&self, host: usize, flushed: u32) {
        let found: u32 = self.results(host, "found").pop().unwrap().parse().unwrap();
        assert!(found >= flushed, "round {flushed} was flushed, and the disk has round {found}");
    }

    fn files_of_disks(&self, host: usize) -> String {
        self.run(host, "find /etc/sealblk/disks /etc/sealblk/keys -type f")
    }

    /// Waits until the guest has begun and ended a step on this host.
    pub(super) fn await_result(&self, host: usize, step: &str) {
        let before = self.results(host, step).len();
        wait_until(step, || self.results(host, step).len() >= before + 2);
    }

    pub(super) fn results(&self, host: usize, step: &str) -> Vec<String> {
        details(&fs::read_to_string(self.hosts[host].path(GUEST_LOG)).unwrap_or_default(), step)
    }
}

/// What the guest has said of each run of a step. No step may have failed.
fn details(said: &str, step: &str) -> Vec<String> {
    assert!(!said.contains(" fail "), "{said}");
    let prefix = format!("RESULT {step} ok ");
    let lines = said.split_inclusive('\n');
    lines.filter_map(|line| line.strip_prefix(&prefix)?.strip_suffix('\n')).map(str::to_owned).collect()
}

/// The manual's command that creates `vm-1`, with options in place of those for its size.
pub(super) fn installation(options: &str) -> String {
    let [command] = blocks(include_str!("../../../../docs/getting-started/first-vm.md"), "4. Boot the VM");
    command.replace("--memory 2048 --vcpus 2", &format!("--network none --noautoconsole {options}"))
}

fn migration_to(host: usize) -> String {
    let [command] = blocks(include_str!("../../../../docs/hosts/move.md"), "Migrate a running VM");
    command.replace("new-host", &format!("host-{host}"))
}

const HYPERVISORS: &str = include_str!("../../../../docs/hosts/hypervisors.md");
const GUEST_LOG: &str = "var/log/guest";
