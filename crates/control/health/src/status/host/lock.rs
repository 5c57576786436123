//! The problems of a host's lock, and the warning for keys that lie unencrypted on a drive.

use std::path::PathBuf;

use crate::problem::Problem;
use crate::status::host_report::HostReport;
use host_disks::Root;
use host_disks::lock::{self, LockState, is_exposed};
use manager::words::shell_word;

/// Judges the lock of a host that has these key files. Returns whether the keys can be read.
pub fn judge(root: &Root, mut files: impl Iterator<Item = PathBuf>, report: &mut HostReport) -> bool {
    match lock::state(root) {
        LockState::Plain => {
            if let Some(file) = files.find(|file| file.is_file() && is_exposed(file)) {
                let settings = root.settings();
                let dir = if file.starts_with(&settings) { &settings } else { file.parent().unwrap_or(&file) };
                report.add(Problem::PlainKeys.of(dir.display()));
            }
        }
        LockState::SealLost => {
            report.add(Problem::SealLost.of(SUBJECT));
            return false;
        }
        LockState::Shut { failure } => {
            let reason = failure.unwrap_or_else(|| "the seal has not been opened since the boot".to_owned());
            report.add(Problem::KeysShut { reason }.of(SUBJECT));
            return false;
        }
        LockState::Open { failure, renewal_failure, opens_at_boot } => {
            if let Some(reason) = failure {
                report.add(Problem::SealFails { reason }.of(SUBJECT));
            } else if !opens_at_boot {
                report.add(Problem::UnlockDisabled.of(SUBJECT));
            } else if let Some(reason) = renewal_failure {
                report.add(Problem::SealNotRenewed { reason }.of(SUBJECT));
            }
            judge_plain_keys_of_locked_host(root, report);
        }
    }
    true
}

/// Whether this host waits for its seal to open.
pub fn are_keys_shut() -> bool {
    let root = Root::new("/");
    lock::is_locked(&root) && matches!(lock::state(&root), LockState::Shut { .. })
}

fn judge_plain_keys_of_locked_host(root: &Root, report: &mut HostReport) {
    if lock::has_earlier_host_key(root) {
        report.add(Problem::LockUnfinished { reason: "the earlier unlock file still opens some of them" }.of(SUBJECT));
    }
    let plain = lock::plain_keys(root);
    for file in plain.lockable {
        let reason = "has an unencrypted key, although this host is locked";
        report.add(Problem::LockUnfinished { reason }.of(file.display()));
    }
    for file in plain.others {
        let file = file.display().to_string();
        report.add(Problem::StrayKey { file: shell_word(&file), dir: root.keys().display().to_string() }.of(file));
    }
}

const SUBJECT: &str = "the keys";
