//! The disks of one VM get their snapshots at one instant, and their backups are pruned and restored together.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use support::counting::{assert_is_one_instant, count_of, while_counting};
use support::guest::Guest;
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::process::Process;
use support::{releases, wait_until};

use super::Disk;
use super::losses::flip_bit;
use super::schedule::RUN;

const DISKS: [&str; 2] = ["first", "second"];

/// Two disks with nightly backups, and their processes.
struct Vm {
    processes: Vec<Process>,
    host: Disk,
}

/// A backup, and the directory of its volume in the target.
struct Stored {
    name: String,
    id: String,
    archive: PathBuf,
}

impl Stored {
    fn manifest(&self) -> PathBuf {
        self.archive.join(format!("backups/{}.manifest", self.id))
    }

    fn list(&self) -> PathBuf {
        self.archive.join(format!("pieces/{}/list", self.id))
    }
}

impl Vm {
    fn new(defaults: &str) -> Vm {
        Vm::served_by(Path::new(sealblk_program()), defaults)
    }

    fn served_by(program: &Path, defaults: &str) -> Vm {
        let host = Disk::scheduled(defaults);
        fs::remove_file(host.path("disks/volume.yaml")).unwrap();
        let serve = |name: &str| {
            host.run(&format!("volume create {name} --size 1M --key file:key"));
            host.set(name, "");
            let socket = host.path(&format!("{name}.sock"));
            let mut command = Command::new(program);
            command.arg("serve").arg(host.path(name)).arg("--socket").arg(&socket).args(["--key", "file:key"]);
            let process = Process::start(name, host.volume.folder(), command.current_dir(host.volume.folder()));
            wait_until("the socket", || socket.exists());
            process
        };
        Vm { processes: DISKS.map(serve).into(), host }
    }

    fn connect(&self, disk: &str) -> Guest {
        Guest::connect(&self.host.path(&format!("{disk}.sock")))
    }

    fn newest_backup(&self, disk: &str) -> Stored {
        let listed = self.host.json(&format!("backup list TARGET --disk {disk}"));
        let newest = listed.as_array().unwrap().last().unwrap();
        let id = newest["backup"].as_str().unwrap().to_owned();
        let archive = self.host.path("target").join(newest["volume"].as_str().unwrap());
        Stored { name: format!("{disk}@{id}"), id, archive }
    }

    /// Does some work while each access to a path fails.
    fn while_unreadable(&self, path: &Path, work: impl FnOnce()) {
        fs::rename(path, self.host.path("aside")).unwrap();
        symlink(path, path).unwrap();
        work();
        fs::remove_file(path).unwrap();
        fs::rename(self.host.path("aside"), path).unwrap();
    }

    fn while_counting(&self, work: impl FnOnce() + Send) {
        while_counting(DISKS.map(|disk| self.connect(disk)), work);
    }

    /// Checks that the two disks with these names have a state that the guest has had. Returns its count.
    fn count_in(&self, name_of: impl Fn(&str) -> String) -> u64 {
        let counts = DISKS.map(|disk| {
            let export = format!("volume export {} - --key file:key", name_of(disk));
            count_of(&succeed(&mut self.host.command(&export)).stdout)
        });
        assert_is_one_instant(counts);
        counts[0]
    }

    /// Restores the group of a backup. Returns its count, and what the command has printed.
    fn restore(&self, backup: &str) -> (u64, String) {
        let said = self.host.run(&format!("backup restore {backup} TARGET --group --key file:key --dir restored"));
        let count = self.count_in(|disk| format!("restored/{disk}"));
        fs::remove_dir_all(self.host.path("restored")).unwrap();
        (count, said)
    }
}

#[test]
fn backups_have_one_instant_without_a_setting() {
    let vm = Vm::new("");
    vm.while_counting(|| {
        let mut earlier = 0;
        for command in [RUN, "backup create first second TARGET --key file:key"].repeat(3) {
            vm.host.run(command);
            let (count, _) = vm.restore("second");
            assert!(count > earlier);
            earlier = count;
        }
    });
}

