//! Backups of a volume in one folder: what they contain, what they read, and what interruptions leave.

mod environment;
mod groups;
mod holes;
mod interruptions;
mod losses;
mod s3;
mod schedule;
mod slips;
mod stored;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use support::configuration::Configuration;
use support::guest::Guest;
use support::loopback::SmallMemory;
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{OK, WRITE_ZEROES};
use support::served::Served;
use support::volume::Volume;
use tempfile::TempDir;

use super::file::{MIB, SIZE};

/// The volume `volume`, what it has to contain, and the directory `target` beside it.
struct Disk {
    volume: Volume,
    content: Vec<u8>,
    /// The target of the backups.
    target: String,
    /// The environment of all commands.
    variables: Vec<(&'static str, String)>,
}

impl Disk {
    fn new(configuration: Configuration) -> Disk {
        Disk::of(Volume::create(configuration, SIZE))
    }

    fn of(volume: Volume) -> Disk {
        fs::create_dir(volume.folder().join("target")).unwrap();
        Disk { volume, content: vec![0; SIZE as usize], target: "target".to_owned(), variables: Vec::new() }
    }

    /// A disk that is not served, with 6 MiB of data.
    fn with_data() -> Disk {
        let mut disk = Disk::new(Configuration::USUAL);
        disk.import(&pattern(1, 6 * MIB));
        disk
    }

    fn import(&mut self, data: &[u8]) {
        fs::write(self.path("image"), data).unwrap();
        self.run("volume import volume image --key file:key --raw");
        self.content.fill(0);
        self.content[..data.len()].copy_from_slice(data);
    }

    fn write(&mut self, guest: &mut Guest, at: usize, data: &[u8]) {
        guest.write(at as u64, data);
        self.content[at..at + data.len()].copy_from_slice(data);
    }

    fn zero(&mut self, guest: &mut Guest, at: usize, length: usize) {
        assert_eq!(guest.ranges(WRITE_ZEROES, &[(at as u64 / 512, length as u32 / 512, 1)]), OK);
        self.content[at..at + length].fill(0);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.volume.folder().join(name)
    }

    /// `sealblk` with these words. `TARGET` stands for the target.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command.args(words.split(' ').map(|word| if word == "TARGET" { &self.target } else { word }));
        command.current_dir(self.volume.folder()).envs(self.variables.clone());
        command
    }

    fn run(&self, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(words)).stdout).unwrap()
    }

    fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{words} --json"))).unwrap()
    }

    fn back_up(&self) -> Made {
        let report = &self.json(CREATE)[0];
        Made {
            name: format!("volume@{}", report["backup"].as_str().unwrap()),
            content: self.content.clone(),
            read_bytes: report["read_bytes"].as_u64().unwrap() as usize,
            added_blocks: report["added_bytes"].as_u64().unwrap() as usize / STORED_BLOCK_BYTES,
        }
    }

    fn assert_restores(&self, backup: &str, expected: &[u8]) {
        self.run(&format!("backup restore {backup} TARGET --key file:key --dir restored"));
        let exported = succeed(&mut self.command("volume export restored - --key file:key")).stdout;
        assert!(exported == expected, "{backup}");
        fs::remove_dir_all(self.path("restored")).unwrap();
    }

    fn snapshots(&self) -> Vec<String> {
        let listed = self.json("volume snapshots volume");
        let snapshots = listed["snapshots"].as_array().unwrap();
        snapshots.iter().map(|snapshot| snapshot["name"].as_str().unwrap().to_owned()).collect()
    }

    /// The files in the directory `target`.
    fn objects(&self) -> Vec<PathBuf> {
        let found = succeed(Command::new("find").arg(self.path("target")).args(["-type", "f"])).stdout;
        // The records of checks come and go.
        String::from_utf8(found).unwrap().lines().filter(|file| !file.contains("/checks/")).map(PathBuf::from).collect()
    }
}

/// A backup, and what the disk contained then.
struct Made {
    name: String,
    content: Vec<u8>,
    read_bytes: usize,
    /// The maps of these small disks take less than one block.
    added_blocks: usize,
}

/// A block and its number in a pack.
const STORED_BLOCK_BYTES: usize = 4100;

const CREATE: &str = "backup create volume TARGET --key file:key";

