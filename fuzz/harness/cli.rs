//! Untrusted text on the command line, and in answers that a terminal shows.

use clap::Parser;

use super::cluster::controller::parse_life;
use super::member_arg::MemberArg;
use super::output::printable;
use super::volume::{image, scrub, status};
use super::{Cli, duration, size, tls, usage};
use device::Serial;
use keys::KeySource;
use manager::options::volume_name;
use manager::{SnapshotRef, ViewPlace};
use model::{FailureMode, NodeName};
use view_store::etcd::Endpoints;

/// Parses text as each type of argument, or, when it has several lines, as a whole command with an argument a line.
pub fn parse(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    if text.contains('\n') {
        return is_command(text);
    }
    let round_trips = [
        again(text, size::parse, u64::to_string),
        again(text, duration::parse, |time| format!("{}ms", time.as_millis())),
        again(text, duration::parse_interval, |time| format!("{}ms", time.as_millis())),
        again(text, parse_life, |time| format!("{}ms", time.as_millis())),
        again(text, scrub::rate, u64::to_string),
        again(text, image::sha256, |digest| digest.iter().map(|byte| format!("{byte:02X}")).collect()),
        again(text, str::parse::<NodeName>, NodeName::to_string),
        again(text, str::parse::<FailureMode>, FailureMode::to_string),
        again(text, str::parse::<MemberArg>, MemberArg::to_string),
        again(text, str::parse::<SnapshotRef>, SnapshotRef::to_string),
        again(text, volume_name, |name| format!("kubernetes:{name}")),
    ];
    let parsed = text.parse::<ViewPlace>().is_ok()
        | text.parse::<Endpoints>().is_ok()
        | text.parse::<KeySource>().is_ok()
        | text.parse::<Serial>().is_ok()
        | tls::node(text).is_ok();
    parsed | round_trips.contains(&true)
}

/// Parses text, and asserts that the value is the same after it was written and parsed again.
fn again<T: PartialEq, E>(text: &str, parse: impl Fn(&str) -> Result<T, E>, write: impl FnOnce(&T) -> String) -> bool {
    let Ok(value) = parse(text) else { return false };
    let written = write(&value);
    assert!(parse(&written).is_ok_and(|again| again == value), "{text:?} is something else as {written:?}");
    true
}

fn is_command(text: &str) -> bool {
    match Cli::try_parse_from(std::iter::once("sealblk").chain(text.lines())) {
        Ok(_) => true,
        Err(error) => {
            let sentence = usage::sentence(&error);
            assert!(!sentence.contains(char::is_control), "{sentence:?} is not one line");
            false
        }
    }
}

/// Shows each line of `bytes` as an answer of the process that serves a volume. Asserts that no control
/// character reaches the terminal.
pub fn show(bytes: &[u8]) -> bool {
    let mut shown = false;
    for line in bytes.split(|&byte| byte == b'\n').take(LINES_MAX) {
        let text = status::shown(line).or_else(|| scrub::shown(line)).map(|text| printable(&text));
        assert!(text.as_ref().is_none_or(|text| text.chars().all(|c| c == '\n' || !c.is_control())), "{text:?}");
        shown |= text.is_some();
    }
    shown
}

const LINES_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::volume::status::tests::{status, waiting};

    #[test]
    fn seeds_of_arguments_are_up_to_date() {
        for (name, text) in [
            ("size", "10G"),
            ("duration", "30s"),
            ("rate", "64K"),
            ("node", "node-1.rack2.example"),
            ("node-with-addresses", "node-a,10.0.0.1,::1"),
            ("member", "node-a=10.0.0.1:7420"),
            ("failure-mode", "alwayson"),
            ("folder", "file:/var/lib/views"),
            ("volume", "kubernetes:vms/disk"),
            ("claim", "pvc:vms/disk"),
            ("etcd", "etcd:https://etcd-0:2379,https://[::1]:2379"),
            ("command", "volume\ncreate\n--size\n1G\n--no-encryption\nvolume"),
            ("status", "volume\nstatus\n--watch\n--json\ncopy"),
        ] {
            seeds::assert_seed("arguments", name, text.as_bytes());
        }
    }

    #[test]
    fn seeds_of_answers_are_up_to_date_and_shown() {
        let lines = [100 << 20, 60 << 20, 0].map(|behind| serde_json::to_string(&status(behind)).unwrap() + "\n");
        seeds::assert_seed("owner", "resync", lines.concat().as_bytes());
        let line = serde_json::to_string(&waiting()).unwrap() + "\n";
        seeds::assert_seed("owner", "waiting", line.as_bytes());
        // At least a status and the progress of a scrub.
        assert!(seeds::count_accepted("owner", show) >= 2);
    }
}
