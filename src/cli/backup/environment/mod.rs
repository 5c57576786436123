//! `backup.env`: the file with the environment variables of nightly backups, such as the credentials of S3.
//!
//! The file contains secrets, so no message shows a value or a wrong line. A line that cannot be read is skipped with
//! a warning, as systemd skips it. A wrong value makes the command fail, but only after the command has done all that it can: disks with a directory as target need nothing from the file.

mod syntax;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fmt};

use crate::cli::CliError;
use backup::variables::{self, Severity, Variable};
use syntax::Assignment;

/// The path of the file in the Debian package.
pub const INSTALLED: &str = "/etc/sealblk/backup.env";

/// The file that a command reads if the environment names none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DefaultFile {
    Installed,
    None,
}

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

/// The numbers of the lines that cannot be read in the installed file.
pub fn skipped_lines() -> Vec<String> {
    let bytes = process::small_file::read(Path::new(INSTALLED), 1);
    bytes.iter().flat_map(|bytes| syntax::parse(bytes).mistakes).map(|(line, _)| line.to_string()).collect()
}

/// The file that the environment names. Without one, a command may take the installed file, so that it works by hand
/// as in the service, unless the user has set variables for S3 or may not read that file.
fn file_of(default: DefaultFile) -> Option<VariablesFile> {
    let named = env::var_os(VARIABLE);
    let path = match &named {
        Some(path) if path.is_empty() => return None,
        Some(path) => Path::new(path),
        None if default == DefaultFile::Installed && !has_own_variables() => Path::new(INSTALLED),
        None => return None,
    };
    match VariablesFile::read(path) {
        Ok(file) => Some(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound && path == Path::new(INSTALLED) => None,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && named.is_none() => None,
        Err(error) => {
            let problem = Problem { line: None, what: format!("cannot be read: {error}"), severity: Severity::Mistake };
            Some(VariablesFile { path: path.to_owned(), assignments: Vec::new(), problems: vec![problem] })
        }
    }
}

fn has_own_variables() -> bool {
    variables::of_process().iter().any(|(name, _)| name.starts_with("AWS_"))
}

/// A file of environment variables, and what is wrong with it.
pub struct VariablesFile {
    path: PathBuf,
    /// The last assignment to each name.
    assignments: Vec<Assignment>,
    problems: Vec<Problem>,
}

impl VariablesFile {
    fn read(path: &Path) -> io::Result<VariablesFile> {
        let opened = File::open(path)?;
        let mut bytes = Vec::new();
        (&opened).take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut file = VariablesFile { path: path.to_owned(), assignments: Vec::new(), problems: Vec::new() };
        let parsed = syntax::parse(&bytes);
        for assignment in parsed.assignments {
            file.assignments.retain(|earlier| earlier.name != assignment.name);
            file.assignments.push(assignment);
        }
        for (line, mistake) in parsed.mistakes {
            let what = format!("this line is skipped: {mistake}");
            file.problems.push(Problem { line: Some(line), what, severity: Severity::Doubt });
        }
        let is_public = opened.metadata()?.mode() & libc::S_IROTH != 0;
        if is_public && file.assignments.iter().any(is_secret) {
            let what = "all users can read the secrets in this file: run `chmod 600` on it".to_owned();
            file.problems.push(Problem { line: None, what, severity: Severity::Doubt });
        }
        Ok(file)
    }

    fn variables(&self) -> Vec<Variable> {
        self.assignments.iter().map(|assignment| (assignment.name.clone(), assignment.value.clone())).collect()
    }

    /// Adds the problems that S3 would have with an environment, which includes the variables of this file.
    fn check_values(&mut self, environment: &[Variable]) {
        for finding in variables::check(environment) {
            let assignment = self.assignments.iter().find(|assignment| assignment.name == finding.variable);
            let is_inherited = assignment.is_none() && environment.iter().any(|(name, _)| *name == finding.variable);
            if !is_inherited {
                let line = assignment.map(|assignment| assignment.line);
                self.problems.push(Problem { line, what: finding.to_string(), severity: finding.severity });
            }
        }
        self.problems.sort_by_key(|problem| problem.line.unwrap_or(u64::MAX));
    }
}

fn is_secret(assignment: &Assignment) -> bool {
    let name = assignment.name.as_str();
    name.contains("SECRET") || name.contains("CUSTOMER_KEY") || name.ends_with("TOKEN")
}

/// Something that is wrong with the file, or with one of its lines.
struct Problem {
    line: Option<u64>,
    what: String,
    severity: Severity,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}: {}", self.what),
            None => f.write_str(&self.what),
        }
    }
}

/// The environment variable that names the file for all backup commands, or none if it is empty.
const VARIABLE: &str = "SEALBLK_BACKUP_ENV";
const BYTES_MAX: u64 = 1 << 20;
