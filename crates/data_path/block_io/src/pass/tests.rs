use std::cell::Cell;
use std::convert::Infallible;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use super::board::{ListedJob, jobs_in};
use super::*;

const MIB: u64 = 1 << 20;

#[derive(Debug, PartialEq)]
enum Failure {
    Stopped,
    Piece(u64),
}

impl From<Stopped> for Failure {
    fn from(_: Stopped) -> Failure {
        Failure::Stopped
    }
}

#[test]
fn pieces_cover_all_data_and_little_else_with_few_searches() {
    let size = (1 << 40) + 512;
    let data = [5000..5001, 7 * MIB - 1..7 * MIB + 1, 100 * MIB..1124 * MIB, size - 1..size];
    for count in [1, 16] {
        let mut searches = 0;
        let mut next_data = |at: u64| {
            searches += 1;
            Ok::<_, Infallible>(
                data.iter().find(|extent| extent.end > at).map_or(u64::MAX, |extent| extent.start.max(at)),
            )
        };
        let mut pieces = Pieces::of(0..size);
        let mut covered: Vec<Range<u64>> = Vec::new();
        while let Some(piece) = pieces.next(count, &mut next_data).unwrap() {
            assert!(piece.start.is_multiple_of(4096) && piece.end - piece.start <= count as u64 * MIB, "{piece:?}");
            match covered.last_mut() {
                Some(last) if last.end == piece.start => last.end = piece.end,
                _ => covered.push(piece),
            }
        }
        assert!((1124 * MIB..1140 * MIB).contains(&covered[2].end), "{covered:?}");
        assert_eq!(covered, [4096..MIB, 7 * MIB - 4096..8 * MIB, 100 * MIB..covered[2].end, size - 512..size]);
        assert!(searches < 100, "{searches}");
    }
}

#[test]
fn pieces_are_in_flight_together_and_arrive_in_order_up_to_an_error() {
    let all_begun = Barrier::new(4);
    let work = |piece: u64| {
        if piece < 4 {
            all_begun.wait();
        }
        thread::sleep(Duration::from_millis(3 - piece % 4));
        if piece == 50 { Err(Failure::Piece(piece)) } else { Ok(piece) }
    };
    thread::scope(|scope| {
        let flight = Flight::start(scope, 4, (0..).map(Ok), work).unwrap();
        let mut watcher = Unwatched;
        let mut pass = Pass::new(JobKind::Fill, None, &mut watcher);
        let mut seen = Vec::new();
        let failure = loop {
            match pass.next_pieces(&flight) {
                Ok(pieces) => seen.extend(pieces.unwrap()),
                Err(failure) => break failure,
            }
            pass.advance_by(16 * MIB).unwrap();
        };
        assert_eq!((seen, failure), (Vec::from_iter(0..50), Failure::Piece(50)));
    });
}

#[test]
fn pass_beside_a_busy_guest_begins_nothing_during_its_pauses() {
    let begun = AtomicU64::new(0);
    let counted = Cell::new(0);
    let requests = || counted.replace(counted.get() + 1_000_000);
    thread::scope(|scope| {
        let work = |_| Ok::<_, Failure>(begun.fetch_add(1, Ordering::Relaxed));
        let flight = Flight::start(scope, 4, (0..5).map(Ok), work).unwrap();
        let mut watcher = Unwatched;
        let mut pass =
            Pass::new(JobKind::Fill, None, &mut watcher).at_pace(Pace::beside_guest(16 * MIB..=u64::MAX, &requests));
        while let Some(pieces) = pass.next_pieces(&flight).unwrap() {
            pass.advance_by(MIB).unwrap();
            assert_eq!(pieces, [begun.load(Ordering::Relaxed) - 1]);
        }
        assert_eq!(pass.position(), 5 * MIB);
    });
}

#[test]
fn pass_stops_while_a_piece_hangs() {
    let (_never, hanging) = std::sync::mpsc::channel::<Result<(), Failure>>();
    let flight = Flight::start_detached("hanging", 1, hanging.into_iter(), Ok).unwrap();
    let mut watcher = ListedJob::on(Path::new("hanging"), || false);
    assert_eq!(Pass::new(JobKind::Fill, None, &mut watcher).next_piece(&flight), Err(Failure::Stopped));
}

