//! Copies of a clone that is being filled.

use super::*;
use model::{Layer, Origin};

/// The first region was filled at this checkpoint.
fn origin(committed: u64) -> Option<Box<Origin>> {
    let unfilled = Origin::example(4 * REGION_BYTES);
    Some(Origin { filled_bytes: REGION_BYTES, committed: Checkpoint(committed), ..unfilled }.into())
}

#[test]
fn copy_without_the_checkpoint_of_a_fill_has_gone_back() {
    let mut bench = Bench::with_snapshots(0, false, |view| view.origin = origin(5));
    bench.checkpoints = [(0, Checkpoint(5)), (1, Checkpoint(4))].into();
    bench.pass(4 * super::TIMEOUT_US);
    assert!(bench.seen.contains(&Action::Lost(MemberIndex(1), Loss::WentBack)));
}

/// The target may have them only in its cache.
#[test]
fn resync_sends_equal_bytes_of_a_fill() {
    let mut bench = Bench::with_snapshots(0, false, |view| {
        (view.origin, view.members[1].state) = (origin(0), MemberState::Behind);
    });
    let mut rows = bench.rows.clone();
    rows[2] = Row::default();
    bench.other_rows.insert(1, rows);
    bench.pass(200_000);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    assert_eq!(bench.written_layers(1), [Layer::LOWEST, Layer::ABOVE_ORIGIN].map(Some));
}