#[test]
fn later_backups_read_only_what_was_written_or_discarded() {
    for sector_size in [512, 4096] {
        let mut disk = Disk::new(Configuration { sector_size, ..Configuration::USUAL });
        let served = Served::start(&disk.volume);
        let mut guest = served.guest();
        disk.write(&mut guest, 0, &pattern(1, 6 * MIB));
        let first = disk.back_up();
        assert_eq!(first.read_bytes, 6 * MIB);

        // A user's snapshot between two backups hides no change, also while it is merged.
        disk.write(&mut guest, 9 * MIB, &pattern(2, 4096));
        disk.zero(&mut guest, MIB + 8192, 4096);
        disk.run("volume snapshot volume monday");
        disk.zero(&mut guest, 3 * MIB, MIB);
        disk.zero(&mut guest, 5 * MIB + 4096, sector_size as usize);
        disk.run("volume delete-snapshot volume monday");
        let second = disk.back_up();
        assert_eq!(second.read_bytes, 3 * 4096);
        assert_eq!(second.added_blocks, if sector_size == 512 { 2 } else { 1 });
        assert_eq!(disk.back_up().read_bytes, 0);

        let [base] = &disk.snapshots()[..] else { panic!("{:?}", disk.snapshots()) };
        disk.write(&mut guest, 0, &pattern(3, 4096));
        disk.run(&format!("volume delete-snapshot volume {base}"));
        let without_base = disk.back_up();
        assert!(without_base.read_bytes >= 6 * MIB);
        let in_part = second.added_blocks + 2 * 255;
        let (changed, moved) = (256, 2 * 256);
        assert_eq!(without_base.added_blocks, changed + in_part + moved, "the rest of the first pack has moved");

        for made in [first, second, without_base] {
            disk.assert_restores(&made.name, &made.content);
        }
    }
}

#[test]
fn disk_that_is_off_is_backed_up_after_growth_and_a_revert() {
    let mut disk = Disk::with_data();
    disk.run("volume snapshot volume monday");
    let monday = disk.back_up();
    disk.run(&format!("volume resize volume {} --key file:key", 2 * SIZE));
    disk.content.resize(2 * SIZE as usize, 0);
    disk.import(&pattern(2, SIZE as usize + MIB));
    let grown = disk.back_up();
    disk.run("volume revert volume@monday --key file:key --discard");
    disk.content.fill(0);
    disk.content[..monday.content.len()].copy_from_slice(&monday.content);
    let reverted = disk.back_up();
    assert_eq!(reverted.added_blocks, 0);
    assert!(disk.json("volume snapshots volume")["merging_bytes"].is_null());
    for made in [&monday, &grown, &reverted] {
        disk.assert_restores(&made.name, &made.content);
    }

    assert!(disk.run("backup prune TARGET --keep-last 1 --dry-run").contains(&format!("would delete {}", grown.name)));
    assert_eq!(disk.json("backup list TARGET").as_array().unwrap().len(), 3);
    disk.run("backup prune TARGET --keep-last 1");
    assert_eq!(disk.objects().len(), 3 + 4, "a pack, two maps, a claim, a mark, a list and a manifest");
    disk.assert_restores("volume", &reverted.content);
}

/// Changes are searched in pages of 16 GiB.
#[test]
fn changes_are_found_in_every_page_of_a_large_disk() {
    // A snapshot of so large a disk needs a tenth of its file system free.
    let folder = TempDir::new().unwrap();
    let room = SmallMemory::mount(folder.path().to_owned(), 4 << 30);
    let disk = Disk::of(Volume::create_in(&room.path, Configuration::USUAL, SIZE));
    disk.run("volume resize volume 40G --key file:key");
    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    let (before_border, after_border, last) = ((16 << 30) - 512, 16 << 30, (40 << 30) - 512);
    guest.write(33 << 30, &[1; 8192]);
    disk.back_up();
    for offset in [before_border, after_border, last] {
        guest.write(offset, &[2; 512]);
    }
    assert_eq!(guest.ranges(WRITE_ZEROES, &[((33 << 30) / 512, 8, 1)]), OK);
    let changed = disk.back_up();
    assert_eq!(changed.read_bytes, 4 * 4096);
    assert_eq!(disk.packs().len(), 1 + 3 + 1, "the first, three with changes, and the rest of the first");
}

#[test]
fn older_snapshot_never_becomes_the_newest_backup() {
    let mut disk = Disk::with_data();
    disk.run("volume snapshot volume old");
    disk.import(&pattern(2, MIB));
    disk.back_up();
    let said = fail(&mut disk.command("backup create volume@old TARGET --key file:key"));
    assert!(said.contains("of a later snapshot"), "{said}");
    disk.run("backup prune TARGET --keep-last 1");
    disk.assert_restores("volume", &disk.content);
}

#[test]
fn damage_and_wrong_keys_are_named_and_restore_nothing() {
    let disk = Disk::with_data();
    let said = String::from_utf8(succeed(&mut disk.command(CREATE)).stderr).unwrap();
    assert!(said.contains("file:key") && said.contains("--key-is-saved"), "{said}");
    disk.run(&format!("{CREATE} --key-is-saved"));
    let said = String::from_utf8(succeed(&mut disk.command(CREATE)).stderr).unwrap();
    assert!(!said.contains("--key-is-saved"), "{said}");
    disk.run("backup verify TARGET --key file:key");

    fs::write(disk.path("other-key"), pattern(7, 64)).unwrap();
    let restore =
        |key: &str| fail(&mut disk.command(&format!("backup restore volume TARGET --dir new --key file:{key}")));
    assert!(restore("other-key").contains("The disk's key was file:key"));
    let said = fail(&mut disk.command("backup verify TARGET --key file:other-key"));
    assert!(said.contains("made with another key") && !said.contains("--full"), "{said}");
    assert!(
        fail(&mut disk.command("backup restore volume TARGET --dir volume --key file:key")).contains("exists already")
    );

    let piece = disk.objects().into_iter().find(|object| object.metadata().unwrap().len() > MIB as u64).unwrap();
    let mut damaged = fs::read(&piece).unwrap();
    damaged[1000] ^= 1;
    fs::write(&piece, damaged).unwrap();
    assert!(fail(&mut disk.command("backup verify TARGET")).contains("3 of 3 backups cannot be restored"));
    assert!(restore("key").contains("its digest is wrong"));
    assert!(!disk.path("new").exists());
}

