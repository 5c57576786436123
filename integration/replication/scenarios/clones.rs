//! Clones of a volume with copies, on any nodes, while their parent is away, moves or is deleted.

mod generations;
mod last_release;
mod rename;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use support::clones::{MIB, SIZE, assert_reads, change, change_during, golden, rounds, without_fill, write_image};
use support::features::{NO_FEATURES, features};
use support::guest::Guest;
use support::networked::{Nodes, Plan, WITHOUT_CLONES, Writer, name, succeed};
use support::nodes::{assert_equal, fail};
use support::pattern::pattern;
use support::request::{Layout, OK, Request};
use support::search::Traces;
use support::snapshots::await_merged;
use support::timing::repeat_if_late;
use support::wait_until;

/// The parent is on nodes 0 and 1.
const PLAN: Plan =
    Plan { nodes: 2, spares: 3, diskless: 1, size_bytes: SIZE as u64, failure_mode: "alwayson", ..Plan::USUAL };
const DISKLESS: usize = 5;
const SLOWLY: [&str; 4] = ["--fill-after", "0s", "--resync-rate-max", "512K"];

/// A volume, with the name of its key's file.
#[derive(Clone)]
struct Disk {
    id: String,
    key: String,
}

/// Nodes, and a volume whose snapshot `v1` has [`golden`].
fn start() -> (Nodes, Disk) {
    let nodes = Nodes::start(&PLAN);
    let parent = Disk { id: nodes.id().to_string(), key: "key".to_owned() };
    write_image(&nodes.path("image"), &golden());
    parent.run(&nodes, "import", " image");
    parent.run(&nodes, "snapshot", " v1");
    (nodes, parent)
}

impl Disk {
    /// Runs a command that makes a volume on these nodes.
    fn make(nodes: &Nodes, words: &str, name: &str, on: &[usize]) -> Disk {
        let said = String::from_utf8(succeed(&mut Disk::making(nodes, words, name, on)).stdout).unwrap();
        Disk { id: said.split(' ').nth(2).unwrap().to_owned(), key: format!("key-{name}") }
    }

    fn making(nodes: &Nodes, words: &str, name: &str, on: &[usize]) -> Command {
        let seed = name.bytes().fold(7, |seed, byte| seed * 31 % 1_000_003 + u64::from(byte));
        fs::write(nodes.path(&format!("key-{name}")), pattern(seed, 64)).unwrap();
        let members: String = on.iter().map(|node| format!(" --member {}", nodes.member(*node))).collect();
        nodes.with_view(DISKLESS, &format!("{words} --key file:key-{name}{members}"))
    }

    fn clone_words(&self, name: &str) -> String {
        format!("clone {}@v1 {name} --source-key file:{}", self.id, self.key)
    }

    fn clone_on(&self, nodes: &Nodes, name: &str, on: &[usize]) -> Disk {
        Disk::make(nodes, &self.clone_words(name), name, on)
    }

    /// `more` follows the id at once.
    fn command(&self, nodes: &Nodes, subcommand: &str, more: &str) -> Command {
        nodes.with_view(DISKLESS, &format!("{subcommand} {}{more} --key file:{}", self.id, self.key))
    }

    fn run(&self, nodes: &Nodes, subcommand: &str, more: &str) -> String {
        String::from_utf8(succeed(&mut self.command(nodes, subcommand, more)).stdout).unwrap()
    }

    /// `restore-view` or `salvage`.
    fn recover(&self, nodes: &Nodes, subcommand: &str, member: usize) -> Command {
        let mut command = nodes.recovery(DISKLESS, subcommand, &self.id);
        command.args(["--member", &nodes.member(member)]);
        command
    }

    fn assert_has(&self, nodes: &Nodes, at: &str, content: &[u8]) {
        assert!(succeed(&mut self.command(nodes, "export", &format!("{at} -"))).stdout == content, "{}{at}", self.key);
    }

