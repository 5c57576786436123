//! Members whose nodes make their copies anew.

use super::*;

impl Bench {
    fn set_aside(&mut self, member: u8, renewal: Renewal) -> Result<(), EditRefusal> {
        let result = self.writer.set_aside(Time(self.now), MemberIndex(member), renewal);
        self.run();
        result
    }
}

#[test]
fn member_stays_out_of_sync_until_it_is_taken_back() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.stores = false;
    bench.set_aside(2, Renewal::Planned { others_min: 2 }).unwrap();
    assert!(!bench.writer.has_left(MemberIndex(2)));
    bench.stores = true;
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.pass(20_000_000);
    assert!(bench.writer.has_left(MemberIndex(2)));

    bench.writer.take_back(Time(bench.now), MemberIndex(2));
    bench.pass(20_000_000);
    assert_eq!(bench.swaps().last().unwrap(), &[1, 1, 1]);
}

#[test]
fn copy_that_is_needed_is_not_set_aside() {
    let mut bench = Bench::claim_in_mode(&[1, 1, 1], false, FailureMode::Hard);
    bench.run();
    assert!(matches!(bench.set_aside(2, Renewal::Planned { others_min: 1 }), Err(EditRefusal::StillNeeded(_))));

    let mut bench = Bench::claim_in_mode(&[1, 1], false, FailureMode::AlwaysOn);
    bench.run();
    assert!(matches!(bench.set_aside(1, Renewal::Planned { others_min: 2 }), Err(EditRefusal::StillNeeded(_))));
    bench.set_aside(1, Renewal::Planned { others_min: 1 }).unwrap();
    assert!(matches!(bench.set_aside(0, Renewal::OfLostCopy), Err(EditRefusal::LastInSync(_))));
}
