//! `sealblk serve --replace`: a new process takes over from the running one, while the guest goes on.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use support::configuration::Configuration;
use support::dirty_log::DirtyLog;
use support::guest::{CONFIG_SIZE, LOG_ALL, Options, WRITEBACK};
use support::loopback::{LoopDevice, SmallMemory};
use support::model::{BLOCK, Model};
use support::pattern::pattern;
use support::request::{FLUSH, IOERR, Layout, OK, Request};
use support::served::Served;
use support::volume::Volume;
use support::wait_until;
use support::workload::{Load, Manner};
use tempfile::TempDir;
use vhost::VhostBackend;
use vhost::vhost_user::message::VhostUserConfigFlags;
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::host::is_hung_up;

const SIZE: u64 = 16 << 20;

support::under_configuration!(io_uring, "io-uring", true, 512, server_is_replaced_under_load);

mod tier_system {
    use super::*;

    support::under_configuration!(threads, "threads", true, 4096, server_is_replaced_under_load);
    support::under_configuration!(inline, "inline", false, 512, server_is_replaced_under_load);
}

/// Four queues with eight requests each. The guest compares everything that it reads with what it has written.
fn server_is_replaced_under_load(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let mut served = Served::start(&volume);
    let load = Load::start(served.socket(), Model::new(SIZE as usize / BLOCK), Manner { seed: 5, depth: 8, reads: 50 });
    load.await_progress(2000);
    let (before, mut pauses) = (load.longest(), Vec::new());
    for _ in 0..ROUNDS {
        served = served.replace(&volume, &[]);
        load.await_progress(500);
        pauses.push(load.longest());
    }
    pauses.sort_unstable();
    let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    println!(
        "slowest request: {before:?} before, {median:?} in the median of {ROUNDS} hand-overs, {longest:?} at most"
    );
    load.finish();
    served.terminate().assert_clean();
}

#[test]
fn device_is_as_it_was_after_replacement() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queues(3));
    guest.set_writeback(0, VhostUserConfigFlags::empty());
    let stopped_at = guest.stop_queue(1);
    for round in 0..3 {
        served = served.replace(&volume, &[]);
        assert_eq!(queues(&served), ["queue-0", "queue-2"], "round {round}");
        let config = guest.read_config(0);
        assert_eq!((config.len(), config[WRITEBACK as usize]), (CONFIG_SIZE, 0), "round {round}");
        for queue in [0, 2] {
            let (offset, data) = ((round * 3 + queue as u64) * 4096, pattern(round, 4096));
            guest.done(queue, &Request::write(offset, &data));
            assert!(guest.done(queue, &Request::read(offset, 4096)) == data, "round {round}, queue {queue}");
        }
    }
    guest.start_queue(1, stopped_at);
    guest.done(1, &Request::write(0, &pattern(9, 4096)));
    // The guest's driver starts again.
    (0..3).for_each(|queue| _ = guest.stop_queue(queue));
    guest.activate();
    assert!(guest.read(0, 4096) == pattern(9, 4096));
    drop(guest);
    let again = served.guest();
    drop(again);
    served.terminate().assert_clean();
}

#[test]
fn idle_server_is_replaced_and_its_files_stay() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let folder = served.socket().parent().expect("its directory").to_owned();
    // The socket of the guest appears before the others, so the files are complete only when the server is ready.
    served.wait_for("the end of the start", |served| served.stderr().contains("ready"));
    let before = names_in(&folder);
    let served = served.replace(&volume, &[]).replace(&volume, &[]);
    wait_until("the files of the new server", || names_in(&folder) == before);
    served.guest().write(0, &pattern(1, 4096));
    let socket = served.socket().to_owned();
    // Without a running process `--replace` only starts one.
    served.signal(libc::SIGTERM);
    while socket.exists() {
        thread::sleep(Duration::from_millis(5));
    }
    let mut next = served.begin_successor(&volume, &[]);
    next.wait_for("the socket", |next| next.socket().exists());
    assert!(next.guest().read(0, 4096) == pattern(1, 4096));
    next.terminate().assert_clean();
}

