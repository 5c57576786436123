//! The stories of a volume with three copies, wherever its view is. `etcd` and `volumes` each have a test for them.

use manager::simulation::{Nodes, Replicated, Stores, live};
use model::ViewNumber;
use rustix::process::Signal;
use support::model::{BLOCK, Model};
use support::nodes::Writer;
use support::process::Process;
use support::views::{assert_one_swaps, damage, view};
use support::workload::{Load, Manner};
use view_store::{RecordDamage, Swap, ViewStore, ViewStoreError};

/// The blocks of the volume.
pub const BLOCKS: usize = (64 << 20) / BLOCK;
/// The node that has no copy.
pub const DISKLESS: usize = 3;

/// Nodes with a volume, and the store of its view.
pub trait Site {
    /// Starts a writer on a node, and waits until a guest can connect.
    fn serve(&mut self, node: usize) -> Writer;
    /// The same, while another writer's guest runs.
    fn take_over(&mut self, node: usize) -> Writer;
    /// Has another process take the place of a writer on its node.
    fn replace(&mut self, node: usize, writer: Writer) -> Writer;
    fn start_replica(&mut self, node: usize);
    fn kill_replica(&mut self, node: usize);
    /// Waits until an administrator sees so many copies in sync.
    fn await_in_sync(&self, writer: &Writer, count: usize);
    /// Waits until an administrator sees that this node serves the volume.
    fn await_served_on(&self, writer: &Writer, node: usize);
    /// Checks that every copy has the same bytes.
    fn assert_equal(&self);
    /// Whether a node has a folder for copies.
    fn has_folder(&self, node: usize) -> bool;
}

/// A way in which the store of views goes away and comes back.
pub struct Outage<S> {
    pub begin: fn(&mut S),
    pub end: fn(&mut S),
}

/// A writer whose guest reads and writes, and checks what it reads.
pub struct Busy {
    writer: Writer,
    pub load: Load,
}

impl Busy {
    pub fn start(site: &mut impl Site, node: usize) -> Busy {
        let writer = site.serve(node);
        site.await_served_on(&writer, node);
        site.await_in_sync(&writer, 3);
        let load = Load::start(&writer.socket, Model::new(BLOCKS), Manner::usual(1));
        load.await_progress(300);
        Busy { writer, load }
    }

    /// Lets another node take over, and starts a guest there that expects the same data.
    fn move_to(mut self, site: &mut impl Site, node: usize) -> Busy {
        let writer = site.take_over(node);
        let model = self.load.abandon();
        self.writer.process.await_line("another process has taken over the volume");
        self.writer.process.terminate();
        site.await_served_on(&writer, node);
        let load = Load::start(&writer.socket, model, Manner::usual(2 + node as u64));
        load.await_progress(300);
        Busy { writer, load }
    }

    /// Ends the guest and the writer, which have to leave three equal copies.
    fn finish(self, site: &impl Site) {
        self.load.finish();
        site.await_in_sync(&self.writer, 3);
        self.writer.process.terminate();
        site.assert_equal();
    }
}

pub fn volume_moves_between_nodes(site: &mut impl Site) {
    let first = Busy::start(site, 0);
    let second = first.move_to(site, 1);
    second.finish(site);
}

/// Goes on from a guest that runs on the node [`DISKLESS`].
pub fn volume_moves_to_a_copy_and_back(site: &mut impl Site, without_copy: Busy) {
    let with_copy = without_copy.move_to(site, 1);
    let without_copy = with_copy.move_to(site, DISKLESS);
    without_copy.finish(site);
    assert!(!site.has_folder(DISKLESS), "nothing is stored on the node");
}

pub fn writer_is_replaced_under_load(site: &mut impl Site) {
    let mut busy = Busy::start(site, 0);
    for _ in 0..3 {
        busy.writer = site.replace(0, busy.writer);
        busy.load.await_progress(300);
    }
    busy.finish(site);
}

