//! File systems on hosts with other tools, or other rights, than this one has. Each test runs itself again in such a place.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use block_device::file_system::{FileSystem, FileSystemType, Past};
use block_device::loop_device::{LoopDevice, LoopSettings, OpenLoop};
use block_device::tools::Tools;
use support::loopback::run;
use support::paths::this_test;
use support::pattern::pattern;
use tempfile::TempDir;

/// An ext4 with a file, on a loop device that ends with this value.
struct Formatted {
    open: OpenLoop,
    image: File,
    tools: Tools,
    folder: TempDir,
}

impl Formatted {
    fn new() -> Formatted {
        let folder = TempDir::new().unwrap();
        let image = tempfile::tempfile_in(folder.path()).unwrap();
        image.set_len(32 << 20).unwrap();
        let settings = LoopSettings { sector_size_bytes: 4096, is_temporary: true, ..LoopSettings::default() };
        let open = LoopDevice::attach(&image, settings, |_| Ok(())).unwrap();
        let formatted = Formatted { open, image, tools: Tools::default(), folder };
        formatted.file_system().format_if_empty("id", || Past::Unwritten).unwrap();
        formatted.file_system().mount(formatted.dir(), &[]).unwrap();
        fs::write(formatted.dir().join("kept"), pattern(1, 8 << 20)).unwrap();
        formatted.unmount();
        formatted
    }

    fn file_system(&self) -> FileSystem<'_> {
        FileSystem { kind: FileSystemType::Ext4, device: self.open.device, tools: &self.tools }
    }

    fn dir(&self) -> &Path {
        self.folder.path()
    }

    fn unmount(&self) {
        run(Command::new("umount").arg(self.dir()));
    }

    fn enlarge_device(&self) {
        self.image.set_len(1 << 30).unwrap();
        self.open.device.follow_file().unwrap();
    }

    /// Checks the mounted file system, and unmounts it.
    fn assert_grown_and_whole(&self) {
        let found = rustix::fs::statvfs(self.dir()).unwrap();
        let is_kept = fs::read(self.dir().join("kept")).unwrap() == pattern(1, 8 << 20);
        self.unmount();
        assert!(is_kept && found.f_blocks * found.f_frsize > 900 << 20);
        run(Command::new("e2fsck").arg("-fn").arg(self.open.device.path()));
    }
}

/// The folder of the programs that take the place of this host's, if this process is the test's second run.
fn own_programs() -> Option<PathBuf> {
    env::var_os("OWN_PROGRAMS").map(PathBuf::from)
}

/// Writes a script that takes the place of `resize2fs`.
fn replace_resize2fs(folder: &Path, script: &str) {
    fs::write(folder.join("resize2fs"), format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(folder.join("resize2fs"), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs the calling test again, by a command that ends with `env`.
fn run_again(mut command: Command, folder: &Path) {
    command.arg(format!("OWN_PROGRAMS={}", folder.display()));
    command.arg(format!("PATH={}:/usr/sbin:/usr/bin:/sbin:/bin", folder.display()));
    command.arg(env::current_exe().unwrap()).args(["--exact", &this_test()]);
    let said = run(&mut command);
    assert!(said.contains("1 passed"), "{said}");
}

#[test]
fn new_ext4_lacks_the_features_that_newer_tools_add() {
    if own_programs().is_none() {
        let folder = TempDir::new().unwrap();
        // As Debian 13 has it.
        let settings = fs::read_to_string("/etc/mke2fs.conf").unwrap();
        let settings =
            settings.replace("features = has_journal", "features = orphan_file,metadata_csum_seed,has_journal");
        assert!(settings.contains("orphan_file"));
        fs::write(folder.path().join("mke2fs.conf"), settings).unwrap();
        let mut command = Command::new("env");
        command.env("MKE2FS_CONFIG", folder.path().join("mke2fs.conf"));
        return run_again(command, folder.path());
    }
    let formatted = Formatted::new();
    let features = run(Command::new("dumpe2fs").arg("-h").arg(formatted.open.device.path()));
    assert!(features.contains("has_journal") && !features.contains("orphan_file") && !features.contains("csum_seed"));
}

#[test]
fn ext4_whose_growth_without_a_mount_was_killed_is_mounted_by_the_next_attempt() {
    let Some(programs) = own_programs() else {
        let folder = TempDir::new().unwrap();
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set=-sys_resource", "env"]);
        return run_again(command, folder.path());
    };
    let mut kills = 0;
    // The first writes are few and differ. The later ones fill tables.
    for write in (1..).map(|step: u32| step * step) {
        let formatted = Formatted::new();
        formatted.enlarge_device();
        let kill = format!("--inject=pwrite64:signal=KILL:when={write}");
        replace_resize2fs(&programs, &format!("exec strace --output=/dev/null {kill} /sbin/resize2fs \"$@\""));
        let is_killed = formatted.file_system().mount(formatted.dir(), &[]).is_err();
        fs::remove_file(programs.join("resize2fs")).unwrap();
        if is_killed {
            formatted.file_system().mount(formatted.dir(), &[]).unwrap();
        }
        formatted.assert_grown_and_whole();
        if !is_killed {
            break;
        }
        kills += 1;
    }
    assert!(kills >= 3, "{kills}");
}

mod tier_system {
    use super::*;

    /// Root in user-mode Linux has all rights, as on a real node.
    #[test]
    fn ext4_grows_through_its_journal_in_user_mode_linux() {
        let Some(programs) = own_programs() else {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/single_host/block_device/user_mode.sh");
            let mut linux = Command::new("timeout");
            linux.args([
                "300",
                "linux.uml",
                "mem=512M",
                "root=none",
                "rootfstype=hostfs",
                "rootflags=/",
                "ro",
                "quiet",
            ]);
            linux.args(["con=null", "con0=null,fd:1"]).arg(format!("init={script}"));
            linux.arg(format!("TESTS={}", env::current_exe().unwrap().display()));
            linux.arg(format!("TEST={}", this_test()));
            let said = String::from_utf8_lossy(&linux.output().expect("user-mode Linux").stdout).into_owned();
            return assert!(said.contains("1 passed"), "{said}");
        };
        let formatted = Formatted::new();
        formatted.enlarge_device();
        replace_resize2fs(&programs, r#"grep --quiet "^$1 " /proc/mounts && exec /sbin/resize2fs "$@""#);
        formatted.file_system().mount(formatted.dir(), &[]).unwrap();
        formatted.assert_grown_and_whole();
    }
}
