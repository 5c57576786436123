//! `volume scrub` and scheduled scrubs compare copies while a guest works, find the blocks that differ, and repair
//! them from the majority. `rot` has the tests of copies with sums.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use admin::messages::{FoundRange, ScrubLine, ScrubOutcome};
use admin::volume_status::CopyState;
use manager::operations::backup::edition;
use replication::writer::Outcome;
use rustix::process::Signal;
use support::PATIENCE;
use support::guest::Guest;
use support::loopback::LoopDevice;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, PATIENT, Plan, Writer, name};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::releases;
use support::timing::repeat_if_late;
use support::workload::{Load, Manner};

/// The output of `volume scrub`.
struct Said {
    status: Option<i32>,
    found: Vec<FoundRange>,
    outcome: Option<ScrubOutcome>,
    error: String,
}

fn verify(nodes: &Nodes, arguments: &[&str]) -> Said {
    hear(nodes.verify(0, arguments).output().expect("running sealblk"))
}

fn hear(output: Output) -> Said {
    let lines = String::from_utf8(output.stdout).expect("text");
    let mut said = Said {
        status: output.status.code(),
        found: Vec::new(),
        outcome: None,
        error: String::from_utf8_lossy(&output.stderr).into_owned(),
    };
    for line in lines.lines() {
        match serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}")) {
            ScrubLine::Found(found) => said.found.push(found),
            ScrubLine::Outcome(outcome) => said.outcome = Some(outcome),
            ScrubLine::Progress { position, size, .. } => assert!(position <= size),
            ScrubLine::Refused(_) => {}
        }
    }
    said
}

/// Checks that a comparison covers every byte of every copy and finds nothing.
fn assert_equal(nodes: &Nodes, count: usize) {
    let said = verify(nodes, &[]);
    assert_eq!((said.status, &said.found[..]), (Some(0), &[][..]), "{}", said.error);
    let outcome = said.outcome.expect("an outcome");
    let compared: Vec<u64> = outcome.members.iter().map(|member| member.bytes).collect();
    assert_eq!(compared, vec![Plan::USUAL.size_bytes; count]);
}

/// Turns bits of a copy over, on the disk.
fn flip(nodes: &Nodes, node: usize, offset: u64, len: usize) {
    let file = OpenOptions::new().read(true).write(true).open(nodes.copy(node).join("data")).expect("a copy's data");
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, offset).expect("reading a copy");
    bytes.iter_mut().for_each(|byte| *byte ^= 0x10);
    file.write_all_at(&bytes, offset).expect("changing a copy");
    file.sync_all().expect("syncing a copy");
}

fn stored(nodes: &Nodes, node: usize, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let file = File::open(nodes.copy(node).join("data")).expect("a copy's data");
    file.read_exact_at(&mut bytes, offset).expect("reading a copy");
    bytes
}

/// Starts a writer on node-a, and writes data to the part of the disk that no load uses. The copies have no sums.
fn serve(plan: &Plan, arguments: &[&str]) -> (Nodes, Writer) {
    let mut nodes = Nodes::start(plan);
    let writer = nodes.serve(0, arguments);
    nodes.await_in_sync(0);
    nodes.drop_sums(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(FILLED, &pattern(1, 8 << 20));
    guest.flush();
    drop(guest);
    nodes.await_settled(0);
    (nodes, writer)
}

/// Found differences block by block: neighbouring blocks may be reported together or one by one.
fn covered(found: &[FoundRange]) -> Vec<(u64, Vec<String>, Vec<String>, Outcome)> {
    let blocks = found.iter().flat_map(|found| {
        let blocks = (0..found.len / 4096).map(|block| found.offset + block * 4096);
        blocks.map(|offset| (offset, found.right.clone(), found.differing.clone(), found.outcome))
    });
    let mut blocks: Vec<_> = blocks.collect();
    blocks.sort_by_key(|(offset, ..)| *offset);
    blocks
}

#[test]
fn scrub_of_a_single_copy_fails_only_for_rot() {
    let mut nodes = Nodes::start(&Plan { nodes: 1, ..Plan::USUAL });
    let writer = nodes.serve(0, &[]);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &pattern(1, 64 << 10));
    guest.stop_queue(0);
    let said = verify(&nodes, &[]);
    assert_eq!(said.status, Some(0), "{}", said.error);
    support::rot::flip(&nodes.copy(0).join("data"), 100);
    let said = verify(&nodes, &[]);
    assert_eq!(said.status, Some(1), "{}", said.error);
    assert_eq!(said.found[0].offset, 0);
}

