//! Tells apart the backups of two directories that have the same volume.
//!
//! A copy of a volume's directory has the volume's id and key, and so its backups go to the same archive. The backups of
//! each directory are a **line**, and a prune keeps each line by itself. So neither directory displaces the backups of
//! the other, and nobody has to guess which of the two is in use.
//!
//! A directory that continues the last backup of another line **succeeds** that line, as after a move. The backups up to
//! that one then belong to the new line. If the old directory goes on making backups, they belong to both.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use crate::{BackupId, Manifest};

/// The name of a line, as a manifest has it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LineName {
    /// The [id of the home](crate::Home::id). Release 0.7.0 has recorded none, and its backups count as those of copies.
    pub home: String,
    /// The first backup of a line whose home has another line already: a directory that was copied with its whole file
    /// system, or that has gone back to an earlier state.
    pub branch: Option<BackupId>,
}

/// A line that a later one has succeeded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Succeeded {
    #[serde(flatten)]
    pub line: LineName,
    /// The last backup of the line at that time.
    pub last: BackupId,
}

/// A line, together with the backups that it has taken over. Lines are numbered from 0, by their newest backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Line(usize);

/// Finds the lines of the backups in one archive.
#[derive(Default)]
pub struct Lines {
    seen: HashMap<SignedName, Line>,
    /// For a line that others have succeeded, up to which backup each of them has.
    heirs: HashMap<SignedName, BTreeMap<Line, BackupId>>,
}

/// The name of a line, and the writer's public key. So the backups of a stranger displace none of the volume's.
#[derive(PartialEq, Eq, Hash)]
struct SignedName {
    writer_public_key: [u8; 32],
    name: LineName,
}

impl Lines {
    /// The lines to which a backup belongs: at least one. The manifests must come newest first.
    pub fn of(&mut self, manifest: &Manifest) -> BTreeSet<Line> {
        let signed = |name| SignedName { writer_public_key: manifest.disk.writer_public_key, name };
        let own = signed(manifest.line_name());
        let heirs = self.heirs.get(&own).into_iter().flatten();
        let mut lines: BTreeSet<Line> =
            heirs.filter(|(_, last)| manifest.id <= **last).map(|(line, _)| *line).collect();
        lines.extend(self.seen.get(&own));
        if lines.is_empty() {
            let line = Line(self.count());
            self.seen.insert(own, line);
            lines.insert(line);
        }
        for succeeded in &manifest.provenance.succeeds {
            let heirs = self.heirs.entry(signed(succeeded.line.clone())).or_default();
            for &line in &lines {
                heirs.entry(line).or_insert(succeeded.last);
            }
        }
        lines
    }

    /// How many lines were found so far.
    pub fn count(&self) -> usize {
        self.seen.len()
    }
}
