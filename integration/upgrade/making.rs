//! Makes the disks that a version leaves behind, as its users do.
//!
//! `stored/make` runs this with the program of a release. In each run of the tests, today's program makes the same
//! disks, so that this works on the day of a release.

pub mod clones;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use support::guest::{Guest, OFFERED, Options};
use support::pattern::pattern;
use support::{archive, wait_until};

use crate::content::{self, Content};
use crate::host::{Host, NODES, Served, Views, address, tls};
use crate::{backups, objects, settings, site};

/// Makes each disk with `program`, and puts their archives into `folder`, except for those that it has already.
pub fn make_all(program: &Path, folder: &Path) {
    for (name, needs, make) in DISKS {
        let archive = archive::of(folder, name);
        if archive.exists() {
            continue;
        }
        let mut host = Host::new(program);
        if host.try_run(&format!("{needs} --help")).is_err() {
            println!("{name}: left out, as this version has no `sealblk {needs}`");
            continue;
        }
        println!("{name}");
        make(&mut host);
        host.stop_replicas();
        archive::pack(host.folder(), &archive);
    }
}

/// Name, the command without which a version cannot have it, and how it is made.
type Disk = (&'static str, &'static str, fn(&mut Host));

const DISKS: [Disk; 33] = [
    ("folder-512", "serve", |host| {
        write_key(host, "key.yaml", "");
        make_folder(host, "--sector-size 512 --key file:key.yaml", "--key file:key.yaml");
    }),
    ("folder-4096", "serve", |host| {
        write_key(host, "first.yaml", "--namespace vms --pvc disk-0");
        write_key(host, "key.yaml", "--namespace vms --pvc disk-1 --namespace-key first.yaml --wrapped-only");
        let key = "--key file:key.yaml --namespace-key first.yaml";
        make_folder(host, &format!("--sector-size 4096 {key}"), key);
    }),
    ("folder-not-encrypted", "serve", |host| make_folder(host, "--no-encryption", "--no-encryption")),
    ("folder-killed", "serve", |host| {
        let key = host.path("key");
        fs::write(&key, pattern(64, 64)).expect("writing a key");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("the mode of a key");
        host.run("volume create volume --size 16M --key file:key");
        let served = host.serve("volume --key file:key");
        let (mut guest, mut content) = (connect(&served), Content::default());
        write_everywhere(&mut guest, &mut content);
        content.begin_to_write(&mut guest, 32 << 10, 2048);
        served.process.kill();
        content.save(&host.path("guest"));
    }),
    ("folder-grown", "volume resize", |host| {
        write_key(host, "key.yaml", "");
        make_folder(host, "--key file:key.yaml", "--key file:key.yaml");
        host.run("volume resize volume 20M");
    }),
    ("folder-snapshots", "volume snapshot", |host| {
        write_key(host, "key.yaml", "");
        host.run("volume create volume --size 16M --key file:key.yaml");
        let served = host.serve("volume --key file:key.yaml");
        let (mut guest, mut content) = (connect(&served), Content::default());
        write_between_snapshots(host, "volume", &mut guest, &mut content);
        drop(guest);
        served.stop();
        // No process merges it.
        host.run("volume delete-snapshot volume tuesday");
        content.save(&host.path("guest"));
    }),
    ("folder-clone", "volume clone", clones::in_folder_of_deleted_parent),
    ("folder-clone-half-filled", "volume clone", clones::in_folder_half_filled),
    ("folder-clone-of-image", "volume clone", clones::in_folder_of_image),
    ("copies-clone", "volume clone", clones::with_copies_of_deleted_parent),
    ("copies-clone-half-filled", "volume clone", clones::with_copies_half_filled),
    ("copies-clone-in-kubernetes", "volume clone", objects::make_clone),
    ("copies-snapshots", "volume snapshot", |host| {
        let mut disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        host.kill_replica("node-c");
        disk.write_more();
        let copy = format!("node-a/{}", host.volume());
        write_between_snapshots(host, &copy, &mut disk.guest, &mut disk.content);
        disk.stop(host);
    }),
    ("copies", "serve", |host| Replicated::start(host, ENCRYPTED, &[""; 3]).stop(host)),
    ("copies-large", "serve", |host| {
        // With more regions than a block of the table has rows.
        let options = "--size 300M --key file:key.yaml --failure-mode alwayson --lease 3s";
        Replicated::start(host, options, &[""; 3]).stop(host);
    }),
    ("copies-never-served", "serve", |host| {
        create(host, ENCRYPTED, &[""; 3]);
        Content::default().save(&host.path("guest"));
    }),
    ("copies-behind", "serve", |host| {
        let mut disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        host.kill_replica("node-c");
        disk.content.save(&host.path("guest-until-node-c-was-killed"));
        disk.write_more();
        let mut disk = disk.restart(host);
        disk.content.write(&mut disk.guest, 3 * REGION + 4096, 1024);
        disk.stop(host);
    }),
    ("copies-killed", "serve", |host| {
        let disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        disk.kill_all(host);
    }),
    ("copies-behind-killed", "serve", |host| {
        let mut disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        host.kill_replica("node-c");
        disk.write_more();
        disk.kill_all(host);
    }),
    ("copies-with-lost-write", "serve", |host| {
        let mut content = Replicated::start(host, ENCRYPTED, &[""; 3]).kill_all(host);
        // The copy of the writer that was killed is behind now, and has a write that the others lack.
        host.start_replica("node-b");
        host.start_replica("node-c");
        let served = host.serve(&format!("{} --key file:key.yaml {}", host.on("node-b"), tls("node-b")));
        let mut guest = connect(&served);
        content.check(&mut guest);
        content.settle();
        content.write(&mut guest, 3 * REGION, 1024);
        drop(guest);
        served.stop();
        content.save(&host.path("guest"));
    }),
    ("copies-added", "serve", |host| {
        let disk = Replicated::start(host, ENCRYPTED, &["", ""]);
        host.start_replica("node-c");
        // It does not get what it lacks before the end.
        let disk = disk.restart_with(host, "--resync-rate-max 64K --resync-rate-min 64K");
        host.run(&format!("volume add-member node-a/{} node-c={}", host.volume(), address("node-c")));
        disk.stop(host);
    }),
    ("copies-not-encrypted", "serve", |host| Replicated::start(host, NOT_ENCRYPTED, &[""; 3]).stop(host)),
    ("copies-removed", "serve", |host| {
        let options = &format!("{ENCRYPTED} --failure-mode hard");
        let mut disk = Replicated::start(host, options, &[",zone=east", ",zone=west", ",zone=west"]);
        host.run(&format!("volume remove-member node-a/{} node-b", host.volume()));
        disk.write_more();
        disk.stop(host);
    }),
    ("copies-half-scrubbed", "serve", |host| {
        let disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        let mut disk = disk.restart_with(host, "--scrub-every 1s --scrub-rate 1M");
        disk.served.process.await_that("compares the copies", |process| process.said().contains("compar"));
        thread::sleep(Duration::from_secs(3));
        disk.stop(host);
    }),
    ("copies-grown", "volume resize", |host| {
        let disk = Replicated::start(host, ENCRYPTED, &[""; 3]);
        host.run(&format!("volume resize node-a/{} 20M", host.volume()));
        disk.restart(host).stop(host);
    }),
    ("copies-deleted", "volume delete", |host| {
        Replicated::start(host, ENCRYPTED, &[""; 3]).stop(host);
        // Its copy stays.
        host.kill_replica("node-c");
        let delete = format!("volume delete {} --view file:views --key file:key.yaml --yes", host.volume());
        host.try_run(&format!("{delete} {}", tls("node-a"))).expect_err("node-c cannot be reached");
    }),
    ("copies-in-kubernetes", "serve", |host| objects::make(host, ENCRYPTED)),
    ("copies-in-kubernetes-not-encrypted", "serve", |host| objects::make(host, NOT_ENCRYPTED)),
    ("backups-folder", "backup create", backups::make_of_folder),
    ("backups-copies", "backup create", backups::make_of_copies),
    ("site", "node add", site::make),
    ("settings", "check-config", settings::make),
    ("certificates", "tls bootstrap", |host| {
        host.run("tls bootstrap certificates --days 3650 --node node-a --node node-b,127.0.0.1 --node node-c");
    }),
];