#[test]
fn slow_steps_take_fewer_pieces() {
    let mut watcher = Unwatched;
    let mut pass = Pass { step_pieces: 16, ..Pass::new(JobKind::Import, None, &mut watcher) };
    pass.step_began -= Duration::from_secs(1);
    pass.advance_by(16 * MIB).unwrap();
    assert_eq!(pass.step_pieces(), 8);
}

#[test]
fn pause_grows_with_the_load_of_the_guest_and_keeps_to_the_rates() {
    let pause_ms = |per_second: u64, rates: RangeInclusive<u64>| {
        let counted = Cell::new(70);
        let requests = || counted.replace(70 + per_second * 1000);
        let later = Instant::now() + Duration::from_secs(1000);
        let pause = Pace::beside_guest(rates, &requests).pause_after(MIB, Duration::from_millis(2), later);
        (pause.as_secs_f64() * 1000.0).round() as u64
    };
    assert_eq!([0, 50, 500, 50_000].map(|load| pause_ms(load, 0..=u64::MAX)), [0, 3, 30, 30]);
    assert_eq!(pause_ms(50_000, 100 * MIB..=u64::MAX), 8);
    assert_eq!(pause_ms(0, RangeInclusive::new(100 * MIB, 10 * MIB)), 98);
}

#[test]
fn rate_is_the_recent_one_and_falls_to_zero_when_the_job_stands_still() {
    let began = Instant::now();
    let at = |second| began + Duration::from_secs(second);
    let mut meter = JobMeter::default();
    meter.note(JobKind::Scrub.at(0, 2000 * MIB), at(0));
    assert_eq!(meter.status(at(0)).unwrap().bytes_per_second, None);
    for second in 1..=50 {
        meter.note(JobKind::Scrub.at((1000 + 10 * second) * MIB, 2000 * MIB), at(second));
    }
    let figures = |second| meter.status(at(second)).map(|status| (status.bytes_per_second, status.seconds_left));
    assert_eq!(figures(50), Some((Some(10 * MIB), Some(50))));
    assert_eq!(figures(80), Some((Some(0), None)));
}

#[test]
fn job_is_listed_for_its_own_folder_while_it_runs() {
    let mut job = ListedJob::on(Path::new("disks/one/data"), || true);
    job.advanced(JobKind::Merge.at(1, 2));
    job.trouble("the disk is full");
    assert_eq!(jobs_in(Path::new("disks/one"))[0].last_error.as_deref(), Some("the disk is full"));
    assert_eq!(jobs_in(Path::new("disks/one"))[0].file.as_deref(), Some("data"));
    assert_eq!(jobs_in(Path::new("disks/on")), []);
    drop(job);
    assert_eq!(jobs_in(Path::new("disks/one")), []);
}

#[test]
fn holes_count_neither_for_the_rate_nor_for_the_time_left() {
    const TIB: u64 = 1 << 40;
    let figures = |allocated_bytes, position| {
        let mut watcher = super::Unwatched;
        let mut pass = Pass::new(JobKind::Scrub, Some(TIB), &mut watcher).over_holes(allocated_bytes);
        let began = Instant::now();
        let now = began + Duration::from_secs(2);
        let mut meter = JobMeter::default();
        meter.note(pass.progress(), began);
        pass.advance_to(position, 4 * MIB).unwrap();
        meter.note(pass.progress(), now);
        let status = meter.status(now).unwrap();
        (status.bytes_per_second, status.seconds_left)
    };
    assert_eq!(figures(Some(40 * MIB), 4 * MIB), (Some(2 * MIB), Some(18)));
    assert_eq!(figures(Some(40 * MIB), TIB / 2), (Some(2 * MIB), Some(18)));
    assert_eq!(figures(Some(40 * MIB), TIB - 6 * MIB), (Some(2 * MIB), Some(3)));
    assert_eq!(figures(Some(MIB), TIB / 2), (Some(2 * MIB), None));
    assert_eq!(figures(None, TIB / 2), (Some(2 * MIB), None));
}

#[test]
fn merge_without_work_is_listed_only_with_an_error() {
    let dir = Path::new("disks/merged");
    let mut job = ListedJob::on(dir, || true);
    let mut pass = Pass::new(JobKind::Merge, None, &mut job);
    pass.count_down_to(0, 0).unwrap();
    assert_eq!(jobs_in(dir), []);
    pass.trouble("the disk is full");
    assert_eq!(jobs_in(dir).len(), 1);
}
