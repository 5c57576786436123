//! `volume move` is the work of the volume's writer: it outlasts its command, and works beside release 0.8.0.

use std::fs;

use support::networked::{Nodes, PATIENT, Plan, Writer, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::rot::flip;
use support::{releases, wait_until};

#[test]
fn killed_move_is_ended_by_the_next_writer() {
    let mut nodes = Nodes::start(&SPARE);
    let writer = kill_move_midway(&mut nodes);
    let _writer = nodes.replace(0, writer);
    wait_until("the end of the move", || members(&nodes) == MOVED);
    nodes.assert_equal_with(&[1, 3]);
    let refusal = move_copy(&nodes).unwrap_err();
    assert!(refusal.contains("may have ended by itself"), "{refusal}");
}

#[test]
fn disk_that_is_served_by_hand_is_moved_after_an_import() {
    let mut nodes = Nodes::start(&SPARE);
    let mut writer = nodes.serve(0, &PATIENT);
    nodes.await_in_sync(0);
    import(&nodes);
    writer.process.await_line("on standby");
    nodes.volume_at(0, &writer.socket, "move", &["node-c", &nodes.member(3)]).unwrap();
    assert_eq!(members(&nodes), MOVED);
    nodes.assert_equal_with(&[1, 3]);
}

#[test]
fn move_says_that_a_writer_without_encryption_needs_its_copy() {
    let mut nodes = Nodes::start(&Plan { encrypted: false, ..SPARE });
    let _writer = nodes.serve(0, &PATIENT);
    nodes.await_in_sync(0);
    let refusal = nodes.volume(0, "move", &["node-a", &nodes.member(3)]).unwrap_err();
    assert!(refusal.contains("serve it on another node"), "{refusal}");
}

mod tier_long {
    use super::*;

    #[test]
    fn move_that_release_0_8_has_left_half_done_is_ended() {
        let mut nodes = Nodes::start_with(&SPARE, &releases::Release::V0_8.program());
        let writer = kill_move_midway(&mut nodes);
        nodes.install(0, sealblk_program().as_ref());
        // The new copy must not come into sync before the command runs.
        nodes.stop_replica(3);
        let mut writer = nodes.replace(0, writer);
        // Only from its claim on does a process listen in the folder, by which the command names the disk.
        writer.process.await_line("this node now serves the volume");
        let mut moving = begin_move(&nodes);
        moving.await_line("not in sync yet");
        nodes.start_replica(3);
        assert!(moving.await_end().success(), "{}", moving.said());
        assert_eq!(members(&nodes), MOVED);
        nodes.assert_equal_with(&[1, 3]);
    }

    #[test]
    fn move_under_a_writer_of_release_0_8_compares_the_copies() {
        let mut nodes = Nodes::start_with(&SPARE, &releases::Release::V0_8.program());
        import(&nodes);
        let _writer = nodes.serve(0, &PATIENT);
        nodes.await_in_sync(0);
        nodes.drop_sums(0);
        nodes.install(0, sealblk_program().as_ref());
        move_copy(&nodes).unwrap();
        assert_eq!(members(&nodes), MOVED);

        flip(&nodes.copy(0).join("data"), 0);
        let refusal = nodes.volume(0, "move", &["node-b", &nodes.member(2)]).unwrap_err();
        assert!(refusal.contains("the copies differ"), "{refusal}");
        assert_eq!(members(&nodes).len(), 4);
    }
}

/// Serves a disk with data, begins a slow move from node-c to node-d, and kills the command.
fn kill_move_midway(nodes: &mut Nodes) -> Writer {
    import(nodes);
    let writer = nodes.serve(0, &[&PATIENT[..], &["--resync-rate-min", "64K", "--resync-rate-max", "64K"]].concat());
    nodes.await_in_sync(0);
    let moving = begin_move(nodes);
    nodes.await_status(0, "the new copy", |status| status.present().any(|copy| copy.joining && copy.connected));
    moving.kill();
    assert_eq!(members(nodes).len(), 4);
    writer
}

fn import(nodes: &Nodes) {
    fs::write(nodes.path("in"), pattern(1, 8 << 20)).unwrap();
    succeed(&mut nodes.image(0, "import", "in"));
}

fn begin_move(nodes: &Nodes) -> Process {
    let mut command = nodes.volume_command(0, &nodes.copy(0), "move");
    Process::start("move", &nodes.path(""), command.args(["node-c", &nodes.member(3)]))
}

fn move_copy(nodes: &Nodes) -> Result<String, String> {
    nodes.volume(0, "move", &["node-c", &nodes.member(3)])
}

fn members(nodes: &Nodes) -> Vec<String> {
    nodes.view().present().map(|member| member.node.to_string()).collect()
}

const SPARE: Plan = Plan { spares: 1, ..Plan::USUAL };
const MOVED: [&str; 3] = ["node-a", "node-b", "node-d"];
