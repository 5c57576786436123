//! Commands about backups are killed, and given again.

use std::process::Command;

use support::killed::{is_killed, strace_arguments};
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::wait_until;

use super::{CREATE, Disk, MIB};

/// Runs a command, and kills it when one of its threads makes a system call for the nth time. False if it has ended
/// before.
fn kill_at(disk: &Disk, words: &str, system_call: &str, nth: u32) -> bool {
    let words = words.replace("TARGET", &disk.target);
    let mut command = Command::new("strace");
    command
        .arg("--follow-forks")
        .args(strace_arguments(system_call, nth))
        .arg(sealblk_program())
        .args(words.split(' '));
    let output = command.current_dir(disk.volume.folder()).output().expect("running strace");
    is_killed(&output)
}

mod tier_system {
    use super::*;

    #[test]
    fn killed_commands_leave_no_snapshots_pieces_or_half_disks() {
        let mut disk = Disk::with_data();
        let first = disk.back_up();
        disk.import(&pattern(2, 6 * MIB));
        let mut kills = 0;
        while kill_at(&disk, CREATE, "fsync", kills + 1) {
            kills += 1;
            assert!(disk.snapshots().len() <= 2, "{:?}", disk.snapshots());
        }
        assert!(kills >= 3, "{kills}");
        assert_eq!(disk.snapshots().len(), 1);
        disk.assert_restores(&first.name, &first.content);

        let mut kills = 0;
        while kill_at(&disk, "backup prune TARGET --keep-last 1", "unlinkat", kills + 1) {
            kills += 1;
            disk.run("backup verify TARGET");
        }
        assert!(kills >= 1, "{kills}");
        assert_eq!(disk.objects().len(), 3 + 4, "{:#?}", disk.objects());

        let restore = "backup restore volume TARGET --key file:key --dir restored";
        assert!(kill_at(&disk, restore, "pwrite64", 3));
        assert!(!disk.path("restored").exists());
        disk.assert_restores("volume", &disk.content);
        assert!(!disk.path(".restored.restoring").exists());
    }

    #[test]
    fn night_that_keeps_all_backups_frees_a_killed_one() {
        let mut disk = Disk::scheduled("");
        disk.import(&pattern(2, 6 * MIB));
        let mut nth = 1;
        while disk.packs().is_empty() {
            assert!(kill_at(&disk, CREATE, "fsync", nth));
            nth += 1;
        }
        disk.import(&pattern(3, 6 * MIB));

        succeed(&mut disk.night(2));

        assert_eq!(disk.packs().len(), 1);
        disk.assert_restores("volume", &disk.content);
    }

    #[test]
    fn guest_is_thawed_when_the_backup_is_killed() {
        let disk = Disk::with_data();
        let mut command = disk.command(CREATE);
        command.args(["--freeze", "touch frozen; until [ -e killed ]; do sleep 0.05; done", "--thaw", "touch thawed"]);
        let backup = Process::start("backup", disk.volume.folder(), &mut command);
        wait_until("the freeze", || disk.path("frozen").exists());
        backup.kill();
        assert!(!disk.path("thawed").exists());
        succeed(Command::new("touch").arg(disk.path("killed")));
        wait_until("the thaw", || disk.path("thawed").exists());
    }

    #[test]
    fn second_backup_leaves_the_snapshot_of_a_running_one() {
        let disk = Disk::with_data();
        let mut command = disk.command(CREATE);
        command.args(["--freeze", "true", "--thaw", "touch taken; until [ -e second ]; do sleep 0.05; done"]);
        let mut first = command.spawn().unwrap();
        wait_until("the first snapshot", || disk.path("taken").exists());
        let running = disk.snapshots();
        assert!(!disk.command(CREATE).args(["--freeze", "false", "--thaw", "true"]).output().unwrap().status.success());
        let after_second = disk.snapshots();
        succeed(Command::new("touch").arg(disk.path("second")));
        assert!(first.wait().unwrap().success());
        assert_eq!(after_second, running);
        disk.assert_restores("volume", &disk.content);
    }
}
