//! Guests that move from one host to another while they work. Each host has a `sealblk serve` for the volume from before
//! the first move until after the last.
//!
//! Moves succeed, or fail in all the ways that they can. Afterwards the guest works in exactly one place, nothing that it
//! has written is lost, and its file system is in order.

mod cache_mode;

use std::thread;
use std::time::Duration;

use support::host_pairs::{Copies, Faults, Folder, Hosts};
use support::migration::Guest;
use support::wait_until;

#[test]
fn guest_moves_with_one_folder() {
    moves_about(Folder::create());
}

/// Moves a guest there and back, in all as often as the variable `MOVES` says.
fn moves_about(hosts: impl Hosts) {
    let moves = std::env::var("MOVES").map_or(MOVES, |text| text.parse().expect("MOVES is a number"));
    let mut guest = Guest::boot(&hosts.socket(0));
    for turn in 1..=moves {
        let pause;
        (guest, pause) = guest.move_to(&hosts.socket(turn % 2));
        println!("move {turn}: {pause:?}");
    }
    guest.end();
    hosts.end(moves % 2);
}

#[test]
fn guest_stays_if_migration_fails_with_one_folder() {
    stays(Folder::create());
}

#[test]
fn guest_stays_if_migration_fails_with_three_copies() {
    stays(Copies::create());
}

fn stays(mut hosts: impl Faults) {
    let guest = Guest::boot(&hosts.socket(0));

    let mut migration = guest.begin_to_move_slowly(&hosts.socket(1));
    migration.cancel();
    assert_eq!(migration.await_end()["status"], "cancelled");
    let guest = migration.stay();

    let mut migration = guest.begin_to_move_slowly(&hosts.socket(1));
    migration.kill_target();
    assert_eq!(migration.await_end()["status"], "failed");
    let guest = migration.stay();

    let mut migration = guest.begin_to_move_slowly(&hosts.socket(1));
    hosts.kill(1);
    // To where it has no disk.
    migration.send_all();
    let guest = migration.go_back();

    hosts.start(1);
    let (guest, _) = guest.move_to(&hosts.socket(1));
    guest.end();
    hosts.end(1);
}

#[test]
fn back_end_killed_after_migration_with_one_folder() {
    killed_after_claim(Folder::create());
}

#[test]
fn back_end_killed_after_migration_with_three_copies() {
    killed_after_claim(Copies::create());
}

/// The in-flight memory is new then, and the rings have been in use for long.
fn killed_after_claim(mut hosts: impl Faults) {
    let mut guest = Guest::boot(&hosts.socket(0));
    for host in [1, 0] {
        let mut migration = guest.begin_to_move(&hosts.socket(host));
        migration.arrive();
        hosts.kill(host);
        hosts.start(host);
        guest = migration.leave();
        guest.assert_works();
    }
    guest.end();
    hosts.end(0);
}

#[test]
fn source_resumed_after_migration_with_one_folder() {
    source_resumed(Folder::create());
}

#[test]
fn source_resumed_after_migration_with_three_copies() {
    source_resumed(Copies::create());
}

/// Waits until the machine on host 0 has connected twice more, and so was refused at least once more.
fn await_further_attempts(hosts: &impl Hosts) {
    let socket = hosts.socket(0).canonicalize().expect("the socket");
    let connections = || {
        let status = admin::client::volume_status(&socket).expect("a status");
        status.expect("a back end").device.connections
    };
    let before = connections();
    wait_until("further attempts to get the disk", || connections() >= before + 2);
}

/// Two machines have the same guest, and one of them the disk.
fn source_resumed(mut hosts: impl Faults) {
    let mut migration = Guest::boot(&hosts.socket(0)).begin_to_move(&hosts.socket(1));
    migration.arrive();
    // The machine that claims the disk first gets it, and the target may run a moment before it claims.
    migration.assert_arrived();
    migration.resume_source();
    hosts.await_line(0, "the volume is in use by");
    await_further_attempts(&hosts);
    let mut guest = migration.leave();
    guest.assert_works();
    guest.end();
    hosts.end(1);
}

#[test]
fn guest_stays_if_target_is_killed_at_switchover_with_one_folder() {
    stays_at_switchover(Folder::create());
}

#[test]
fn guest_stays_if_target_is_killed_at_switchover_with_three_copies() {
    stays_at_switchover(Copies::create());
}

