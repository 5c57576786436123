//! Commands that change the snapshots of one disk at the same time wait for each other.

use std::path::Path;
use std::process::Command;

use support::configuration::Configuration;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::served::Served;
use support::snapshots::{content, succeed_at_once};
use support::volume::Volume;

mod tier_long {
    use super::*;

    #[test]
    fn parallel_snapshot_commands_take_turns_in_a_folder() {
        let volume = Volume::create(Configuration::USUAL, 4 << 20);
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.write(0, &pattern(1, 1 << 20));
        take_and_delete(&volume, &[served.socket(), volume.directory()]);
        drop(guest);
        take_and_delete(&volume, &[served.socket()]);
        served.terminate().assert_clean();
        take_and_delete(&volume, &[volume.directory()]);
    }
}

/// The commands name the disk by each of the places in turn.
fn take_and_delete(volume: &Volume, places: &[&Path]) {
    let command = |subcommand: &str, number: usize| {
        let mut command = Command::new(sealblk_program());
        command.args(["volume", subcommand]).arg(places[number % places.len()]).arg(format!("s{number}"));
        command
    };
    succeed_at_once((0..30).map(|number| command("snapshot", number)));
    assert!(content(volume.directory(), "s29", volume.key())[..1 << 20] == pattern(1, 1 << 20));
    succeed_at_once((0..30).map(|number| {
        let mut deletion = command("delete-snapshot", number);
        if number % 3 == 0 {
            deletion.arg("--wait");
        }
        deletion
    }));
    let listed = succeed(Command::new(sealblk_program()).args(["volume", "snapshots"]).arg(places[0])).stdout;
    assert!(listed.starts_with(b"no snapshots\n"), "{}", String::from_utf8_lossy(&listed));
}
