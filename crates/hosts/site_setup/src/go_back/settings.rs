//! The settings and values that earlier releases refuse.
//!
//! A value that an earlier release can express is written in that release's words. Any other setting becomes a comment, which
//! the package turns back into a setting at the next upgrade. This release still [obeys](defaults::read) `backup-keys: off` in such
//! a comment, as it may make backups before the earlier release is installed.

use std::path::{Path, PathBuf};

use super::{GoBackError, Obstacle, Release, Remedy};
use backup::retention::ALL_AS_COUNT;
use host_disks::backup_environment;
use manager::installed::{DISKS, DiskFile, REPLICA, disk_files};
use manager::settings::{self, Settings};
use manager::settings_edit::{self, Change};
use manager::{defaults, times};

/// The readers of settings files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    /// `sealblk serve`, and the host's defaults, whose names have the same meaning.
    Disk,
    Replica,
    Upkeep,
}

/// The settings that later releases have brought, with the release of each.
const NEW_NAMES: &[(Reader, Release, &[&str])] = &[
    (Reader::Disk, Release::minor(9), &["trust-saved-vm", "on-status", "backup-keys"]),
    (Reader::Upkeep, Release::minor(9), &["follow-after", "no-sandbox"]),
    (
        Reader::Disk,
        Release::minor(8),
        &["backup-verify", "backup-expire", "backup-group", "backup-freeze", "backup-thaw"],
    ),
    (Reader::Disk, Release::minor(8), &["verbose"]),
    (Reader::Replica, Release::minor(8), &["verbose"]),
    (Reader::Upkeep, Release::minor(8), &["port", "verbose"]),
    (Reader::Disk, Release::minor(7), &["backup", "backup-keep", "wrapping-key"]),
    (Reader::Disk, Release::minor(6), &["fill-after"]),
    (Reader::Disk, Release::minor(5), &["must-replace"]),
    (Reader::Disk, Release::minor(4), &["moves", "one-node"]),
];

/// How releases before 0.9.0 say that something with a time does not happen, or else their longest time.
const NEVER_BEFORE_0_9: &[(&str, &str)] = &[
    ("backup-verify", "off"),
    ("backup-expire", "off"),
    ("scrub-every", "never"),
    ("replace-after", "366d"),
    ("fill-after", "24h"),
];

/// One file of settings.
struct File {
    reader: Reader,
    settings: Settings,
    text: String,
    /// True for the file of a disk that has no copies.
    is_of_one_folder: bool,
}

/// What has to become of one setting.
#[derive(Debug, PartialEq, Eq)]
enum Edit {
    /// The setting needs this release.
    Hide(Release),
    Rewrite(String),
}

/// `upkeep_file` has the settings of `sealblk upkeep`.
pub fn obstacles(release: Release, upkeep_file: &str) -> Result<Vec<Obstacle>, GoBackError> {
    let mut obstacles = Vec::new();
    for (path, reader) in installed(upkeep_file)? {
        // No release starts with a file that this one cannot read.
        let Ok(settings) = settings::read(&path) else { continue };
        let is_of_one_folder = path.starts_with(DISKS) && DiskFile::read(&path).is_ok_and(|disk| !disk.is_replicated());
        let text = settings::read_content(&path)
            .map(|content| String::from_utf8_lossy(&content).into_owned())
            .unwrap_or_default();
        if release < Release::minor(10) && settings.contains_key("id") && settings::is_on(&settings, "read-only") {
            obstacles.push(Obstacle {
                subject: path.display().to_string(),
                what: format!("{release} refuses read-only for a disk with copies"),
                remedy: Remedy::ByHand("remove that setting, after which the guest can write".to_owned()),
            });
        }
        obstacles.extend(File { reader, settings, text, is_of_one_folder }.obstacle(&path, release));
    }
    let skipped = backup_environment::skipped_lines();
    if release == Release::minor(8) && !skipped.is_empty() {
        obstacles.push(Obstacle {
            subject: backup_environment::INSTALLED.to_owned(),
            what: format!("{release} fails each night for a line that is no NAME=VALUE"),
            remedy: Remedy::ByHand(format!("put a # before line {}", skipped.join(", "))),
        });
    }
    Ok(obstacles)
}

