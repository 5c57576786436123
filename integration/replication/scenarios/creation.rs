//! Volumes get their copies, new ones and those in one folder. A command that fails leaves nothing behind.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;

use admin::volume_status::CopyState;
use model::{History, View};
use support::guest::Guest;
use support::nodes::key;
use support::nodes::{self, LocalNodes, PKI, Writer, fail, free_ports, name, status, succeed};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::snapshots::content;
use support::wait_until;
use view_store::{FileViews, ViewStore};

#[test]
fn failed_creation_leaves_no_copy() {
    let mut site = Site::start();
    site.nodes.kill_replica(2);
    let error = fail(&mut site.with_members(&["create", "--size=64M"]));
    assert!(error.contains("nothing was changed") && error.contains("node-c"), "{error}");
    assert_eq!(site.copies(), 0);

    site.start_replica(2);
    fs::remove_dir(site.nodes.path("views")).unwrap();
    let error = fail(&mut site.with_members(&["create", "--size=64M"]));
    assert!(error.contains("no directory") && !error.contains("may be left"), "{error}");
    assert_eq!(site.copies(), 0);
}

#[test]
fn empty_copies_without_a_view_are_cleaned_on_request_and_used_ones_never() {
    let mut site = Site::start();
    succeed(&mut site.with_members(&["create", "--size=64M", "--name=used"]));
    let used = site.copies_on(1).remove(0);
    site.serve(0).process.terminate();
    succeed(&mut site.with_members(&["create", "--size=64M", "--name=unused"]));
    // As if the command was killed before it stored the view.
    fs::remove_dir_all(site.nodes.path("views")).unwrap();
    fs::create_dir(site.nodes.path("views")).unwrap();

    let clean = |more: &[&str]| {
        let output = succeed(site.command(1, "replica").args(["clean", &name(1), "--yes"]).args(more));
        String::from_utf8(output.stdout).unwrap()
    };
    let said = clean(&[]);
    assert!(said.contains("unused: never used") && said.contains(" used: kept"), "{said}");
    assert_eq!(site.copies_on(1).len(), 2);
    clean(&["--empty"]);
    assert_eq!(site.copies_on(1), [used]);
}

#[test]
fn folder_gets_copies_that_outlive_its_node() {
    let mut site = Site::start();
    let writer = site.folder_with_data();
    let error = fail(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
    assert!(error.contains("is in use by process"), "{error}");
    let mut guest = guest_that_has_written(&writer);
    writer.process.terminate();
    site.nodes.kill_replica(2);
    assert!(fail(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"])).contains("node-c"));
    site.start_replica(2);
    assert_eq!(site.copies(), 0);

    succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
    assert!(!site.nodes.path("vm-1").exists());
    let writer = site.serve(0);
    guest.reconnect(&writer.socket);
    site.check_guest_and_copies(guest, writer, &[]);
    let allocated = site.copies_on(2)[0].join("data").metadata().unwrap().blocks() * 512;
    assert!(allocated < 4 << 20, "the new copy is not thin: {allocated} bytes");
}

#[test]
fn guest_that_was_saved_without_copies_notices_a_write_without_the_record_of_tickets() {
    let mut site = Site::start();
    let mut guest = site.replicate_under_saved_guest();
    let writer = site.serve(0);
    Guest::connect(&writer.socket).write(0, &pattern(9, PIECE));
    writer.process.terminate();
    site.change_history(|history| history.evidence.set_tickets(None));
    let writer = site.serve(0);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.migrate(&writer.socket))).is_err(), "the guest goes on");
}

/// That is how release 0.9.0 leaves the view.
#[test]
fn guest_that_was_saved_without_copies_goes_on_if_the_first_view_has_no_history() {
    let mut site = Site::start();
    let mut guest = site.replicate_under_saved_guest();
    site.change_history(|history| *history = History::default());
    let writer = site.serve(0);
    guest.migrate(&writer.socket);
    site.check_guest_and_copies(guest, writer, &[]);
}

