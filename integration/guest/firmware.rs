//! Firmware and boot loaders start Linux from the disk itself.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use support::backend::{Backend, Disk, Engine};
use support::host::check;
use support::images::Images;
use support::machine::{Machine, RunningMachine, Start};
use support::wait_until;

use super::{MIB, md5};

#[test]
fn seabios_boots_by_grub() {
    let disk = BootDisk::serve(&Images::get().boot_disk());
    let mut guest = disk.boot(&[]);
    for then in ["reboot", "end"] {
        disk.assert_booted(&mut guest, "BOOT_IMAGE=(hd0,msdos1)/vmlinuz");
        guest.answer_to("then", then);
    }
    guest.done();
    disk.backend.stop();
}

#[test]
fn seabios_boots_by_syslinux() {
    let folder = tempfile::tempdir().unwrap();
    let disk = BootDisk::serve(&image_with(folder.path(), SYSLINUX));
    let stub = folder.path().join("gdb");
    let mut guest = disk.boot(&["-S", "-gdb", &format!("unix:{},server=on,wait=off", stub.display())]);
    wait_until("QEMU's debugger", || stub.exists());
    // QEMU's emulation would run the MBR in place of the partition's boot sector: see decision 74.
    let rewrite = "set {char[512]} 0x7c00 = {char[512]} 0x7c00";
    let connect = format!("target remote {}", stub.display());
    let mut gdb = Command::new("gdb");
    for command in ["set remotetimeout 60", &connect, "hbreak *0x7c00", "continue", "continue", rewrite, "detach"] {
        gdb.args(["-ex", command]);
    }
    check(&gdb.arg("-batch").output().unwrap());
    disk.assert_booted(&mut guest, "loader=syslinux");
}

#[test]
fn ovmf_boots_by_grub() {
    let folder = tempfile::tempdir().unwrap();
    let disk = BootDisk::serve(&image_with(folder.path(), GRUB_EFI));
    let code = "if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd";
    let variables = "if=pflash,format=raw,snapshot=on,file=/usr/share/OVMF/OVMF_VARS_4M.fd";
    disk.assert_booted(&mut disk.boot(&["-drive", code, "-drive", variables]), "loader=efi");
}

/// A served disk with the content of an image.
struct BootDisk {
    backend: Backend,
    image: Vec<u8>,
    _disk: Disk,
}

impl BootDisk {
    fn serve(image: &Path) -> BootDisk {
        let disk = Disk::create(256, 512);
        disk.import(image);
        let backend = Backend::start(&disk, Engine::IoUring, &[] as &[&str]);
        BootDisk { backend, image: fs::read(image).unwrap(), _disk: disk }
    }

    fn boot(&self, arguments: &[&str]) -> RunningMachine {
        let job = include_str!("firmware.sh");
        Machine { disk: &self.backend.socket(), queues: 1, start: Start::Firmware, job }.start(arguments)
    }

    /// Checks that the kernel has got this argument from its loader, and reads the image from the disk.
    fn assert_booted(&self, guest: &mut RunningMachine, argument: &str) {
        guest.booted_by_firmware();
        let command_line = guest.ok("kernel");
        assert!(command_line.contains(argument), "{command_line}");
        guest.answer_to("megabytes", &(self.image.len() as u64 / MIB).to_string());
        assert_eq!(guest.ok("digest"), md5(&self.image));
    }
}

/// Copies the boot disk, and has a script install another loader on the copy.
fn image_with(folder: &Path, script: &str) -> PathBuf {
    let image = folder.join("image");
    fs::copy(Images::get().boot_disk(), &image).unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(folder).env("ARGUMENTS", Images::get().arguments());
    check(&shell.output().unwrap());
    image
}

const SYSLINUX: &str = r#"
    echo "DEFAULT vmlinuz initrd=initramfs.gz $ARGUMENTS loader=syslinux" | mcopy -i image@@1M - ::/syslinux.cfg
    syslinux --offset 1048576 --install image
    dd if=/usr/lib/syslinux/mbr/mbr.bin of=image conv=notrunc
"#;

const GRUB_EFI: &str = r#"
    printf '%s\n' "linux /vmlinuz $ARGUMENTS loader=efi" "initrd /initramfs.gz" boot >grub.cfg
    mkdir --parents EFI/BOOT
    grub-mkimage --format x86_64-efi --prefix / --config grub.cfg --output EFI/BOOT/BOOTX64.EFI part_msdos fat linux
    mcopy -s -i image@@1M EFI ::/
"#;
