//! Debian's libvirt runs a machine on a disk that the package's service serves. Its definition is written by hand.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use support::PATIENCE;
use support::images::Images;

use super::{Host, SETTINGS};

#[test]
fn libvirt_machine_keeps_disk_through_reboot_destroy_and_restart_of_service() {
    let host = Host::boot("debian-libvirt", PACKAGES);
    host.install_package();
    host.run("sealblk key generate --output /etc/sealblk/keys/vm-1.yaml");
    host.run("sealblk volume create /var/lib/sealblk/vm-1 --size 64M --key file:/etc/sealblk/keys/vm-1.yaml");
    host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
    host.run("systemctl enable --now sealblk@vm-1");

    prepare_libvirt(&host);
    host.write("vm-1.xml", &domain());
    host.run("virsh define /vm-1.xml && virsh start vm-1");
    let mut guest = Guest::new(&host);
    guest.works();
    assert!(
        host.run("stat --format %U /proc/$(cat /run/libvirt/qemu/vm-1.pid)").starts_with("libvirt"),
        "QEMU has a user of its own"
    );

    host.run("systemctl restart sealblk@vm-1");
    guest.works();
    paused_machine_keeps_disk(&host, &mut guest);
    host.run("virsh reboot vm-1");
    guest.boots += 1;
    guest.works();
    host.run("virsh destroy vm-1 && virsh start vm-1");
    guest.boots += 1;
    guest.works();
    host.run("virsh shutdown vm-1");
    guest.wait("shut off", || host.run("virsh domstate vm-1").starts_with("shut off"));
    let status = host.run("sealblk volume status /run/sealblk/vm-1");
    assert!(status.contains("none is connected"), "{status}");
}

fn paused_machine_keeps_disk(host: &Host, guest: &mut Guest<'_>) {
    const KILL: &str = "systemctl kill --signal KILL sealblk@vm-1";
    let property = |name: &str| host.run(&format!("systemctl show --value --property {name} sealblk@vm-1"));
    let file = "/etc/sealblk/disks/vm-1.yaml";
    let kill_beside_mistake = format!("echo 'mistake: 1' >>{file} && {KILL} && sleep 3 && sed -i /mistake/d {file}");
    for end in [&kill_beside_mistake, "systemctl stop sealblk@vm-1 && systemctl start sealblk@vm-1"] {
        host.run("virsh suspend vm-1 && systemctl reload sealblk@vm-1");
        support::wait_until("the stored connection", || property("NFileDescriptorStore") == "2\n");
        let process = property("MainPID");
        host.run(end);
        support::wait_until("the next process", || {
            property("MainPID") != process && property("SubState") == "running\n"
        });
        let status = host.run("sealblk volume status /run/sealblk/vm-1");
        assert!(!status.contains("none is connected"), "{status}");
        host.run("virsh resume vm-1");
        guest.works();
    }
    // The connection of a running machine has to end with its process.
    host.run(&format!("virsh suspend vm-1 && sleep 1 && virsh resume vm-1 && sleep 1 && {KILL}"));
    guest.works();
}

/// Gives the host what [`domain`] boots.
pub fn prepare_libvirt(host: &Host) {
    let images = Images::get();
    for (from, to) in [(images.kernel(), "boot/vmlinuz"), (images.initramfs(), "boot/initramfs")] {
        fs::copy(from, host.path(to)).unwrap();
    }
    host.write("boot/job", include_str!("libvirt.sh"));
    // This host is in namespaces already, and lacks devices for more.
    host.write("etc/libvirt/qemu.conf", "namespaces = []\n");
    host.run("systemctl restart libvirtd");
}

/// The machine of the manual of 0.8.0, emulated and without a network. It boots our kernel, which has no disk to boot from.
pub fn domain() -> String {
    let xml = include_str!("libvirt.xml");
    let kernel = format!(
        "hvm</type><kernel>/boot/vmlinuz</kernel><initrd>/boot/initramfs</initrd><cmdline>{}</cmdline>",
        Images::get().arguments()
    );
    let changes = [
        ("type='kvm'", "type='qemu'"),
        ("host-passthrough", "maximum"),
        ("unit='GiB'>2", "unit='GiB'>1"),
        ("hvm</type>", &kernel),
        ("<interface type='network'><source network='default'/><model type='virtio'/></interface>", ""),
        (
            "<serial type='pty'/>",
            "<serial type='pty'/><serial type='file'><source path='/var/log/guest' append='on'/></serial>",
        ),
        ("<features>", "<sysinfo type='fwcfg'><entry name='opt/sealblk/job' file='/boot/job'/></sysinfo><features>"),
    ];
    changes.into_iter().fold(xml.to_owned(), |xml, (from, to)| {
        assert!(xml.contains(from), "{from} is not in the definition");
        xml.replacen(from, to, 1)
    })
}

/// What the guest has said so far.
pub struct Guest<'a> {
    host: &'a Host,
    boots: usize,
    steps: usize,
}

impl<'a> Guest<'a> {
    /// In its first boot.
    pub fn new(host: &'a Host) -> Guest<'a> {
        Guest { host, boots: 1, steps: 0 }
    }

    /// Waits until the guest has written and compared some more, in the boot that is expected.
    pub fn works(&mut self) {
        let said = || fs::read_to_string(self.host.path("var/log/guest")).unwrap_or_default();
        self.wait("work", || {
            let said = said();
            assert!(!said.contains(" fail "), "{said}");
            said.matches("BOOTED").count() == self.boots && said.matches("RESULT written ok").count() >= self.steps + 2
        });
        self.steps = said().matches("RESULT written ok").count();
    }

    fn wait(&self, what: &str, is_so: impl Fn() -> bool) {
        let length = || fs::metadata(self.host.path("var/log/guest")).map_or(0, |file| file.len());
        let (mut said, mut since) = (length(), Instant::now());
        while !is_so() {
            if length() != said {
                (said, since) = (length(), Instant::now());
            }
            let log = || self.host.run("cat /var/log/libvirt/qemu/vm-1.log /var/log/guest");
            assert!(since.elapsed() < PATIENCE, "the machine does not {what}, and says nothing more: {}", log());
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// What a host with libvirt is made of. It can be part of a site.
pub const PACKAGES: &str = "systemd,dbus,iproute2,mawk,strace,etcd-server,openssh-server,openssl,\
                            libvirt-daemon-system,libvirt-clients,qemu-system-x86,qemu-utils,virtinst";
