//! What a killed back end costs a guest: requests that are never answered, and some that are done twice.
//!
//! The guest has 32 reads and writes in flight when the back end is killed, and connects to the next one as QEMU does.

use std::collections::HashSet;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use support::configuration::Configuration;
use support::guest::Options;
use support::pattern::pattern;
use support::request::{Layout, Request};
use support::served;
use support::volume::Volume;
use vhost::vhost_user::message::VhostUserProtocolFeatures;

use super::daemon;
use super::harness::Outcome;

/// Prints the count for sealblk and for the [`daemon`].
pub fn compare() -> Outcome<()> {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let folder = tempfile::tempdir()?;
    let socket = folder.path().join("socket");
    let ours = || served::command(&volume, &socket);
    let theirs = || {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(daemon::arguments(volume.directory(), &socket, &volume.key_path()));
        command
    };
    let usual = Options::CLOUD_HYPERVISOR;
    let without = VhostUserProtocolFeatures::INFLIGHT_SHMFD | VhostUserProtocolFeatures::LOG_SHMFD;
    println!("\nA killed back end, {KILLS} times with {DEPTH} requests in flight");
    for (name, start, protocol) in [
        ("sealblk", &ours as &dyn Fn() -> Command, usual.protocol),
        ("vhost-user-backend", &theirs, usual.protocol - without),
    ] {
        let (mut lost, mut twice) = (0, 0);
        for _ in 0..KILLS {
            let counts = kill(start, &socket, Options { protocol, ..usual })?;
            (lost, twice) = (lost + counts.0, twice + counts.1);
        }
        println!("  {name:27} {lost:4} never answered, {twice:4} answered twice");
    }
    Ok(())
}

/// How many requests were never answered, and how many twice.
fn kill(start: &dyn Fn() -> Command, socket: &Path, options: Options) -> Outcome<(usize, usize)> {
    let mut first = started(start, socket)?;
    let mut guest = support::guest::Guest::connect_as(socket, options);
    for index in 0..DEPTH {
        // The reads are of sectors that were never written, so they end before the writes.
        let data = pattern(index, 128 << 10);
        let request = if index % 2 == 0 { Request::write(index << 20, &data) } else { Request::read(SIZE / 2, 4096) };
        let _ = guest.submit(0, &request, &Layout::usual(&request));
    }
    guest.kick(0);
    while guest.rings[0].used_index(&guest.memory) == 0 {
        std::hint::spin_loop();
    }
    first.kill()?;
    first.wait()?;
    let mut second = started(start, socket)?;
    guest.reconnect(socket);
    let (mut answered, mut twice, deadline) = (HashSet::new(), 0, Instant::now() + PATIENCE);
    while answered.len() < DEPTH as usize && Instant::now() < deadline {
        match guest.rings[0].take(&guest.memory) {
            Some(used) => twice += usize::from(!answered.insert(used.head)),
            None => thread::sleep(Duration::from_millis(1)),
        }
    }
    drop(guest);
    second.kill()?;
    second.wait()?;
    Ok((DEPTH as usize - answered.len(), twice))
}

fn started(start: &dyn Fn() -> Command, socket: &Path) -> Outcome<Child> {
    let _ = std::fs::remove_file(socket);
    let child = start().stdin(Stdio::null()).stderr(Stdio::null()).spawn()?;
    while !socket.exists() {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(child)
}

const SIZE: u64 = 256 << 20;
const KILLS: usize = 20;
const DEPTH: u64 = 32;
/// More than any request takes.
const PATIENCE: Duration = Duration::from_secs(1);
