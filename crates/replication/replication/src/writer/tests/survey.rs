//! What a survey may call a hole.

use super::*;
use model::ExtentList;

/// A writer whose copies answer neither writes nor surveys by themselves.
fn surveying() -> Bench {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.writer.set_knows_extents(MemberIndex(0), true);
    bench.writer.set_knows_extents(MemberIndex(1), true);
    bench.held = |request| matches!(request, Request::Write { .. } | Request::Extents { .. });
    bench
}

/// The end of the first hole, if each copy has looked up to `end` and found no data.
fn first_hole(mut bench: Bench, end: u64) -> Option<u64> {
    bench.held_back.clear();
    assert_eq!(bench.writer.end_of_hole(Time(bench.now), 0), None);
    bench.run();
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::Extents(ExtentList { extents: Vec::new(), end }));
    }
    bench.writer.end_of_hole(Time(bench.now), 0)
}

#[test]
fn hole_ends_at_a_write_in_flight() {
    let mut bench = surveying();
    bench.write(1, 2);
    assert_eq!(first_hole(bench, 4 * REGION_BYTES), Some(2 * REGION_BYTES));
}

#[test]
fn hole_ends_before_the_block_in_which_a_copy_has_stopped_looking() {
    assert_eq!(first_hole(surveying(), REGION_BYTES + 1), Some(REGION_BYTES));
}