#[test]
fn unfit_targets_are_refused_before_any_snapshot() {
    let disk = Disk::with_data();
    assert!(fail(&mut disk.command("backup create volume nowhere --key file:key")).contains("no such directory"));
    assert!(fail(&mut disk.command("backup create volume volume --key file:key")).contains("directory of a volume"));
    assert_eq!(disk.snapshots(), [""; 0]);
}

#[test]
fn clone_is_backed_up_whole_before_and_after_its_fill() {
    let mut disk = Disk::with_data();
    fs::write(disk.path("origin-key"), pattern(7, 64)).unwrap();
    fs::remove_dir_all(disk.path("volume")).unwrap();
    disk.run(&format!("volume create golden --size {SIZE} --key file:origin-key"));
    disk.run("volume import golden image --key file:origin-key --raw");
    disk.run("volume snapshot golden v1");
    disk.run("volume clone golden@v1 volume --key file:key --source-key file:origin-key");
    let unwritten = disk.back_up();
    assert_eq!(unwritten.read_bytes, 6 * MIB);
    disk.run("backup permit volume --key file:key --output permit");
    assert!(fail(&mut disk.command("backup create volume TARGET --permit permit")).contains("it is a clone"));

    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    disk.write(&mut guest, MIB + 512, &pattern(2, 512));
    disk.zero(&mut guest, 2 * MIB, MIB + 4096);
    let written = disk.back_up();
    assert_eq!(written.read_bytes, 2 * 4096);
    disk.run("volume fill volume --key file:key");
    let [base] = &disk.snapshots()[..] else { panic!("{:?}", disk.snapshots()) };
    disk.run(&format!("volume delete-snapshot volume {base}"));
    let filled = disk.back_up();
    assert_eq!(
        filled.added_blocks,
        256 + 255,
        "besides two MiB that were stored in part, a fill stores the ciphertext that the backups have"
    );

    fs::remove_dir_all(disk.path("golden")).unwrap();
    for made in [unwritten, written, filled] {
        disk.assert_restores(&made.name, &made.content);
    }
}

#[test]
fn snapshot_that_was_just_taken_is_the_base_of_the_next_backup() {
    let disk = Disk::with_data();
    disk.run("volume snapshot volume monday");
    disk.run("backup create volume@monday TARGET --key file:key");
    assert_eq!(disk.back_up().read_bytes, 0);
}

#[test]
fn disks_of_one_machine_are_snapshotted_between_freeze_and_thaw() {
    let disk = Disk::with_data();
    disk.run("volume create second --size 1M --key file:key");
    let count = format!(
        "for d in volume second; do {} volume snapshots $d; done | grep -c ^backup- >> counts; true",
        sealblk_program()
    );
    succeed(
        disk.command("backup create volume second TARGET --key file:key").args(["--freeze", &count, "--thaw", &count]),
    );
    assert_eq!(fs::read_to_string(disk.path("counts")).unwrap(), "0\n2\n");

    let said = fail(disk.command(CREATE).args(["--freeze", "false", "--thaw", "touch thawed"]));
    assert!(said.contains("--freeze has failed") && disk.path("thawed").exists(), "{said}");
    assert_eq!(disk.json("backup list TARGET").as_array().unwrap().len(), 2);
}

#[test]
fn script_of_the_format_page_puts_a_backup_together() {
    let mut disk = Disk::with_data();
    disk.back_up();
    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    disk.zero(&mut guest, 512, 16384);
    disk.write(&mut guest, 9 * MIB + 512, &pattern(3, 512));
    disk.back_up();

    let page = include_str!("../../../../docs/format.md");
    for name in ["assemble.py", "decrypt.py"] {
        let mut scripts = page.split("```python\n").filter(|block| block.starts_with(&format!("# {name}")));
        fs::write(disk.path(name), scripts.next().unwrap().split("```").next().unwrap()).unwrap();
    }
    let listed = &disk.json("backup list TARGET")[1];
    let archive = format!("target/{}", listed["volume"].as_str().unwrap());
    let python =
        |words: &[&str]| succeed(Command::new("/usr/bin/python3").args(words).current_dir(disk.volume.folder()));
    python(&["assemble.py", &archive, listed["backup"].as_str().unwrap(), "flat"]);
    python(&["decrypt.py", "key", "512", "flat", "plain"]);
    assert!(fs::read(disk.path("plain")).unwrap() == disk.content);
}
