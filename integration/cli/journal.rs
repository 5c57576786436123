//! Lines for systemd's journal have a priority, and no time of their own.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use crate::Bench;

/// What a command writes to a socket as systemd gives it to services. JOURNAL_STREAM names that socket, or another one.
fn lines(bench: &Bench, arguments: &str, is_journal: bool) -> Vec<String> {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let named = rustix::fs::fstat(if is_journal { &theirs } else { &ours }).unwrap();
    let stream = format!("{}:{}", named.st_dev, named.st_ino);
    bench.command(arguments).env("JOURNAL_STREAM", stream).stderr(OwnedFd::from(theirs)).status().unwrap();
    let mut text = String::new();
    ours.read_to_string(&mut text).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// Warns of an option, and then fails.
const SERVE: &str = "serve nowhere --socket s --key file:key --context c";

#[test]
fn lines_in_the_journal_have_a_priority_and_no_time() {
    let bench = Bench::new();
    let said = lines(&bench, SERVE, true);
    assert!(said.len() == 2 && said[0].starts_with("<4>--context has no effect"), "{said:?}");
    assert!(said[1].starts_with("<3>sealblk: nowhere is not a volume"), "{said:?}");
    // Before the log has started.
    let said = lines(&bench, "serve --config nowhere.yaml", true);
    assert!(said[0].starts_with("<3>sealblk: nowhere.yaml: cannot be read"), "{said:?}");
    // A command of a timer.
    let said = lines(&bench, "volume create disk --size 1M --key file:key --context c", true);
    assert!(said[0].starts_with("<4>sealblk: warning: --context"), "{said:?}");
}

#[test]
fn inherited_journal_stream_does_not_change_lines_that_go_elsewhere() {
    let said = lines(&Bench::new(), SERVE, false);
    assert!(said[0].starts_with("[2") && said[0].contains("Z WARN] --context"), "{said:?}");
    assert!(said[1].starts_with("sealblk: nowhere"), "{said:?}");
}
