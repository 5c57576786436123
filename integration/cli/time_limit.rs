//! `.ci/watch`, under which each test runs. Needs root and gdb.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use support::paths::sealblk_program;

use crate::Bench;

const WATCH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/watch");

mod tier_system {
    use super::*;

    #[test]
    fn watched_test_keeps_its_output_and_exit_status() {
        let output = Command::new(WATCH).args(["sh", "-c", "echo said; exit 3"]).output().unwrap();
        assert_eq!(output.status.code(), Some(3));
        assert_eq!(output.stdout, b"said\n");
    }

    #[test]
    fn test_that_hangs_is_ended_with_the_stacks_of_its_processes() {
        let bench = Bench::new();
        bench.run("volume create disk --size 1M --key file:key");
        // The shell stands for a test that waits for ever for a process.
        let test = "\"$0\" serve disk --socket socket --key file:key & echo $!; wait";
        let mut command = Command::new(WATCH);
        command.args(["sh", "-c", test, sealblk_program()]).current_dir(bench.path(""));
        let mut watch = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        while !bench.path("socket").exists() {
            assert!(watch.try_wait().unwrap().is_none(), "`serve` did not start");
            thread::sleep(Duration::from_millis(20));
        }

        kill_process(Pid::from_child(&watch), Signal::TERM).unwrap();
        let output = watch.wait_with_output().unwrap();
        let report = String::from_utf8_lossy(&output.stderr);
        let server = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        assert_eq!(output.status.code(), Some(124), "{report}");
        assert!(report.contains(&format!("process {server}: ")), "{report}");
        assert!(report.contains(" at src/cli/serve"), "{report}");
        assert!(!Path::new(&format!("/proc/{server}/exe")).exists(), "`serve` still runs");
    }
}
