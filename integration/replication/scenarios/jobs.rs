//! `disk status` lists the jobs of the serving process, and those of commands.

use std::io::Write;
use std::process::Stdio;

use support::guest::Guest;
use support::networked::{Nodes, Plan};
use support::pattern::pattern;
use support::wait_until;

const MIB: usize = 1 << 20;

fn job_lines(nodes: &Nodes) -> Vec<String> {
    let output = nodes.volume_command(0, &nodes.copy(0), "status").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().filter_map(|line| Some(line.strip_prefix("job ")?.trim().to_owned())).collect()
}

/// Waits for a line that begins with `start`, and contains `part`.
fn await_job(nodes: &Nodes, start: &str, part: &str) {
    wait_until(start, || job_lines(nodes).iter().any(|line| line.starts_with(start) && line.contains(part)));
}

#[test]
fn status_lists_jobs_with_rate_time_left_and_last_error_until_they_end() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut import = nodes.image(0, "import", "-").stdin(Stdio::piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(&pattern(1, 8 * MIB)).unwrap();
    await_job(&nodes, "import: 8 MiB", "/s");
    assert!(import.wait().unwrap().success());
    assert_eq!(job_lines(&nodes), [""; 0]);

    let writer = nodes.serve(0, &["--resync-rate-min", "256K", "--resync-rate-max", "256K"]);
    nodes.await_in_sync(0);
    let mut scrub = nodes.verify(0, &["--rate", "256K"]).stdout(Stdio::null()).spawn().unwrap();
    await_job(&nodes, "scrub: ", " left");
    scrub.kill().unwrap();
    scrub.wait().unwrap();
    wait_until("the end of the scrub", || job_lines(&nodes).is_empty());

    nodes.kill_replica(1);
    Guest::connect(&writer.socket).write(0, &pattern(2, 8 * MIB));
    nodes.start_replica(1);
    await_job(&nodes, "resync of node-b: ", " left; last error: node-b: ");
    writer.process.terminate();
}
