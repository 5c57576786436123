//! The problems of a host's lock, and the remark for keys that lie unencrypted on a drive.

use std::path::PathBuf;

use super::findings::Findings;
use super::report::Kind;
use super::site::asking;
use host_disks::Root;
use host_disks::lock::{self, LockState, is_exposed};
use manager::words::shell_word;

/// Judges the lock of a host that has these key files. Returns whether the keys can be read.
pub fn judge(root: &Root, files: impl Iterator<Item = PathBuf>, findings: &mut Findings) -> bool {
    match lock::state(root) {
        LockState::Plain => remark_on_plain_keys(files, findings),
        LockState::SealLost => {
            let commands = "sealblk key unlock --from \"$old\" && sealblk key lock \"$new\" --with \"$sealer\"";
            let remedy = asking("Recovery file, a new one, and what seals the key", "old new sealer", commands);
            findings.add(Kind::Service, SUBJECT, "they are locked, and their seal is missing or damaged", remedy);
            return false;
        }
        LockState::Shut { failure } => {
            let reason = failure.unwrap_or_else(|| "the seal has not been opened since the boot".to_owned());
            findings.add(Kind::Service, SUBJECT, format!("they are locked, so no disk can start: {reason}"), UNLOCK);
            return false;
        }
        LockState::Open { failure, opens_at_boot } => {
            if let Some(failure) = failure {
                let remedy = "sealblk key unlock    # tries again; `sealblk key lock` seals the key anew";
                findings.add(Kind::Service, SUBJECT, format!("they would stay locked at a boot: {failure}"), remedy);
            } else if !opens_at_boot {
                let remedy = "systemctl enable --now sealblk-unlock";
                findings.add(Kind::Service, SUBJECT, "no service would unlock them at a boot", remedy);
            }
            judge_plain_keys_of_locked_host(root, findings);
        }
    }
    true
}

/// Whether this host waits for its seal to open.
pub fn are_keys_shut() -> bool {
    let root = Root::new("/");
    lock::is_locked(&root) && matches!(lock::state(&root), LockState::Shut { .. })
}

fn remark_on_plain_keys(mut files: impl Iterator<Item = PathBuf>, findings: &mut Findings) {
    if let Some(file) = files.find(|file| file.is_file() && is_exposed(file)) {
        let dir = file.parent().unwrap_or(&file).display();
        let description = "the keys there are unencrypted, so a thief of their drive can read the disks";
        findings.remark(dir, description, "see `sealblk key lock --help`, or encrypt that drive with LUKS");
    }
}

fn judge_plain_keys_of_locked_host(root: &Root, findings: &mut Findings) {
    if lock::has_earlier_host_key(root) {
        findings.add(
            Kind::Certificate,
            SUBJECT,
            "the earlier recovery file still opens some of them",
            "sealblk key lock",
        );
    }
    let plain = lock::plain_keys(root);
    for file in plain.lockable {
        findings.add(Kind::Certificate, file.display(), PLAIN, "sealblk key lock");
    }
    for file in plain.others {
        let file = file.display().to_string();
        let remedy = format!("copy it elsewhere, or into {} if a disk needs it", root.keys().display());
        findings.remark(&file, PLAIN, format!("{remedy}; then `shred -u {}`", shell_word(&file)));
    }
}

pub const UNLOCK: &str = "sealblk key unlock    # if that fails, add --from and the recovery file";
const SUBJECT: &str = "the keys";
const PLAIN: &str = "has an unencrypted key, although this host is locked";