#[test]
fn last_complete_group_outlasts_the_nights_that_one_disk_misses() {
    let vm = Vm::new("backup-keep: last=1");
    vm.while_counting(|| {
        vm.host.run(RUN);
        let (complete, _) = vm.restore("first");
        let volume = vm.host.json("backup list TARGET --disk second")[0]["volume"].as_str().unwrap().to_owned();
        let pieces = vm.host.path(&format!("target/{volume}/pieces"));
        fs::rename(&pieces, vm.host.path("aside")).unwrap();
        fs::write(&pieces, "").unwrap();
        for _ in 0..2 {
            fail(&mut vm.host.command(RUN));
        }
        fs::remove_file(&pieces).unwrap();
        fs::rename(vm.host.path("aside"), &pieces).unwrap();

        let (count, said) = vm.restore("first");
        assert_eq!(count, complete);
        assert!(said.contains("left out the backups of first after"), "{said}");
        let listed = vm.host.json("backup list TARGET --disk first");
        let newest = listed[1]["backup"].as_str().unwrap();
        let refused = fail(&mut vm.host.command(&format!("backup restore first@{newest} TARGET --group --dir other")));
        assert!(refused.contains(&format!("volume {volume} has no backup")), "{refused}");

        vm.host.run(RUN);
        assert_eq!(vm.host.backup_count(), 2);
        assert!(vm.restore("first").0 > complete);
    });
}

#[test]
fn common_instant_of_two_targets_outlasts_the_nights_that_one_of_them_misses() {
    let vm = Vm::new("backup-keep: last=1");
    let other = vm.host.path("other");
    fs::create_dir(&other).unwrap();
    vm.host.set("first", "backup-group: vm");
    vm.host.set("second", &format!("backup-group: vm\nbackup: {}", other.display()));
    vm.while_counting(|| {
        vm.host.run(RUN);
        let common = vm.host.json("backup list other")[0].clone();
        let pieces = other.join(common["volume"].as_str().unwrap()).join("pieces");
        fs::rename(&pieces, vm.host.path("aside")).unwrap();
        fs::write(&pieces, "").unwrap();
        fail(&mut vm.host.command(RUN));
        fs::rename(&other, vm.host.path("unmounted")).unwrap();
        fail(&mut vm.host.command(RUN));
        fs::rename(vm.host.path("unmounted"), &other).unwrap();
        vm.host.run("backup prune TARGET --keep-last 1");
        let kept = vm.host.json("backup list TARGET")[0].clone();
        assert_eq!(kept["group"], common["group"]);
        let said = vm.host.run("backup restore first TARGET --group --key file:key --dir restored");
        assert!(said.contains(&format!("restored first@{}", kept["backup"].as_str().unwrap())), "{said}");

        fs::remove_file(&pieces).unwrap();
        fs::rename(vm.host.path("aside"), &pieces).unwrap();
        vm.host.run(RUN);
        assert_eq!(vm.host.backup_count(), 1);
    });
}

#[test]
fn last_whole_group_outlasts_the_night_that_finds_rot_in_its_last_disk() {
    let vm = Vm::new("backup-keep: last=2\nbackup-verify: 1d");
    DISKS.iter().for_each(|disk| vm.host.set(disk, "backup-group: vm"));
    vm.while_counting(|| ());
    vm.host.run(RUN);
    let (whole, _) = vm.restore("first");
    let earlier = vm.host.packs();
    // This block is in the second and third backup of the disk.
    vm.connect("second").write(8192, &[1; 4096]);
    vm.host.run(RUN);
    vm.host.packs().iter().filter(|pack| !earlier.contains(pack)).for_each(|pack| flip_bit(pack));

    fail(&mut vm.host.night(1));
    let archive = vm.newest_backup("second").archive;
    vm.while_unreadable(&archive, || drop(fail(&mut vm.host.night(2))));

    assert_eq!(vm.restore("first").0, whole);
}