#[test]
fn server_goes_on_if_successor_cannot_start() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let other = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
    let key = volume.key_path();
    for round in 0..3 {
        let (successor, reason) = match round {
            0 => (served.begin_successor(&other, &[]), "it serves volume"),
            1 => {
                fs::write(&key, pattern(1, 64)).expect("another key");
                (served.begin_successor(&volume, &[]), "key")
            }
            // It has too few queues for this guest.
            _ => (served.begin_successor(&volume, &["--queues", "1"]), "see both logs"),
        };
        let exit = successor.wait();
        assert!(!exit.status.success() && exit.stderr.contains(reason), "{exit:?}");
        fs::write(&key, volume.key()).expect("the key again");
        served.assert_alive();
        assert!(!is_hung_up(&guest), "round {round}");
        for queue in 0..2 {
            guest.done(queue, &Request::write(queue as u64 * 4096, &pattern(round, 4096)));
        }
        assert!(guest.read(0, 4096) == pattern(round, 4096));
    }
    served.replace(&volume, &[]).terminate().assert_clean();
}

/// One of the two processes is killed after each message of the hand-over. The other one serves the guest, which connects
/// again if it was disconnected. No request is lost.
#[test]
fn guest_goes_on_when_either_server_is_killed() {
    for kills_successor in [false, true] {
        let volume = Volume::create(Configuration::USUAL, SIZE);
        let mut served = Served::start(&volume);
        let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
        let (mut reconnected, mut last) = (0, 0);
        for step in 0.. {
            let context =
                format!("the {} is killed after message {step}", if kills_successor { "successor" } else { "first" });
            let mut pending = Vec::new();
            for slot in 0..40 {
                let data = pattern(step * 1000 + slot, 16384);
                let request = Request::write(slot * 16384, &data);
                pending.push((slot, guest.submit((slot % 2) as usize, &request, &Layout::usual(&request))));
            }
            let relay = Relay::before(&served);
            let mut successor = served.begin_successor(&volume, &[]);
            let victim = if kills_successor { &mut successor } else { &mut served };
            let was_killed = relay.run(step as usize, || {
                victim.kill();
                true
            });
            (0..2).for_each(|queue| guest.kick(queue));
            if !was_killed {
                served.wait().assert_clean();
                served = successor;
                last = step;
            } else if !kills_successor {
                served = successor;
                served.wait_for("a log", |served| served.stderr().contains("ready"));
            }
            if guest.frontend.get_features().is_err() {
                reconnected += 1;
                guest.reconnect(served.socket());
            }
            for (slot, pending) in &pending {
                assert_eq!(guest.finish(pending).status, OK, "{context}: slot {slot}");
            }
            for slot in 0..40 {
                let data = guest.read(slot * 16384, 16384);
                assert!(data == pattern(step * 1000 + slot, 16384), "{context}: slot {slot}");
            }
            if !was_killed {
                break;
            }
        }
        println!("the guest connected again {reconnected} times, of {last}");
        assert!(last > 10, "the hand-over has more messages");
        drop(guest);
        served.terminate().assert_clean();
    }
}

#[test]
fn frontend_may_leave_during_hand_over() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    for step in [0, 4, 8, 12] {
        let mut guest = Some(served.guest());
        let relay = Relay::before(&served);
        let successor = served.begin_successor(&volume, &[]);
        relay.run(step, || {
            drop(guest.take());
            false
        });
        assert!(guest.is_none(), "the hand-over has more messages");
        served.wait().assert_clean();
        served = successor;
        served.guest().write(0, &pattern(step as u64, 4096));
    }
    served.terminate().assert_clean();
}

