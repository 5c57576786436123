//! `sealblk volume scrub`: reads all of a volume, also while its guest runs, and repairs copies that are wrong.

use std::cell::RefCell;
use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;

use super::integrity;
use crate::cli::disk_args::{self, DiskArg};
use crate::cli::progress::Meter;
use crate::cli::{CliError, output, size, usage};
use admin::messages::{FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use block_io::pass::{JobKind, Watcher};
use manager::Handle;
use manager::orders::{Order, Refusal, Terms, give};
use model::NodeName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ScrubArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Repair copies that cannot be read, or that differ from the majority of the copies in sync
    #[arg(long)]
    repair: bool,
    /// Repair from the copy on this node, not from the majority. Blocks that the status lists as lost become zeros
    #[arg(long, value_name = "NODE", requires = "repair")]
    trust: Option<NodeName>,
    /// Maximum read rate per second on each copy. The rate drops while guest writes slow down [default: 1G]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Print JSON, one line for each event
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "  \
  sealblk volume scrub vm-1
  sealblk volume scrub disk.sock --repair --rate 100M";

/// Runs `volume scrub`.
pub fn run(args: &ScrubArgs) -> Result<(), CliError> {
    compare(args, as_json)
}

/// Runs `volume verify`, the earlier name of `volume scrub`. Its JSON keeps the earlier words.
pub fn verify(args: &ScrubArgs) -> Result<(), CliError> {
    compare(args, as_earlier_json)
}

fn compare(args: &ScrubArgs, as_json: fn(&ScrubLine) -> String) -> Result<(), CliError> {
    let volume = Handle::resolve_in_site(&args.disk.disk, disk_args::options())?;
    let request =
        ScrubRequest { repair: args.repair, trust: args.trust.as_ref().map(NodeName::to_string), rate: args.rate };
    let as_json = args.json.then_some(as_json);
    let screen = Screen { as_json, meter: Meter::default(), findings: Findings::default(), printed: Ok(()) };
    let screen = RefCell::new(screen);
    let watcher = |line| screen.borrow_mut().show(&line);
    let outcome =
        give::<ScrubOutcome>(&volume, &Order::Scrub(request), Terms { watcher: &watcher, ..Terms::default() });
    match &outcome {
        Ok(outcome) => _ = watcher(ScrubLine::Outcome(outcome.clone())),
        Err(error) => {
            if let Some(Refusal::Failed(reason) | Refusal::Elsewhere(reason)) = error.refusal() {
                watcher(ScrubLine::Refused(reason.clone()));
            }
        }
    }
    let Screen { meter, findings, printed, .. } = screen.into_inner();
    drop(meter);
    printed?;
    conclude(args, &volume, &outcome?, &findings)
}

/// Shows the lines of a scrub.
struct Screen {
    /// `None` for people.
    as_json: Option<fn(&ScrubLine) -> String>,
    meter: Meter,
    findings: Findings,
    /// The first failure of the output.
    printed: Result<(), CliError>,
}

impl Screen {
    /// Returns false once the output has failed.
    fn show(&mut self, line: &ScrubLine) -> bool {
        if self.printed.is_err() {
            return false;
        }
        if let ScrubLine::Progress { position, size, data } = line {
            self.meter.advanced(JobKind::Scrub.at(*position, *size).with_data(*data));
        }
        if let Some(as_json) = self.as_json {
            self.meter.beside(|| self.printed = output::print(&(as_json(line) + "\n")));
        } else if let ScrubLine::Found(found) = line
            && let Some(text) = self.findings.line(found)
        {
            self.meter.beside(|| self.printed = output::show(&text));
        }
        self.printed.is_ok()
    }
}

/// Formats a line of the scrub as JSON.
fn as_json(line: &ScrubLine) -> String {
    /// The outcome, with the names of earlier versions beside today's.
    #[derive(Serialize)]
    struct Outcome<'a> {
        #[serde(flatten)]
        outcome: &'a ScrubOutcome,
        healed_bytes: u64,
    }
    let text = match line {
        ScrubLine::Outcome(outcome) => {
            let outcome = Outcome { outcome, healed_bytes: outcome.repaired_bytes };
            serde_json::to_string(&BTreeMap::from([("outcome", outcome)]))
        }
        // The estimate is only for the bar.
        &ScrubLine::Progress { position, size, .. } => {
            serde_json::to_string(&ScrubLine::Progress { position, size, data: None })
        }
        _ => serde_json::to_string(line),
    };
    text.expect("a record of strings and numbers")
}