#[test]
fn last_whole_group_outlasts_rot_in_another_target_and_a_mark_that_a_kill_has_cost() {
    let vm = Vm::new("backup-keep: last=2\nbackup-verify: 1d");
    let other = vm.host.path("other");
    fs::create_dir(&other).unwrap();
    vm.host.set("first", "backup-group: vm");
    vm.host.set("second", &format!("backup-group: vm\nbackup: {}", other.display()));
    let find = |folder: &str, pattern: &str| -> Vec<PathBuf> {
        let found = succeed(Command::new("find").arg(vm.host.path(folder)).args(["-name", pattern])).stdout;
        String::from_utf8(found).unwrap().lines().map(PathBuf::from).collect()
    };
    vm.while_counting(|| ());
    vm.host.run(RUN);
    let whole = vm.host.json("backup list other")[0]["group"].clone();
    fs::remove_file(&find("target", "*.complete")[0]).unwrap();
    let earlier = find("other", "*.pack");
    vm.connect("second").write(8192, &[1; 4096]);
    vm.host.run(RUN);
    find("other", "*.pack").iter().filter(|pack| !earlier.contains(pack)).for_each(|pack| flip_bit(pack));

    fail(&mut vm.host.night(1));

    assert_eq!(vm.host.json("backup list TARGET")[0]["group"], whole);
    assert_eq!(vm.host.json("backup list other")[0]["group"], whole);
}

#[test]
fn protected_backup_keeps_its_group_whatever_is_out_of_sight_for_a_night() {
    let vm = Vm::new("backup-keep: last=1");
    vm.while_counting(|| {
        vm.host.run(RUN);
        let [first, second] = DISKS.map(|disk| vm.newest_backup(disk));
        vm.host.run(&format!("backup protect {} TARGET", first.name));
        for path in [first.manifest(), first.archive.join("backups"), second.list()] {
            vm.while_unreadable(&path, || drop(vm.host.command(RUN).output()));
        }
        for path in [first.manifest(), first.archive.clone()] {
            fs::rename(&path, vm.host.path("aside")).unwrap();
            vm.host.run(&format!("backup unprotect {} TARGET", second.name));
            vm.host.command("backup prune TARGET --keep-last 1").output().unwrap();
            fs::rename(vm.host.path("aside"), &path).unwrap();
        }
        let backups = first.archive.join("backups");
        fs::rename(&backups, vm.host.path("lost+found")).unwrap();
        vm.host.command(RUN).output().unwrap();
        for file in fs::read_dir(vm.host.path("lost+found")).unwrap().flatten() {
            fs::rename(file.path(), backups.join(file.file_name())).unwrap();
        }
        vm.restore(&first.name);

        vm.host.run(&format!("backup unprotect {} TARGET", first.name));
        vm.host.run(RUN);
        assert_eq!(vm.host.backup_count(), 2);
    });
}

#[test]
fn group_of_a_protected_backup_does_not_expire() {
    let mut vm = Vm::new("backup-expire: 1d");
    vm.while_counting(|| (0..2).for_each(|_| drop(vm.host.run(RUN))));
    let protected = vm.newest_backup("first").name;
    vm.host.run(&format!("backup protect {protected} TARGET"));
    vm.processes.drain(..).for_each(Process::terminate);
    for disk in DISKS {
        fs::remove_dir_all(vm.host.path(disk)).unwrap();
        fs::remove_file(vm.host.path(&format!("disks/{disk}.yaml"))).unwrap();
    }

    for days in [1, 3, 4] {
        succeed(&mut vm.host.night(days));
    }

    assert_eq!(vm.host.backup_count(), 2);
    vm.restore(&protected);
    let deleted = succeed(&mut vm.host.command(&format!("backup delete {} TARGET", vm.newest_backup("second").name)));
    assert!(String::from_utf8_lossy(&deleted.stderr).contains("loses its group"));
}