fn installed(upkeep_file: &str) -> Result<Vec<(PathBuf, Reader)>, GoBackError> {
    let of_disks = disk_files(Path::new(DISKS))?.into_iter().chain(defaults::file());
    let mut files: Vec<_> = of_disks.map(|file| (file, Reader::Disk)).collect();
    files.push((REPLICA.into(), Reader::Replica));
    files.push((upkeep_file.into(), Reader::Upkeep));
    Ok(files)
}

impl File {
    fn obstacle(&self, path: &Path, release: Release) -> Option<Obstacle> {
        let mut names = Vec::new();
        let mut steps = Vec::new();
        let mut changes = Vec::new();
        for (name, setting) in &self.settings {
            let is_repeated = self.text.lines().filter(|line| line.split(':').next() == Some(name)).count() > 1;
            let once = (is_repeated && release < Release::minor(10)).then(|| Edit::Rewrite(setting.value.clone()));
            let Some(edit) = self.edit(name, &setting.value, release).or(once) else { continue };
            names.push(name.as_str());
            match edit {
                Edit::Hide(since) => {
                    steps.push(format!("turn {name} into a comment"));
                    changes.push(Change::hide(name, &format!("needs {since}: ")));
                }
                Edit::Rewrite(value) => {
                    let is_shorter = times::is_never(&setting.value) && !times::is_never(&value);
                    let remark = if is_shorter { format!(" ({release} has no longer time)") } else { String::new() };
                    steps.push(format!("write {name} as {value}{remark}"));
                    changes.push(Change::set(name, value));
                }
            }
        }
        if changes.is_empty() {
            return None;
        }
        let description = steps.join(", ");
        let remedy = match settings_edit::check(path, &changes) {
            Err(error) if error.kind() != std::io::ErrorKind::PermissionDenied => {
                Remedy::ByHand(format!("{description}, which sealblk cannot: {error}"))
            }
            _ => {
                let path = path.to_owned();
                let rewrite = move || {
                    settings_edit::rewrite(&path, &changes)
                        .map_err(|source| GoBackError::Open { path: path.clone(), source })
                };
                Remedy::Undo { description, work: Box::new(rewrite) }
            }
        };
        let what = format!("{release} refuses {}", names.join(", "));
        Some(Obstacle { subject: path.display().to_string(), what, remedy })
    }

    /// `None` if the release accepts the setting as it is.
    fn edit(&self, name: &str, value: &str, release: Release) -> Option<Edit> {
        if let Some(since) = release_of(self.reader, name).filter(|&since| release < since) {
            return Some(Edit::Hide(since));
        }
        if release < Release::minor(8) {
            if self.reader == Reader::Disk && name.starts_with("scrub-") && !self.has_scrubs_of_0_7() {
                return Some(Edit::Hide(Release::minor(8)));
            }
            // As a comment, the setting would give way to the rules in the defaults, which delete backups.
            if name == "backup-keep" && value.contains("all") {
                let rules = if value.contains('=') { value } else { "last=all" };
                return Some(Edit::Rewrite(rules.replace("all", &ALL_AS_COUNT.to_string())));
            }
        }
        if release < Release::minor(9) {
            return time_before_0_9(name, value).filter(|earlier| earlier != value).map(Edit::Rewrite);
        }
        None
    }

    /// Whether the file asks for scrubs that 0.7.0 had: those of a disk with copies, at a given interval.
    fn has_scrubs_of_0_7(&self) -> bool {
        !self.is_of_one_folder
            && settings::value(&self.settings, "scrub-every").is_some_and(|time| !times::is_never(time))
    }
}

/// The release that has brought a setting. `None` for one that all releases have.
pub fn release_of(reader: Reader, name: &str) -> Option<Release> {
    let mut rows = NEW_NAMES.iter();
    rows.find(|(of, _, names)| *of == reader && names.contains(&name)).map(|(_, since, _)| *since)
}