#[test]
fn scrub_finds_and_repairs_differences() {
    let (mut nodes, mut writer) = serve(&Plan::USUAL, &["--scrub-every", "1s", "--scrub-rate", "1G", "--scrub-repair"]);
    writer.process.await_line("the copies are equal, and 0 bytes were repaired");
    let offset = FILLED + 2 * MIB;
    flip(&nodes, 2, offset, 4096);
    let line = format!("4096 bytes at {offset}: node-c differs from node-a, node-b: repaired");
    writer.process.await_line(&line);
    writer.process.await_line("the copies are equal, and 4 KiB were repaired");
    writer.process.terminate();
    nodes.assert_equal();

    // A scrub without `--scrub-repair` only reports.
    let mut writer = nodes.serve(0, &["--scrub-every", "1s", "--scrub-rate", "1G"]);
    nodes.await_in_sync(0);
    flip(&nodes, 1, offset, 4096);
    writer.process.await_line(&format!("4096 bytes at {offset}: node-b differs from node-a, node-c: not repaired"));
    writer.process.await_line("the copies differ in 4 KiB");
    // A requested comparison interrupts a scrub.
    let said = verify(&nodes, &["--repair"]);
    assert_eq!(said.status, Some(0), "{}", said.error);
    writer.process.terminate();
    nodes.assert_equal();
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn edition_does_not_return_after_a_writer_of_the_last_release() {
        let before = releases::program();
        let mut nodes = Nodes::start_with(&Plan::USUAL, &before);
        let mut writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        // With checksums, the repair would restore the content, and the edition would stay.
        nodes.drop_sums(0);
        nodes.volume(0, "snapshot", &["monday"]).expect("a snapshot");
        let mut editions = vec![edition(&nodes.view())];
        for program in [Path::new(sealblk_program()), &before] {
            nodes.install(0, program);
            writer = nodes.replace(0, writer).serving();
            nodes.await_in_sync(0);
            flip(&nodes, 1, 0, 1);
            let said = verify(&nodes, &["--repair"]);
            assert_eq!(said.status, Some(0), "{}: {}", program.display(), said.error);
            let present = edition(&nodes.view());
            assert!(!editions.contains(&present), "{present} is among {editions:?}");
            editions.push(present);
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn repair_of_a_snapshot_begins_an_edition_and_ordinary_life_does_not() {
        let (mut nodes, writer) = serve(&Plan::USUAL, &PATIENT);
        let first = edition(&nodes.view());
        nodes.volume(0, "snapshot", &["monday"]).expect("a snapshot");
        let writer = nodes.replace(0, writer).serving();
        nodes.await_in_sync(0);
        assert_eq!(verify(&nodes, &["--repair"]).status, Some(0));
        assert_eq!(edition(&nodes.view()), first);

        for block in 0..16 {
            flip(&nodes, 1, FILLED + block * MIB, 1);
        }
        let before = nodes.view().number;
        let began = Instant::now();
        let said = verify(&nodes, &["--repair"]);
        writer.process.kill();
        assert_eq!(said.outcome.map(|outcome| outcome.repaired_bytes), Some(16 * 4096), "{}", said.error);
        // What was healed is recorded at once, every two seconds, and at the end.
        let records_of_damage = 2 + began.elapsed().as_secs() / 2;
        // Without a guest, the claim is read-only during the repair.
        let records_of_tickets = 2;
        assert!(
            nodes.view().number.0 <= before.0 + 2 + records_of_damage + records_of_tickets,
            "a view for each block"
        );
        let second = edition(&nodes.view());
        assert_ne!(second, first);

        let _writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        assert_eq!(edition(&nodes.view()), second);
    }

    #[test]
    fn verify_finds_and_repairs_flipped_bits_under_load() {
        let (nodes, writer) = serve(&Plan::USUAL, &[]);
        let load = Load::start(&writer.socket, Model::new(FILLED as usize / BLOCK), Manner::usual(91));
        load.await_progress(500);
        assert_equal(&nodes, 3);

        let offset = FILLED + 3 * MIB + 5 * 4096;
        flip(&nodes, 1, offset + 100, 1);
        let damaged = stored(&nodes, 1, offset, 4096);
        let said = verify(&nodes, &[]);
        let names = |nodes: &[usize]| nodes.iter().map(|&node| name(node)).collect::<Vec<String>>();
        let mut found = FoundRange {
            offset,
            len: 4096,
            before_snapshot: None,
            right: names(&[0, 2]),
            differing: names(&[1]),
            unreadable: Vec::new(),
            outcome: Outcome::Reported,
        };
        assert_eq!((said.status, &said.found[..]), (Some(1), &[found.clone()][..]), "{}", said.error);
        assert!(said.error.contains("4 KiB differ"), "{}", said.error);
        assert!(stored(&nodes, 1, offset, 4096) == damaged, "nobody has asked for a repair");

        // More damage, on the writer's own copy.
        let other = FILLED + 5 * MIB;
        flip(&nodes, 0, other, 20 * 4096);
        let said = verify(&nodes, &["--repair"]);
        found.outcome = Outcome::Repaired;
        let own = FoundRange {
            offset: other,
            len: 20 * 4096,
            right: names(&[1, 2]),
            differing: names(&[0]),
            ..found.clone()
        };
        assert_eq!(said.status, Some(0), "{}", said.error);
        assert_eq!(covered(&said.found), covered(&[found, own]), "{:?}", said.found);
        assert_eq!(said.outcome.map(|outcome| outcome.repaired_bytes), Some(21 * 4096));
        assert_equal(&nodes, 3);
        assert!(stored(&nodes, 1, offset, 4096) == stored(&nodes, 0, offset, 4096));

        load.await_progress(500);
        load.finish();
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn verify_of_two_copies_needs_trust() {
        let (nodes, writer) = serve(&Plan { nodes: 2, ..Plan::USUAL }, &[]);
        let offset = FILLED + MIB;
        flip(&nodes, 1, offset, 4096);
        let both = || (stored(&nodes, 0, offset, 4096), stored(&nodes, 1, offset, 4096));
        let before = both();
        assert!(before.0 != before.1);
        let said = verify(&nodes, &["--repair"]);
        assert_eq!((said.status, said.found.len()), (Some(1), 1), "{}", said.error);
        assert_eq!((said.found[0].offset, said.found[0].outcome), (offset, Outcome::Undecided));
        assert!(said.found[0].right.is_empty() && said.found[0].differing.len() == 2);
        assert!(both() == before, "a copy was changed although nobody knows which is right");

        let said = verify(&nodes, &["--repair", "--trust", "node-z"]);
        assert_eq!(said.status, Some(1));
        assert!(said.error.contains("node-z has no copy"), "{}", said.error);
        let said = verify(&nodes, &["--repair", "--trust", "node-a"]);
        assert_eq!((said.status, said.found.len()), (Some(0), 1), "{}", said.error);
        assert_eq!(said.found[0].outcome, Outcome::Repaired);
        assert!(both() == (before.0.clone(), before.0.clone()));
        assert_equal(&nodes, 2);

        // A copy that is offline is not reported as equal.
        drop(before);
        let mut nodes = nodes;
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        let said = verify(&nodes, &[]);
        assert_eq!(said.status, Some(1));
        assert!(said.error.contains("node node-b were not compared"), "{}", said.error);
        nodes.start_replica(1);
        nodes.await_in_sync(0);
        writer.process.terminate();
        let said = verify(&nodes, &[]);
        assert_eq!(said.status, Some(1));
        assert!(said.error.contains("is not served on this node"), "{}", said.error);
        nodes.assert_equal();
    }

    #[test]
    fn member_changes_during_verify() {
        let mut rate_kib = 4096;
        repeat_if_late(|timing| {
            let plan = Plan { spares: 1, ..Plan::USUAL };
            let mut nodes = Nodes::start(&plan);
            let mut writer = nodes.serve(0, &[&["--scrub-every", "1s", "--scrub-rate", "64M"], &PATIENT[..]].concat());
            nodes.await_in_sync(0);
            // A scrub passes over holes, and would end too soon.
            Guest::connect(&writer.socket).write(0, &vec![0; plan.size_bytes as usize]);
            let model = Model::new(plan.size_bytes as usize / BLOCK);
            let load = Load::start(&writer.socket, model, Manner::usual(91));
            load.await_progress(300);
            let mut slow = nodes.verify(0, &["--rate", &format!("{rate_kib}K")]);
            let mut slow = slow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("running sealblk");
            let (node_b, node_d) = (nodes.member(1), nodes.member(3));
            for (subcommand, arguments) in [
                ("add-member", &[node_d.as_str(), "--wait"][..]),
                ("remove-member", &["node-b"]),
                ("move", &["node-d", &node_b]),
                ("add-member", &[&node_d, "--wait"]),
            ] {
                if slow.try_wait().expect("its state").is_some() {
                    timing.note_late(&format!("the scrub had ended before {subcommand} {arguments:?}"));
                    load.finish();
                    rate_kib /= 2;
                    return;
                }
                nodes.volume(0, subcommand, arguments).unwrap();
                load.await_progress(100);
            }
            let said = hear(slow.wait_with_output().expect("what it said"));
            // No block is reported that does not differ, and the outcome does not count bytes that were not compared.
            assert_eq!(said.found, [], "{}", said.error);
            let outcome = said.outcome.expect("an outcome");
            assert_eq!((said.status, outcome.left_bytes, outcome.repaired_bytes), (Some(1), 0, 0), "{outcome:?}");
            let compared =
                |node: &str| outcome.members.iter().find(|member| member.node == node).map(|member| member.bytes);
            assert_eq!(
                (compared("node-a"), compared("node-c")),
                (Some(plan.size_bytes), Some(plan.size_bytes)),
                "{outcome:?}"
            );
            assert!(
                compared("node-b") < Some(plan.size_bytes) && compared("node-d") < Some(plan.size_bytes),
                "{outcome:?}"
            );

            assert_equal(&nodes, 4);
            writer.process.await_line("the copies are equal");
            load.finish();
            writer.process.terminate();
            nodes.assert_equal();
        });
    }

    #[test]
    fn verify_ends_when_its_client_leaves() {
        let (nodes, writer) = serve(&Plan::USUAL, &[]);
        let mut slow = nodes.verify(0, &["--rate", "64K"]);
        let mut slow = slow.stdout(Stdio::piped()).spawn().expect("running sealblk");
        let mut line = String::new();
        io::BufRead::read_line(&mut io::BufReader::new(slow.stdout.take().expect("its output")), &mut line)
            .expect("a line");
        assert!(line.contains("progress"), "{line}");
        let said = verify(&nodes, &[]);
        assert_eq!(said.status, Some(1));
        assert!(said.error.contains("another scrub is running"), "{}", said.error);
        rustix::process::kill_process(rustix::process::Pid::from_child(&slow), Signal::KILL).expect("a signal to it");
        slow.wait().expect("its end");
        let deadline = std::time::Instant::now() + PATIENCE;
        while verify(&nodes, &[]).status != Some(0) {
            assert!(std::time::Instant::now() < deadline, "nobody listens, and the comparison goes on");
            std::thread::sleep(Duration::from_millis(100));
        }
        writer.process.terminate();
    }

    #[test]
    fn unreadable_local_block_is_read_from_replica_and_repaired() {
        let plan = Plan::USUAL;
        let mut nodes = Nodes::start(&plan);
        // The copy on node-a on a disk of its own, whose end can be lost.
        let folder = tempfile::TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let device = LoopDevice::attach(folder.path(), plan.size_bytes, 4096);
        nodes.kill_replica(0);
        let data = nodes.copy(0).join("data");
        std::fs::remove_file(&data).expect("removing the data file");
        symlink(&device.path, &data).expect("a link to the disk");
        nodes.start_replica(0);
        let mut writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        let (start, len) = (plan.size_bytes - 64 * 1024, 64 * 1024);
        let content = pattern(7, len);
        guest.write(start, &content);
        guest.flush();
        nodes.await_settled(0);
        let members = nodes.view().members;

        device.lose_end(4096);
        assert!(guest.read(start, len) == content, "the guest reads something else");
        writer.process.await_line("node node-a cannot read 65536 bytes");
        let last = plan.size_bytes - 4096;
        writer.process.await_line(&format!("repaired 4096 bytes at {last} that node node-a could not read"));
        assert_eq!(device.backing_bytes(), plan.size_bytes);
        assert!(guest.read(start, len) == content);
        assert!(stored(&nodes, 0, last, 4096) == stored(&nodes, 1, last, 4096));
        assert_eq!(writer.process.said().matches("reading another copy").count(), 1, "the block was lost again");
        assert_equal(&nodes, 3);

        // In blocks that the guest does not read, a comparison finds the error.
        device.lose_end(4096);
        let said = verify(&nodes, &["--repair"]);
        assert_eq!((said.status, said.found.len()), (Some(0), 1), "{}", said.error);
        assert_eq!(
            (said.found[0].offset, said.found[0].len, &said.found[0].unreadable[..]),
            (last, 4096, &[name(0)][..])
        );
        assert!(stored(&nodes, 0, last, 4096) == stored(&nodes, 2, last, 4096));
        let status = nodes.status(0);
        assert_eq!(nodes.view().members, members, "a copy has left for a block that could not be read");
        assert!(status.members.iter().all(|member| member.state == CopyState::InSync));
        drop(guest);
        writer.process.terminate();
    }
}

const MIB: u64 = 1 << 20;
/// The data from here on is written by [`serve`] alone.
const FILLED: u64 = 32 << 20;
