//! Scrubbing: comparing and repairing copies.

use super::*;

pub(super) const PLAN: ScrubPlan = ScrubPlan { from: 0, repair: Repair::Majority, rate: u64::MAX, accepts_loss: false };

fn set(members: &[u8]) -> MemberSet {
    members.iter().map(|&member| MemberIndex(member)).collect()
}

impl Bench {
    pub(super) fn verify(&mut self, plan: ScrubPlan) -> Result<u64, ScrubRefusal> {
        let begun = self.writer.begin_scrub(Time(self.now), plan);
        self.run();
        begun
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let found = self.seen.iter().filter_map(|action| match action {
            Action::Found(finding) => Some(*finding),
            _ => None,
        });
        found.collect()
    }

    fn pass_ended(&self) -> Option<&ScrubPass> {
        self.seen.iter().find_map(|action| match action {
            Action::ScrubEnded(round) => Some(&**round),
            _ => None,
        })
    }

    /// The writes that repair: member, offset, length, and whether they are durable.
    pub(super) fn repairing(&self) -> Vec<(u8, u64, u32, bool)> {
        let repairing = self.seen.iter().filter_map(|action| match action {
            Action::Send {
                member,
                request: Request::Write { offset, len, durable, .. },
                payload: Payload::Copy(_),
                ..
            } => Some((member.0, *offset, *len, *durable)),
            _ => None,
        });
        repairing.collect()
    }
}

#[test]
fn scrub_finds_nothing_on_equal_copies() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    assert_eq!(bench.verify(PLAN), Ok(1));
    let pass = bench.pass_ended().unwrap();
    assert_eq!((pass.position, pass.left_bytes, pass.repaired_bytes), (4 * REGION_BYTES, 0, 0));
    assert_eq!(pass.compared, (0..3).map(|member| (MemberIndex(member), 4 * REGION_BYTES)).collect());
    assert_eq!((bench.findings(), bench.repairing()), (vec![], vec![]));
    assert_eq!(bench.writer.scrub_progress(), None);
}

#[test]
fn scrub_heals_a_block_from_the_majority() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    let at = REGION_BYTES + 512;
    bench.wrong = vec![(1, at, Wrong::Differs(7)), (2, 3 * REGION_BYTES, Wrong::Unreadable)];
    bench.verify(PLAN).unwrap();
    let finding = |offset, right: &[u8], differing: &[u8], unreadable: &[u8]| Finding {
        layer: None,
        pass: Some(1),
        offset,
        len: 512,
        right: set(right),
        differing: set(differing),
        unreadable: set(unreadable),
        outcome: Outcome::Repaired,
    };
    let expected = [finding(at, &[0, 2], &[1], &[]), finding(3 * REGION_BYTES, &[0, 1], &[], &[2])];
    assert_eq!(bench.findings(), expected);
    assert_eq!(
        bench.repairing(),
        [(1, at, 512, true), (2, 3 * REGION_BYTES, 512, true)],
        "only the wrong blocks, durably"
    );
    let pass = bench.pass_ended().unwrap();
    assert_eq!((pass.repaired_bytes, pass.left_bytes), (1024, 0));
    assert!(pass.compared.values().all(|&bytes| bytes == 4 * REGION_BYTES), "{pass:?}");
    // The intents of repaired blocks are cleared like those of any write.
    bench.pass(2 * SETTLE_US);
    assert!(bench.writer.is_settled(), "{:?}", bench.writer.describe());
}

#[test]
fn scrub_without_repair_only_reports() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.wrong = vec![(1, 512, Wrong::Differs(7))];
    bench.verify(ScrubPlan { repair: Repair::None, ..PLAN }).unwrap();
    assert_eq!(bench.findings().iter().map(|finding| finding.outcome).collect::<Vec<_>>(), [Outcome::Reported]);
    assert_eq!(bench.pass_ended().map(|pass| pass.left_bytes), Some(512));
    assert_eq!(bench.repairing(), []);
}

#[test]
fn scrub_needs_a_majority_or_a_trusted_copy_to_repair() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.wrong = vec![(1, 512, Wrong::Differs(7))];
    bench.verify(PLAN).unwrap();
    let found = bench.findings();
    assert_eq!((found.len(), found[0].outcome), (1, Outcome::Undecided));
    assert_eq!((found[0].right, found[0].differing), (set(&[]), set(&[0, 1])));
    assert_eq!(bench.repairing(), []);

    bench.seen.clear();
    assert_eq!(bench.verify(ScrubPlan { repair: Repair::Trust(MemberIndex(0)), ..PLAN }), Ok(2));
    assert_eq!(bench.findings().iter().map(|finding| finding.outcome).collect::<Vec<_>>(), [Outcome::Repaired]);
    assert_eq!(bench.repairing(), [(1, 512, 512, true)]);
}