    fn begin(&self, nodes: &mut Nodes, node: usize, more: &[&str]) -> Writer {
        let (root, key) = (name(node), format!("file:{}", self.key));
        nodes.begin_to_serve_as(node, &[&["--id", &self.id, "--root", &root, "--key", &key], more].concat())
    }

    fn serve(&self, nodes: &mut Nodes, node: usize, more: &[&str]) -> (Writer, Guest) {
        let writer = self.begin(nodes, node, &without_fill(more)).serving();
        let guest = Guest::connect(&writer.socket);
        (writer, guest)
    }

    fn copy(&self, nodes: &Nodes, node: usize) -> PathBuf {
        nodes.path(&name(node)).join(&self.id)
    }

    fn view(&self, nodes: &Nodes) -> Value {
        let text = fs::read_to_string(nodes.path("views").join(format!("{}.json", self.id))).unwrap();
        let record: Value = serde_json::from_str(&text).unwrap();
        record.get("view").cloned().unwrap_or(record)
    }

    fn view_features(&self, nodes: &Nodes) -> Vec<String> {
        features(&nodes.path("views").join(format!("{}.json", self.id)))
    }

    /// Checks that these copies are plain files again, and equal.
    fn assert_independent(&self, nodes: &Nodes, on: &[usize]) {
        on.iter().for_each(|node| await_merged(&self.copy(nodes, *node)));
        assert_equal(&self.copy(nodes, on[0]), on[1..].iter().map(|node| self.copy(nodes, *node)));
    }
}

fn ask(nodes: &Nodes, writer: &Writer, subcommand: &str, more: &[&str]) -> String {
    nodes.volume_at(DISKLESS, &writer.socket, subcommand, more).unwrap()
}

fn origin(nodes: &Nodes, writer: &Writer) -> Value {
    serde_json::from_str::<Value>(&ask(nodes, writer, "status", &["--json"])).unwrap()["device"]["origin"].take()
}

fn stop(writer: Writer, guest: Guest) {
    drop(guest);
    writer.process.terminate();
}

