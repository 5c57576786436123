//! Loads `backup.env` into the environment of a command, and reports what is wrong with the file.

use std::env;
use std::path::Path;

use crate::cli::CliError;
use backup::variables::{self, Severity};
pub use host_disks::backup_environment::{DefaultFile, INSTALLED};
use host_disks::backup_environment::{Problem, VariablesFile, file_of};

/// Adds the variables of the file to the environment of this process, if the command has such a file.
///
/// # Safety
///
/// The process must have only one thread.
pub unsafe fn load(default: DefaultFile) -> Option<VariablesFile> {
    let file = file_of(default)?;
    for assignment in &file.assignments {
        // SAFETY: no other thread can read the environment.
        unsafe { env::set_var(&assignment.name, &assignment.value) };
    }
    Some(file)
}

/// Logs the problems of a loaded file, and runs a command. A mistake makes the command fail afterwards.
pub fn report_around(
    file: Option<VariablesFile>,
    command: impl FnOnce() -> Result<(), CliError>,
) -> Result<(), CliError> {
    let Some(mut file) = file else { return command() };
    file.check_values(&variables::of_process());
    let path = file.path.display();
    for problem in &file.problems {
        match problem.severity {
            Severity::Mistake => log::error!("{path}: {problem}"),
            Severity::Doubt => log::warn!("{path}: {problem}"),
        }
    }
    command()?;
    if file.problems.iter().any(|problem| problem.severity == Severity::Mistake) {
        return Err(CliError::Config { file: file.path, line: None, what: "mend the mistakes above".to_owned() });
    }
    Ok(())
}

/// Fails with all problems of a file, also with those of which a backup only warns.
pub fn check(path: &Path) -> Result<(), CliError> {
    let mut file = VariablesFile::read(path).map_err(|source| CliError::Open { path: path.to_owned(), source })?;
    file.check_values(&file.variables());
    if file.problems.is_empty() {
        return Ok(());
    }
    let problems: Vec<String> = file.problems.iter().map(Problem::to_string).collect();
    Err(CliError::Config { file: path.to_owned(), line: None, what: problems.join("; ") })
}
