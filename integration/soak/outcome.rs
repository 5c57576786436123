//! What a run has found and counted.

use std::collections::BTreeMap;
use std::fmt;

use crate::guest::Halt;
use crate::step::Name;
use support::content::WrongSector;

/// A promise that the site has broken.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("WRONG DATA in {place}: {sector}")]
    WrongData { place: String, sector: WrongSector },
    #[error("the guest of {disk} has FAILED: {halt}")]
    GuestFailed { disk: Name, halt: Halt },
    #[error("Linux has FAILED to verify its writes")]
    LinuxFailed,
    #[error("a guest is STRANDED: {0}")]
    Stranded(String),
    #[error("a command is STUCK: {0}")]
    Stuck(String),
    #[error("the site stays UNWELL: {0}")]
    Unwell(String),
    #[error("the status is FALSE: {0}")]
    FalseStatus(String),
    #[error("the site DIFFERS from the model: {0}")]
    Differs(String),
    #[error("something is LEFT OVER: {0}")]
    LeftOver(String),
    #[error("sealblk has PANICKED: {0}")]
    Panicked(String),
    #[error("the test cannot drive the site: see its panic above")]
    Undriven,
    /// No verdict: the run was given up.
    #[error("the time is over")]
    OutOfTime,
}

#[derive(Default)]
pub struct Counts {
    pub steps: usize,
    /// The faults that have struck, by their kind.
    pub faults: BTreeMap<String, usize>,
    pub faults_inside_steps: usize,
    pub faults_beside_others: usize,
    /// The guests that got an I/O error where the manual allows one.
    pub allowed_errors: usize,
    /// How often the status has had to see a lasting fault.
    pub seen_faults: usize,
    pub pasted_remedies: Vec<String>,
}

impl Counts {
    pub fn all_faults(&self) -> usize {
        self.faults.values().sum()
    }

    pub fn add(&mut self, other: Counts) {
        self.steps += other.steps;
        for (kind, count) in other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        self.faults_inside_steps += other.faults_inside_steps;
        self.faults_beside_others += other.faults_beside_others;
        self.allowed_errors += other.allowed_errors;
        self.seen_faults += other.seen_faults;
        self.pasted_remedies.extend(other.pasted_remedies);
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:5} steps", self.steps)?;
        write!(f, "{:5} faults: {} inside a step", self.all_faults(), self.faults_inside_steps)?;
        writeln!(f, ", and {} before the site was well again", self.faults_beside_others)?;
        for (kind, count) in &self.faults {
            writeln!(f, "{count:11} {kind}")?;
        }
        writeln!(f, "{:5} guests with an I/O error that the manual allows", self.allowed_errors)?;
        writeln!(f, "{:5} lasting faults that the status has seen", self.seen_faults)?;
        writeln!(f, "{:5} pasted remedies", self.pasted_remedies.len())?;
        self.pasted_remedies.iter().try_for_each(|remedy| writeln!(f, "          {remedy}"))
    }
}
