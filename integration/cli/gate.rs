//! The helpers that time and repeat tests hide no failure.

use std::process::{Command, Output};
use std::time::Duration;

use support::paths::repository;
use support::timing::repeat_if_late;

#[test]
fn steps_are_listed_with_the_slowest_tests_and_keep_their_exit_status() {
    let test = "env NEXTEST_BINARY_ID=a::b NEXTEST_TEST_NAME=sleeper .ci/watch sh -c 'sleep 1; exit 7'";
    let output = shell(&format!(".ci/step outer .ci/step inner {test}"));
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(7), "{printed}");
    assert!(printed.contains("  outer (FAILED)\n") && printed.ends_with("    inner (FAILED)\n"), "{printed}");
    let row = printed.lines().find(|line| line.ends_with("  b sleeper")).expect(&printed);
    let seconds: u32 = row.split_whitespace().next().unwrap().parse().unwrap();
    assert!(seconds >= 1, "{row}");
}

#[test]
fn commands_beside_each_other_fail_if_either_does() {
    let both = shell(".ci/beside echo first --and echo second");
    assert!(both.status.success());
    assert_eq!(both.stdout, b"first\nsecond\n");
    assert!(!shell(".ci/beside false --and true").status.success());
    assert!(!shell(".ci/beside true --and sh -c 'sleep 0.3; false'").status.success());
}

#[test]
fn late_story_is_repeated_until_it_is_in_time() {
    let mut times = [3, 1, 5].map(Duration::from_secs).into_iter();
    repeat_if_late(|timing| timing.expect_below("a step", times.next().unwrap(), Duration::from_secs(2)));
    assert_eq!(times.len(), 1);
}

#[test]
#[should_panic(expected = "runs were late")]
fn story_that_is_always_late_fails() {
    repeat_if_late(|timing| timing.expect_below("a step", Duration::from_secs(3), Duration::from_secs(2)));
}

/// Runs a command line in the repository, outside of the step that runs this test.
fn shell(line: &str) -> Output {
    let target = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", line]).current_dir(repository());
    command.env_remove("SEALBLK_STEP_INDENT").env("CARGO_TARGET_DIR", target.path());
    command.output().unwrap()
}
