//! Plays a story on a new site, and reports a failure so that it can be replayed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs, mem, process};

use support::paths::scratch_folder;

use crate::hosts::Hosts;
use crate::outcome::{Counts, Failure};
use crate::run::{Limits, Run};
use crate::shrink::shrink;
use crate::site::Site;
use crate::story::Story;

/// A failure, and the story up to it.
struct Failed {
    failure: Failure,
    story: Story,
}

/// Plays the rounds of a story that begin within this time. Fails the test if the site breaks a promise.
pub fn assert_holds(story: &Story, rounds_for: Duration, counts: &mut Counts) {
    let seed = story.setup.seed;
    let folder = scratch_folder().join(format!("soak-{seed}-{}", process::id()));
    println!("SEED={seed}, with logs in {}: {:?}", folder.display(), story.setup);
    let patience = number("SOAK_PATIENCE_SECONDS").map_or(support::PATIENCE, Duration::from_secs);
    let remedies_before = counts.pasted_remedies.len();
    let outcome = play(story, Limits { patience, rounds_for, deadline: None }, &folder, counts);
    println!("{counts}");
    let Some(failed) = outcome else {
        if counts.pasted_remedies.len() == remedies_before {
            fs::remove_dir_all(folder).expect("deleting the logs");
        }
        return;
    };
    println!("SEED={seed} fails: {}", failed.failure);
    fs::write(folder.join("whole.story"), failed.story.to_string()).expect("saving the story");

    let short = shorten(&failed, patience.min(PATIENCE_WHILE_SHRINKING), &folder);
    let file = folder.join("short.story");
    fs::write(&file, short.to_string()).expect("saving the story");
    panic!(
        "SEED={seed}: {}\n\nThese {} of its {} steps fail in that way:\n\n{short}\n\
         Replay them with `make soak STORY={}`. The logs are beside that file.",
        failed.failure,
        short.steps.len(),
        failed.story.steps.len(),
        file.display(),
    );
}

/// The number in an environment variable, unless that is empty.
pub fn number(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}, which is no number")))
}

fn shorten(failed: &Failed, patience: Duration, folder: &Path) -> Story {
    let deadline = Instant::now() + Duration::from_secs(number("SOAK_SHRINK_SECONDS").unwrap_or(SHRINK_SECONDS));
    let limits = Limits { patience, rounds_for: Duration::MAX, deadline: Some(deadline) };
    shrink(failed.story.clone(), deadline, |shorter| {
        println!("trying {} steps", shorter.steps.len());
        let logs = tempfile::tempdir_in(folder).expect("a folder for logs");
        let outcome = play(shorter, limits, logs.path(), &mut Counts::default());
        let kind = mem::discriminant(&failed.failure);
        let fails_alike = outcome.is_some_and(|other| mem::discriminant(&other.failure) == kind);
        if fails_alike {
            let _ = fs::remove_dir_all(folder.join("short"));
            fs::rename(logs.keep(), folder.join("short")).expect("keeping the logs");
        }
        fails_alike
    })
}

fn play(story: &Story, limits: Limits, logs: &Path, counts: &mut Counts) -> Option<Failed> {
    fs::create_dir_all(logs).expect("a folder for logs");
    let mut site = Hosts::set_up(&story.setup, logs);
    let mut run = Run::new(&mut site, story, limits, counts);
    let verdict = catch_unwind(AssertUnwindSafe(|| run.play())).unwrap_or(Err(Failure::Undriven));
    let steps = story.steps[..run.steps_begun].to_vec();
    drop(run);
    site.save_logs(logs);
    let failure = verdict.err().or_else(|| first_panic(logs).map(Failure::Panicked))?;
    Some(Failed { failure, story: Story { setup: story.setup.clone(), steps } })
}

fn first_panic(logs: &Path) -> Option<String> {
    fs::read_dir(logs).expect("the logs").flatten().find_map(|log| {
        let bytes = fs::read(log.path()).expect("a log");
        String::from_utf8_lossy(&bytes).lines().find(|line| line.contains("panicked at")).map(str::to_owned)
    })
}

const SHRINK_SECONDS: u64 = 300;
const PATIENCE_WHILE_SHRINKING: Duration = Duration::from_secs(45);