fn as_earlier_json(line: &ScrubLine) -> String {
    as_json(line).replace(r#""outcome":"repaired""#, r#""outcome":"healed""#)
}

/// Counts the ranges that differ. Only the first ones are listed.
#[derive(Default)]
struct Findings {
    ranges: u64,
    bytes: u64,
}

impl Findings {
    /// Counts a range, and returns its line if it is to be listed.
    fn line(&mut self, found: &FoundRange) -> Option<String> {
        self.ranges += 1;
        self.bytes = self.bytes.saturating_add(found.len);
        if self.ranges > LINES_MAX {
            return None;
        }
        Some(format!("{found}\n"))
    }

    /// A line with the sum of all ranges. Empty unless there are several.
    fn sum(&self) -> String {
        let hidden = self.ranges.saturating_sub(LINES_MAX);
        let hidden = if hidden > 0 { format!("; --json shows {hidden} more") } else { String::new() };
        match self.ranges {
            0 | 1 => String::new(),
            ranges => format!("{} in {ranges} ranges{hidden}\n", size::rounded(self.bytes)),
        }
    }
}

/// Prints the outcome, and fails unless the copies are equal now.
fn conclude(args: &ScrubArgs, volume: &Handle, outcome: &ScrubOutcome, findings: &Findings) -> Result<(), CliError> {
    if !args.json {
        output::show(&(findings.sum() + &for_people(outcome)))?;
        if let Some(accepted) = integrity::of_disk(volume).and_then(|integrity| integrity.accepted) {
            let blocks = integrity::blocks(accepted.blocks);
            log::warn!("the checksums of {blocks} were accepted without proof: see `sealblk disk status`");
        }
    }
    if outcome.members.is_empty() && outcome.left_bytes > 0 {
        return Err(CliError::Damaged { volume: volume.to_string(), lost: size::rounded(outcome.left_bytes) });
    }
    if outcome.unverified_bytes > 0 {
        let unverified = size::rounded(outcome.unverified_bytes);
        return Err(CliError::Unverified { volume: volume.to_string(), unverified });
    }
    if !outcome.is_equal() {
        return Err(CliError::NotEqual { volume: volume.to_string(), what: what_is_left(outcome) });
    }
    Ok(())
}

/// Parses a line from the process that runs a scrub, and returns its text for people. `None` for other lines.
#[cfg(any(test, feature = "testing"))]
pub fn shown(line: &[u8]) -> Option<String> {
    match serde_json::from_slice(line).ok()? {
        ScrubLine::Outcome(outcome) => Some(for_people(&outcome) + &what_is_left(&outcome)),
        ScrubLine::Found(found) => Some(found.to_string()),
        ScrubLine::Progress { .. } | ScrubLine::Refused(_) => None,
    }
}

fn for_people(outcome: &ScrubOutcome) -> String {
    let mut text = String::new();
    for member in &outcome.members {
        text += &format!("  {:<20} {} compared\n", member.node, size::rounded(member.bytes));
    }
    if outcome.untold > 0 {
        text += &format!("{} more findings are not listed\n", outcome.untold);
    }
    if outcome.repaired_bytes > 0 {
        text += &format!("repaired {}\n", size::rounded(outcome.repaired_bytes));
    }
    match outcome.unchecked_bytes {
        _ if !outcome.is_equal() || outcome.unverified_bytes > 0 => {}
        None if outcome.members.len() == 1 => text += "every block of the only copy can be read\n",
        None => text += "the copies are equal\n",
        Some(0) => text += "every block matches its checksum\n",
        Some(bytes) => {
            text += &format!("every block can be read, but up to {} have no checksums\n", size::rounded(bytes))
        }
    }
    text
}

fn what_is_left(outcome: &ScrubOutcome) -> String {
    let mut what = Vec::new();
    if outcome.left_bytes > 0 {
        what.push(format!("{} differ or cannot be read", size::rounded(outcome.left_bytes)));
    }
    // A copy is not compared where it cannot be read.
    let missing = outcome.members.iter().filter(|member| member.bytes + outcome.left_bytes < outcome.size);
    for member in missing {
        what.push(format!("{} on node {} were not compared", size::rounded(outcome.size - member.bytes), member.node));
    }
    what.join("; ")
}

/// Parses a rate in bytes a second. It must not be so low that one piece takes minutes.
pub fn rate(text: &str) -> Result<u64, String> {
    let rate = size::parse_rate(text).map_err(|error| error.to_string())?;
    if rate < RATE_MIN { Err("too slow: give at least 64K".to_owned()) } else { Ok(rate) }
}

const RATE_MIN: u64 = 64 << 10;
/// How many ranges are listed.
const LINES_MAX: u64 = 100;

#[cfg(test)]
pub mod tests {
    use super::*;
    use admin::messages::Compared;
    use replication::writer::Outcome;

    /// A line of each kind, by `sealblk volume scrub` and by `sealblk volume verify`.
    pub fn json() -> [Vec<serde_json::Value>; 2] {
        let outcomes = [
            Outcome::Reported,
            Outcome::Repaired,
            Outcome::Undecided,
            Outcome::Failed,
            Outcome::Unsaved,
            Outcome::Zeroed,
        ];
        let nodes = || vec!["node-a".to_owned()];
        let found = |outcome| {
            let (right, differing, unreadable) = (nodes(), nodes(), nodes());
            ScrubLine::Found(FoundRange {
                offset: 0,
                len: 1,
                before_snapshot: Some("monday".to_owned()),
                right,
                differing,
                unreadable,
                outcome,
            })
        };
        let mut lines: Vec<ScrubLine> = outcomes.map(found).into();
        lines.push(ScrubLine::Progress { position: 0, size: 1, data: JobKind::Scrub.at(0, 1).data });
        lines.push(ScrubLine::Outcome(ScrubOutcome { unchecked_bytes: Some(1), unverified_bytes: 1, ..outcome(0, 1) }));
        lines.push(ScrubLine::Refused("busy".to_owned()));
        [as_json, as_earlier_json]
            .map(|as_json| lines.iter().map(|line| serde_json::from_str(&as_json(line)).unwrap()).collect())
    }

    fn outcome(left_bytes: u64, bytes: u64) -> ScrubOutcome {
        let member = |node: &str, bytes| Compared { node: node.to_owned(), bytes };
        let members = vec![member("node-a", 8192), member("node-b", bytes)];
        ScrubOutcome {
            size: 8192,
            repaired_bytes: 512,
            left_bytes,
            untold: 0,
            unchecked_bytes: None,
            unverified_bytes: 0,
            members,
        }
    }

    #[test]
    fn outcome_names_repaired_and_remaining_bytes() {
        let text = for_people(&outcome(0, 8192));
        assert!(text.contains("repaired 512 bytes\n") && text.ends_with("the copies are equal\n"), "{text}");
        let text = for_people(&outcome(0, 4096));
        assert!(!text.contains("are equal"), "{text}");
        assert_eq!(what_is_left(&outcome(0, 4096)), "4 KiB on node node-b were not compared");
        assert_eq!(what_is_left(&outcome(512, 8192)), "512 bytes differ or cannot be read");
    }

    #[test]
    fn differences_after_the_first_hundred_are_summed_up() {
        let found = |index: u64| FoundRange {
            offset: index * 8192,
            len: 4096,
            before_snapshot: None,
            right: vec!["node-a".to_owned()],
            differing: vec!["node-b".to_owned()],
            unreadable: Vec::new(),
            outcome: Outcome::Reported,
        };
        let mut findings = Findings::default();
        assert!(findings.line(&found(0)).is_some());
        assert_eq!(findings.sum(), "");
        assert_eq!((1..4700).filter_map(|index| findings.line(&found(index))).count(), 99);
        assert_eq!(findings.sum(), "18.4 MiB in 4700 ranges; --json shows 4600 more\n");
    }

    #[test]
    fn rates_below_the_minimum_are_refused() {
        assert_eq!(rate("64K"), Ok(64 << 10));
        assert!(rate("0").is_err() && rate("63K").is_err() && rate("fast").is_err());
    }
}
