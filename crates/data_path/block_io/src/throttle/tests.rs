//! Queues on a clock of the test.

use super::*;

const NONE: IoLimits =
    IoLimits { iops: None, iops_burst: None, bandwidth: None, bandwidth_burst: None, burst_ms: None };
const STEP: Duration = Duration::from_micros(50);
const DEPTH: u16 = 32;

/// A driver that always has requests of one size in its ring, or only every now and then.
struct Driver<'a> {
    allowance: Allowance<'a>,
    bytes: u64,
    /// Between two requests.
    pause: Duration,
    /// Taken so far.
    requests: u64,
}

impl<'a> Driver<'a> {
    fn greedy(throttle: &'a Throttle, bytes: u64) -> Driver<'a> {
        Driver { allowance: throttle.allowance(), bytes, pause: Duration::ZERO, requests: 0 }
    }
}

fn limited(change: IoLimits) -> Throttle {
    let throttle = Throttle::default();
    throttle.change(change).unwrap();
    throttle
}

/// Runs the drivers for some time, in which their threads look every `step` at most.
fn run(throttle: &Throttle, drivers: &mut [Driver<'_>], from: Duration, time: Duration, step: Duration) {
    let mut at = from;
    while at < from + time {
        let now = throttle.since + at;
        for driver in &mut *drivers {
            if driver.allowance.next_look().is_some_and(|next| now < next) {
                continue;
            }
            let wanted = match driver.pause {
                Duration::ZERO => DEPTH,
                pause => (at.as_nanos() / pause.as_nanos() + 1) as u16 - driver.requests as u16,
            };
            driver.allowance.look(now, wanted);
            for _ in 0..wanted {
                if !driver.allowance.admits(driver.bytes) {
                    break;
                }
                driver.requests += 1;
            }
        }
        at += step;
    }
}

fn seconds(number: u64) -> Duration {
    Duration::from_secs(number)
}

#[test]
fn limits_are_reached_and_not_exceeded_by_any_number_of_queues() {
    for (queues, rate) in [(1, 1), (1, 100), (4, 100), (1, 1000), (4, 50_000), (16, 3000)] {
        for (limits, bytes) in [
            (IoLimits { iops: Some(rate), ..NONE }, 4096),
            (IoLimits { bandwidth: Some(rate << 20), ..NONE }, 1 << 20),
            (IoLimits { iops: Some(rate), bandwidth: Some(rate << 20), ..NONE }, 1 << 20),
        ] {
            let throttle = limited(limits);
            let mut drivers: Vec<_> = (0..queues).map(|_| Driver::greedy(&throttle, bytes)).collect();
            run(&throttle, &mut drivers, Duration::ZERO, seconds(10), STEP);
            let total: u64 = drivers.iter().map(|driver| driver.requests).sum();
            // What the buckets hold, and the turn that each queue has taken and not paid for.
            let most = 10 * rate + rate / 10 + queues * (rate / 200 + 1) + 1;
            assert!((10 * rate..=most).contains(&total), "{queues} queues, {limits:?}: {total}");
        }
    }
}

#[test]
fn threads_that_wake_up_late_still_reach_the_limit() {
    let throttle = limited(IoLimits { bandwidth: Some(100 << 20), ..NONE });
    let mut drivers = [Driver::greedy(&throttle, 1 << 20)];
    run(&throttle, &mut drivers, Duration::ZERO, seconds(10), Duration::from_millis(40));
    assert!(drivers[0].requests >= 1000, "{}", drivers[0].requests);
}

#[test]
fn queues_get_equal_shares_of_the_bandwidth_whatever_the_size_of_their_requests() {
    let throttle = limited(IoLimits { bandwidth: Some(20 << 20), ..NONE });
    let mut drivers = [4096, 64 << 10, 1 << 20, 8 << 20].map(|bytes| Driver::greedy(&throttle, bytes));
    run(&throttle, &mut drivers, Duration::ZERO, seconds(20), STEP);
    let fair = 20 * (20 << 20) / 4;
    for Driver { requests, bytes, .. } in &drivers {
        assert!((requests * bytes).abs_diff(fair) <= fair / 10, "{requests} requests of {bytes} bytes, of {fair}");
    }
}

#[test]
fn greedy_queues_do_not_starve_a_modest_one() {
    let throttle = limited(IoLimits { iops: Some(1000), ..NONE });
    let mut drivers: Vec<_> = (0..8).map(|_| Driver::greedy(&throttle, 4096)).collect();
    // Less than its share.
    drivers.push(Driver { pause: Duration::from_millis(10), ..Driver::greedy(&throttle, 4096) });
    run(&throttle, &mut drivers, Duration::ZERO, seconds(10), STEP);
    assert!(drivers[8].requests >= 990, "{}", drivers[8].requests);
}

#[test]
fn burst_lasts_its_time_and_is_earned_again() {
    let throttle = limited(IoLimits { iops: Some(100), iops_burst: Some(1000), burst_ms: Some(2000), ..NONE });
    let mut drivers = [Driver::greedy(&throttle, 4096)];
    let mut during = |from: u64, to: u64| {
        let before = drivers[0].requests;
        run(&throttle, &mut drivers, seconds(from), seconds(to - from), STEP);
        drivers[0].requests - before
    };
    // After 12 seconds it is quiet for 18: so long it takes to save up what the burst has taken above the limit.
    for (from, to, expected) in [(0, 2, 2000), (2, 12, 1000), (30, 32, 2000), (32, 42, 1000)] {
        let count: u64 = during(from, to);
        assert!(count.abs_diff(expected) <= 120, "{from} to {to} s: {count}");
    }
}

#[test]
fn request_above_every_burst_passes_and_is_paid_for_afterwards_even_by_a_new_queue() {
    let throttle = limited(IoLimits { bandwidth: Some(1 << 20), ..NONE });
    let mut allowance = throttle.allowance();
    allowance.look(throttle.since, 1);
    assert!(allowance.admits(10 << 20));
    assert!(!allowance.admits(512) && allowance.is_held());
    drop(allowance);
    let mut next = throttle.allowance();
    next.look(throttle.since + seconds(1), 1);
    assert!(next.admits(64 << 10));
    assert!(!next.admits(512));
    next.look(throttle.since + seconds(9), 1);
    assert!(!next.admits(512));
    next.look(throttle.since + seconds(10), 1);
    assert!(next.admits(512));
}

#[test]
fn waiting_queue_goes_on_when_the_limit_is_removed_and_its_time_is_known() {
    let throttle = limited(IoLimits { iops: Some(1), ..NONE });
    let mut allowance = throttle.allowance();
    assert_eq!(allowance.look(throttle.since, 5), Duration::ZERO);
    assert!(allowance.admits(512));
    assert!(!allowance.admits(512));
    let next = allowance.next_look().unwrap();
    assert_eq!(next, throttle.since + Duration::from_nanos(LOOK));
    // Four were left in the ring, and two more have come.
    assert_eq!(allowance.look(next, 6), Duration::from_nanos(5 * LOOK));
    assert!(!allowance.admits(512) && allowance.is_held());
    throttle.change(IoLimits { iops: Some(0), ..NONE }).unwrap();
    assert!(!allowance.is_held() && !allowance.is_limited() && allowance.next_look().is_none());
    throttle.change(IoLimits { iops: Some(5), ..NONE }).unwrap();
    assert_eq!(allowance.look(next + seconds(100), 6), Duration::ZERO);
    assert!(allowance.admits(512));
}
