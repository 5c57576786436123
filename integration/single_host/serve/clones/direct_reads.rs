//! A queue of a clone reads a parent on the same host by itself.

use std::fs;

use support::clones::{MIB, assert_reads, change, golden};
use support::guest::Guest;
use support::pattern::pattern;
use support::request::{IOERR, Request, WRITE_ZEROES};
use support::snapshots::await_merged;
use support::wait_until;

use super::Host;

#[test]
fn parent_is_read_without_a_thread_pool() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    let content = golden();
    let (served, mut guest) = host.serve("vm", &[]);
    // The first read of each chunk passes the pool.
    assert_reads_in_pieces(&mut guest, &content);
    let before = sleeps_of_pools(served.pid());
    assert_reads_in_pieces(&mut guest, &content);
    let sleeps = sleeps_of_pools(served.pid()) - before;
    // Threads that were woken in the first pass may go to sleep late.
    assert!(sleeps < 32, "the pools were woken {sleeps} times for {} reads", content.len() / PIECE_BYTES);
}

#[test]
fn parent_with_layers_reads_right_before_and_after_their_merge() {
    let host = Host::with_golden(512);
    let mut content = golden();
    let (_parent, mut parents) = host.serve("golden", &[]);
    change(&mut parents, &mut content, 1);
    change_single_sectors(&mut parents, &mut content, 3 * MIB);
    host.run("golden", "snapshot golden v2");
    change(&mut parents, &mut content, 2);
    host.run("golden", "snapshot golden v3");
    parents.write(0, &pattern(9, 4 * MIB));
    host.run("vm", "clone golden@v3 vm --source-key file:keys/golden");

    let (_served, mut guest) = host.serve("vm", &[]);
    change(&mut guest, &mut content, 3);
    change_single_sectors(&mut guest, &mut content, 3 * MIB + 2048);
    for deleted in ["v1", "v2"] {
        assert_reads_in_pieces(&mut guest, &content);
        assert_reads_in_pieces(&mut guest, &content);
        host.run("golden", &format!("delete-snapshot golden {deleted}"));
        assert_reads_in_pieces(&mut guest, &content);
        wait_until("the merge", || !host.run("golden", "snapshots golden").contains("deleted snapshots"));
    }
    assert_reads_in_pieces(&mut guest, &content);
    assert_reads(&mut guest, &content);
}

/// The merge puts the parent's later writes into the very file that the clone has open.
#[test]
fn later_writes_of_the_parent_never_reach_the_clone() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    let (_served, mut guest) = host.serve("vm", &[]);
    assert_reads_in_pieces(&mut guest, &golden());
    let (_parent, mut parents) = host.serve("golden", &[]);
    parents.write(0, &pattern(9, MIB));
    fs::remove_dir_all(host.path("golden/holds")).unwrap();
    host.run("golden", "delete-snapshot golden v1");
    await_merged(&host.path("golden"));
    assert_eq!(guest.call(0, &Request::read(0, 4096)).status, IOERR);
}

/// Writes one sector of a block, and zeroes another.
fn change_single_sectors(guest: &mut Guest, content: &mut [u8], at: usize) {
    content[at + 512..at + 1024].copy_from_slice(&pattern(at as u64, 512));
    guest.write(at as u64 + 512, &content[at + 512..at + 1024]);
    content[at + 1024..at + 1536].fill(0);
    guest.ranges(WRITE_ZEROES, &[(at as u64 / 512 + 2, 1, 1)]);
}

fn assert_reads_in_pieces(guest: &mut Guest, content: &[u8]) {
    for (at, piece) in (0..).step_by(PIECE_BYTES).zip(content.chunks(PIECE_BYTES)) {
        assert!(guest.read(at, piece.len()) == piece, "the piece at {at} differs");
    }
}

/// How often the threads of a process's pools have gone to sleep, all together.
fn sleeps_of_pools(process: u32) -> u64 {
    let mut sleeps = 0;
    for thread in fs::read_dir(format!("/proc/{process}/task")).unwrap() {
        // The thread may have ended.
        let Ok(status) = fs::read_to_string(thread.unwrap().path().join("status")) else { continue };
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
        if field("Name:").starts_with("io-") {
            sleeps += field("voluntary_ctxt_switches:").parse::<u64>().unwrap();
        }
    }
    sleeps
}

const PIECE_BYTES: usize = 32 << 10;
