//! The problems that the status can find. Each has its name, kind, text and remedy once, in `catalog`.

mod catalog;
pub mod remedies;

use std::fmt;

use serde::{Deserialize, Serialize};

use model::NodeName;

pub use catalog::{CATALOG, Problem};

/// A problem and its subject in words, as people read it, and as it travels between hosts of any release.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Finding {
    /// The name of the [`Problem`]. Empty from a host of release 0.9.0.
    #[serde(default)]
    pub code: String,
    /// `None` for a warning: a risk that the user may have chosen, and that fails no status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<Kind>,
    /// What has the problem, such as `disk vm-7`.
    pub subject: String,
    pub description: String,
    /// The command that mends the problem, or that leads to its cause.
    pub remedy: String,
    /// A name of the subject that is the same on all hosts and after a renaming, if `subject` is no such name.
    #[serde(skip)]
    pub(crate) owner: Option<String>,
}

/// The kinds of problems, in the order in which a person should look at them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Etcd,
    Unseen,
    Node,
    Service,
    NotServed,
    Damage,
    Copies,
    Space,
    Certificate,
    Backup,
}

/// A line of the manual's table of problems.
pub struct Entry {
    variant: &'static str,
    /// `None` for a warning.
    pub kind: Option<Kind>,
    pub meaning: &'static str,
}

/// A time in seconds, which is printed with one unit.
#[derive(Clone, Copy, Debug)]
pub struct Seconds(pub u64);

/// A size in bytes, which is printed with one unit.
#[derive(Clone, Copy, Debug)]
pub struct Bytes(pub u64);

impl Finding {
    pub fn is_warning(&self) -> bool {
        self.kind.is_none()
    }

    /// Says that another host has found this.
    pub(crate) fn place_on(&mut self, node: &NodeName) {
        self.subject = format!("{} on {node}", self.subject);
        self.remedy = remedies::on_host(&self.remedy, node);
    }

    /// The text under which a warning is accepted.
    pub(crate) fn identity(&self) -> String {
        format!("{} {}", self.code, self.owner.as_ref().unwrap_or(&self.subject))
    }
}

impl Kind {
    /// The kind as the JSON has it.
    pub fn name(self) -> String {
        kebab_case(&format!("{self:?}"))
    }
}

impl Entry {
    pub fn code(&self) -> String {
        kebab_case(self.variant)
    }
}

impl fmt::Display for Seconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&manager::times::rounded(self.0))
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&block_io::size::rounded(self.0))
    }
}

/// Turns `NotServed` into `not-served`.
pub(crate) fn kebab_case(variant: &str) -> String {
    let mut name = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
