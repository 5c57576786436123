//! A story: a site and the steps that happen to it. As text, it has one line of JSON for the site and one for each step.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::Model;
use crate::step::{HostId, Step};

#[derive(Clone, Debug, PartialEq)]
pub struct Story {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

/// The site on which a story begins.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    /// Decides the guests' requests, and what a drive loses at a power cut.
    pub seed: u64,
    pub hosts: usize,
    /// How long upkeep waits for a node or drive before it rebuilds the copies.
    pub replace_after_s: u64,
    /// The hosts that begin with the last release. If there is none, no host gets that release later.
    #[serde(default)]
    pub last_release: Vec<HostId>,
    /// Whether Linux under QEMU verifies its writes to a further disk of the first host, throughout the story.
    #[serde(default)]
    pub has_linux_guest: bool,
    /// The host whose drives are all that is left at the end. Without one, the administrator empties the site.
    #[serde(default)]
    pub last_drives: Option<HostId>,
}

impl Story {
    /// Reads a story. Lines that begin with `#` are comments.
    pub fn parse(text: &str) -> Story {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let setup = serde_json::from_str(lines.next().expect("a first line")).expect("a site in the first line");
        let parse_step = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        Story { setup, steps: lines.map(parse_step).collect() }
    }

    /// Drops the steps that cannot be taken, such as those on a disk that no step adds.
    pub fn drop_impossible_steps(&mut self) {
        let mut model = Model::new(&self.setup);
        self.steps.retain(|step| {
            let is_possible = model.allows(step);
            if is_possible {
                model.apply(step);
            }
            is_possible
        });
    }
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", serde_json::to_string(&self.setup).expect("a site as JSON"))?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

impl Setup {
    pub fn host_ids(&self) -> impl ExactSizeIterator<Item = HostId> + use<> {
        (0..self.hosts).map(HostId::at)
    }

    pub fn has_two_releases(&self) -> bool {
        !self.last_release.is_empty()
    }
}
