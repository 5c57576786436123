//! Each order, by each way of naming a disk, to an idle, a served and a mapped volume, on its host and from another.

use std::fs;
use std::process::Command;

use serde_json::Value;
use support::clones::MIB;
use support::counting::{assert_is_one_instant, count_of, while_counting};
use support::guest::Guest;
use support::loopback::run;
use support::mapped::Mapped;
use support::model::BLOCK;
use support::nodes::{Writer, fail, name, succeed};
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;

/// Who uses the volume while it gets its orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    Served,
    Mapped,
}

/// A way of naming the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Naming {
    Name,
    Id,
    Socket,
    Folder,
}

/// Only the disk's host has a socket and a folder for it. Host 1 has a copy and no settings for the disk.
/// [`COMPUTE`] has nothing but the site's defaults.
const WAYS: [(usize, Naming); 7] = [
    (HOME, Naming::Name),
    (HOME, Naming::Id),
    (HOME, Naming::Socket),
    (HOME, Naming::Folder),
    (1, Naming::Name),
    (COMPUTE, Naming::Name),
    (COMPUTE, Naming::Id),
];
const ORDERS: [fn(&Cell<'_>); 8] = [status, snapshot, resize, set_failure_mode, set_limits, scrub, move_copy, back_up];
const HOME: usize = 0;

#[test]
fn disks_get_one_instant_by_an_order_from_another_host() {
    let site = start();
    let disks = ["first", "second"].map(|name| site.create(name, 16 * MIB));
    let _writers = disks.each_ref().map(|disk| {
        site.install(HOME, disk);
        site.serve(HOME, disk)
    });
    disks.iter().for_each(|disk| await_wrapped_key(&site, disk));
    let guests = disks.each_ref().map(|disk| Guest::connect(&site.run_dir(HOME).join(&disk.name)));
    let run = |words: &str| succeed(&mut site.command_as_installed(COMPUTE, words)).stdout;

    while_counting(guests, || {
        (0..5).for_each(|round| drop(run(&format!("volume snapshot first@s{round} --with second"))));
    });

    for round in 0..5 {
        assert_is_one_instant(
            ["first", "second"].map(|disk| count_of(&run(&format!("volume export {disk}@s{round} -")))),
        );
    }
}

#[test]
fn frozen_guest_waits_for_only_one_order_that_cannot_reach_its_host() {
    let site = start();
    let disks = ["first", "second"].map(|name| site.create(name, MIB));
    // This host runs no upkeep, and so takes no orders.
    let writers = disks.each_ref().map(|disk| {
        site.install(HOME, disk);
        site.serve(COMPUTE, disk)
    });
    let mut guests = writers.each_ref().map(|writer| Guest::connect(&writer.socket));
    guests.iter_mut().for_each(|guest| guest.write(0, &[1; BLOCK]));
    fs::create_dir(site.path("backups")).unwrap();

    let mut create = site.command_as_installed(HOME, "backup create first second backups --freeze true");
    let log = "warn,manager::orders=debug,host_disks::freeze=debug";
    let said = fail(create.args(["--thaw", "true"]).env("RUST_LOG", log));

    // Only the log keeps the order of events: the output of a command may overtake it.
    let (frozen, thawed) = said.split_once("thawing the guest").unwrap();
    assert_eq!(frozen.matches("cannot be borrowed").count(), 1, "{said}");
    assert!(!frozen.contains("a later backup deletes it"), "{said}");
    assert!(thawed.contains("takes no orders from other hosts"), "{said}");
}

fn give_all_orders(state: State) {
    let site = start();
    let disk = site.create("vm", 16 * MIB);
    site.install(HOME, &disk);
    fs::create_dir(site.path("backups")).unwrap();
    let writer = (state != State::Idle).then(|| serve(&site, HOME, &disk));
    await_wrapped_key(&site, &disk);
    let socket = site.run_dir(HOME).join("vm");
    let mut guest = (state == State::Served).then(|| Guest::connect(&socket));
    let mapped = (state == State::Mapped).then(|| Mapped::start(&socket));
    mapped.iter().for_each(|mapped| drop(mapped.mount_new_ext4()));

    for (round, (host, naming)) in WAYS.into_iter().enumerate() {
        // Without a process there is no socket.
        if naming == Naming::Socket && state == State::Idle {
            continue;
        }
        let cell = Cell { site: &site, disk: &disk, mapped: mapped.as_ref(), state, host, naming, round };
        for order in ORDERS {
            if let Some(guest) = &mut guest {
                guest.write(0, &[round as u8; BLOCK]);
            }
            order(&cell);
            if let Some(guest) = &mut guest {
                assert_eq!(guest.read(0, BLOCK), [round as u8; BLOCK]);
            }
        }
    }
    if let Some(writer) = writer {
        assert!(!writer.process.said().contains("standby"), "{}", writer.process.said());
        assert_eq!(site.volumes()[0]["writer"], name(HOME));
    }
}

/// One way of naming a disk in one state.
struct Cell<'a> {
    site: &'a Site,
    disk: &'a Disk,
    mapped: Option<&'a Mapped>,
    state: State,
    host: usize,
    naming: Naming,
    /// Gives the orders of each cell other values.
    round: usize,
}

impl Cell<'_> {
    /// A command in which `DISK` stands for the disk.
    fn command(&self, words: &str) -> Command {
        let disk = match self.naming {
            Naming::Name => self.disk.name.clone(),
            Naming::Id => self.disk.id.clone(),
            Naming::Socket => self.site.run_dir(HOME).join(&self.disk.name).display().to_string(),
            Naming::Folder => self.site.copy(HOME, self.disk).display().to_string(),
        };
        println!("{:?} on {} by {:?}: {words}", self.state, name(self.host), self.naming);
        self.site.command_as_installed(self.host, &words.replace("DISK", &disk))
    }

    fn run(&self, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(words)).stdout).unwrap()
    }

    fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{words} --json"))).unwrap()
    }

    fn snapshots(&self) -> Vec<String> {
        let list = self.json("volume snapshots DISK");
        list["snapshots"].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Checks that the newest snapshot after `take` has a file that was written just before, and never flushed.
    fn assert_freezes(&self, take: impl FnOnce()) {
        let Some(mapped) = self.mapped else { return take() };
        let text = format!("{} snapshots in round {}", self.snapshots().len(), self.round);
        fs::write(mapped.dir().join("unflushed"), &text).unwrap();
        take();
        let newest = self.snapshots().pop().unwrap();
        let image = self.site.path("snapshot.raw");
        let mut export = self.site.volume_command(COMPUTE, "export", self.disk, &format!("@{newest} -"));
        fs::write(&image, succeed(&mut export).stdout).unwrap();
        // Only a frozen ext4 has no journal to replay.
        assert!(!run(Command::new("dumpe2fs").arg("-h").arg(&image)).contains("needs_recovery"));
        assert_eq!(run(Command::new("debugfs").args(["-R", "cat /unflushed"]).arg(&image)).trim(), text);
    }
}