#[test]
fn scrub_and_guest_writes_exclude_each_other() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Digest { offset: 0, .. });
    bench.verify(PLAN).unwrap();
    bench.write(1, 0);
    assert!(!bench.sent(1), "a write goes to where copies are compared");
    bench.write(2, 1);
    assert_eq!(bench.ended(2), Some(Ok(())), "elsewhere the guest goes on");
    bench.held = |_| false;
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::DigestOf([0; 32]));
    }
    bench.run();
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert!(bench.pass_ended().is_some());

    bench.seen.clear();
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(3, 2);
    bench.verify(PLAN).unwrap();
    let asked = |action: &Action| matches!(action, Action::Send { request: Request::Digest { offset, .. }, .. } if *offset == 2 * REGION_BYTES);
    assert_eq!(bench.find(asked), None, "copies are compared where the guest writes");
    bench.answer();
    assert!(bench.find(asked).is_some() && bench.pass_ended().is_some());
    assert_eq!(bench.findings(), []);
}

#[test]
fn scrub_releases_ranges_when_a_copy_is_away() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.held = |request| matches!(request, Request::Digest { .. });
    bench.verify(PLAN).unwrap();
    bench.deaf = vec![1];
    let session = bench.sessions[1];
    bench.writer.disconnected(Time(bench.now), MemberIndex(1), session, None);
    bench.run();
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!(bench.ended(1), Some(Ok(())), "a read waits for a copy that does not answer");
    // The copy leaves, and the others are compared without it.
    bench.held = |_| false;
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::DigestOf([9; 32]));
    }
    bench.pass(2 * TIMEOUT_US);
    let pass = bench.pass_ended().unwrap();
    assert_eq!(pass.compared, [(MemberIndex(0), 4 * REGION_BYTES), (MemberIndex(2), 4 * REGION_BYTES)].into());
    assert_eq!(bench.findings(), [], "old answers count");
}

#[test]
fn scrub_runs_one_pass_at_a_time_and_can_be_cancelled() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Digest { .. });
    assert_eq!(bench.verify(PLAN), Ok(1));
    assert_eq!(bench.verify(PLAN), Err(ScrubRefusal::Busy));
    bench.writer.cancel_scrub(Time(bench.now), 1);
    bench.run();
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Ok(())), "the range of the cancelled check is free");
    let trusted = ScrubPlan { repair: Repair::Trust(MemberIndex(5)), ..PLAN };
    assert_eq!(bench.verify(trusted), Err(ScrubRefusal::NotInSync));
    bench.held = |_| false;
    assert_eq!(bench.verify(PLAN), Ok(2));
    for (member, id) in std::mem::take(&mut bench.held_back) {
        bench.reply(member, id, Reply::DigestOf([1; 32]));
    }
    bench.run();
    assert_eq!(bench.pass_ended().map(|round| round.number), Some(2));
    assert_eq!(bench.findings(), []);
}

#[test]
fn scrub_keeps_its_rate() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.verify(ScrubPlan { rate: REGION_BYTES, ..PLAN }).unwrap();
    bench.pass(1_500_000);
    assert!(bench.pass_ended().is_none(), "four pieces at one a second have taken less than two");
    bench.pass(4_000_000);
    assert!(bench.pass_ended().is_some(), "{:?}", bench.writer.scrub_progress());
}

#[test]
fn unreadable_block_is_healed_from_another_copy() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.wrong = vec![(0, 1024, Wrong::Unreadable)];
    bench.submit(1, GuestOperation::Read { offset: 512, len: 2048 });
    assert_eq!(bench.ended(1), Some(Ok(())));
    let noted = Action::Unreadable { member: MemberIndex(0), offset: 512, len: 2048, errno: 5 };
    assert!(bench.seen.contains(&noted), "{:?}", bench.seen);
    assert_eq!(bench.repairing(), [(0, 1024, 512, true)], "the block that cannot be read, and no other");
    let found = bench.findings();
    assert_eq!((found.len(), found[0].pass, found[0].outcome), (1, None, Outcome::Repaired));
    assert_eq!(found[0].unreadable, set(&[0]));
    bench.pass(2 * SETTLE_US);
    assert!(bench.writer.is_settled());
}