/// The copies on all nodes.
fn count_copies(nodes: &Nodes) -> usize {
    let roots = (0..DISKLESS).flat_map(|node| fs::read_dir(nodes.path(&name(node))).unwrap());
    roots.filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

#[test]
fn hidden_snapshot_goes_with_its_last_clone_whether_its_volume_is_served_or_not() {
    let (mut nodes, parent) = start();
    let [a, b] = ["a", "b"].map(|name| parent.clone_on(&nodes, name, &[]));
    parent.run(&nodes, "delete-snapshot", " v1");
    a.run(&nodes, "delete", " --yes");
    b.assert_has(&nodes, "", &golden());
    let (writer, guest) = b.serve(&mut nodes, 1, &["--fill-after", "0s"]);
    parent.assert_independent(&nodes, &[0, 1]);
    stop(writer, guest);

    let (parents, _other) = parent.serve(&mut nodes, 0, &[]);
    ask(&nodes, &parents, "snapshot", &["v1"]);
    let c = parent.clone_on(&nodes, "c", &[2]);
    ask(&nodes, &parents, "delete-snapshot", &["v1"]);
    c.run(&nodes, "fill", "");
    parent.assert_independent(&nodes, &[0, 1]);
    c.assert_has(&nodes, "", &golden());
}

/// The state of the process that has filled a clone, when the last copy in sync is lost.
#[derive(Clone, Copy, PartialEq)]
enum Filler {
    OnStandby,
    /// It is still the writer, and connects to the copy that returns.
    AtRest,
}

/// Salvages a clone from a copy that missed its fill, and asks the process that filled it for a fill.
fn salvage_from_before_the_fill(filler: Filler) {
    let (mut nodes, parent) = start();
    let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
    clone.assert_has(&nodes, "", &golden());
    nodes.kill_replica(3);
    let (mut writer, guest) = clone.serve(&mut nodes, 4, &["--fill-after", "0s"]);
    wait_until("the end of the fill", || origin(&nodes, &writer).is_null());
    drop(guest);
    wait_until("no machine", || ask(&nodes, &writer, "status", &[]).contains("none is connected"));
    if filler == Filler::OnStandby {
        clone.assert_has(&nodes, "", &golden());
        writer.process.await_line("this process is on standby");
    }
    nodes.kill_replica(2);
    nodes.start_replica(3);
    if filler == Filler::AtRest {
        writer.process.await_line("connected to node node-d");
    }
    let said = String::from_utf8(succeed(&mut clone.recover(&nodes, "salvage", 3)).stdout).unwrap();
    assert!(said.contains("needs its origin again"), "{said}");
    assert!(nodes.volume_at(DISKLESS, &writer.socket, "fill", &[]).is_err());
    writer.process.kill();
    clone.run(&nodes, "fill", "");
    clone.assert_has(&nodes, "", &golden());
}

#[test]
fn gc_frees_a_deleted_parent_whose_clone_is_lost() {
    let (mut nodes, parent) = start();
    let clone = parent.clone_on(&nodes, "vm", &[2]);
    parent.run(&nodes, "delete", " --yes");
    let (writer, mut guest) = clone.serve(&mut nodes, 2, &[]);
    let mut content = golden();
    change(&mut guest, &mut content, 1);
    assert!(parent.run(&nodes, "gc", "").contains("stays for clone vm, which is not filled yet"));
    let drop_hold = format!(" --drop-hold {} --yes", clone.id);
    assert!(fail(&mut parent.command(&nodes, "gc", &drop_hold)).contains("still reads the snapshot"));
    change(&mut guest, &mut content, 2);
    assert_reads(&mut guest, &content);
    stop(writer, guest);

    fs::remove_file(nodes.path(&format!("views/{}.json", clone.id))).unwrap();
    assert!(parent.run(&nodes, "gc", "").contains("which is not found"));
    let without_key = succeed(&mut nodes.with_view(DISKLESS, &format!("gc {}{drop_hold}", parent.id)));
    assert!(String::from_utf8(without_key.stdout).unwrap().contains("give its key with --key"));
    assert!(parent.copy(&nodes, 0).exists());
    assert!(parent.run(&nodes, "gc", "").contains("destroyed the volume"));
    assert!(!parent.copy(&nodes, 0).exists() && !parent.copy(&nodes, 1).exists());
}

mod tier_system {
    use super::*;

    #[test]
    fn own_parts_work_and_others_wait_while_the_parent_is_away() {
        let (mut nodes, parent) = start();
        let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
        nodes.kill_replica(0);
        nodes.signal_replica(1, Signal::STOP);
        let (writer, mut guest) = clone.serve(&mut nodes, 2, &["--fill-after", "0s"]);
        guest.write(MIB as u64, &[5; 4096]);
        let request = Request::read(0, 4096);
        let pending = guest.submit(0, &request, &Layout::usual(&request));
        guest.kick(0);
        wait_until("the names of the nodes", || {
            let status = ask(&nodes, &writer, "status", &[]);
            status.contains("cannot read the origin") && ["node-a", "node-b"].iter().all(|node| status.contains(node))
        });
        nodes.signal_replica(1, Signal::CONT);
        let reply = guest.finish(&pending);
        assert!(reply.status == OK && reply.data == golden()[..4096]);
        assert_eq!(guest.read(MIB as u64, 4096), [5; 4096]);
        wait_until("the end of the fill", || origin(&nodes, &writer).is_null());

        // The next one loses its parent for good.
        let orphan = parent.clone_on(&nodes, "orphan", &[2, 3]);
        nodes.kill_replica(1);
        let ((writer, mut guest), mut content) = (orphan.serve(&mut nodes, 3, &["--fill-after", "0s"]), vec![0; SIZE]);
        change(&mut guest, &mut content, 1);
        assert!(guest.read(6 * MIB as u64 + 8192, 4096) == content[6 * MIB + 8192..][..4096]);
        guest.stop_queue(0);
        writer.process.terminate();
        assert!(fail(&mut orphan.command(&nodes, "fill", "")).contains("node-b"));
        orphan.run(&nodes, "fill", " --without-origin --yes");
        orphan.assert_has(&nodes, "", &content);
        let (writer, _) = orphan.serve(&mut nodes, 3, &[]);
        assert!(catch_unwind(AssertUnwindSafe(|| guest.migrate(&writer.socket))).is_err(), "the saved guest goes on");
    }

    #[test]
    fn fill_goes_on_while_copies_of_both_are_lost_and_moved_and_the_machine_moves() {
        let ((mut nodes, parent), mut content) = (start(), golden());
        let (parents, _other) = parent.serve(&mut nodes, 0, &[]);
        let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
        let (source, mut guest) = clone.serve(&mut nodes, 2, &["--fill-after", "0s", "--resync-rate-max", "64K"]);
        change(&mut guest, &mut content, 1);
        nodes.kill_replica(1);
        ask(&nodes, &parents, "remove-member", &["node-b"]);
        ask(&nodes, &parents, "move", &["node-a", &nodes.member(4)]);
        nodes.kill_replica(0);
        assert_reads(&mut guest, &content);
        assert!(!origin(&nodes, &source).is_null());

        nodes.kill_replica(3);
        change(&mut guest, &mut content, 2);
        let mut target = clone.begin(&mut nodes, DISKLESS, &SLOWLY);
        target.await_socket();
        guest.migrate(&target.socket);
        source.process.terminate();
        wait_until("a note of the fill", || clone.view(&nodes)["origin"]["filled_bytes"] != 0);
        assert_reads(&mut guest, &content);
        target.process.kill();

        let (writer, mut guest) = clone.serve(&mut nodes, 2, &["--fill-after", "0s", "--resync-rate-max", "2M"]);
        nodes.start_replica(3);
        ask(&nodes, &writer, "add-member", &[&nodes.member(4)]);
        change(&mut guest, &mut content, 3);
        wait_until("the end of the fill", || origin(&nodes, &writer).is_null());
        nodes.await_status_at(&writer.socket, "three copies", |status| status.in_sync == 3);
        assert_reads(&mut guest, &content);
        // The parent's process looks for itself.
        ask(&nodes, &parents, "delete-snapshot", &["v1"]);
        await_merged(&parent.copy(&nodes, 4));
        stop(writer, guest);
        clone.assert_independent(&nodes, &[2, 3, 4]);
    }

    #[test]
    fn clone_of_a_clone_reads_on_while_the_middle_one_is_filled() {
        let ((mut nodes, parent), mut content) = (start(), golden());
        let middle = parent.clone_on(&nodes, "middle", &[2, 3]);
        let (middles, mut other) = middle.serve(&mut nodes, 2, &[]);
        change(&mut other, &mut content, 1);
        ask(&nodes, &middles, "snapshot", &["v1"]);
        other.write(0, &[9; MIB]);
        let (_writer, mut guest) = middle.clone_on(&nodes, "last", &[4]).serve(&mut nodes, 4, &[]);
        parent.run(&nodes, "delete", " --yes");
        thread::scope(|scope| {
            let fill = scope.spawn(|| ask(&nodes, &middles, "fill", &[]));
            while !fill.is_finished() {
                assert_reads(&mut guest, &content);
            }
        });
        assert_eq!(count_copies(&nodes), 3);
        assert_reads(&mut guest, &content);
    }

    #[test]
    fn disk_from_an_image_runs_on_its_node_alone_until_it_is_filled() {
        let ((mut nodes, _), mut content) = (start(), golden());
        let disk = Disk::make(&nodes, "create --from image", "vm", &[2, 3]);
        let (source, mut guest) = disk.serve(&mut nodes, DISKLESS, &[]);
        change(&mut guest, &mut content, 1);
        let mut refused = disk.begin(&mut nodes, 2, &[]).process;
        assert!(!refused.await_end().success() && refused.said().contains("that file is on node node-f"));
        ask(&nodes, &source, "fill", &[]);
        fs::remove_file(nodes.path("image")).unwrap();
        let mut target = disk.begin(&mut nodes, 2, &[]);
        target.await_socket();
        guest.migrate(&target.socket);
        assert_reads(&mut guest, &content);
        stop(target, guest);
        disk.assert_independent(&nodes, &[2, 3]);
    }

    #[test]
    fn fill_goes_on_after_a_pause_while_its_progress_waits_for_the_store() {
        let (mut nodes, _) = start();
        let disk = Disk::make(&nodes, "create --from image", "vm", &[2, 3]);
        let slowly = ["--fill-after", "1s", "--resync-rate-min", "512K", "--resync-rate-max", "512K"];
        let (writer, mut guest) = disk.serve(&mut nodes, DISKLESS, &slowly);
        let mut content = golden();
        change(&mut guest, &mut content, 1);
        let store = fs::File::open(nodes.path(&format!("views/{}.lock", disk.id))).unwrap();
        store.lock().unwrap();
        let filled_bytes = || origin(&nodes, &writer)["filled_bytes"].as_u64().unwrap();
        wait_until("a report of the progress", || filled_bytes() >= 4 * MIB as u64);
        guest.enable(0, false);
        guest.enable(0, true);
        wait_until("the rest of the fill", || {
            assert_eq!(origin(&nodes, &writer)["trouble"], Value::Null);
            filled_bytes() == SIZE as u64
        });
        drop(store);
        wait_until("the end of the fill", || origin(&nodes, &writer).is_null());
        assert_reads(&mut guest, &content);
    }

    #[test]
    fn replica_of_protocol_6_serves_a_parents_copy_and_is_refused_for_all_else() {
        let (mut nodes, parent) = start();
        for node in [0, 1, 3] {
            nodes.restart_with_protocol(node, WITHOUT_CLONES);
        }
        let error = fail(&mut Disk::making(&nodes, &parent.clone_words("vm"), "vm", &[2, 3]));
        assert!(error.contains("node-d") && error.contains("upgrade that node first"), "{error}");
        assert!(count_copies(&nodes) == 2 && !nodes.path(&format!("views/{}.holds", parent.id)).exists());

        let clone = parent.clone_on(&nodes, "vm", &[2]);
        assert_eq!(clone.view_features(&nodes), ["origin"], "a release without clones would serve it");
        parent.run(&nodes, "delete-snapshot", " v1");
        clone.assert_has(&nodes, "", &golden());
        parent.run(&nodes, "delete", " --yes");
        // Version 0.5 knows no other features.
        assert_eq!(features(&parent.copy(&nodes, 0).join("view.json")), ["snapshots"]);
        assert_eq!(features(&parent.copy(&nodes, 0).join("volume.json")), ["layers"]);
        clone.run(&nodes, "fill", "");
        assert_eq!(count_copies(&nodes), 1);
    }

    #[test]
    fn node_of_the_parent_that_hangs_holds_reads_up_once() {
        repeat_if_late(|timing| {
            let (mut nodes, parent) = start();
            let (writer, mut guest) = parent.clone_on(&nodes, "vm", &[2, 3]).serve(&mut nodes, 2, &[]);
            // This process asks that one first.
            nodes.signal_replica(writer.process.pid() as usize % 2, Signal::STOP);
            let began = Instant::now();
            assert!(guest.read(0, 4096) == golden()[..4096]);
            println!("the first read has waited for {:?}", began.elapsed());
            let began = Instant::now();
            let requests: Vec<Request> = (0..16).map(|index| Request::read(index << 16, 1 << 16)).collect();
            let pending: Vec<_> =
                requests.iter().map(|request| guest.submit(0, request, &Layout::usual(request))).collect();
            guest.kick(0);
            assert!(pending.iter().all(|pending| guest.finish(pending).status == OK));
            timing.expect_below("the later reads", began.elapsed(), Duration::from_secs(5));
        });
    }

    #[test]
    fn parent_keeps_its_snapshot_for_clones_after_all_views_were_lost() {
        let (nodes, parent) = start();
        let [used, new] = ["used", "new"].map(|name| parent.clone_on(&nodes, name, &[2]));
        used.assert_has(&nodes, "", &golden());
        parent.run(&nodes, "delete-snapshot", " v1");
        fs::remove_dir_all(nodes.path("views")).unwrap();
        fs::create_dir(nodes.path("views")).unwrap();
        let assert_stays =
            || assert!(nodes.clean(2, &["--empty", "--yes"]).status.success() && new.copy(&nodes, 2).exists());
        assert_stays();

        let said = succeed(&mut used.recover(&nodes, "restore-view", 2)).stdout;
        assert!(String::from_utf8(said).unwrap().contains(&format!("restore the view of volume {}", parent.id)));
        succeed(&mut parent.recover(&nodes, "restore-view", 0));
        // A writer drops each deleted snapshot without a hold.
        parent.run(&nodes, "snapshot", " v2");
        parent.run(&nodes, "delete-snapshot", " v2");
        assert!(parent.run(&nodes, "snapshots", "").contains("restored-"));
        assert_stays();
        succeed(&mut used.recover(&nodes, "restore-view", 2));
        assert!(fail(&mut new.recover(&nodes, "restore-view", 2)).contains("salvage"));
        succeed(&mut new.recover(&nodes, "salvage", 2));

        assert!(parent.run(&nodes, "delete", " --yes").contains("Its clones still read its copies"));
        for clone in [used, new] {
            clone.run(&nodes, "fill", "");
            clone.assert_has(&nodes, "", &golden());
        }
        assert_eq!(count_copies(&nodes), 2);
    }

    #[test]
    fn copy_of_a_clone_without_a_view_is_empty_while_its_snapshot_can_be_cloned_again() {
        let (nodes, parent) = start();
        let clone = parent.clone_on(&nodes, "vm", &[2]);
        let status = nodes.volume_at(DISKLESS, clone.id.as_ref(), "status", &["--view", "file:views"]).unwrap();
        assert!(status.contains("@v1, filled to 0 %"), "{status}");
        // As after a `volume clone` that was killed.
        fs::remove_file(nodes.path("views").join(format!("{}.json", clone.id))).unwrap();
        assert!(nodes.clean(2, &["--empty", "--yes"]).status.success() && !clone.copy(&nodes, 2).exists());
    }

    #[test]
    fn deleted_parent_is_salvaged_for_its_clone() {
        let (mut nodes, parent) = start();
        let clone = parent.clone_on(&nodes, "vm", &[2]);
        nodes.kill_replica(1);
        let (writer, mut guest) = parent.serve(&mut nodes, 0, &[]);
        guest.write(0, &[7; 4096]);
        stop(writer, guest);
        parent.run(&nodes, "snapshot", " v2");
        let late = Disk::make(&nodes, &parent.clone_words("late").replace("@v1", "@v2"), "late", &[3]);
        let said = String::from_utf8(succeed(&mut parent.command(&nodes, "delete", " --yes")).stderr).unwrap();
        assert!(said.contains("1 of its 2 copies") && said.contains("disk fill"), "{said}");
        let status = nodes.volume_at(DISKLESS, parent.id.as_ref(), "status", &["--view", "file:views"]).unwrap();
        assert!(status.contains("1 of 2") && status.contains("is deleted"), "{status}");
        nodes.kill_replica(0);
        nodes.start_replica(1);
        let said = String::from_utf8(succeed(&mut parent.recover(&nodes, "salvage", 1)).stdout).unwrap();
        assert!(said.contains("comes back for its clones") && said.contains("written or filled: late."), "{said}");
        let listed = String::from_utf8(succeed(&mut nodes.with_view(DISKLESS, "list --all")).stdout).unwrap();
        assert!(listed.lines().any(|line| line.starts_with("late") && line.ends_with("is lost")), "{listed}");
        let error = fail(&mut late.command(&nodes, "export", " -"));
        assert!(error.lines().last().unwrap().contains("--without-origin"), "{error}");
        assert!(
            String::from_utf8(succeed(&mut late.recover(&nodes, "restore-view", 3)).stdout).unwrap().contains("LOST")
        );
        parent.assert_has(&nodes, "", &golden());
        parent.run(&nodes, "delete", " --yes");
        clone.run(&nodes, "fill", "");
        clone.assert_has(&nodes, "", &golden());
        assert!(
            parent.copy(&nodes, 1).exists(),
            "the copy that was given up may still bring the origin of `late` back"
        );
        late.run(&nodes, "fill", " --without-origin --yes");
        assert!(!parent.copy(&nodes, 1).exists());
    }

    #[test]
    fn deleted_parent_that_its_last_clone_cannot_free_is_named_and_can_be_deleted() {
        let (mut nodes, parent) = start();
        let middle = parent.clone_on(&nodes, "middle", &[2]);
        middle.run(&nodes, "snapshot", " v1");
        let last = middle.clone_on(&nodes, "last", &[3]);
        [&parent, &middle].iter().for_each(|disk| _ = disk.run(&nodes, "delete", " --yes"));
        let advice = |disk: &Disk| format!("See `sealblk disk gc {}`", disk.id);
        let said = fail(&mut nodes.with_view(DISKLESS, &format!("delete {} --yes --without-key", last.id)));
        assert!(said.contains(&advice(&middle)), "{said}");

        // As `replica clean` does.
        nodes.stop_replica(2);
        fs::remove_dir_all(middle.copy(&nodes, 2)).unwrap();
        nodes.start_replica(2);
        nodes.kill_replica(1);
        let said = String::from_utf8(succeed(&mut middle.command(&nodes, "delete", " --yes")).stderr).unwrap();
        assert!(said.contains(&advice(&parent)) && said.contains("node-b"), "{said}");
        nodes.start_replica(1);
        parent.run(&nodes, "gc", "");
        assert!((0..2).all(|node| !parent.copy(&nodes, node).exists()));
    }

    #[test]
    fn process_that_has_seen_the_fill_does_not_vouch_for_a_clone_that_was_salvaged_from_before() {
        salvage_from_before_the_fill(Filler::OnStandby);
    }

    #[test]
    fn writer_without_a_copy_in_sync_leaves_a_clone_that_can_be_salvaged_and_does_not_vouch_for_it() {
        salvage_from_before_the_fill(Filler::AtRest);
    }

    #[test]
    fn first_read_of_the_origin_needs_no_store_of_views() {
        let (mut nodes, parent) = start();
        let (_writer, mut guest) = parent.clone_on(&nodes, "vm", &[2]).serve(&mut nodes, DISKLESS, &[]);
        fs::rename(nodes.path("views"), nodes.path("away")).unwrap();
        assert_reads(&mut guest, &golden());
    }

    #[test]
    fn deleted_clone_that_a_backup_of_the_views_brings_back_is_deleted_again() {
        let (nodes, parent) = start();
        let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
        succeed(Command::new("cp").arg("-a").args([nodes.path("views"), nodes.path("backup")]));
        clone.run(&nodes, "delete", " --yes");
        fs::remove_dir_all(nodes.path("views")).unwrap();
        fs::rename(nodes.path("backup"), nodes.path("views")).unwrap();
        parent.run(&nodes, "delete", " --yes");
        clone.run(&nodes, "delete", " --yes");
        assert_eq!(count_copies(&nodes), 0);
    }

    #[test]
    fn clone_does_not_look_for_the_origin_of_a_parent_that_was_filled_since_its_start() {
        let (mut nodes, parent) = start();
        let middle = parent.clone_on(&nodes, "middle", &[2]);
        middle.run(&nodes, "snapshot", " v1");
        let (writer, _guest) = middle.clone_on(&nodes, "last", &[3]).serve(&mut nodes, DISKLESS, &[]);
        parent.run(&nodes, "delete", " --yes");
        middle.run(&nodes, "fill", "");
        ask(&nodes, &writer, "fill", &[]);
        assert!(!writer.process.said().contains("cannot read the origin"), "{}", writer.process.said());
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn clone_on_other_nodes_outlives_its_parent_and_all_of_its_nodes() {
        let ((mut nodes, parent), mut content) = (start(), golden());
        let (parents, mut other) = parent.serve(&mut nodes, 0, &[]);
        other.write(0, &[7; MIB]);
        // One copy of the parent is enough.
        nodes.kill_replica(1);
        let clone = parent.clone_on(&nodes, "vm", &[2, 3]);
        nodes.start_replica(1);
        let (writer, mut guest) = clone.serve(&mut nodes, DISKLESS, &[]);
        change(&mut guest, &mut content, 1);
        let monday = content.clone();
        ask(&nodes, &writer, "snapshot", &["monday"]);
        change(&mut guest, &mut content, 2);
        assert_reads(&mut guest, &content);
        clone.assert_has(&nodes, "@monday", &monday);
        assert!(ask(&nodes, &parents, "snapshots", &[]).contains("vm, filled to 0 %"));
        let keys = Traces::of(&[&nodes.key(), &fs::read(nodes.path(&clone.key)).unwrap()]);
        assert_eq!(keys.count(clone.view(&nodes).to_string().as_bytes()), 0);
        (0..4).for_each(|node| assert!(keys.in_process(nodes.replica(node).pid()).is_empty()));

        assert!(ask(&nodes, &parents, "delete-snapshot", &["v1"]).contains("with the last clone that needs it: vm"));
        stop(parents, other);
        assert!(parent.run(&nodes, "delete", " --yes").contains("Its clones still read its copies"));
        assert!(fail(&mut parent.command(&nodes, "export", " -")).contains("deleted"));
        assert_reads(&mut guest, &content);
        change_during(&mut guest, &mut content, || _ = ask(&nodes, &writer, "fill", &[]));
        assert_eq!(count_copies(&nodes), 2);
        (0..2).for_each(|node| nodes.kill_replica(node));
        assert_reads(&mut guest, &content);
        clone.assert_has(&nodes, "@monday", &monday);
        ask(&nodes, &writer, "delete-snapshot", &["monday"]);
        stop(writer, guest);
        clone.assert_independent(&nodes, &[2, 3]);
        assert_eq!(clone.view_features(&nodes), NO_FEATURES, "a release without clones would refuse the view");
        for record in ["volume.json", "view.json"] {
            assert_eq!(features(&clone.copy(&nodes, 2).join(record)), NO_FEATURES, "{record}");
        }
        clone.assert_has(&nodes, "", &content);
    }

    #[test]
    fn clone_and_deletion_at_once_give_a_whole_clone_or_none() {
        let (nodes, parent) = start();
        for round in 0..rounds(12) {
            let name = format!("vm-{round}");
            let made = thread::scope(|scope| {
                let made =
                    scope.spawn(|| Disk::making(&nodes, &parent.clone_words(&name), &name, &[2]).output().unwrap());
                thread::sleep(std::time::Duration::from_millis(round as u64 % 12 * 15));
                parent.run(&nodes, "delete-snapshot", " v1");
                made.join().unwrap()
            });
            if let Some(id) = String::from_utf8(made.stdout).unwrap().split(' ').nth(2) {
                let clone = Disk { id: id.to_owned(), key: format!("key-{name}") };
                clone.assert_has(&nodes, "", &golden());
                clone.run(&nodes, "delete", " --yes");
            }
            parent.run(&nodes, "snapshot", " v1");
        }
        parent.run(&nodes, "delete", " --yes");
        assert_eq!(count_copies(&nodes), 0);
    }
}
