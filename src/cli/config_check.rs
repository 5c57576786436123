//! Judges the settings file of a service for the programs that read it besides that service.
//!
//! The judge is the service's own parser, so a new option needs no entry here. It looks only at the text of the file,
//! because the exporter's sandbox hides the rest of the host. `sealblk check-config` also checks what the text names.

use std::path::Path;

use clap::{Arg, Args, Command, FromArgMatches};

use super::config;
use super::io_limits::LimitArgs;
use super::replica::ReplicaArgs;
use super::serve::{self, ServeArgs};
use manager::installed::SettingsChecks;
use manager::{ManagerError, settings};

/// The checks of this module, for the crates below the command line.
pub const CHECKS: SettingsChecks = SettingsChecks { disk: check_disk_file, replica: check_replica_file };

/// Fails if `sealblk serve` would refuse a disk's file for its names or values. The error names the file and the line.
///
/// The file may lack `socket`, and the partner of any option, which the command line of a service can add.
pub fn check_disk_file(file: &Path) -> Result<(), ManagerError> {
    missing_partner(file).map(drop)
}

/// As [`check_disk_file`], and returns the error that `sealblk serve` gives unless its command line adds an option.
pub fn missing_partner(file: &Path) -> Result<Option<ManagerError>, ManagerError> {
    let command = ServeArgs::augment_args(Command::new("serve"));
    let command = command.mut_arg("socket", optional);
    let command = command.mut_arg("socket_group", |arg| arg.value_parser(any_group));
    let matches = match config::parse_file(command, file) {
        Ok(matches) => matches,
        Err(error) if lacks_option_of_service(&error) => return Ok(Some(error)),
        Err(error) => return Err(error),
    };
    let failed = |what: String| ManagerError::SettingsFile { file: file.to_owned(), line: None, what };
    let limits = LimitArgs::from_arg_matches(&matches).map_err(|error| failed(error.to_string()))?;
    Ok(limits.check().err().map(|error| failed(error.to_string())))
}

/// Whether an error asks for an option that only the service reads. The nightly run sees no command line of a service.
fn lacks_option_of_service(error: &ManagerError) -> bool {
    let ManagerError::SettingsFile { what, .. } = error else { return false };
    what.starts_with("missing --") && !what.contains("--backup-")
}

/// As [`check_disk_file`], for `sealblk replica`. The file may lack `root` and `listen`.
pub fn check_replica_file(file: &Path) -> Result<(), ManagerError> {
    let command = ReplicaArgs::augment_args(Command::new("replica"));
    let command = command.mut_arg("root", optional);
    let command = command.mut_arg("listen", optional);
    config::parse_file(command, file).map(drop)
}

/// Warns of a mistake in a disk's file. A command for that disk goes on, so that the user can still see and delete it.
pub fn warn_of_mistake(file: &Path) {
    // The command itself reports a file that it cannot read.
    if settings::read(file).is_ok()
        && let Err(error) = check_disk_file(file)
    {
        log::warn!("the disk's service cannot start with its settings: {error}");
    }
}

fn optional(arg: Arg) -> Arg {
    arg.required(false)
}

/// Parses a group without looking its name up.
fn any_group(text: &str) -> Result<u32, String> {
    if text.parse::<u32>().is_ok() { serve::group(text) } else { Ok(0) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn mistake(check: fn(&Path) -> Result<(), ManagerError>, text: &str) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let error = check(file.path()).err()?;
        Some(error.to_string().replace(file.path().to_str().unwrap(), "FILE"))
    }

    #[test]
    fn names_and_values_are_judged_as_the_service_does() {
        for (line, expected) in [
            ("backup_keep: last=30", "FILE, line 2: unexpected argument '--backup_keep'"),
            ("backups: /srv", "FILE, line 2: unexpected argument '--backups'"),
            ("read-only: ture", "FILE, line 2: unexpected value 'ture'"),
            ("socket-group: 4294967295", "FILE, line 2: invalid value"),
            ("config: other", "FILE, line 2: the argument '--config <FILE>' cannot be used multiple times"),
            ("backup-freeze: sync", "FILE: missing --backup-thaw"),
            ("help: true", "FILE"),
        ] {
            let mistake = mistake(check_disk_file, &format!("dir: /disk\n{line}\n")).expect(line);
            assert!(mistake.starts_with(expected), "{line}: {mistake}");
        }
        let mistake = mistake(check_replica_file, "listen: 0.0.0.0:7420\nrooot: /srv\n").unwrap();
        assert!(mistake.starts_with("FILE, line 2: unexpected argument '--rooot'"), "{mistake}");
    }

    #[test]
    fn what_the_host_or_a_command_line_supplies_is_no_mistake() {
        assert_eq!(mistake(check_disk_file, "dir: /nowhere\nkey: file:/none\nsocket-group: hidden-group\n"), None);
        assert_eq!(mistake(check_replica_file, "root: /nowhere\n"), None);
        for line in ["scrub-repair: true", "iops-burst: 5", "tls-cert: /cert.pem"] {
            let text = format!("dir: /disk\n{line}\n");
            assert_eq!(mistake(check_disk_file, &text), None, "{line}");
            assert!(mistake(|file| missing_partner(file)?.map_or(Ok(()), Err), &text).is_some(), "{line}");
        }
    }
}