#[test]
fn successors_at_the_same_time_take_turns() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let load = Load::start(served.socket(), Model::new(SIZE as usize / BLOCK), Manner::usual(6));
    load.await_progress(300);
    let mut running: Vec<Served> = (0..4).map(|_| served.begin_successor(&volume, &[])).collect();
    served.wait().assert_clean();
    while running.len() > 1 {
        match running.iter_mut().position(|one| !one.is_running()) {
            Some(ended) => running.remove(ended).wait().assert_clean(),
            None => thread::sleep(Duration::from_millis(5)),
        }
    }
    load.await_progress(300);
    load.finish();
    running.remove(0).terminate().assert_clean();
}

#[test]
fn connections_that_ask_for_nothing_do_no_harm() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    let place = replace_socket(served.socket());
    let mut silent = Vec::new();
    for said in [&b""[..], b"{\"replace\":1,", b"{}\n", &[b'x'; 1 << 20]] {
        for _ in 0..2 {
            let mut stream = UnixStream::connect(&place).expect("a connection");
            stream.set_nonblocking(true).expect("a stream");
            let _ = stream.write(said);
            silent.push(stream);
        }
        guest.read_config(0);
        guest.write(0, &pattern(1, 4096));
    }
    served = served.replace(&volume, &[]);
    assert!(guest.read(0, 4096) == pattern(1, 4096));
    drop(guest);
    served.terminate().assert_clean();
}

/// The new process would not log what it writes, and the guest would miss that at its new host.
#[test]
fn server_is_not_replaced_during_migration() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    // Cloud Hypervisor accepts it from the start, and for good.
    guest.features |= LOG_ALL;
    guest.frontend.set_features(guest.features).expect("SET_FEATURES");
    served = served.replace(&volume, &[]);
    let log = DirtyLog::over(&guest);
    guest.start_log(&log);
    log.take();
    let exit = served.begin_successor(&volume, &[]).wait();
    assert!(!exit.status.success(), "{exit:?}");
    served.wait_for("the reason", |served| served.stderr().contains("is moving to another host"));
    guest.read(0, 65536);
    assert!(log.take().len() >= 16, "pages are not marked");
    guest.stop_log();
    served.replace(&volume, &[]).terminate().assert_clean();
}

/// Firecracker's front end: no acknowledgements, and no memory for requests in flight.
#[test]
fn frontend_with_few_features_goes_on() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(Options::FIRECRACKER);
    for round in 0..3 {
        guest.write(0, &pattern(round, 4096));
        served = served.replace(&volume, &[]);
        assert!(guest.read(0, 4096) == pattern(round, 4096), "round {round}");
    }
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn new_arguments_apply_unless_guest_would_notice() {
    let mut volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    let mode = |served: &Served| fs::metadata(served.socket()).expect("the socket").permissions().mode() & 0o777;
    volume.configuration.engine = "threads";
    served = served.replace(&volume, &["--socket-mode", "640", "--queues", "3"]);
    served.wait_for("the mode", |served| mode(served) == 0o640);
    let exit = served.begin_successor(&volume, &["--read-only"]).wait();
    assert!(!exit.status.success(), "{exit:?}");
    served.wait_for("the reason", |served| served.stderr().contains("was started with --read-only"));
    guest.write(0, &pattern(1, 4096));
    drop(guest);
    served.terminate().assert_clean();
}

/// Writes were lost, and every later flush has to fail. Only the present process knows that.
#[test]
fn server_that_has_lost_writes_is_not_replaced() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let memory = SmallMemory::mount(folder.path().to_owned(), 1 << 20);
    // Sectors smaller than the device's go through the page cache, which takes what the device cannot.
    let device = LoopDevice::attach(&memory.path, SIZE, 4096);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    memory.fill();
    guest.write(0, &pattern(1, 65536));
    for _ in 0..2 {
        let exit = served.begin_successor(&volume, &[]).wait();
        assert!(!exit.status.success(), "{exit:?}");
        assert_eq!(guest.call(0, &Request::bare(FLUSH, 0)).status, IOERR);
    }
    served.wait_for("the reason", |served| served.stderr().contains("can be made durable"));
}

