//! The page of exit statuses, with the numbers that the program uses.

use super::markdown::Page;
use crate::cli::error::{LACKING, PARTLY_RESTORED};
use crate::cli::{CLOSED_PIPE, CliError};

/// Writes `exit-statuses.md`.
pub fn page() -> Page {
    let failed = CliError::BadConfig { problems: 1, files: 1 }.exit_status();
    let wrong_usage = CliError::usage("").exit_status();
    let statuses = [
        (0, "The command succeeded."),
        (failed, "The work failed. systemd starts a service again after this status."),
        (
            wrong_usage,
            "The arguments or a settings file are wrong, or you did not confirm a change. systemd does not start a disk \
             or a replica again.",
        ),
        (
            PARTLY_RESTORED,
            "A restore has made all that it could, but has left out lost ranges of a disk, or a PVC whose backups cannot \
             be read. Its output lists them. Or a backup, a restore, a fill, a key rotation, a revert, a merge, a move or a drain has ended, and \
             its result has lost blocks. `sealblk backup verify` ends with this status for such a backup, too.",
        ),
        (
            LACKING,
            "Only under systemd: the key or the volume of a disk is missing, or the key is wrong. A timer starts the \
             disk again later. `sealblk map` ends with this status when its block device has failed, and is not restarted.",
        ),
        (CLOSED_PIPE, "The program that read the output has closed the pipe, as `head` does. There is no message."),
    ];

    let mut page = Page::new("Exit statuses");
    page.paragraph(INTRODUCTION);
    let rows = statuses.map(|(status, meaning)| [status.to_string(), meaning.to_owned()]);
    page.table(["status", "meaning"], &rows);
    page.paragraph(WAITING_VM);
    page
}

const INTRODUCTION: &str =
    "A command that fails prints one line on standard error: what failed, on which object, and what to do next.";

const WAITING_VM: &str = "\
If a VM is already waiting on the socket of a disk's service, every failure of that service has status 1. systemd then keeps
the socket open, and the VM stays connected.";
