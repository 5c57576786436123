//! Limits of requests and bytes per second, as options of `sealblk serve` and by `sealblk volume set`.
//!
//! In most tests the limit is so low that requests which had to wait for it would take longer than the test may.

use std::process::Command;
use std::time::Instant;

use admin::volume_status::VolumeStatus;
use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::nodes::{fail, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{Layout, OK, Pending, Request, UNTOUCHED};
use support::ring::Used;
use support::served::Served;
use support::volume::Volume;
use support::wait_until;

const SIZE: u64 = 32 << 20;
const MIB: usize = 1 << 20;
/// A request of a MiB waits 16 seconds for the one before.
const LOW: [&str; 2] = ["--bandwidth", "64K"];
const NO_LIMIT: [&str; 2] = ["--bandwidth", "0"];
const REQUESTS: usize = 16;

support::under_every_engine!(limit_from_the_start_or_set_later_holds_requests_until_it_is_removed);

fn limit_from_the_start_or_set_later_holds_requests_until_it_is_removed(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start_with(&volume, &LOW);
    let mut guest = served.guest();
    for round in ["from the start", "set later"] {
        let began = Instant::now();
        let waiting = submit_writes(&mut guest);
        assert_eq!(guest.finish(&waiting[0]).status, OK);
        wait_until("time that requests wait", || status(&served).device.activity.time.limit_ns > 0);
        let shown = String::from_utf8(succeed(&mut command("status", &served)).stdout).expect("text");
        assert!(shown.contains("\nlimits        64 KiB/s\n"), "{shown}");
        let done = u64::from(guest.rings[0].used_index(&guest.memory)) % REQUESTS as u64;
        assert!(done <= 2 + began.elapsed().as_secs() / 16, "{round}: {done} requests have passed");

        set(&served, &NO_LIMIT);
        assert!(waiting[1..].iter().all(|write| guest.finish(write).status == OK), "{round}");
        let limits = status(&served).device.limits;
        assert_eq!(limits.bandwidth, None);
        set(&served, &LOW);
    }
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn reads_and_writes_on_two_queues_get_similar_shares() {
    const EACH: u16 = 40;
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &["--iops", "40"]);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
    let data = pattern(1, 4096);
    let began = Instant::now();
    for round in 0..EACH {
        let offset = u64::from(round) * 4096;
        for (queue, request) in [Request::read(offset, 4096), Request::write(offset, &data)].iter().enumerate() {
            let _ = guest.submit(queue, request, &Layout::usual(request));
        }
    }
    (0..2).for_each(|queue| guest.kick(queue));
    let done = || [0, 1].map(|queue: usize| guest.rings[queue].used_index(&guest.memory));
    wait_until("the end of one queue's requests", || done().contains(&EACH));
    let [reads, writes] = done();
    assert!(reads.min(writes) >= EACH / 4, "{reads} reads and {writes} writes");
    // 4 of them at once, and one more for each queue.
    let most = 6.0 + 40.0 * began.elapsed().as_secs_f64();
    assert!(f64::from(reads + writes) <= most, "{reads} reads and {writes} writes, and not {most}");
    served.terminate().assert_clean();
}

#[test]
fn queue_stops_at_once_and_its_next_start_finds_the_requests_that_wait() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &LOW);
    let mut guest = served.guest();
    let waiting = submit_writes(&mut guest);
    assert_eq!(guest.finish(&waiting[0]).status, OK);
    let base = guest.stop_queue(0);
    assert!(usize::from(base) < REQUESTS, "it stopped after the last request");
    set(&served, &NO_LIMIT);
    guest.start_queue(0, base);
    assert!(waiting[1..].iter().all(|write| guest.finish(write).status == OK));
    assert_all_written(&mut guest);
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn successor_with_other_limits_takes_the_requests_that_wait() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &LOW);
    let mut guest = served.guest();
    let waiting = submit_writes(&mut guest);
    assert_eq!(guest.finish(&waiting[0]).status, OK);
    let served = served.replace(&volume, &["--bandwidth", "1G"]);
    assert!(waiting[1..].iter().all(|write| guest.finish(write).status == OK));
    assert_all_written(&mut guest);

    let admin = served.socket().with_extension("sock.writer");
    wait_until("the admin socket of the new server", || admin.exists());
    set(&served, &LOW);
    let waiting = submit_writes(&mut guest);
    assert_eq!(guest.finish(&waiting[0]).status, OK);
    // SIGTERM does not wait either.
    served.terminate().assert_clean();
    assert_untouched(&guest, &waiting[REQUESTS - 1]);
}