pub fn write_key(host: &Host, name: &str, options: &str) {
    fs::write(host.path(name), host.run(&format!("key generate {options}"))).expect("writing a key");
    fs::set_permissions(host.path(name), fs::Permissions::from_mode(0o600)).expect("the mode of a key");
}

/// A volume in the folder `volume`.
fn make_folder(host: &mut Host, create: &str, serve: &str) {
    host.run(&format!("volume create volume --size 16M {create}"));
    let served = host.serve(&format!("volume {serve}"));
    let (mut guest, mut content) = (connect(&served), Content::default());
    write_everywhere(&mut guest, &mut content);
    drop(guest);
    served.stop();
    content.save(&host.path("guest"));
}

/// Creates a volume with copies on the first nodes, and returns the options with its key. `zones` has what follows the
/// address of each member.
fn create(host: &mut Host, options: &str, zones: &[&str]) -> &'static str {
    if matches!(host.views, Views::Folder) {
        fs::create_dir(host.path("views")).expect("a directory for views");
    }
    host.run(&format!("tls bootstrap tls --node {}", NODES.join(" --node ")));
    let key = if options.contains("--no-encryption") { "--no-encryption" } else { "--key file:key.yaml" };
    if key.starts_with("--key") {
        write_key(host, "key.yaml", "");
    }
    let mut command = format!("volume create {} {options} {}", host.view(), tls("node-a"));
    for (node, zone) in NODES.into_iter().zip(zones) {
        host.start_replica(node);
        command += &format!(" --member {node}={}{zone}", address(node));
    }
    host.run(&command);
    key
}