#[test]
fn prune_by_hand_keeps_the_last_whole_group_whichever_disk_has_lost_a_pack() {
    for disk in DISKS {
        let vm = Vm::new("");
        let back_up = || vm.host.run("backup create first second TARGET --key file:key");
        vm.while_counting(|| ());
        back_up();
        let (whole, _) = vm.restore("first");
        let earlier = vm.host.packs();
        vm.connect(disk).write(8192, &[1; 4096]);
        back_up();
        vm.host.packs().iter().filter(|pack| !earlier.contains(pack)).for_each(|pack| fs::remove_file(pack).unwrap());
        fail(&mut vm.host.command("backup prune TARGET --keep-last 1"));

        // This backup has no group, and does not mend the lost pack.
        vm.connect(disk).write(8192, &[2; 4096]);
        vm.host.run(&format!("backup create {disk} TARGET --key file:key"));
        fail(&mut vm.host.command("backup verify TARGET"));
        let pruned = vm.host.command("backup prune TARGET --keep-last 1").output().unwrap();
        assert_eq!(String::from_utf8_lossy(&pruned.stdout).matches(" keeps ").count(), DISKS.len());

        assert_eq!(vm.restore("first").0, whole);
    }
}

#[test]
fn group_that_is_restored_in_part_outlasts_a_prune() {
    let vm = Vm::new("backup-keep: last=1");
    vm.while_counting(|| drop(vm.host.run(RUN)));
    let id = vm.host.json("backup list TARGET --disk first")[0]["backup"].as_str().unwrap().to_owned();
    fs::create_dir_all(vm.host.path("restored/second")).unwrap();
    fail(&mut vm.host.command("backup restore first TARGET --group --key file:key --dir restored"));
    fs::remove_dir_all(vm.host.path("restored")).unwrap();

    vm.host.run(RUN);
    vm.restore(&format!("first@{id}"));

    vm.host.run(RUN);
    assert_eq!(vm.host.backup_count(), 2);
}

#[test]
fn nightly_thaw_that_is_terminated_is_repeated() {
    let vm = Vm::new("");
    let [begun, thawed] = ["begun", "thawed"].map(|name| vm.host.path(name).display().to_string());
    let thaw = format!("test -e {begun} || {{ touch {begun}; kill $PPID; sleep 60; }}; touch {thawed}");
    DISKS.iter().for_each(|disk| vm.host.set(disk, &format!("backup-freeze: 'true'\nbackup-thaw: '{thaw}'")));
    vm.while_counting(|| drop(vm.host.run(RUN)));
    assert!(vm.host.path("thawed").exists());
}

#[test]
fn group_leaves_in_its_turn_when_its_vm_has_only_one_disk_left() {
    let vm = Vm::new("backup-keep: last=1");
    vm.while_counting(|| drop(vm.host.run(RUN)));
    vm.host.set("second", "backup: off");

    let backups_after = |days| {
        succeed(&mut vm.host.night(days));
        vm.host.json("backup list TARGET --disk first").as_array().unwrap().len()
    };
    assert_eq!(backups_after(1), 2);
    assert_eq!(backups_after(8), 1);
}

#[test]
fn instant_of_three_disks_outlasts_backups_of_two_of_them() {
    let vm = Vm::new("");
    vm.host.run("backup create first second volume TARGET --key file:key");
    vm.host.run("backup create first second TARGET --key file:key");
    vm.host.run("backup prune TARGET --keep-last 1");
    vm.host.run("backup restore volume TARGET --group --key file:key --dir restored");
}

