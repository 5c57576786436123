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

use backup::variables::{self, Severity, Variable};
pub use syntax::Assignment;

/// The path of the file in the Debian package.
pub const INSTALLED: &str = "/etc/sealblk/backup.env";

/// The file that a command reads if the environment names none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DefaultFile {
    Installed,
    None,
}

/// The numbers of the lines that cannot be read in the installed file.
pub fn skipped_lines() -> Vec<String> {
    let bytes = process::small_file::read(Path::new(INSTALLED), 1);
    bytes.iter().flat_map(|bytes| syntax::parse(bytes).mistakes).map(|(line, _)| line.to_string()).collect()
}

/// The file that the environment names. Without one, a command may take the installed file, so that it works by hand
/// as in the service, unless the user has set variables for S3 or may not read that file.
pub fn file_of(default: DefaultFile) -> Option<VariablesFile> {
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
    pub path: PathBuf,
    /// The last assignment to each name.
    pub assignments: Vec<Assignment>,
    pub problems: Vec<Problem>,
}

impl VariablesFile {
    pub fn read(path: &Path) -> io::Result<VariablesFile> {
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

    pub fn variables(&self) -> Vec<Variable> {
        self.assignments.iter().map(|assignment| (assignment.name.clone(), assignment.value.clone())).collect()
    }

    /// Adds the problems that S3 would have with an environment, which includes the variables of this file.
    pub fn check_values(&mut self, environment: &[Variable]) {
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
pub struct Problem {
    line: Option<u64>,
    what: String,
    pub severity: Severity,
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
