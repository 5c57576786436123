//! A guest verifies its disk while all three copies rot, through a drain and a snapshot.

use std::collections::BTreeSet;
use std::fs;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use support::machine::{Machine, Start};
use support::nodes::{assert_equal, succeed};
use support::pattern::pattern;
use support::rot::{self, BLOCK_BYTES, flip, sector_files, stored_block};
use support::site::{COMPUTE, Disk, Site};

use super::{MIB, md5};

/// A drive on each host that turns bits over at random.
struct Drives<'a> {
    site: &'a Site,
    disk: &'a Disk,
    /// Seeded random bytes.
    random: std::vec::IntoIter<u8>,
    flipped: BTreeSet<Place>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    host: usize,
    block: u64,
}

impl Drives<'_> {
    fn below(&mut self, end: u64) -> u64 {
        let bytes = std::array::from_fn(|_| self.random.next().expect("enough random bytes"));
        u64::from_le_bytes(bytes) % end
    }

    /// Damages a block that has data. One of the copies that stay is spared for each block.
    fn flip_one(&mut self) {
        let place = Place { host: self.below(4) as usize, block: self.below(SIZE_BYTES / BLOCK_BYTES) };
        let spared = STAYING[place.block as usize % STAYING.len()];
        let files = sector_files(&self.site.copy(place.host, self.disk));
        let file = &files[self.below(files.len() as u64) as usize];
        let offset = place.block * BLOCK_BYTES;
        let has_data = || stored_block(file, offset).iter().any(|&byte| byte != 0);
        if place.host != spared && file.exists() && has_data() && self.flipped.insert(place) {
            flip(file, offset + self.below(BLOCK_BYTES));
        }
    }
}

#[test]
fn guest_sees_no_error_while_all_copies_rot_through_a_drain_and_a_snapshot() {
    let mut site = Site::new("--interval 500ms");
    (0..4).for_each(|host| site.start_replica(host));
    // The fourth node comes with the drain. Upkeep would otherwise move a rotting copy there, which the damage spares.
    (0..3).for_each(|host| site.enter(host));
    let disk = site.create("vm", SIZE_BYTES as usize);
    let writer = site.serve(0, &disk);
    site.start_upkeep(0);
    let machine = Machine { disk: &writer.socket, queues: 2, start: Start::Kernel, job: include_str!("rot.sh") };
    let mut guest = machine.boot();
    guest.booted();
    guest.ok("fio-first");
    guest.asked("round");

    let mut drives = Drives { site: &site, disk: &disk, random: pattern(59, 1 << 20).into_iter(), flipped: [].into() };
    let mut round_beside = |work: &(dyn Fn() + Sync)| {
        let (over, is_over) = channel::<()>();
        thread::scope(|scope| {
            let drives = &mut drives;
            scope.spawn(move || {
                while is_over.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
                    drives.flip_one();
                }
            });
            let work = scope.spawn(work);
            guest.answer("go on");
            guest.asked("round");
            while !work.is_finished() {
                guest.answer("go on");
                guest.asked("round");
            }
            drop(over);
        });
    };
    round_beside(&|| ());
    round_beside(&|| drop(succeed(&mut site.volume_command(0, "snapshot", &disk, " monday"))));
    round_beside(&|| {
        site.run("node drain node-b --no-wait");
        site.enter(3);
        site.run("node drain node-b");
    });
    round_beside(&|| ());
    guest.answer("enough");
    guest.ok("fio");
    let digest = guest.ok("digest");
    let hosts: BTreeSet<usize> = drives.flipped.iter().map(|place| place.host).collect();
    assert!(hosts.len() == 4 && drives.flipped.len() > 50, "{} flips on {hosts:?}", drives.flipped.len());

    let socket = writer.socket.display();
    site.run(&format!("volume scrub {socket} --repair"));
    assert!(rot::integrity(&mut site.command(0, &format!("volume status {socket}"))).healed_blocks > 0);
    let said = site.run(&format!("volume scrub {socket}"));
    assert!(said.ends_with("the copies are equal\n") && said.matches(" compared\n").count() == 3, "{said}");
    assert_equal(&site.copy(0, &disk), [site.copy(2, &disk), site.copy(3, &disk)]);

    fs::create_dir(site.path("backups")).unwrap();
    let key = format!("--key file:{}", site.path("key-vm").display());
    succeed(&mut site.command(0, &format!("backup create {socket} backups {key} --key-is-saved")));
    guest.done();
    site.run(&format!("backup restore {} backups --dir restored {key}", disk.id));
    let restored = succeed(&mut site.command(COMPUTE, &format!("volume export ./restored - {key}"))).stdout;
    assert_eq!(md5(&restored), digest);
}

const SIZE_BYTES: u64 = 16 * MIB;
/// The hosts whose copies stay through the drain.
const STAYING: [usize; 2] = [0, 2];
