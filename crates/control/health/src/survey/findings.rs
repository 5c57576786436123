//! The file in which `sealblk status --record` leaves its findings for `sealblk metrics`.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::metrics::{Finding, StatusSummary};
use admin::snapshots::now_s;
use disk_format::{StateFile, StateKind};

#[derive(Serialize, Deserialize)]
struct Record {
    /// When the status was taken, in seconds since 1970.
    time_s: u64,
    #[serde(flatten)]
    status: StatusSummary,
}

/// Reads the findings in a folder. A file that is no longer renewed is itself the only finding.
pub fn read(dir: &Path) -> Option<StatusSummary> {
    let record = file_in(dir).read()?;
    if now_s().abs_diff(record.time_s) <= AGE_MAX_S {
        return Some(record.status);
    }
    let finding = Finding { kind: "unseen".to_owned(), subject: "sealblk-status.timer".to_owned() };
    Some(StatusSummary { findings: vec![finding], ..StatusSummary::default() })
}

/// Replaces the findings in a folder.
pub fn write(dir: &Path, status: StatusSummary) -> io::Result<()> {
    file_in(dir).write(&Record { time_s: now_s(), status })
}

fn file_in(dir: &Path) -> StateFile<Record> {
    StateFile::new(dir.join(FILE), StateKind::Report)
}

const FILE: &str = ".findings";
const AGE_MAX_S: u64 = 600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_that_are_not_renewed_do_not_pass_for_health() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), StatusSummary::default()).unwrap();
        assert!(read(folder.path()).unwrap().findings.is_empty());
        file_in(folder.path())
            .write(&Record { time_s: now_s() - 2 * AGE_MAX_S, status: StatusSummary::default() })
            .unwrap();
        assert_eq!(read(folder.path()).unwrap().findings[0].kind, "unseen");
    }
}
