//! Snapshots of a volume in one folder are exported, served and reverted to. Mounting needs root.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use rustix::process::Signal;
use support::configuration::Configuration;
use support::guest::Guest;
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::paused_export::PausedExport;
use support::process::Process;
use support::request::{IOERR, OK, Request, WRITE_ZEROES};
use support::reverts::{is_head_cleared, snapshot_names, stop_when};
use support::served::Served;
use support::serving::Serving;
use support::snapshot_reads::{DiskWithMonday, deletion_ends_readers};
use support::timing::repeat_if_late;
use support::volume::{Volume, is_zero};
use vhost::vhost_user::VhostUserFrontend;

use super::file::{Folder, MIB, SIZE};

/// A volume, and what it has to contain.
struct Disk {
    volume: Volume,
    content: Vec<u8>,
}

impl Disk {
    fn new(configuration: Configuration) -> Disk {
        Disk { volume: Volume::create(configuration, SIZE), content: vec![0; SIZE as usize] }
    }

    /// With data at the start and in the middle, which the snapshot `monday` has. Returns that content, too.
    fn with_monday(configuration: Configuration) -> (Disk, Served, Guest, Vec<u8>) {
        let mut disk = Disk::new(configuration);
        let served = Served::start(&disk.volume);
        let mut guest = served.guest();
        disk.write(&mut guest, 0, &pattern(1, 2 * MIB));
        disk.write(&mut guest, 9 * MIB, &pattern(2, MIB));
        let monday = disk.snapshot("monday");
        (disk, served, guest, monday)
    }

    fn write(&mut self, guest: &mut Guest, at: usize, data: &[u8]) {
        guest.write(at as u64, data);
        self.content[at..at + data.len()].copy_from_slice(data);
    }

    fn zero(&mut self, guest: &mut Guest, at: usize, length: usize) {
        assert_eq!(guest.ranges(WRITE_ZEROES, &[(at as u64 / 512, length as u32 / 512, 1)]), OK);
        self.content[at..at + length].fill(0);
    }

    /// `sealblk volume` with these words and the key, beside the folder `volume`.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command
            .arg("volume")
            .args(words.split(' '))
            .args(self.volume.key_arguments())
            .current_dir(self.volume.folder());
        command
    }

    fn run(&self, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(words)).stdout).unwrap()
    }

    fn snapshot(&self, name: &str) -> Vec<u8> {
        self.run(&format!("snapshot volume {name}"));
        self.content.clone()
    }

    fn export(&self, what: &str) -> Vec<u8> {
        succeed(&mut self.command(&format!("export {what} -"))).stdout
    }

    fn serve(&self, what: &str, more: &[&str]) -> Serving {
        let key = format!("file:{}", self.volume.key_path().display());
        Serving::start(&self.path(what), &[&["--key", &key], more].concat())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.volume.folder().join(name)
    }
}

impl DiskWithMonday for Disk {
    fn exports(&self, file: &str) -> Vec<Command> {
        vec![self.command(&format!("export volume@monday {file}"))]
    }

    fn order(&self, subcommand: &str, arguments: &[&str]) {
        self.run(&format!("{subcommand} volume {}", arguments.join(" ")));
    }
}

fn allocated_mib(file: &Path) -> u64 {
    file.metadata().unwrap().blocks() * 512 / MIB as u64
}

#[test]
fn snapshot_is_read_while_guest_writes_and_others_are_merged() {
    for configuration in [Configuration::USUAL, Configuration::new("threads", true, 4096)] {
        let (mut disk, _served, mut guest, _) = Disk::with_monday(configuration);
        disk.write(&mut guest, MIB, &pattern(3, 4 * MIB));
        disk.zero(&mut guest, 9 * MIB + 4096, 8192);
        let tuesday = disk.snapshot("tuesday");
        disk.write(&mut guest, 3 * MIB, &pattern(4, 8 * MIB));
        disk.snapshot("wednesday");

        let paused = PausedExport::begin(&mut disk.command("export volume@tuesday -"));
        let servers = [disk.serve("volume@tuesday", &[]), disk.serve("volume@tuesday", &["--read-only"])];
        let mut readers = servers.each_ref().map(|server| Guest::connect(server.socket()));
        thread::scope(|scope| {
            let merges = scope.spawn(|| {
                disk.run("delete-snapshot volume monday --wait");
                disk.run("delete-snapshot volume wednesday --wait");
            });
            for turn in 0.. {
                let at = turn % 16 * MIB;
                guest.write(at as u64, &[turn as u8 | 1; MIB]);
                assert!(readers[turn / 16 % 2].read(at as u64, MIB) == tuesday[at..at + MIB], "at {at}");
                if turn >= 32 && merges.is_finished() {
                    break;
                }
            }
        });
        paused.finish().assert_is(&tuesday);
        disk.run("export volume@tuesday image");
        assert!(fs::read(disk.path("image")).unwrap() == tuesday);
        assert!(allocated_mib(&disk.path("image")) <= 6);
        assert_eq!(readers[0].call(0, &Request::write(0, &[1; 4096])).status, IOERR);
        drop(readers);
        servers.into_iter().for_each(Serving::terminate);
    }
}

