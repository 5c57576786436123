//! The file in which `sealblk status --record` leaves its findings for `sealblk metrics`.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::state_file::StateFile;
use crate::metrics::Finding;
use admin::snapshots::now_s;

#[derive(Serialize, Deserialize)]
struct Record {
    /// When the status was taken, in seconds since 1970.
    time_s: u64,
    findings: Vec<Finding>,
}

/// Reads the findings in a folder. A file that is no longer renewed is itself the only finding.
pub fn read(dir: &Path) -> Vec<Finding> {
    match FILE.read::<Record>(dir) {
        Some(record) if now_s().abs_diff(record.time_s) <= AGE_MAX_S => record.findings,
        Some(_) => vec![Finding { kind: "unseen".to_owned(), subject: "sealblk-status.timer".to_owned() }],
        None => Vec::new(),
    }
}

/// Replaces the findings in a folder.
pub fn write(dir: &Path, findings: Vec<Finding>) -> io::Result<()> {
    FILE.write(dir, &Record { time_s: now_s(), findings })
}

const FILE: StateFile = StateFile(".findings");
const AGE_MAX_S: u64 = 600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_that_are_not_renewed_do_not_pass_for_health() {
        let folder = tempfile::tempdir().unwrap();
        write(folder.path(), Vec::new()).unwrap();
        assert!(read(folder.path()).is_empty());
        FILE.write(folder.path(), &Record { time_s: now_s() - 2 * AGE_MAX_S, findings: Vec::new() }).unwrap();
        assert_eq!(read(folder.path())[0].kind, "unseen");
    }
}