#[test]
fn folder_takes_its_snapshots_to_all_copies_once_no_clone_needs_it() {
    let mut site = Site::start();
    let writer = site.folder_with_data();
    let mut guest = guest_that_has_written(&writer);
    // The VM is saved.
    guest.stop_queue(0);
    writer.process.terminate();
    fs::write(site.nodes.path("other"), pattern(9, 64)).unwrap();
    let run = |site: &Site, words: &str| succeed(site.nodes.command("volume").args(words.split(' ')));
    ["snapshot vm-1 a", "snapshot vm-1 b"].iter().for_each(|words| _ = run(&site, words));
    run(&site, "clone vm-1@a vm-2 --key file:other --source-key file:key");
    assert!(fail(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"])).contains("clones read it"));
    run(&site, "delete vm-2 --yes");
    succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
    let writer = site.serve(0);
    guest.migrate(&writer.socket);
    site.check_guest_and_copies(guest, writer, &[]);
    for name in ["a", "b"] {
        assert!(content(&site.copies_on(2)[0], name, &key())[..PIECE] == pattern(0, PIECE));
    }
}

#[test]
fn interrupted_replication_goes_on_with_what_was_written_since() {
    // What a crash leaves after the last three steps.
    for missing in [&[][..], &["view.json"], &["view.json", "regions"]] {
        let mut site = Site::start();
        let writer = site.folder_with_data();
        let mut guest = guest_that_has_written(&writer);
        writer.process.terminate();
        succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
        fs::rename(&site.copies_on(0)[0], site.nodes.path("vm-1")).unwrap();
        missing.iter().for_each(|file| fs::remove_file(site.nodes.path("vm-1").join(file)).unwrap());
        let later: &[u64] = if missing.is_empty() { &[] } else { &[20 << 20] };
        for &offset in later {
            let writer = site.serve_folder();
            guest.reconnect(&writer.socket);
            guest.write(offset, &pattern(offset, PIECE));
            writer.process.terminate();
        }
        succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
        let writer = site.serve(0);
        guest.reconnect(&writer.socket);
        site.check_guest_and_copies(guest, writer, later);
    }
}

#[test]
fn replication_that_has_moved_its_folder_can_be_given_again() {
    let mut site = Site::start();
    let writer = site.folder_with_data();
    let mut guest = guest_that_has_written(&writer);
    // The VM is saved.
    guest.stop_queue(0);
    writer.process.terminate();
    let replicate = || succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"])).stdout;
    assert_eq!(replicate(), replicate());
    assert!(fail(&mut site.with_members(&["replicate", "vm-2", "--root=node-a"])).contains("is not a volume"));
    let writer = site.serve(0);
    guest.migrate(&writer.socket);
    site.check_guest_and_copies(guest, writer, &[]);
}

/// Both have the same id.
#[test]
fn backup_of_a_folder_does_not_replace_the_copies_of_its_volume() {
    let mut site = Site::start();
    site.folder_with_data().process.terminate();
    succeed(Command::new("cp").args(["--archive", "vm-1", "backup"]).current_dir(site.nodes.path("")));
    succeed(&mut site.with_members(&["replicate", "vm-1", "--root=node-a"]));
    let error = fail(&mut site.with_members(&["replicate", "backup", "--root=node-b"]));
    assert!(error.contains("cannot get copies"), "{error}");
    // With other views, and on a node that has no copy, nothing but the copies can tell.
    fs::remove_dir_all(&site.copies_on(1)[0]).unwrap();
    fs::create_dir(site.nodes.path("others")).unwrap();
    let error = fail(&mut site.with_members(&["replicate", "backup", "--root=node-b", "--view=file:others"]));
    assert!(error.contains("node-a"), "{error}");
    let (mut export, copy) = (site.nodes.command("volume"), site.copies_on(0).remove(0));
    let content = succeed(export.arg("export").arg(copy).args(["-", "--key=file:key"])).stdout;
    assert!(content[..PIECE] == pattern(0, PIECE));
}

#[test]
fn id_leads_to_the_process_on_the_serving_node() {
    let mut site = Site::start();
    succeed(&mut site.with_members(&["create", "--size=64M"]));
    let id = site.copies_on(0)[0].file_name().unwrap().to_owned();
    let writer = site.serve(0);
    let snapshot = |name: &str| {
        // Without the key, only the process can take a snapshot.
        succeed(site.command(0, "volume").arg("snapshot").arg(&id).args([name, "--root=node-a"]));
    };
    snapshot("without-machine");
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &pattern(0, PIECE));
    snapshot("with-machine");

    let listed = succeed(site.command(0, "volume").arg("snapshots").arg(&writer.socket)).stdout;
    let listed = String::from_utf8(listed).unwrap();
    assert!(listed.contains("without-machine") && listed.contains("with-machine"), "{listed}");
    drop(guest);
    writer.process.terminate();
}

#[test]
fn recovery_takes_a_disk_like_other_commands() {
    let mut site = Site::start();
    succeed(&mut site.with_members(&["create", "--size=64M"]));
    site.serve(0).process.terminate();
    let copy = site.copies_on(0).remove(0);
    let id = copy.file_name().unwrap();
    fs::create_dir_all(site.nodes.path("etc/sealblk/disks")).unwrap();
    fs::write(site.nodes.path("etc/sealblk/disks/vm-1.yaml"), format!("id: {}\n", id.display())).unwrap();
    let volume = |subcommand: &str, disk: &OsStr| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", r#"mount --bind etc /etc && exec "$@""#, "sh", sealblk_program()]);
        command.args(["volume", subcommand, "--yes"]).arg(disk);
        command.env("SEALBLK_DEFAULTS", "node-a.yaml").current_dir(site.nodes.path(""));
        command
    };
    for disk in [OsStr::new("vm-1"), id, copy.as_os_str()] {
        fs::remove_dir_all(site.nodes.path("views")).unwrap();
        fs::create_dir(site.nodes.path("views")).unwrap();
        succeed(volume("restore-view", disk).arg(format!("--member=node-a=127.0.0.1:{}", site.ports[0])));
        succeed(site.command(0, "volume").args(["status", "--id"]).arg(id));
        let error = fail(&mut volume("salvage", disk));
        assert!(error.contains("in sync"), "{error}");
    }
}