#[test]
fn deletion_ends_readers_without_wrong_data() {
    let (mut disk, _served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    disk.write(&mut guest, 0, &pattern(3, 12 * MIB));
    let server = disk.serve("volume@monday", &[]);
    deletion_ends_readers(&disk, &monday, server.socket());
    assert!(!disk.path("image").exists());
    support::wait_until("the reason is logged", || server.log().contains("monday was deleted"));
}

#[test]
fn served_snapshot_is_not_taken_for_its_volume() {
    let (disk, served, guest, monday) = Disk::with_monday(Configuration::USUAL);
    let socket = served.socket().to_str().unwrap();
    let mut usurper = Command::new(sealblk_program());
    usurper.arg("serve").arg(disk.path("volume@monday")).args(["--replace", "--socket", socket]);
    assert!(fail(usurper.args(disk.volume.key_arguments())).contains("it serves volume"));
    drop(guest);
    served.terminate().assert_clean();

    let server = disk.serve("volume@monday", &[]);
    let mut reader = Guest::connect(server.socket());
    assert!(reader.read(0, MIB) == monday[..MIB]);
    let mut list = Command::new(sealblk_program());
    list.args(["volume", "list"]).arg(disk.volume.folder()).arg(server.socket().parent().unwrap());
    let listed = String::from_utf8(succeed(&mut list).stdout).unwrap();
    assert!(listed.contains("not served") && listed.contains("1 volume"), "{listed}");
    // These need the volume to themselves.
    disk.snapshot("tuesday");
    disk.run("resize volume 32M");
    assert!(reader.read(9 * MIB as u64, MIB) == monday[9 * MIB..10 * MIB]);
}

#[test]
fn mounted_snapshot_has_the_size_and_holes_of_its_time() {
    let (mut disk, _served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    disk.write(&mut guest, 0, &pattern(3, 12 * MIB));
    disk.run("resize volume 32M");
    let folder = Folder::new();
    let server = disk.serve("volume@monday", &["--mount", folder.path("").to_str().unwrap()]);
    succeed(Command::new("cp").arg("--sparse=always").arg(folder.image()).arg(disk.path("copy")));
    assert!(fs::read(disk.path("copy")).unwrap() == monday);
    assert_eq!(allocated_mib(&disk.path("copy")), 3);
    let image = File::open(folder.image()).unwrap();
    assert_eq!(rustix::fs::seek(&image, rustix::fs::SeekFrom::Data(3 * MIB as u64)), Ok(9 * MIB as u64));
    assert!(fs::write(folder.image(), "x").is_err());
    drop(image);
    server.terminate();
}

#[test]
fn snapshot_needs_its_key_and_gives_way_to_a_folder() {
    let (disk, _served, _guest, monday) = Disk::with_monday(Configuration::USUAL);
    fs::write(disk.path("other"), pattern(9, 64)).unwrap();
    let mut export = Command::new(sealblk_program());
    export.args(["volume", "export", "volume@monday", "-", "--key", "file:other"]).current_dir(disk.volume.folder());
    assert!(fail(&mut export).contains("this is not the key"));
    assert!(fail(&mut disk.command("export volume@monday volume/data --force")).contains("the volume's own data"));
    assert!(disk.export("volume@monday") == monday);
    disk.run("create volume@monday --size 1M");
    assert!(disk.export("volume@monday") == vec![0; MIB]);
}

#[test]
fn name_of_a_disk_brings_its_folder_and_key_to_its_snapshots() {
    let (mut disk, served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    disk.write(&mut guest, 0, &pattern(3, MIB));
    let (dir, key) = (disk.volume.directory().display(), disk.volume.key_path());
    let settings = format!("dir: {dir}\nsocket: {}\nkey: file:{}\n", served.socket().display(), key.display());
    fs::create_dir_all(disk.path("etc/sealblk/disks")).unwrap();
    fs::write(disk.path("etc/sealblk/disks/vm-1.yaml"), settings).unwrap();
    let installed = |words: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", r#"mount --bind etc /etc && exec "$@""#, "sh", sealblk_program()]);
        command.args(words.split(' ')).current_dir(disk.volume.folder());
        command
    };
    assert!(succeed(&mut installed("volume export vm-1@monday -")).stdout == monday);
    let sockets = tempfile::tempdir().unwrap();
    let socket = sockets.path().join("monday.sock");
    let server = Process::start("monday", sockets.path(), installed("serve vm-1@monday --socket").arg(&socket));
    assert!(Guest::connect(&socket).read(0, MIB) == monday[..MIB]);
    guest.enable(0, false);
    succeed(&mut installed("volume revert vm-1@monday"));
    assert!(disk.export("volume") == monday);
    server.terminate();
}

#[test]
fn revert_keeps_the_present_state_and_refuses_a_paused_guest_afterwards() {
    let (mut disk, mut served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    disk.write(&mut guest, 512, &pattern(3, 1024));
    disk.write(&mut guest, 5 * MIB, &pattern(4, 4096));
    disk.zero(&mut guest, 9 * MIB, 8192);
    assert!(fail(&mut disk.command("revert volume@monday")).contains("shut its virtual machine down"));
    guest.enable(0, false);
    assert!(fail(&mut disk.command("revert volume@sunday")).contains("has no snapshot sunday"));
    assert!(!disk.run("snapshots volume").contains("before-revert"));

    let said = disk.run("revert volume@monday");
    assert!(said.contains("13 KiB differed"), "{said}");
    assert!(disk.export("volume") == monday);
    assert!(disk.export(&format!("volume@{}", kept(&said))) == disk.content);
    assert!(guest.frontend.set_vring_enable(0, true).is_err());
    served.wait_for("the reason", |served| served.stderr().contains("has changed the disk since this one used it"));
    drop(guest);
    assert!(served.guest().read(0, 2 * MIB) == monday[..2 * MIB]);
}

#[test]
fn revert_waits_while_the_last_writes_of_an_ended_guest_are_flushed() {
    let (mut disk, served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    disk.write(&mut guest, 512, &pattern(3, 1024));
    let mut slow_drive = Command::new("strace");
    slow_drive.args(["--follow-forks", "--attach", &served.pid().to_string()]);
    slow_drive.args(["--trace", "fdatasync", "--inject", "fdatasync:delay_enter=2s"]);
    let mut slow_drive = Process::start("strace", disk.volume.folder(), &mut slow_drive);
    slow_drive.await_line("attached");
    drop(guest);
    slow_drive.await_line("fdatasync(");
    disk.run("revert volume@monday --discard");
    assert!(disk.export("volume") == monday);
}

/// The name that a revert has given to the state before it.
fn kept(said: &str) -> &str {
    said.split_whitespace().find(|word| word.starts_with("before-revert-")).expect(said)
}

fn last_write(dir: &Path) -> Option<std::time::SystemTime> {
    disk_format::Store::open(dir, disk_format::LockMode::Inspect).unwrap().last_write()
}

#[test]
fn scripts_of_the_format_page_read_snapshots_and_the_disk() {
    let (mut disk, _served, mut guest, monday) = Disk::with_monday(Configuration::USUAL);
    // Whole blocks get marks, and single sectors the pattern.
    disk.zero(&mut guest, 512, 16384);
    disk.zero(&mut guest, 9 * MIB + 8192, 4096);
    disk.write(&mut guest, 8192, &pattern(3, 512));
    let tuesday = disk.snapshot("tuesday");
    disk.write(&mut guest, MIB, &pattern(4, 2 * MIB));
    guest.flush();

    let page = include_str!("../../../docs/format.md");
    for name in ["flatten.py", "decrypt.py"] {
        let mut scripts = page.split("```python\n").filter(|block| block.starts_with(&format!("# {name}")));
        fs::write(disk.path(name), scripts.next().unwrap().split("```").next().unwrap()).unwrap();
    }
    let python = |words: &str| {
        succeed(Command::new("/usr/bin/python3").args(words.split_whitespace()).current_dir(disk.volume.folder()))
    };
    for (name, expected) in [("monday", &monday), ("tuesday", &tuesday), ("", &disk.content)] {
        python(&format!("flatten.py volume flat {name}"));
        python("decrypt.py key 512 flat image");
        assert!(fs::read(disk.path("image")).unwrap() == *expected, "{name}");
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn revert_after_growth_is_finished_after_a_signal_and_a_kill() {
        repeat_if_late(|timing| {
            let (disk, served, guest, mut monday) = Disk::with_monday(Configuration::USUAL);
            drop(guest);
            served.terminate().assert_clean();
            disk.run("resize volume 256M");
            monday.resize(256 * MIB, 0);
            fs::write(disk.path("image"), pattern(3, MIB).repeat(256)).unwrap();
            disk.run("import volume image --raw");
            let dir = disk.volume.directory();
            let mut revert = Process::start("revert", disk.volume.folder(), &mut disk.command("revert volume@monday"));
            if !stop_when(timing, &mut revert, || is_head_cleared(dir, disk.volume.key())) {
                return;
            }
            revert.signal(Signal::TERM);
            revert.signal(Signal::CONT);
            assert!(!revert.await_end().success());
            assert!(revert.said().contains("is not complete: it was interrupted"), "{}", revert.said());

            let before = last_write(dir);
            let mut revert = Process::start("revert", disk.volume.folder(), &mut disk.command("revert volume@monday"));
            if !stop_when(timing, &mut revert, || last_write(dir) != before) {
                return;
            }
            revert.kill();
            assert!(is_zero(&disk.export("volume")[..MIB]), "half a revert looks like a disk");
            disk.run("revert volume@monday");
            assert!(disk.export("volume") == monday);
            assert_eq!(snapshot_names(dir).len(), 2, "only the first attempt keeps a snapshot");
        });
    }
}
