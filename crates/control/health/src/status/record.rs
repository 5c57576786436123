//! `sealblk status --record`: leaves the findings for the exporter, and tells the command `on-status` of a change.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::{env, io};

use serde::{Deserialize, Serialize};

use super::report::Report;
use crate::metrics::StatusSummary;
use crate::survey::findings;
use disk_format::{StateFile, StateKind};
use manager::{defaults, settings};
use process::program;

/// The kinds of the problems in a status. All is well without any.
type Kinds = BTreeSet<String>;

/// What one run leaves for the next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Memory {
    /// What the last run has seen.
    seen: Kinds,
    /// What the command has heard of since all was last well.
    told: Kinds,
    /// The last command in the defaults, for the time in which those cannot be read.
    command: Option<String>,
}

/// Why a status was not recorded, or the command has not heard of a change.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("cannot run the command `on-status`: {0}")]
    NotRun(#[from] io::Error),
    #[error("the command `on-status` has failed ({0}), and runs again the next time")]
    Failed(ExitStatus),
    #[error("cannot open {}: {source}: check its path and permissions", path.display())]
    NotWritten { path: PathBuf, source: io::Error },
}

/// Records a finished report in the folder `dir`. The command gets the report's `text` for people.
pub fn record(report: &Report, text: &str, dir: &Path) -> Result<(), RecordError> {
    let found = StatusSummary::of(report);
    let present: Kinds = found.findings.iter().map(|finding| finding.kind.clone()).collect();
    let noted = findings::write(dir, found);

    // The second folder outlasts a reboot, and the first one has room when the drive is full.
    let lasting_dir = env::var_os("STATE_DIRECTORY").map(PathBuf::from);
    let earlier: Memory = memory_in(dir).read().or_else(|| memory_in(lasting_dir.as_ref()?).read()).unwrap_or_default();
    let command = match defaults::of_host() {
        Ok(defaults) => settings::value(&defaults, "on-status").map(str::to_owned),
        Err(_) => earlier.command.clone(),
    };
    let mut memory = Memory { seen: present.clone(), told: earlier.told.clone(), command };
    let mut told = Ok(());
    if let Some(command) = &memory.command
        && let Some(news) = earlier.news(&present)
    {
        told = tell(command, text, present.is_empty());
        if told.is_ok() {
            memory.told = news;
        }
    }
    if let Some(lasting_dir) = lasting_dir.filter(|_| memory != earlier)
        && let Err(error) = memory_in(&lasting_dir).write(&memory)
    {
        log::warn!("cannot write to {}: {error}", lasting_dir.display());
    }
    noted
        .and(memory_in(dir).write(&memory))
        .map_err(|source| RecordError::NotWritten { path: dir.to_owned(), source })?;
    told
}

impl Memory {
    /// What the command will have heard of, if it is due. A state counts once two runs in a row have seen it.
    fn news(&self, present: &Kinds) -> Option<Kinds> {
        if present.is_empty() && self.seen.is_empty() {
            return (!self.told.is_empty()).then(Kinds::new);
        }
        let has_news = present.intersection(&self.seen).any(|kind| !self.told.contains(kind));
        has_news.then(|| &self.told | present)
    }
}

fn tell(command: &str, text: &str, is_well: bool) -> Result<(), RecordError> {
    let mut shell = program::shell(command);
    shell.env("SEALBLK_STATUS", if is_well { "well" } else { "bad" });
    let mut child = shell.stdin(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().expect("the input is a pipe");
    // The command need not read its input.
    let _ = input.write_all(text.as_bytes());
    drop(input);
    let status = child.wait()?;
    if status.success() { Ok(()) } else { Err(RecordError::Failed(status)) }
}

fn memory_in(dir: &Path) -> StateFile<Memory> {
    StateFile::new(dir.join(MEMORY), StateKind::Report)
}

const MEMORY: &str = ".on-status";

#[cfg(test)]
mod tests {
    use super::*;

    /// Marks the runs that tell the command. Each word is a run, and each letter a kind of problem.
    fn calls(runs: &str) -> String {
        let mut memory = Memory::default();
        let mut marks = String::new();
        for run in runs.split(' ') {
            let present: Kinds = run.chars().filter(|kind| *kind != '-').map(String::from).collect();
            let news = memory.news(&present);
            marks.push(if news.is_some() { '!' } else { '.' });
            memory = Memory { seen: present, told: news.unwrap_or(memory.told), command: None };
        }
        marks
    }

    #[test]
    fn command_hears_once_of_each_lasting_kind_and_of_the_end() {
        assert_eq!(calls("- - a - a -"), "......");
        assert_eq!(calls("a a a - a - - -"), ".!....!.");
        assert_eq!(calls("a a ab ab b ab ab - - a a"), ".!.!....!.!");
    }
}
