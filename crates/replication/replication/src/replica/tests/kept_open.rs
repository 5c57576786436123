//! What the regions that a copy keeps open save, and what they cost after a crash.

use model::FailureMode;

use super::*;
use crate::region::Stamp;

const REGION_BYTES: u64 = 4 << 20;

/// A copy of a volume with three copies, its disk, and a writer that sends one request at a time.
struct Scene {
    replica: Replica,
    view: View,
    /// The rows on the disk.
    stored: Vec<Row>,
    /// How many times the rows were written.
    flushes: usize,
    /// How many writes have waited for an intent.
    waits: usize,
    /// The regions written since the last checkpoint.
    written: Vec<RegionIndex>,
    stamp: Stamp,
    random: u64,
}

impl Scene {
    fn new(size_bytes: u64, failure_mode: FailureMode) -> Scene {
        let regions = Regions::of(size_bytes);
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let members = ["node-a", "node-b", "node-c"].map(|node| Member::example(node, in_sync));
        let view = View { number: VIEW, writer: Some(writer()), size_bytes, failure_mode, ..View::example(members) };
        let stored = vec![Row::default(); regions.count() as usize];
        let mut replica =
            Replica::new(regions, Incarnation(Uuid::nil()), Some(&view), stored.clone(), Checkpoint::default());
        replica.hello(FIRST, &hello(1, 0));
        replica.keep_regions_open(FIRST, OpenLimit::DEFAULT);
        Scene { replica, view, stored, flushes: 0, waits: 0, written: Vec::new(), stamp: VIEW.into(), random: 1 }
    }

    fn of_64_gib() -> Scene {
        Scene::new(64 << 30, FailureMode::Soft)
    }

    fn ask(&mut self, request: Request) {
        self.replica.request(FIRST, self.view.number, 1, request);
        self.run();
    }

    /// Does what the replica asks for, and checks that no write begins without an intent on the disk.
    fn run(&mut self) {
        let mut actions = self.replica.take_actions();
        let is_applied = |action: &ReplicaAction| matches!(action, ReplicaAction::Apply { .. });
        let is_persisted = |action: &ReplicaAction| matches!(action, ReplicaAction::Persist { checkpoint: None, .. });
        self.waits += usize::from(actions.iter().any(is_persisted) && !actions.iter().any(is_applied));
        while !actions.is_empty() {
            for action in actions {
                self.act(action);
            }
            actions = self.replica.take_actions();
        }
    }

    fn act(&mut self, action: ReplicaAction) {
        match action {
            ReplicaAction::Persist { rows, .. } => {
                for (region, row) in rows {
                    self.stored[region.0 as usize] = row;
                }
                self.flushes += 1;
                self.replica.persisted();
            }
            ReplicaAction::Apply { flight, request, .. } => {
                if let Request::Write { offset, .. } = request {
                    assert!(self.stored[(offset / REGION_BYTES) as usize].intent);
                }
                self.replica.applied(flight, Ok(Applied::Done));
            }
            _ => {}
        }
    }

    fn write(&mut self, offset: u64) {
        self.written.push(RegionIndex((offset / REGION_BYTES) as u32));
        self.ask(Request::Write { offset, len: 4096, durable: false, sparse: false, layer: None });
    }

    fn scatter(&mut self, writes: usize) {
        for _ in 0..writes {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let block = (self.random >> 24) % (self.view.size_bytes / 4096);
            self.write(block * 4096);
        }
    }

    /// Clears all intents but that of the last write, as a writer does each second under a steady load.
    fn checkpoint(&mut self) {
        let busy = self.written.last().copied();
        let mut quiet = std::mem::replace(&mut self.written, busy.into_iter().collect());
        quiet.retain(|&region| Some(region) != busy);
        self.settle(quiet);
    }

    fn settle(&mut self, quiet: Vec<RegionIndex>) {
        self.ask(Request::Flush);
        self.stamp = self.stamp.next();
        let regions = quiet.into_iter().map(|region| (region, self.stamp)).collect();
        self.ask(Request::Settle { checkpoint: self.replica.checkpoint().next(), regions });
    }

    fn open_on_disk(&self) -> usize {
        self.stored.iter().filter(|row| row.intent).count()
    }

    /// A copy under a steady, scattered load, just after a checkpoint.
    fn warmed_up(mut self) -> Scene {
        for _ in 0..2 {
            self.scatter(2000);
            self.checkpoint();
        }
        self
    }
}