/// Passes a hand-over on, message by message.
struct Relay {
    listener: UnixListener,
    place: PathBuf,
    aside: PathBuf,
}

impl Relay {
    /// The next successor of this server connects to the relay.
    fn before(served: &Served) -> Relay {
        let place = replace_socket(served.socket());
        let aside = place.with_extension("aside");
        fs::rename(&place, &aside).expect("moving the socket");
        Relay { listener: UnixListener::bind(&place).expect("a socket in its place"), place, aside }
    }

    /// Calls `then` when the successor has handled this many messages, and the server does not know of the last. Ends then if
    /// that returns true. Returns whether it has.
    fn run(self, count: usize, mut then: impl FnMut() -> bool) -> bool {
        let (new, _) = self.listener.accept().expect("the successor");
        let old = UnixStream::connect(&self.aside).expect("the server");
        drop(self.listener);
        fs::rename(&self.aside, &self.place).expect("moving the socket back");
        pass(&new, &old, 4096);
        if count == 0 && then() {
            return true;
        }
        pass(&old, &new, 4096);
        for index in 1.. {
            // A header of three numbers, of which the last is the length of the rest.
            let Some(header) = pass(&old, &new, 12) else { return false };
            let number = |at: usize| u32::from_ne_bytes(header[at..at + 4].try_into().expect("four bytes"));
            if number(8) > 0 {
                pass(&old, &new, number(8) as usize);
            }
            let is_answered = number(4) & NEED_REPLY != 0 || [GET_FEATURES, GET_PROTOCOL_FEATURES].contains(&number(0));
            let mut answer = vec![0; if is_answered { 20 } else { 0 }];
            (&new).read_exact(&mut answer).expect("the successor's answer");
            if index == count && then() {
                break;
            }
            (&old).write_all(&answer).expect("a server that reads it");
        }
        true
    }
}

/// Passes at most `size` bytes on, with their descriptors. None at the end.
fn pass(from: &UnixStream, to: &UnixStream, size: usize) -> Option<Vec<u8>> {
    let (mut bytes, mut descriptors) = (vec![0u8; size], [-1; 8]);
    let mut buffer = [libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: size }];
    // SAFETY: the buffer is live, and any bytes may be written to it.
    let (read, received) = unsafe { from.recv_with_fds(&mut buffer, &mut descriptors) }.ok().filter(|got| got.0 > 0)?;
    bytes.truncate(read);
    // SAFETY: the kernel has just made these descriptors for this process.
    let received: Vec<_> = descriptors[..received].iter().map(|&one| unsafe { OwnedFd::from_raw_fd(one) }).collect();
    let raw: Vec<_> = received.iter().map(AsRawFd::as_raw_fd).collect();
    to.send_with_fds(&[bytes.as_slice()], &raw).ok()?;
    Some(bytes)
}

/// Where a server listens for successors.
fn replace_socket(socket: &Path) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(".replace");
    path.into()
}

fn names_in(folder: &Path) -> BTreeSet<OsString> {
    let entries = fs::read_dir(folder).expect("the directory");
    entries.map(|entry| entry.expect("an entry").file_name()).collect()
}

/// The names of the threads that serve queues.
fn queues(served: &Served) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{}/task", served.pid())).expect("its threads");
    let names = tasks.map(|task| fs::read_to_string(task.expect("a thread").path().join("comm")).unwrap_or_default());
    let mut names: Vec<_> =
        names.map(|name| name.trim().to_owned()).filter(|name| name.starts_with("queue-")).collect();
    names.sort();
    names
}

const ROUNDS: usize = 10;
const GET_FEATURES: u32 = 1;
const GET_PROTOCOL_FEATURES: u32 = 15;
const NEED_REPLY: u32 = 1 << 3;
