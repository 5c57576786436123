//! The environment variables that give the address and the credentials of S3.

pub use super::bucket::check_variables as check;
#[cfg(feature = "s3")]
pub use super::bucket::open_with as open_bucket;

/// An environment variable, as its name and its value.
pub type Variable = (String, String);

/// Something that is wrong with a variable. The text never contains the variable's value.
#[derive(Debug, thiserror::Error)]
#[error("{variable} {problem}")]
pub struct Finding {
    pub variable: String,
    /// Completes a sentence that begins with the variable's name.
    pub problem: String,
    pub severity: Severity,
}

/// How sure it is that a finding keeps backups from working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// Nothing can work this way.
    Mistake,
    /// The user has probably meant something else, but backups may work.
    Doubt,
}

/// The variables of this process, without those that are not UTF-8.
pub fn of_process() -> Vec<Variable> {
    let variables = std::env::vars_os();
    variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?))).collect()
}