/// A time in the words of the releases before 0.9.0. `None` if the setting is no time, or needs no other words.
fn time_before_0_9(name: &str, value: &str) -> Option<String> {
    let (_, never) = NEVER_BEFORE_0_9.iter().find(|(setting, _)| *setting == name)?;
    if times::is_never(value) {
        return Some((*never).to_owned());
    }
    let days = times::parse(value)?.as_secs().div_ceil(times::DAY.as_secs());
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ');
    let is_known = unit.starts_with('d') || !unit.starts_with(['w', 'y']) && !name.starts_with("backup-");
    (!is_known).then(|| format!("{days}d"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// The text of a file after going back.
    fn gone_back(text: &str, reader: Reader, minor: u32) -> String {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        fs::write(&path, text).unwrap();
        let file = File {
            reader,
            settings: settings::read(&path).unwrap(),
            text: String::new(),
            is_of_one_folder: text.contains("dir:"),
        };
        if let Some(obstacle) = file.obstacle(&path, Release::minor(minor)) {
            let Remedy::Undo { work, .. } = obstacle.remedy else { return "by hand".to_owned() };
            work().unwrap();
        }
        fs::read_to_string(&path).unwrap()
    }

    #[test]
    fn backups_get_no_keys_after_their_setting_has_become_a_comment() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        let allows_keys = |text: &str| {
            fs::write(&path, text).unwrap();
            defaults::allows_keys_in_backups(&defaults::read(&path).unwrap())
        };
        for text in ["backup-keys: off\n", "  'backup-keys': No # mine\n  on-status: a\n", "backup-keys:\n  off\n"] {
            let hidden = gone_back(text, Reader::Disk, 8);
            assert!(hidden.starts_with("# ") && !allows_keys(&hidden), "{hidden}");
        }
        assert!(allows_keys(&gone_back("backup-keys: on\n", Reader::Disk, 8)));
        assert!(allows_keys("# backup-keys: off\n"));
        assert!(allows_keys("# needs 0.9.0: backup-keys: off\nbackup-keys: on\n"));
    }

    #[test]
    fn values_are_written_in_the_words_of_the_release_and_other_settings_become_comments() {
        for (minor, text, expected) in [
            (8, "backup-verify: 2w\nscrub-every: off\n", "backup-verify: 14d\nscrub-every: never\n"),
            (8, "backup-verify: never\nscrub-every: 12h\n", "backup-verify: off\nscrub-every: 12h\n"),
            (8, "backup-expire: 1y\nbackup-keep: all\n", "backup-expire: 365d\nbackup-keep: all\n"),
            (8, "  'trust-saved-vm': true\n  serial: 1w\n", "# needs 0.9.0:   'trust-saved-vm': true\n  serial: 1w\n"),
            (7, "backup-keep: all\n", "backup-keep: \"last=999999\"\n"),
            (7, "backup-keep: daily=7,monthly=all\n", "backup-keep: \"daily=7,monthly=999999\"\n"),
            (
                7,
                "backup-thaw: >-\n  a\n\n  b\nkey: k\n",
                "# needs 0.8.0: backup-thaw: >-\n# needs 0.8.0:   a\n\n# needs 0.8.0:   b\nkey: k\n",
            ),
            (7, "id: a\nscrub-every: 1w\nscrub-rate: 1M\n", "id: a\nscrub-every: 7d\nscrub-rate: 1M\n"),
            (7, "id: a\nscrub-rate: 1M\n", "id: a\n# needs 0.8.0: scrub-rate: 1M\n"),
            (7, "dir: a\nscrub-every: 7d\n", "dir: a\n# needs 0.8.0: scrub-every: 7d\n"),
            (6, "key: k\nbackup-keep: all\n", "key: k\n# needs 0.7.0: backup-keep: all\n"),
            (7, "{key: k, backup-verify: 7d}\n", "by hand"),
        ] {
            assert_eq!(gone_back(text, Reader::Disk, minor), expected, "0.{minor}");
        }
        assert_eq!(
            gone_back("port: 0\nscrub-every: no\n", Reader::Upkeep, 7),
            "# needs 0.8.0: port: 0\nscrub-every: never\n"
        );
    }
}
