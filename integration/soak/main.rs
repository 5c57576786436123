//! The test of the whole product: an administrator runs a site under guests, while faults strike.
//!
//! | module | what it has |
//! | --- | --- |
//! | `step`, `story` | what can happen, and its form as text |
//! | `model` | which steps can be taken, and what the manual promises. `support::content` says what each sector may contain |
//! | `author`, `known_faults` | the random story of a seed, and what it avoids |
//! | `run`, `guest` | the steps as they are taken and judged, on any `site::Site` |
//! | `hosts` | the site of booted hosts: its commands, drives and faults |
//! | `campaign` | several sites at once, seed after seed |
//! | `trial`, `shrink`, `outcome` | the report, with a shortened story after a failure |
//! | `stories` | written stories, each of which has shown a fault |
//!
//! `csi::bad_days` of the tests in `cluster` does the same for a cluster.
//!
//! A seed repeats the steps, but not their timing against the guests' requests. Needs root.

mod author;
mod campaign;
mod guest;
mod hosts;
mod known_faults;
mod model;
mod outcome;
mod run;
mod shrink;
mod site;
mod step;
mod stories;
mod story;
mod trial;

use std::time::{Duration, Instant};
use std::{env, fs};

use campaign::Campaign;
use outcome::Counts;
use story::{Setup, Story};
use trial::{assert_holds, number};

#[test]
fn fixed_seed_holds() {
    assert_holds_briefly(author::setup(2));
}

#[test]
fn fixed_seed_holds_beside_the_last_release() {
    let setup = author::setup(12);
    assert!(setup.has_two_releases());
    assert_holds_briefly(setup);
}

mod tier_long {
    use super::*;

    #[test]
    fn random_faults_cause_no_error_in_linux_guest() {
        assert_holds_briefly(Setup { has_linux_guest: true, ..author::setup(14) });
    }

    /// `make soak`: `SOAK_SITES` sites at a time from `SEED` on, for `SOAK_SECONDS` or until `SOAK_FAULTS` have struck.
    /// With `STORY`, that file is played instead.
    #[test]
    fn any_seed_holds_also_beside_the_last_release() {
        if let Some(file) = env::var_os("STORY").filter(|file| !file.is_empty()) {
            let story = Story::parse(&fs::read_to_string(file).expect("the file that STORY names"));
            return assert_holds(&story, Duration::MAX, &mut Counts::default());
        }
        let campaign = Campaign {
            first_seed: number("SEED").unwrap_or(4),
            sites: number("SOAK_SITES").unwrap_or(1),
            end: Instant::now() + number("SOAK_SECONDS").map_or(BRIEF_TIME, Duration::from_secs),
            faults_max: number("SOAK_FAULTS").unwrap_or(u64::MAX),
        };
        assert_person_is_seldom_needed(&campaign.assert_holds());
    }
}

fn assert_holds_briefly(setup: Setup) {
    let mut counts = Counts::default();
    assert_holds(&author::story(setup, BRIEF_ROUNDS), BRIEF_TIME, &mut counts);
    assert!(counts.all_faults() > 0);
    assert_person_is_seldom_needed(&counts);
}

fn assert_person_is_seldom_needed(counts: &Counts) {
    let remedies_max = counts.all_faults().div_ceil(FAULTS_PER_REMEDY);
    assert!(counts.pasted_remedies.len() <= remedies_max, "a person was needed too often:\n{counts}");
}

/// The rounds of a fixed seed. A slow machine plays fewer, and a fast one meets no step that others have never taken.
const BRIEF_ROUNDS: usize = 4;
const BRIEF_TIME: Duration = Duration::from_secs(60);
const FAULTS_PER_REMEDY: usize = 200;