fn status(cell: &Cell<'_>) {
    let status = cell.json("volume status DISK");
    assert_eq!(status["source"], if cell.state == State::Idle { "store" } else { "writer" });
    assert_eq!(status["device"]["machine"].is_object(), cell.state != State::Idle);
}

fn snapshot(cell: &Cell<'_>) {
    cell.assert_freezes(|| drop(cell.run("volume snapshot DISK monday")));
    assert!(cell.snapshots().contains(&"monday".to_owned()));
    cell.run("volume delete-snapshot DISK monday");
    assert!(!cell.snapshots().contains(&"monday".to_owned()));
}

fn resize(cell: &Cell<'_>) {
    let size_bytes = (17 + cell.round) * MIB;
    cell.run(&format!("volume resize DISK {size_bytes}"));
    if let Some(mapped) = cell.mapped {
        assert_eq!(mapped.device.size_bytes().unwrap(), size_bytes as u64);
    }
    assert_eq!(cell.site.volumes()[0]["size_bytes"], size_bytes);
}

fn set_failure_mode(cell: &Cell<'_>) {
    let mode = if cell.json("volume status DISK")["failure_mode"] == "soft" { "alwayson" } else { "soft" };
    cell.run(&format!("volume set DISK --failure-mode {mode}"));
    assert_eq!(cell.json("volume status DISK")["failure_mode"], mode);
}