/// A new guest, which has written the disk's first piece.
fn guest_that_has_written(writer: &Writer) -> Guest {
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &pattern(0, PIECE));
    guest
}

/// Three nodes with replicas. Each has a file of defaults.
struct Site {
    nodes: LocalNodes,
    ports: Vec<u16>,
}

impl Site {
    fn replicate_under_saved_guest(&mut self) -> Guest {
        let writer = self.folder_with_data();
        let mut guest = guest_that_has_written(&writer);
        guest.stop_queue(0);
        writer.process.terminate();
        succeed(&mut self.with_members(&["replicate", "vm-1", "--root=node-a"]));
        guest
    }

    /// Stores a view with another history.
    fn change_history(&self, change: fn(&mut History)) {
        let id = disk_format::read_superblock(&self.copies_on(0)[0]).unwrap().id;
        let mut views = FileViews::new(&self.nodes.path("views"), id, support::PATIENCE);
        let stored = views.load().unwrap();
        let mut next = View { number: stored.number.next(), ..stored.clone() };
        change(&mut next.history);
        views.swap(stored.number, &next).unwrap();
    }

    fn start() -> Site {
        let mut site = Site { nodes: LocalNodes::new(3), ports: free_ports(3) };
        site.nodes.certify(PKI, (0..3).map(name));
        fs::create_dir(site.nodes.path("views")).unwrap();
        for node in 0..3 {
            let [cert, key, ca] = site.nodes.identity(node).map(|file| file.display().to_string());
            let defaults = format!("view: file:views\ntls-cert: {cert}\ntls-key: {key}\ntls-ca: {ca}\n");
            fs::write(site.nodes.path(&format!("{}.yaml", name(node))), defaults).unwrap();
            site.start_replica(node);
        }
        site
    }

