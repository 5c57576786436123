//! No program skips data because of what `disk.img` says about itself, whichever node has written the volume.

use std::fs;
use std::process::Command;

use admin::volume_status::CopyState;
use support::clones::{MIB, SIZE, golden, write_image};
use support::copiers::{Backups, Copier, restore_old_image};
use support::networked::{Nodes, Plan, Writer, name, succeed};
use support::pattern::pattern;
use support::wait_until;

const PLAN: Plan = Plan { diskless: 2, size_bytes: SIZE as u64, ..Plan::USUAL };
const DISKLESS: usize = 3;
/// The node that writes and grows the volume.
const OTHER: usize = 4;

/// Runs a command as soon as `sealblk serve` has noticed that the last program has closed the file.
fn run_when_free(mut command: Command) {
    wait_until("a free volume", || command.output().unwrap().status.success());
}

fn import(nodes: &Nodes, content: &[u8]) {
    write_image(&nodes.path("image"), content);
    let mut command = nodes.image(OTHER, "import", "image");
    command.arg("--raw");
    run_when_free(command);
}

fn serve(nodes: &mut Nodes, node: usize, backups: &Backups) -> Writer {
    nodes.serve(node, &[&backups.mount_argument()])
}

mod tier_long {
    use super::*;

    #[test]
    fn programs_see_what_another_node_has_written_and_grown() {
        for node in [0, DISKLESS] {
            let mut nodes = Nodes::start(&Plan { size_bytes: MIB as u64, ..PLAN });
            let mut content = pattern(1, MIB);
            import(&nodes, &content);
            let backups = Backups::create();
            let _served = serve(&mut nodes, node, &backups);
            // Each program is the first one to look at the file after a change.
            for (seed, copier) in (2..).zip(Copier::ALL) {
                backups.assert_copies(copier, &content);
                content[..MIB].copy_from_slice(&pattern(seed, MIB));
                import(&nodes, &content);
                backups.assert_copies(copier, &content);

                // A resize does not take the volume from a process at rest, and an import does.
                import(&nodes, &content);
                content.extend(pattern(seed + 10, MIB));
                run_when_free(nodes.resize(OTHER, &content.len().to_string()));
                import(&nodes, &content);
                backups.assert_copies(copier, &content);
            }
        }
    }

    #[test]
    fn time_of_the_file_is_that_of_the_last_write_on_every_node() {
        let mut nodes = Nodes::start(&PLAN);
        let backups = Backups::create();
        let _writer = nodes.serve(0, &[]);
        let _standby = serve(&mut nodes, DISKLESS, &backups);
        let mut content = golden();
        restore_old_image(&content, &backups.image());
        assert!(fs::read(backups.image()).unwrap() == content, "`cp --update` has left a new disk alone");

        // An image that is newer than the last write is copied, also if the disk was read since.
        import(&nodes, &content);
        content[..MIB].copy_from_slice(&pattern(7, MIB));
        backups.assert_copies(Copier::Rsync, &golden());
        write_image(&nodes.path("newer"), &content);
        backups.assert_copies(Copier::Tar, &golden());
        assert!(!backups.rsync_finds_change(), "reading has changed the time");
        succeed(Command::new("cp").arg("--update").arg(nodes.path("newer")).arg(backups.image()));
        backups.assert_copies(Copier::Rsync, &content);
    }

    #[test]
    fn programs_copy_all_of_a_disk_and_its_snapshot_on_a_node_whose_copy_is_syncing() {
        let mut nodes = Nodes::start(&PLAN);
        nodes.kill_replica(1);
        // To sync this takes four minutes at the rate below.
        let content = [pattern(1, 8 * MIB), vec![0; MIB], pattern(2, 7 * MIB)].concat();
        import(&nodes, &content);
        succeed(&mut nodes.with_view(OTHER, &format!("snapshot {} monday --key file:key", nodes.id())));

        let of_snapshot = Backups::create();
        let snapshot = format!("{}@monday", nodes.copy(1).display());
        let reader = nodes.serve_snapshot(1, &[&snapshot, "--key", "file:key", &of_snapshot.mount_argument()]);
        of_snapshot.assert_all_copy(&content);
        assert!(of_snapshot.archive_bytes() < SIZE as u64, "tar has not found the holes");
        reader.process.terminate();

        let backups = Backups::create();
        let _served =
            nodes.serve(1, &[&backups.mount_argument(), "--resync-rate-min", "64K", "--resync-rate-max", "64K"]);
        backups.assert_all_copy(&content);
        assert_ne!(nodes.status(1).members[1].state, CopyState::InSync);
    }

    #[test]
    fn programs_copy_all_of_an_unfilled_clone_with_copies() {
        let mut nodes = Nodes::start(&PLAN);
        let content = golden();
        import(&nodes, &content);
        succeed(&mut nodes.with_view(OTHER, &format!("snapshot {} v1 --key file:key", nodes.id())));
        fs::write(nodes.path("clone-key"), pattern(9, 64)).unwrap();
        let keys = "--source-key file:key --key file:clone-key";
        let words = format!("clone {}@v1 clone {keys} --member {}", nodes.id(), nodes.member(0));
        let said = String::from_utf8(succeed(&mut nodes.with_view(OTHER, &words)).stdout).unwrap();
        let id = said.split(' ').nth(2).unwrap();

        let backups = Backups::create();
        let arguments = ["--id", id, "--root", &name(0), "--key", "file:clone-key", &backups.mount_argument()];
        let _served = nodes.begin_to_serve_as(0, &arguments).serving();
        backups.assert_all_copy(&content);
    }
}
