//! The drive of one of two copies has a fault that no request has met, when the other copy has a reason to leave.

use super::*;

/// What is wrong with the drive of member 0, whose replica answers pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DriveFault {
    Dead,
    Hanging,
    ReadsFail,
    ReadsHang,
}

impl DriveFault {
    pub(super) fn meets(self, request: &Request) -> bool {
        match self {
            Self::Dead | Self::Hanging => !matches!(request, Request::Ping | Request::Rows { .. }),
            Self::ReadsFail | Self::ReadsHang => matches!(request, Request::Read { .. } | Request::Digest { .. }),
        }
    }

    pub(super) fn hangs(self) -> bool {
        matches!(self, Self::Hanging | Self::ReadsHang)
    }
}

/// Runs a story for each fault, with the faulty copy in the writer's process and on another node. The story gets a writer
/// that has yet to claim the volume. The good copy must never leave, and has to take a write in the end.
fn with_each_fault(story: impl Fn(&mut Bench, DriveFault)) {
    for fault in [DriveFault::Dead, DriveFault::Hanging, DriveFault::ReadsFail, DriveFault::ReadsHang] {
        for local in [None, Some(MemberIndex(0))] {
            let mut bench = Bench::claim_with(local, &[1, 1], false, FailureMode::AlwaysOn);
            story(&mut bench, fault);
            bench.pass(TIMEOUT_US * 5);
            bench.deaf.clear();
            bench.pass(TIMEOUT_US * 8);
            bench.write(9, 0);
            bench.pass(TIMEOUT_US * 4);
            let swaps = bench.swaps();
            assert!(swaps.iter().all(|swap| ![BEHIND, RETIRED].contains(&swap[1])), "{fault:?}, {local:?}: {swaps:?}");
            assert_eq!(bench.ended(9), Some(Ok(())), "{fault:?}, {local:?}: {:?}", bench.writer.describe());
        }
    }
}

impl Bench {
    fn break_drive(&mut self, fault: DriveFault) {
        self.pass(SETTLE_US * 4);
        self.drive_fault = Some(fault);
    }
}

#[test]
fn silent_copy_does_not_leave_for_a_faulty_drive() {
    for incarnation in [1, 2] {
        with_each_fault(|bench, fault| {
            bench.break_drive(fault);
            bench.lose(1);
            bench.incarnations[1] = incarnation;
        });
    }
}

#[test]
fn stopped_copy_does_not_leave_for_a_faulty_drive_under_a_write() {
    with_each_fault(|bench, fault| {
        bench.break_drive(fault);
        bench.writer.said_goodbye(MemberIndex(1), bench.sessions[1]);
        bench.deaf = vec![1];
        bench.restart(1, 2);
        bench.write(1, 1);
    });
}

#[test]
fn restarted_copy_does_not_leave_for_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.break_drive(fault);
        bench.restart(1, 2);
    });
}

#[test]
fn copy_that_forgot_its_last_flush_does_not_leave_for_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.last_flushes.insert(1, FlushNumber::default());
        bench.submit(1, GuestOperation::Flush);
        bench.break_drive(fault);
        bench.restart(1, 2);
    });
}

#[test]
fn copy_that_lost_power_for_long_does_not_leave_for_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.last_flushes.insert(1, FlushNumber::default());
        bench.submit(1, GuestOperation::Flush);
        bench.break_drive(fault);
        bench.lose(1);
        bench.incarnations[1] = 2;
    });
}

#[test]
fn claim_does_not_drop_an_absent_copy_for_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.deaf = vec![1];
        bench.break_drive(fault);
    });
}

#[test]
fn claim_does_not_prefer_an_unreadable_copy_to_a_restarted_one() {
    let mut bench = Bench::claim(&[1, 2], true);
    bench.drive_fault = Some(DriveFault::ReadsFail);
    bench.pass(TIMEOUT_US / 2);
    assert_eq!(bench.swaps().last().unwrap(), &[BEHIND, 2]);
    assert!(bench.find(|action| *action == Action::Serve).is_some());
}

#[test]
fn removal_is_refused_beside_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.break_drive(fault);
        bench.change(1, MemberEdit::Remove { node: "node-1".parse().unwrap() });
        bench.pass(TIMEOUT_US * 2);
        let is_refusal =
            |action: &Action| matches!(action, Action::Edited { result: Err(EditRefusal::LastInSync(_)), .. });
        assert!(bench.find(is_refusal).is_some(), "{fault:?}");
    });
}

#[test]
fn renewal_is_refused_beside_a_faulty_drive() {
    with_each_fault(|bench, fault| {
        bench.break_drive(fault);
        while !bench.writer.probe_copies(Time(bench.now)) {
            bench.pass(10_000);
        }
        let result = bench.writer.set_aside(Time(bench.now), MemberIndex(1), Renewal::Planned { others_min: 1 });
        assert!(matches!(result, Err(EditRefusal::LastInSync(_))), "{fault:?}: {result:?}");
    });
}

#[test]
fn rot_in_the_first_blocks_fails_no_probe() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.wrong = (0..12).map(|block| (0, block * 512, Wrong::Unreadable)).collect();
    bench.lose(1);
    assert_eq!(bench.swaps().last().unwrap(), &[1, BEHIND]);
}

#[test]
fn silent_copy_leaves_when_the_faulty_drive_works_again() {
    for fault in [DriveFault::Dead, DriveFault::Hanging, DriveFault::ReadsFail] {
        let mut bench = Bench::serving(&[1, 1], false);
        bench.break_drive(fault);
        bench.lose(1);
        bench.pass(TIMEOUT_US * 3);
        bench.drive_fault = None;
        bench.pass(TIMEOUT_US * 4);
        assert_eq!(bench.swaps().last().unwrap(), &[1, BEHIND], "{fault:?}");
    }
}

#[test]
fn writer_stops_for_a_lost_copy_if_the_others_fail_their_probes() {
    for fault in [DriveFault::ReadsFail, DriveFault::Hanging] {
        let mut bench = Bench::serving(&[1, 1], false);
        bench.break_drive(fault);
        bench.writer.lose(MemberIndex(1), Loss::Torn);
        bench.pass(TIMEOUT_US * 7);
        assert_eq!(bench.swaps(), [[1, 1]]);
        let is_stop = |action: &Action| matches!(action, Action::Stop(StopReason::DrivesFailed { .. }));
        assert!(bench.find(is_stop).is_some(), "{fault:?}");
    }
}
