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

/// Waits until a job has a time left, and checks it against 32 MiB of data at 1 MiB/s. The holes would take days.
fn assert_time_is_that_of_the_data(nodes: &Nodes, kind: &str) {
    wait_until(kind, || {
        let output = nodes.volume_command(0, &nodes.copy(0), "status").arg("--json").output().unwrap();
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let mut jobs = status["jobs"].as_array().into_iter().flatten();
        let Some(job) = jobs.find(|job| job["job"] == kind) else { return false };
        let Some(seconds) = job["seconds_left"].as_u64() else { return false };
        assert!(seconds < 3600, "{job}");
        assert!(job["bytes_per_second"].as_u64().unwrap() < 16 << 20, "{job}");
        true
    });
}

#[test]
fn rate_and_time_left_on_a_thin_disk_count_no_holes() {
    let mut nodes = Nodes::start(&Plan { size_bytes: 200 << 30, ..Plan::USUAL });
    let writer = nodes.serve(0, &["--resync-rate-min", "1M", "--resync-rate-max", "1M"]);
    nodes.await_in_sync(0);
    nodes.kill_replica(1);
    let mut guest = Guest::connect(&writer.socket);
    for gib in 0..32 {
        guest.write(gib << 30, &pattern(1, MIB));
    }
    guest.flush();
    nodes.await_out_of_sync(0, 1);

    let mut scrub = nodes.verify(0, &["--rate", "1M"]).stdout(Stdio::null()).spawn().unwrap();
    assert_time_is_that_of_the_data(&nodes, "scrub");
    scrub.kill().unwrap();
    scrub.wait().unwrap();
    nodes.start_replica(1);
    assert_time_is_that_of_the_data(&nodes, "resync");
    writer.process.terminate();
}
