//! Plays the stories of one seed after the other, on several sites at once.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use support::paths::this_test;

use crate::author;
use crate::outcome::Counts;
use crate::trial::assert_holds;

/// Which seeds are played, and for how long.
pub struct Campaign {
    pub first_seed: u64,
    /// How many sites run at once.
    pub sites: u64,
    /// No round begins after this time.
    pub end: Instant,
    /// No site begins after so many faults.
    pub faults_max: u64,
}

/// What the sites have done so far.
#[derive(Default)]
struct Tally {
    begun_seeds: u64,
    counts: Counts,
    failed_seeds: Vec<u64>,
}

/// A seed that is about to be played.
struct Turn {
    seed: u64,
    time_left: Duration,
}

impl Campaign {
    /// Plays the seeds, and fails the test in the end if one has failed. Returns the sum of all counts.
    pub fn assert_holds(&self) -> Counts {
        let tally = Mutex::new(Tally::default());
        thread::scope(|scope| {
            for _ in 0..self.sites {
                // The name allows a site to run the last release.
                let site = thread::Builder::new().name(this_test());
                site.spawn_scoped(scope, || self.play(&tally)).expect("a thread for a site");
            }
        });
        let Tally { counts, failed_seeds, .. } = tally.into_inner().unwrap();
        assert!(failed_seeds.is_empty(), "these seeds have failed: {failed_seeds:?}");
        assert!(counts.steps > 0, "no site has run");
        counts
    }

    fn play(&self, tally: &Mutex<Tally>) {
        while let Some(Turn { seed, time_left }) = self.next_turn(tally) {
            let story = author::story(author::setup(seed), ROUNDS);
            let mut counts = Counts::default();
            let verdict = catch_unwind(AssertUnwindSafe(|| assert_holds(&story, time_left, &mut counts)));
            let mut tally = tally.lock().unwrap();
            tally.counts.add(counts);
            tally.failed_seeds.extend(verdict.is_err().then_some(seed));
            println!("All sites so far:\n{}", tally.counts);
        }
    }

    fn next_turn(&self, tally: &Mutex<Tally>) -> Option<Turn> {
        let mut tally = tally.lock().unwrap();
        let time_left = self.end.checked_duration_since(Instant::now())?;
        if tally.counts.all_faults() as u64 >= self.faults_max || tally.failed_seeds.len() >= FAILURES_MAX {
            return None;
        }
        let seed = self.first_seed + tally.begun_seeds;
        tally.begun_seeds += 1;
        Some(Turn { seed, time_left })
    }
}

/// The rounds of one site.
pub const ROUNDS: usize = 25;
/// After so many failed seeds, no further site begins.
const FAILURES_MAX: usize = 5;