#[test]
fn read_succeeds_after_copies_heal_each_other() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.wrong = vec![(0, 0, Wrong::Unreadable), (1, 1024, Wrong::Unreadable)];
    bench.submit(1, GuestOperation::Read { offset: 0, len: 2048 });
    assert_eq!(bench.ended(1), Some(Ok(())));
    let mut repaired = bench.repairing();
    repaired.sort_unstable();
    assert_eq!(repaired, [(0, 0, 512, true), (1, 1024, 512, true)]);

    // A block that no copy can read is an error.
    bench.wrong = vec![(0, 512, Wrong::Unreadable), (1, 512, Wrong::Unreadable)];
    bench.submit(2, GuestOperation::Read { offset: 0, len: 2048 });
    assert_eq!(bench.ended(2), Some(Err(5)));
    bench.submit(3, GuestOperation::Read { offset: 1024, len: 512 });
    assert_eq!(bench.ended(3), Some(Ok(())));
}

#[test]
fn unreadable_block_is_not_repaired_without_a_majority() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.wrong = vec![(0, 0, Wrong::Unreadable), (1, 0, Wrong::Differs(3))];
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!(bench.ended(1), Some(Ok(())));
    assert_eq!(bench.repairing(), []);
    assert_eq!(bench.findings().iter().map(|finding| finding.outcome).collect::<Vec<_>>(), [Outcome::Undecided]);
    // Later reads do not check the block again until some time has passed.
    bench.submit(2, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!((bench.ended(2), bench.findings().len()), (Some(Ok(())), 1));
    bench.pass(61_000_000);
    bench.submit(3, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!((bench.ended(3), bench.findings().len()), (Some(Ok(())), 2));
}

#[test]
fn failed_read_heals_only_unreadable_copies() {
    let mut bench = Bench::serving(&[1, 1, 1, 1], false);
    bench.wrong = vec![(0, 0, Wrong::Unreadable), (1, 0, Wrong::Differs(3))];
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!(bench.repairing(), [(0, 0, 512, true)]);
    let found = bench.findings();
    assert_eq!((found.len(), found[0].outcome, found[0].wrong()), (1, Outcome::Repaired, set(&[0])));
    bench.verify(PLAN).unwrap();
    assert_eq!(bench.repairing(), [(0, 0, 512, true), (1, 0, 512, true)]);
}

#[test]
fn readable_block_beside_an_unreadable_one_is_not_repaired() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Digest { .. });
    let answer = |bench: &mut Bench, failing: bool| {
        for (member, id) in std::mem::take(&mut bench.held_back) {
            let fails = failing && member == MemberIndex(1);
            bench.reply(member, id, if fails { Reply::Failed(5) } else { Reply::DigestOf([0; 32]) });
        }
        bench.run();
    };
    bench.verify(PLAN).unwrap();
    // Copy 1 fails for whole ranges, and for the blocks of one the first time.
    answer(&mut bench, true);
    answer(&mut bench, true);
    for _ in 0..200 {
        answer(&mut bench, false);
    }
    let pass = bench.pass_ended().unwrap();
    assert!(pass.compared.values().all(|&bytes| bytes == 4 * REGION_BYTES), "{pass:?}");
    assert_eq!((bench.findings(), bench.repairing()), (vec![], vec![]));
}

#[test]
fn copy_is_lost_if_healing_fails_to_write() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.wrong = vec![(0, 0, Wrong::Unreadable)];
    bench.failing = |request| matches!(request, Request::Write { .. });
    bench.submit(1, GuestOperation::Read { offset: 0, len: 512 });
    assert_eq!(bench.ended(1), Some(Ok(())));
    let lost = |action: &Action| matches!(action, Action::Lost(MemberIndex(0), Loss::Failed(5)));
    assert!(bench.find(lost).is_some());
}

#[test]
fn healing_waits_until_the_intent_is_cleared() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.write(1, 0);
    bench.wrong = vec![(1, 512, Wrong::Differs(7))];
    bench.held = |request| matches!(request, Request::Read { .. });
    bench.verify(PLAN).unwrap();
    let (source, read) = bench.held_back.pop().expect("the right bytes are being read");

    // Meanwhile the copies are told to clear the intent of the region.
    bench.held = |request| matches!(request, Request::Read { .. } | Request::Settle { .. });
    bench.pass(SETTLE_US);
    let clearing = std::mem::take(&mut bench.held_back);
    assert_eq!(clearing.len(), 3, "every copy clears the intent");
    bench.reply(source, read, Reply::Data);
    bench.run();
    assert_eq!(bench.repairing(), [], "a late copy would clear the intent of the repairing write");

    bench.held = |_| false;
    let again = std::mem::take(&mut bench.held_back);
    for (member, id) in clearing {
        bench.reply(member, id, Reply::Done);
    }
    for (member, id) in again {
        bench.reply(member, id, Reply::Data);
    }
    bench.run();
    assert_eq!(bench.repairing(), [(1, 512, 512, true)]);
    let pass = bench.pass_ended().unwrap();
    assert_eq!((pass.repaired_bytes, pass.left_bytes), (512, 0));
}