fn set_limits(cell: &Cell<'_>) {
    let iops = 50_000 + cell.round;
    let words = format!("volume set DISK --iops {iops}");
    if cell.state == State::Idle {
        assert!(fail(&mut cell.command(&words)).contains("is not served"));
        return;
    }
    cell.run(&words);
    assert_eq!(cell.json("volume status DISK")["device"]["limits"]["iops"], iops);
}

fn scrub(cell: &Cell<'_>) {
    // On a busy machine a copy may be late, or upkeep may still have an idle volume.
    let mut scrub = cell.command("volume scrub DISK");
    wait_until("equal copies", || {
        String::from_utf8_lossy(&scrub.output().unwrap().stdout).contains("copies are equal")
    });
}

fn move_copy(cell: &Cell<'_>) {
    let has_copy = |host| {
        let copies = cell.site.volumes()[0]["copies"].clone();
        copies.as_array().unwrap().iter().any(|copy| copy["node"] == name(host))
    };
    let (from, to) = if has_copy(2) { (2, 3) } else { (3, 2) };
    cell.run(&format!("volume move DISK {} {}={}", name(from), name(to), cell.site.address(to)));
    cell.site.await_all_on([0, 1, to]);
}

fn back_up(cell: &Cell<'_>) {
    cell.assert_freezes(|| drop(cell.run("backup create DISK backups --key-is-saved")));
    cell.run("backup verify backups --key file:key-vm");
    assert_eq!(cell.snapshots().len(), 1, "only the base of the next backup stays");
}

#[test]
fn host_with_a_standby_reaches_the_writer() {
    let site = start();
    let disk = site.create("vm", MIB);
    let writer = serve(&site, HOME, &disk);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[1; BLOCK]);
    let mut standby = site.serve(1, &disk);
    standby.process.await_line("on standby");
    succeed(&mut site.command_as_installed(1, "volume set vm --iops 7000"));
    for host in [HOME, 1] {
        let status = succeed(&mut site.command_as_installed(host, "volume status vm --json")).stdout;
        assert_eq!(serde_json::from_slice::<Value>(&status).unwrap()["device"]["limits"]["iops"], 7000);
    }
    let status = String::from_utf8(succeed(&mut site.command_as_installed(1, "volume status vm")).stdout).unwrap();
    assert!(status.contains("the answer of node node-a") && status.contains("ON STANDBY"), "{status}");
}

#[test]
fn only_members_order_for_a_volume_without_encryption() {
    let site = start();
    let disk = site.create_unencrypted("plain", &[1; MIB]);
    succeed(&mut site.command_as_installed(1, "volume scrub plain"));
    let socket = site.run_dir(HOME).join("plain");
    let words = format!("serve --id {} --no-encryption --root node-a --socket {}", disk.id, socket.display());
    let writer = Writer { process: site.begin(HOME, &words), socket }.serving();
    let settings = format!("id: {}\nsocket: {}\nno-encryption: true\n", disk.id, writer.socket.display());
    fs::write(site.settings(HOME).join("disks/plain.yaml"), settings).unwrap();
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[2; BLOCK]);

    succeed(&mut site.command_as_installed(1, "volume resize plain 2M"));
    let refusal = fail(&mut site.command_as_installed(1, "volume set plain --iops 5"));
    assert!(refusal.contains("only the serving host itself"), "{refusal}");
    let refusal = fail(&mut site.command_as_installed(COMPUTE, "volume scrub plain"));
    assert!(refusal.contains("only the nodes that may write"), "{refusal}");
}