#[test]
fn server_after_a_killed_one_takes_the_requests_that_wait() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start_with(&volume, &LOW);
    let mut guest = served.guest();
    let waiting = submit_writes(&mut guest);
    assert_eq!(guest.finish(&waiting[0]).status, OK);
    served.kill();
    let served = served.start_again(&volume);
    guest.reconnect(served.socket());
    assert!(waiting[1..].iter().all(|write| guest.finish(write).status == OK));
    assert_all_written(&mut guest);
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn flush_passes_while_reads_wait() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &LOW);
    let mut guest = served.guest();
    guest.done(0, &Request::read(0, 8 * MIB));
    let [flush, read] = [Request::flush(), Request::read(0, 512)].map(|request| {
        let pending = guest.submit(0, &request, &Layout::usual(&request));
        guest.kick(0);
        pending
    });
    assert_eq!(guest.finish(&flush).status, OK);
    guest.stop_queue(0);
    assert_untouched(&guest, &read);
    served.terminate().assert_clean();
}

#[test]
fn limits_that_make_no_sense_are_refused_and_change_nothing() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start_with(&volume, &["--iops", "100", "--iops-burst", "300"]);
    let before = status(&served).device.limits;
    for (arguments, reason) in [
        (["--iops", "500"], "--iops-burst 300 is not above --iops 500"),
        (["--bandwidth", "100"], "write 100M for 100 MiB"),
        (["--bandwidth-burst", "1G"], "has no effect without --bandwidth"),
    ] {
        let error = fail(command("set", &served).args(arguments));
        assert!(error.contains("were not changed") && error.contains(reason), "{error}");
    }
    assert!(fail(&mut command("set", &served)).contains("give a limit to change"));
    assert_eq!(status(&served).device.limits, before);
    served.terminate().assert_clean();
    let error = fail(Command::new(sealblk_program()).args(["volume", "set", "--iops", "5"]).arg(volume.directory()));
    assert!(error.contains("is not served on this node"), "{error}");
}

/// Writes of a MiB each, one after the other.
fn submit_writes(guest: &mut Guest) -> Vec<Pending> {
    let writes = (0..REQUESTS).map(|index| {
        let data = pattern(index as u64, MIB);
        let request = Request::write((index * MIB) as u64, &data);
        guest.submit(0, &request, &Layout::usual(&request))
    });
    let writes = writes.collect();
    guest.kick(0);
    writes
}

fn assert_all_written(guest: &mut Guest) {
    for index in 0..REQUESTS {
        assert!(guest.read((index * MIB) as u64, MIB) == pattern(index as u64, MIB), "write {index}");
    }
}

fn assert_untouched(guest: &Guest, pending: &Pending) {
    assert_eq!(guest.reply(pending, Used { head: 0, length: 0 }).status, UNTOUCHED, "it was done");
}

fn set(served: &Served, arguments: &[&str]) {
    succeed(command("set", served).args(arguments));
}

fn status(served: &Served) -> VolumeStatus {
    serde_json::from_slice(&succeed(command("status", served).arg("--json")).stdout).expect("a status")
}

fn command(name: &str, served: &Served) -> Command {
    let mut command = Command::new(sealblk_program());
    command.args(["volume", name]).arg(served.socket());
    command
}