    fn start_replica(&mut self, node: usize) {
        self.nodes.start_replica(node, self.nodes.command("replica"), &format!("127.0.0.1:{}", self.ports[node]));
    }

    fn command(&self, node: usize, subcommand: &str) -> Command {
        let mut command = self.nodes.command(subcommand);
        command.env("SEALBLK_DEFAULTS", format!("{}.yaml", name(node)));
        command
    }

    /// `sealblk volume` on the first node, with the key and all members.
    fn with_members(&self, arguments: &[&str]) -> Command {
        let mut command = self.command(0, "volume");
        command.args(arguments).args(["--key=file:key", "--lease=1s"]);
        command.args((0..3).map(|node| format!("--member={}=127.0.0.1:{}", name(node), self.ports[node])));
        command
    }

    /// Makes the folder `vm-1`, and writes to it.
    fn folder_with_data(&mut self) -> Writer {
        succeed(self.command(0, "volume").args(["create", "vm-1", "--size", &SIZE.to_string(), "--key=file:key"]));
        let writer = self.serve_folder();
        let mut guest = Guest::connect(&writer.socket);
        WRITTEN.into_iter().for_each(|offset| guest.write(offset, &pattern(offset, PIECE)));
        writer
    }

    fn serve_folder(&mut self) -> Writer {
        let mut command = self.command(0, "serve");
        command.args(["vm-1", "--key=file:key"]);
        self.nodes.begin_to_serve(0, command).serving()
    }

    /// Serves the first volume of a node.
    fn serve(&mut self, node: usize) -> Writer {
        let mut command = self.command(node, "serve");
        command.arg(&self.copies_on(node)[0]).arg("--key=file:key");
        self.nodes.begin_to_serve(node, command).serving()
    }

    /// Has the folder's guest read and write, lets the new copies sync, and reads the disk without the first node.
    fn check_guest_and_copies(&mut self, mut guest: Guest, writer: Writer, later: &[u64]) {
        assert!(guest.read(0, PIECE) == pattern(0, PIECE));
        guest.write(WRITTEN_WITH_COPIES, &pattern(WRITTEN_WITH_COPIES, PIECE));
        drop(guest);
        let state = || status(self.command(0, "volume").arg("status").arg(&writer.socket));
        wait_until("three copies", || state().members.iter().all(|member| member.state == CopyState::InSync));
        assert_eq!(state().name.unwrap().as_str(), "vm-1");
        writer.process.terminate();
        nodes::assert_equal(&self.copies_on(0)[0], (1..3).map(|node| self.copies_on(node).remove(0)));

        self.nodes.kill_replica(0);
        let writer = self.serve(2);
        let mut guest = Guest::connect(&writer.socket);
        for &offset in WRITTEN.iter().chain(later).chain(&[WRITTEN_WITH_COPIES]) {
            assert!(guest.read(offset, PIECE) == pattern(offset, PIECE), "at {offset}");
        }
        drop(guest);
        writer.process.terminate();
    }

    fn copies_on(&self, node: usize) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.nodes.path(&name(node))).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.is_dir()).collect()
    }

    fn copies(&self) -> usize {
        (0..3).map(|node| self.copies_on(node).len()).sum()
    }
}

/// The last region is a short one.
const SIZE: u64 = (64 << 20) + PIECE as u64;
const PIECE: usize = 8192;
/// At the start, across two regions, and at the end.
const WRITTEN: [u64; 3] = [0, (12 << 20) - 4096, 64 << 20];
/// Where the guest writes after the folder has got its copies.
const WRITTEN_WITH_COPIES: u64 = PIECE as u64;