/// A volume with copies, which is served and in sync.
pub struct Replicated {
    served: Served,
    pub guest: Guest,
    pub content: Content,
    serve: String,
}

impl Replicated {
    /// Creates it, and writes to it. The arguments are those of [`create`].
    pub fn start(host: &mut Host, options: &str, zones: &[&str]) -> Replicated {
        let key = create(host, options, zones);
        let serve = format!("{} {key} {}", host.on("node-a"), tls("node-a"));
        let served = host.serve(&serve);
        host.await_in_sync("node-a", zones.len());
        let (mut guest, mut content) = (connect(&served), Content::default());
        write_everywhere(&mut guest, &mut content);
        Replicated { served, guest, content, serve }
    }

    /// Writes to a region that has been written and to one that has not.
    fn write_more(&mut self) {
        for offset in [16 << 10, 2 * REGION + 4096] {
            self.content.write(&mut self.guest, offset, 2048);
        }
    }

    /// Serves it by another process.
    fn restart(self, host: &mut Host) -> Replicated {
        self.restart_with(host, "")
    }

    /// The same with more options.
    fn restart_with(self, host: &mut Host, options: &str) -> Replicated {
        drop(self.guest);
        self.served.stop();
        let served = host.serve(&format!("{} {options}", self.serve));
        Replicated { guest: connect(&served), served, ..self }
    }

    /// Ends everything in order.
    pub fn stop(self, host: &mut Host) {
        drop(self.guest);
        self.served.stop();
        self.content.save(&host.path("guest"));
    }

    /// Kills everything while the guest writes. One of its last writes is in one copy, and another in all but one.
    fn kill_all(mut self, host: &mut Host) -> Content {
        let data = |node: &&str| host.path(format!("{node}/{}/data", host.volume()));
        let copies: Vec<PathBuf> = host.running().iter().map(data).collect();
        // A region that has just been written can be written without an answer of all copies.
        self.content.write(&mut self.guest, 32 << 10, 2048);
        for last in (1..copies.len()).rev() {
            host.replica(NODES[last]).signal(Signal::STOP);
            let read = || fs::read(&copies[last - 1]).expect("a copy");
            let before = read();
            self.content.begin_to_write(&mut self.guest, (31 << 10) + 1024 * last as u64, 1024);
            wait_until("a write that not all copies have", || read() != before);
        }
        self.served.process.kill();
        host.running().iter().for_each(|node| host.kill_replica(node));
        self.content.save(&host.path("guest"));
        self.content
    }
}

/// A guest that needs no more than any version offers.
pub fn connect(served: &Served) -> Guest {
    let mut guest = Guest::connect_as(&served.socket, Options { features: OFFERED, ..Options::FIRECRACKER });
    guest.stay();
    guest
}

/// Writes to the first and the last sectors, across two regions, to parts of what has been written, and frees some.
pub fn write_everywhere(guest: &mut Guest, content: &mut Content) {
    let (size, unit) = (content::disk_bytes(guest), content::sector_bytes(guest));
    content.write(guest, 0, unit);
    content.write(guest, 7 * unit, 3 * unit);
    content.write(guest, 8 * unit, unit);
    content.write(guest, REGION - unit, 2 * unit);
    content.write(guest, 1 << 20, 6 * unit);
    content.zero(guest, (1 << 20) + unit, unit);
    content.discard(guest, (1 << 20) + 3 * unit, 2 * unit);
    content.write(guest, size - unit, unit);
    guest.flush();
    content.check(guest);
}

/// Takes the snapshots of [`SNAPSHOTS`], and of `tuesday` between them. The file `guest-at-NAME` says what each has.
fn write_between_snapshots(host: &Host, disk: &str, guest: &mut Guest, content: &mut Content) {
    for (day, name) in (1..).zip([SNAPSHOTS[0], "tuesday", SNAPSHOTS[1]]) {
        write_everywhere(guest, content);
        content.write(guest, (2 << 20) + day * 8192, 8192);
        host.run(&format!("volume snapshot {disk} {name}"));
        content.save(&host.path(format!("guest-at-{name}")));
        content.discard(guest, (2 << 20) + day * 8192, 4096);
    }
    guest.flush();
}

pub const SNAPSHOTS: [&str; 2] = ["monday", "wednesday"];
pub const ENCRYPTED: &str = "--size 16M --key file:key.yaml";
const NOT_ENCRYPTED: &str = "--size 16M --no-encryption --writer node-d --writer node-x --failure-mode 2";
const REGION: u64 = 4 << 20;
