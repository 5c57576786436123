//! Changes single settings in a file. The other lines, the comments, the owner and the permissions stay.

use std::io::{self, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::settings;
use process::durable::{Access, Draft, Ownership, ReplaceError};

/// The new value of one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    name: String,
    /// `None` removes the setting.
    value: Option<String>,
    /// If set, the lines of the setting are comments, which begin with this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remark: Option<String>,
}

impl Change {
    pub fn set(name: &str, value: impl ToString) -> Change {
        Change { name: name.to_owned(), value: Some(value.to_string()), remark: None }
    }

    pub fn remove(name: &str) -> Change {
        Change { name: name.to_owned(), value: None, remark: None }
    }

    /// Turns the lines of a setting into comments that begin with `remark`.
    pub fn hide(name: &str, remark: &str) -> Change {
        Change { remark: Some(remark.to_owned()), ..Change::remove(name) }
    }

    /// A comment with a setting after the text `remark`. A file that has the setting, or that comment, stays as it is.
    pub fn propose(name: &str, value: &str, remark: &str) -> Change {
        Change { remark: Some(remark.to_owned()), ..Change::set(name, value) }
    }

    /// Whether the change gives the setting `name` a value.
    pub fn sets(&self, name: &str) -> bool {
        self.name == name && self.value.is_some() && self.remark.is_none()
    }

    fn is_proposal(&self) -> bool {
        self.value.is_some() && self.remark.is_some()
    }

    /// Whether a line of a file has this setting.
    fn is_for(&self, line: &[u8]) -> bool {
        let Some(colon) = line.iter().position(|&byte| byte == b':') else { return false };
        String::from_utf8_lossy(&line[..colon]).trim().trim_matches(['"', '\'']) == self.name
    }

    /// The line of a file with this setting. Empty for a setting that is removed.
    pub fn line(&self) -> String {
        match (&self.value, &self.remark) {
            (Some(value), None) => settings::line(&self.name, value),
            (Some(value), Some(remark)) => format!("# {remark}{}", settings::line(&self.name, value)),
            (None, _) => String::new(),
        }
    }
}

/// Makes all changes at one instant, durably.
pub fn rewrite(file: &Path, changes: &[Change]) -> io::Result<()> {
    let mut draft = write_draft(file, changes)?;
    draft.sync().map_err(ReplaceError::into_source)?;
    draft.install().map_err(ReplaceError::into_source)
}

/// Fails if [`rewrite`] would fail, and leaves the file as it is.
pub fn check(file: &Path, changes: &[Change]) -> io::Result<()> {
    write_draft(file, changes)?;
    Ok(())
}

fn write_draft(file: &Path, changes: &[Change]) -> io::Result<Draft> {
    let file = file.canonicalize()?;
    let metadata = file.metadata()?;
    let text = changed_text(&settings::read_content(&file)?, changes);
    let access = Access::Owned(Ownership::of(&metadata));
    let dir = file.parent().unwrap_or(&file);
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let draft = Draft::write(dir, &name, access, |new| new.write_all(&text)).map_err(ReplaceError::into_source)?;

    // YAML has other ways to write a setting than one line that begins with its name.
    let written = settings::read(draft.new_path());
    for change in changes.iter().filter(|change| !change.is_proposal()) {
        if !matches!(&written, Ok(written) if settings::value(written, &change.name) == change.value.as_deref()) {
            return Err(io::Error::other("write each setting as `name: value` on a line of its own"));
        }
    }
    Ok(draft)
}

fn changed_text(content: &[u8], changes: &[Change]) -> Vec<u8> {
    let lines: Vec<&[u8]> = content.split_inclusive(|byte| *byte == b'\n').collect();
    let mut text = Vec::new();
    let mut found = Vec::new();
    // All names have the indentation of the first one. A line with more goes on with the value above it.
    let margin =
        lines.iter().find(|line| has_content(line) && !line.starts_with(b"---")).map_or(0, |line| indentation(line));
    let mut current: Option<&Change> = None;
    let mut is_repeated = false;
    for line in &lines {
        let is_first = has_content(line) && indentation(line) <= margin;
        if is_first {
            current = changes.iter().find(|change| change.is_for(line));
            is_repeated = current.is_some_and(|change| found.contains(&&change.name));
            found.extend(current.map(|change| &change.name));
        }
        match current.filter(|change| has_content(line) && !change.is_proposal()) {
            None => text.extend_from_slice(line),
            Some(Change { remark: Some(remark), .. }) => text.extend([b"# ", remark.as_bytes(), line].concat()),
            Some(change) if is_first && !is_repeated && change.value.is_some() => {
                text.extend([&line[..margin.min(indentation(line))], change.line().as_bytes()].concat());
            }
            Some(_) => {}
        }
    }
    if !text.is_empty() && !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    for change in changes {
        let line = change.line();
        let is_proposed = change.is_proposal() && lines.contains(&line.as_bytes());
        if !found.contains(&&change.name) && !is_proposed {
            text.extend_from_slice(line.as_bytes());
        }
    }
    text
}

/// Whether a line is neither empty nor a comment.
fn has_content(line: &[u8]) -> bool {
    line.trim_ascii().first().is_some_and(|&byte| byte != b'#')
}

fn indentation(line: &[u8]) -> usize {
    line.iter().take_while(|&&byte| byte == b' ').count()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn settings_are_replaced_added_and_removed_and_other_lines_stay() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk.yaml");
        fs::write(&file, "# mine\nkey : file:/a\nkey-timeout: 5s\nnamespace-key: b\nsocket: s").unwrap();
        let changes = [Change::set("key", "file:/b c"), Change::remove("namespace-key"), Change::set("serial", "07")];
        rewrite(&file, &changes).unwrap();
        let expected = "# mine\nkey: \"file:/b c\"\nkey-timeout: 5s\nsocket: s\nserial: 07\n";
        assert_eq!(fs::read_to_string(&file).unwrap(), expected);
    }

    #[test]
    fn proposal_is_added_once_and_leaves_the_files_own_setting_alone() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk.yaml");
        fs::write(&file, "backup-freeze: mine\n").unwrap();
        let changes = ["backup-freeze", "backup-thaw"].map(|name| Change::propose(name, "theirs", "unconfirmed: "));
        rewrite(&file, &changes).unwrap();
        rewrite(&file, &changes).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "backup-freeze: mine\n# unconfirmed: backup-thaw: theirs\n");
    }

    #[test]
    fn file_in_another_style_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("disk.yaml");
        fs::write(&file, "{key: a, socket: s}\n").unwrap();
        assert!(check(&file, &[Change::set("key", "b")]).is_err());
        assert!(rewrite(&file, &[Change::remove("key")]).is_err());
        assert_eq!(fs::read_to_string(&file).unwrap(), "{key: a, socket: s}\n");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