pub fn io_continues_without_store_until_a_copy_is_lost<S: Site>(site: &mut S, outage: Outage<S>) {
    let mut busy = Busy::start(site, 0);
    (outage.begin)(site);
    busy.load.await_progress(1000);
    site.kill_replica(2);
    busy.writer.process.await_line("cannot store view");
    // No write is acknowledged that the lost copy lacks.
    busy.load.await_standstill("a copy is lost and the view cannot be changed");
    (outage.end)(site);
    busy.load.await_progress(500);
    site.await_in_sync(&busy.writer, 2);
    site.start_replica(2);
    site.await_in_sync(&busy.writer, 3);
    busy.finish(site);
}

/// Stops a `serve` as soon as `await_waiting` has seen it wait for the store.
pub fn sigterm_ends_serve_that_waits(mut writer: Writer, await_waiting: fn(&mut Process)) {
    await_waiting(&mut writer.process);
    writer.process.signal(Signal::TERM);
    let status = writer.process.await_end();
    let said = writer.process.said();
    assert!(status.success() && said.contains("stopped before"), "{status}: {said}");
}

/// Begins with a store that has no view yet. `change_other_data` must not make a swap fail.
pub fn view_changes_by_compare_and_swap<V: ViewStore>(open: impl Fn() -> V + Sync, change_other_data: impl FnOnce()) {
    let mut store = open();
    assert!(matches!(store.load(), Err(ViewStoreError::NotFound { .. })));
    assert!(matches!(store.swap(ViewNumber(1), &view(2)), Err(ViewStoreError::NotFound { .. })));
    store.create(&view(1)).expect("the first view");
    assert!(matches!(store.create(&view(1)), Err(ViewStoreError::Exists { .. })));
    assert_eq!(store.load().expect("the view"), view(1));

    assert_eq!(open().swap(ViewNumber(1), &view(2)).expect("a swap"), Swap::Stored);
    assert_eq!(store.swap(ViewNumber(1), &view(2)).expect("an answer"), Swap::Conflict(view(2)));
    assert_eq!(open().swap(ViewNumber(1), &view(2)).expect("an answer"), Swap::Conflict(view(2)));
    change_other_data();
    assert_eq!(store.swap(ViewNumber(2), &view(3)).expect("a swap"), Swap::Stored);
    assert!(matches!(store.swap(ViewNumber(3), &view(3)), Err(ViewStoreError::NotNext { .. })));
    assert_one_swaps(open, 3);
}

/// Replaces view 7, and then has an administrator `restore` it.
pub fn view_restored_from_backup_is_detected(store: &mut impl ViewStore, restore: impl FnOnce()) {
    assert_eq!(store.swap(ViewNumber(7), &view(8)).expect("a swap"), Swap::Stored);
    restore();
    let went_back = RecordDamage::WentBack { seen: ViewNumber(8), found: ViewNumber(7) };
    assert_eq!(damage(store.swap(ViewNumber(7), &view(8))), went_back);
    assert_eq!(damage(store.load()), went_back);
}

/// Leaves view 2 in the store, and returns the error of the swap during the outage.
pub fn swap_fails_cleanly_without_store<S>(site: &mut S, store: &mut impl ViewStore, outage: Outage<S>) -> String {
    store.create(&view(1)).expect("a view");
    (outage.begin)(site);
    let error = store.swap(ViewNumber(1), &view(2)).expect_err("there is no store");
    assert!(matches!(error, ViewStoreError::Unavailable { .. }), "{error}");
    (outage.end)(site);
    assert_eq!(store.swap(ViewNumber(1), &view(2)).expect("a swap"), Swap::Stored);
    error.to_string()
}

/// Runs the simulator of families of clones, with views and holds in these stores.
pub fn any_family_holds(stores: Stores) {
    const SEED: u64 = 1;
    const ROUNDS: usize = 14;
    let events = live(&Replicated::new(Nodes::start(), stores), SEED, ROUNDS);
    assert!(events.len() >= 3, "too little has happened: {events:?}");
}