/// The thief has the certificate of a node with a copy, and can read and write the views.
#[test]
fn certificate_without_the_key_orders_nothing() {
    let mut site = start();
    site.start_upkeep(COMPUTE);
    await_address(&site, COMPUTE);
    let disk = site.create("vm", MIB);
    let other = site.create("other", MIB);
    // The serving host has no replica.
    let writer = serve(&site, COMPUTE, &disk);
    await_wrapped_key(&site, &disk);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[1; BLOCK]);
    let defaults = site.settings(1).join("defaults.yaml");
    fs::write(&defaults, fs::read_to_string(&defaults).unwrap().replace("wrapping-key", "# wrapping-key")).unwrap();
    succeed(&mut site.command_as_installed(2, "volume snapshot vm@monday"));

    let status = |host| -> Value {
        serde_json::from_slice(&succeed(&mut site.command_as_installed(host, "volume status vm --json")).stdout)
            .unwrap()
    };
    let before = status(2);
    let wrong_key = format!("--key file:key-{}", other.name);
    for words in [
        "snapshot vm@tuesday".to_owned(),
        format!("snapshot vm@tuesday {wrong_key}"),
        "delete-snapshot vm@monday".to_owned(),
        format!("resize vm 2M {wrong_key}"),
        "set vm --iops 1".to_owned(),
        "set vm --name stolen".to_owned(),
        "scrub vm --repair --trust node-b".to_owned(),
        "remove-member vm node-c".to_owned(),
    ] {
        fail(&mut site.command_as_installed(1, &format!("volume {words}")));
    }
    assert!(status(1)["device"].is_null());
    let after = status(2);
    for field in ["/name", "/device/limits", "/device/size_bytes"] {
        assert_eq!(after.pointer(field).unwrap(), before.pointer(field).unwrap());
    }
    site.await_all_on([0, 1, 2]);
    let snapshots =
        String::from_utf8(succeed(&mut site.command_as_installed(2, "volume snapshots vm")).stdout).unwrap();
    assert!(snapshots.contains("monday") && !snapshots.contains("tuesday"), "{snapshots}");
    site.upkeep(COMPUTE).await_line("that needs the volume's key");
    guest.write(0, &[2; BLOCK]);
}

mod tier_system {
    use super::*;

    #[test]
    fn every_order_reaches_a_served_volume() {
        give_all_orders(State::Served);
    }

    #[test]
    fn host_that_takes_no_orders_is_named_and_its_idle_disk_is_borrowed() {
        let mut site = start();
        let disk = site.create("vm", MIB);
        site.install(HOME, &disk);
        // This host runs no upkeep, and so has stored no address, like a host of release 0.7.0.
        let writer = serve(&site, COMPUTE, &disk);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &[1; BLOCK]);
        for words in ["snapshot vm@monday", "resize vm 2M", "set vm --iops 5", "scrub vm", "remove-member vm node-c"] {
            let refusal = fail(&mut site.command_as_installed(HOME, &format!("volume {words}")));
            assert!(refusal.contains(&format!("Node {} takes no orders from other hosts", name(COMPUTE))), "{refusal}");
        }
        let status =
            String::from_utf8(succeed(&mut site.command_as_installed(HOME, "volume status vm")).stdout).unwrap();
        assert!(status.contains("takes no orders from other hosts"), "{status}");
        drop(guest);
        drop(writer);

        // A replica cannot extend the copy that a writer without a guest keeps open.
        site.kill(1);
        site.start_replica(1);
        let writer = site.serve(1, &disk);
        Guest::connect(&writer.socket).write(0, &[2; BLOCK]);
        let mut status = site.command_as_installed(1, "volume status vm");
        wait_until("no guest", || {
            String::from_utf8(succeed(&mut status).stdout).unwrap().contains("none is connected")
        });
        succeed(&mut site.command_as_installed(HOME, "volume resize vm 2M"));
        assert_eq!(site.volumes()[0]["size_bytes"], 2 * MIB);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn every_order_reaches_an_idle_volume() {
        give_all_orders(State::Idle);
    }

    #[test]
    fn every_order_reaches_a_mapped_volume() {
        give_all_orders(State::Mapped);
    }
}

/// Starts a site with a wrapping key, and four hosts with replicas.
fn start() -> Site {
    let mut site = Site::new("--scrub-every never --interval 1s");
    site.share_wrapping_key();
    for host in 0..4 {
        site.boot(host);
        site.enter(host);
    }
    await_address(&site, HOME);
    site
}

fn serve(site: &Site, host: usize, disk: &Disk) -> Writer {
    let writer = site.serve(host, disk);
    wait_until("the writer", || site.volumes().iter().any(|volume| volume["writer"] == name(host)));
    writer
}

fn await_address(site: &Site, host: usize) {
    wait_until("the host's address", || has_record(site, "hosts", &name(host)));
}

fn await_wrapped_key(site: &Site, disk: &Disk) {
    wait_until("the wrapped key", || has_record(site, "keys", &disk.id));
}

fn has_record(site: &Site, kind: &str, name: &str) -> bool {
    let mut records = fs::read_dir(site.path("views").join(kind)).into_iter().flatten().flatten();
    records.any(|record| record.file_name().to_string_lossy().starts_with(name))
}