#[test]
fn last_complete_group_outlasts_a_dead_drive_and_manifests_that_are_away() {
    let mut vm = Vm::new("backup-keep: last=1");
    vm.while_counting(|| drop(vm.host.run(RUN)));
    let (complete, _) = vm.restore("first");
    let volume = vm.host.json("backup list TARGET --disk second")[0]["volume"].as_str().unwrap().to_owned();
    let backups = vm.host.path(&format!("target/{volume}/backups"));
    vm.processes.drain(..).for_each(Process::terminate);

    fs::rename(vm.host.path("second"), vm.host.path("unmounted")).unwrap();
    for days in [8, 9] {
        fail(&mut vm.host.night(days));
    }
    vm.while_unreadable(&backups, || drop(vm.host.run("backup prune TARGET --disk first --keep-last 1")));

    assert_eq!(vm.restore("first").0, complete);
    fs::rename(vm.host.path("unmounted"), vm.host.path("second")).unwrap();
    succeed(&mut vm.host.night(10));
    assert_eq!(vm.host.backup_count(), 2);
    assert!(!vm.restore("second").1.contains("left out"));
}

#[test]
fn disks_get_a_snapshot_together_and_are_reverted_together() {
    let mut vm = Vm::new("");
    vm.while_counting(|| {
        for round in 0..5 {
            vm.host.run(&format!("volume snapshot first@s{round} --with second"));
            vm.count_in(|disk| format!("{disk}@s{round}"));
        }
    });
    vm.host.run("volume snapshot first@s0 --with second --if-missing");
    vm.host.run("volume snapshot second@taken");
    let refused = fail(&mut vm.host.command("volume snapshot first@taken --with second --if-missing"));
    assert!(refused.contains("snapshot taken exists"), "{refused}");
    assert!(fail(&mut vm.host.command("volume snapshot first@twice --with ./first")).contains("named twice"));
    vm.processes.drain(..).for_each(Process::terminate);
    vm.host.run("volume snapshot first@off --with second");

    let last = vm.count_in(str::to_owned);
    fail(&mut vm.host.command("volume revert second@taken --with first --key file:key"));
    assert_eq!(vm.count_in(str::to_owned), last);
    let said = vm.host.run("volume revert first@s1 --with second --key file:key");
    assert_eq!(vm.count_in(str::to_owned), vm.count_in(|disk| format!("{disk}@s1")));
    assert!(!said.contains("already"), "{said}");
    let undo = |said: &str| {
        let kept = said.split_whitespace().find(|word| word.starts_with("before-revert-")).unwrap();
        vm.host.run(&format!("volume revert first@{kept} --with second --key file:key"));
        vm.count_in(str::to_owned)
    };
    assert!(!vm.host.run("volume revert first@s1 --with second --key file:key").contains("kept the present state"));
    vm.host.run("volume snapshot first@later");
    let said_again = vm.host.run("volume revert first@s1 --with second --key file:key");
    assert_eq!(undo(&said_again), vm.count_in(|disk| format!("{disk}@s1")));
    assert_eq!(undo(&said), last);
}

#[test]
fn guest_goes_on_when_the_command_that_has_paused_it_is_killed_or_hangs() {
    let vm = Vm::new("");
    let mut guest = vm.connect("first");
    let pause = || {
        let mut stream = UnixStream::connect(vm.host.path("first.sock.writer")).unwrap();
        stream.write_all(b"{\"request\":\"pause\"}\n").unwrap();
        BufReader::new(&stream).read_line(&mut String::new()).unwrap();
        stream
    };

    drop(pause());
    guest.write(0, &[1; 4096]);

    let began = Instant::now();
    let _hanging = pause();
    guest.write(0, &[2; 4096]);
    assert!(began.elapsed() > Duration::from_secs(1), "the write has not waited");
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn disks_that_the_last_release_serves_get_their_backups_and_no_group() {
        let vm = Vm::served_by(&releases::program(), "");
        vm.while_counting(|| {
            let said = String::from_utf8(succeed(&mut vm.host.command(RUN)).stderr).unwrap();
            assert!(said.contains("is of an earlier release"), "{said}");
            assert!(fail(&mut vm.host.command("volume snapshot first@both --with second")).contains("earlier release"));
        });
        assert_eq!(vm.host.backup_count(), 2);
        assert!(
            fail(&mut vm.host.command("backup restore first TARGET --group --dir new")).contains("leave out --group")
        );
        assert!(!vm.host.run("volume snapshots first").contains("both"));
    }
}