#[test]
fn steady_scattered_load_needs_fewer_than_ten_flushes_a_second() {
    for writes in [200, 5000] {
        let mut scene = Scene::of_64_gib().warmed_up();
        for _ in 0..20 {
            scene.flushes = 0;
            scene.scatter(writes);
            scene.checkpoint();
            assert!(scene.flushes < 10, "{} flushes for {writes} writes", scene.flushes);
        }
    }
}

#[test]
fn sequential_writer_hardly_waits_and_leaves_no_trail() {
    let mut scene = Scene::of_64_gib();
    for region in 0..4000 {
        scene.write(region * REGION_BYTES);
        if region % 200 == 199 {
            scene.checkpoint();
        }
        assert!(scene.open_on_disk() < 200 + 256 + 128, "{} in region {region}", scene.open_on_disk());
    }
    assert!(scene.waits < 5 && scene.flushes < 20 * 5, "{} waits, {} flushes", scene.waits, scene.flushes);
}

#[test]
fn few_writes_open_few_regions() {
    let mut scene = Scene::of_64_gib();
    scene.scatter(4);
    assert_eq!(scene.open_on_disk(), 4);
    scene.scatter(16);
    assert!(scene.open_on_disk() <= 20 + 400, "{}", scene.open_on_disk());
}

#[test]
fn open_regions_shrink_with_the_load() {
    let mut scene = Scene::of_64_gib().warmed_up();
    assert_eq!(scene.open_on_disk(), 16_384);
    for _ in 0..30 {
        scene.scatter(1);
        scene.checkpoint();
    }
    assert!(scene.open_on_disk() <= 10, "{}", scene.open_on_disk());
}

#[test]
fn open_regions_stay_within_the_limit() {
    for (failure_mode, limit, writes) in [(FailureMode::Soft, 32_768, 3000), (FailureMode::Hard, 256, 200)] {
        let mut scene = Scene::new(1 << 40, failure_mode);
        let mut most = 0;
        for _ in 0..3 {
            scene.scatter(writes);
            most = most.max(scene.open_on_disk());
            scene.checkpoint();
        }
        assert_eq!(most, limit);
    }
}

#[test]
fn writer_is_told_only_what_was_written() {
    let scene = Scene::of_64_gib().warmed_up();
    let rows = scene.replica.rows();
    assert_eq!(rows.iter().filter(|row| row.intent).count(), 1);
    let written = rows.iter().filter(|row| row.written != Stamp::NONE).count();
    assert!((3000..=4000).contains(&written), "{written}");
}

#[test]
fn disk_has_the_true_rows_at_rest_and_when_the_copy_is_closed() {
    let mut scene = Scene::of_64_gib().warmed_up();
    let last = std::mem::take(&mut scene.written);
    scene.settle(last);
    assert_eq!(scene.open_on_disk(), 0);
    assert!(scene.stored == scene.replica.rows());

    let mut scene = scene.warmed_up();
    scene.replica.close_kept_regions();
    scene.run();
    assert_eq!(scene.open_on_disk(), 1);
    assert!(scene.stored == scene.replica.rows());
}

#[test]
fn load_that_returns_after_a_pause_opens_its_regions_quickly() {
    let mut scene = Scene::of_64_gib().warmed_up();
    let last = std::mem::take(&mut scene.written);
    scene.settle(last);
    scene.settle(Vec::new());
    scene.flushes = 0;
    scene.scatter(5000);
    assert!(scene.flushes < 20, "{}", scene.flushes);
}

#[test]
fn view_without_slack_closes_regions() {
    let mut scene = Scene::of_64_gib().warmed_up();
    scene.view.number = VIEW.next();
    scene.view.members[2].state = MemberState::Behind;
    scene.ask(Request::Accept(Box::new(scene.view.clone())));
    assert_eq!(scene.open_on_disk(), 256);
}

#[test]
fn writer_of_an_earlier_release_finds_no_region_kept_open() {
    let mut scene = Scene::of_64_gib().warmed_up();
    let earlier = WriterId { attachment: Uuid::max(), ..writer() };
    let view = View { number: VIEW.next(), writer: Some(earlier.clone()), ..scene.view.clone() };
    scene.replica.hello(SECOND, &Hello { view: view.number, writer: earlier, ..hello(1, 0) });
    scene.replica.request(SECOND, view.number, 1, Request::Accept(Box::new(view)));
    scene.run();
    assert_eq!(scene.open_on_disk(), 1);
}