/// The source has stopped and let go of the disk.
fn stays_at_switchover(mut hosts: impl Faults) {
    let guest = Guest::boot(&hosts.socket(0));

    let mut migration = guest.begin_to_switch_over(&hosts.socket(1));
    migration.cancel();
    assert_eq!(migration.await_end()["status"], "cancelled");
    let guest = migration.stay();

    let mut migration = guest.begin_to_switch_over(&hosts.socket(1));
    migration.kill_target();
    migration.switch_over();
    assert_eq!(migration.await_end()["status"], "failed");
    let guest = migration.stay();

    // While the target claims the disk.
    let mut migration = guest.begin_to_switch_over(&hosts.socket(1));
    hosts.hinder_claims();
    migration.switch_over();
    assert_eq!(migration.await_end()["status"], "completed");
    thread::sleep(Duration::from_millis(500));
    migration.kill_target();
    hosts.allow_claims();
    migration.resume_source();
    let guest = migration.stay();

    guest.end();
    hosts.end(0);
}

#[test]
fn source_cannot_go_on_after_target_has_written_with_one_folder() {
    target_killed_after_claim(Folder::create());
}

#[test]
fn source_cannot_go_on_after_target_has_written_with_three_copies() {
    target_killed_after_claim(Copies::create());
}

/// The guest is lost then, as after a power failure. Its disk is in order.
fn target_killed_after_claim(mut hosts: impl Faults) {
    let mut migration = Guest::boot(&hosts.socket(0)).begin_to_move(&hosts.socket(1));
    migration.arrive();
    migration.assert_arrived();
    migration.kill_target();
    migration.resume_source();
    hosts.await_line(0, CHANGED);
    // While the source tries again and again, also when nothing uses the disk.
    Guest::boot_again(&hosts.socket(1)).end();
    await_further_attempts(&hosts);
    drop(migration);
    hosts.end(1);
}

/// The target has no disk, so the source goes on. The target, which is forgotten, still tries when the source has ended.
#[test]
fn target_without_disk_cannot_have_it_later() {
    let mut hosts = Folder::create();
    let mut migration = Guest::boot(&hosts.socket(0)).begin_to_switch_over(&hosts.socket(1));
    hosts.hinder_claims();
    migration.switch_over();
    migration.arrive();
    hosts.await_line(1, "the volume is in use by");
    hosts.allow_claims();
    migration.resume_source();
    migration.assert_returned();
    let target = migration.end_source();
    hosts.await_line(1, CHANGED);
    drop(target);
    Guest::boot_again(&hosts.socket(0)).end();
    hosts.end(0);
}

#[test]
fn guest_moves_when_source_is_cut_off_for_a_while() {
    let hosts = Copies::create();
    let mut migration = Guest::boot(&hosts.socket(0)).begin_to_move_slowly(&hosts.socket(1));
    hosts.nodes.network.isolate(0);
    let network = hosts.nodes.network.clone();
    let healed = thread::spawn(move || {
        thread::sleep(CUT);
        network.heal();
    });
    // The source has to finish its writes first.
    migration.arrive();
    healed.join().expect("the network works again");
    let mut guest = migration.leave();
    guest.assert_works();
    guest.end();
    hosts.end(1);
}

#[test]
fn migrated_guest_keeps_disk_when_it_is_cut_off_and_source_goes_on() {
    let mut hosts = Copies::create();
    let mut migration = Guest::boot(&hosts.socket(0)).begin_to_move(&hosts.socket(1));
    migration.arrive();
    migration.assert_arrived();
    hosts.nodes.network.isolate(1);
    migration.resume_source();
    hosts.await_line(0, CHANGED);
    hosts.nodes.network.heal();
    let mut guest = migration.leave();
    guest.assert_works();
    guest.end();
    hosts.end(1);
}

mod tier_system {
    use super::*;

    #[test]
    fn guest_moves_with_three_copies() {
        moves_about(Copies::create());
    }
}

/// Longer than the writer waits for a copy.
const CUT: Duration = Duration::from_secs(5);
/// What the back end says when a guest that goes on would damage its file systems.
const CHANGED: &str = "another virtual machine has changed the disk";
/// Enough to come back to each host.
const MOVES: usize = 4;
