//! Reads and writes settings files: flat YAML, in which `name: value` stands for the option `--name value`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde_saphyr::Spanned;

use crate::{ManagerError, settings_command, shared_settings};
use process::small_file;

/// The settings of one file by their names. Each value knows its line.
pub type Settings = BTreeMap<String, Spanned<String>>;

/// Reads the settings in a file.
pub fn read(file: &Path) -> Result<Settings, ManagerError> {
    let failed = |line, what| ManagerError::SettingsFile { file: file.to_owned(), line, what };
    let content = read_content(file).map_err(|error| failed(None, format!("cannot be read: {error}")))?;
    let options = serde_saphyr::options! {
        // An excerpt for the error message could have a key in it.
        with_snippet: false,
    };
    // A comment may be in any encoding.
    let text = without_overridden(&String::from_utf8_lossy(&content));
    let mut settings: Settings = serde_saphyr::from_str_with_options(&text, options).map_err(|error| {
        let line = error.location().map(|location| location.line());
        let flaw = line.and_then(|line| small_file::flaw_of_yaml(&text, line));
        let written = line.and_then(|line| text.lines().nth(line.checked_sub(1)? as usize)).unwrap_or_default();
        let flaw = flaw.or((written.matches(": ").count() > 1).then_some("put a value that contains `: ` in quotes"));
        failed(line, flaw.unwrap_or("write `name: value`, and each name once").to_owned())
    })?;
    settings_command::complete_all(&mut settings, &text);
    if str::from_utf8(&content).is_err()
        && let Some(setting) = settings.values().find(|setting| setting.value.contains(char::REPLACEMENT_CHARACTER))
    {
        return Err(mistake(file, setting, "this is not UTF-8: save the file in UTF-8"));
    }
    Ok(settings)
}

/// Turns each line into a comment whose setting follows a disk, and comes again later. A script may append such a setting
/// after `disk attach` has written it.
fn without_overridden(text: &str) -> String {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let name_in = |line: &'_ str| shared_settings::NAMES.iter().find(|name| line.split(':').next() == Some(name));
    let mut kept = String::new();
    for (index, line) in lines.iter().enumerate() {
        if name_in(line).is_some_and(|name| lines[index + 1..].iter().any(|later| name_in(later) == Some(name))) {
            kept += "# ";
        }
        kept += line;
    }
    kept
}

/// Reads the bytes of a settings file, without a byte order mark.
pub fn read_content(file: &Path) -> io::Result<small_file::Content> {
    let content = small_file::read(file, MEBIBYTES_MAX)?;
    Ok(small_file::as_utf8(&content))
}

/// The value of a setting, if the file contains it.
pub fn value<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.get(name).map(|setting| setting.value.as_str())
}

/// Whether the file contains a switch, such as `read-only`, and turns it on.
pub fn is_on(settings: &Settings, name: &str) -> bool {
    value(settings, name).and_then(boolean) == Some(true)
}

/// The error for a wrong setting. It names the file and the line.
pub fn mistake(file: &Path, setting: &Spanned<String>, what: impl Into<String>) -> ManagerError {
    ManagerError::SettingsFile { file: file.to_owned(), line: Some(setting.referenced.line()), what: what.into() }
}

/// Parses the words for true and false of YAML 1.1 and 1.2, in capitals or not. Python writes `True`, and the users of
/// Ansible write `yes`.
pub fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Formats a setting as a line of a file, which [`read`] gives back unchanged.
pub fn line(name: &str, value: &str) -> String {
    if needs_quotes(value) {
        // YAML reads the strings of JSON.
        return format!("{name}: {}\n", serde_json::Value::from(value));
    }
    format!("{name}: {value}\n")
}

fn needs_quotes(value: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/:._-".contains(c);
    let is_null = value.is_empty() || value.eq_ignore_ascii_case("null");
    is_null || !value.chars().all(is_plain) || value.ends_with(':') || value.starts_with('-')
}

/// A file or folder that a setting names.
pub struct SettingPath {
    pub path: PathBuf,
    /// True if the service writes there, false if it only reads.
    pub is_written: bool,
}

/// The path in a setting. `None` for a setting that names no file.
pub fn path_of(name: &str, value: &str) -> Option<SettingPath> {
    let path = match name {
        "view" | "key" | "namespace-key" => value.strip_prefix("file:")?,
        "dir" | "root" | "socket" | "kubeconfig" | "wrapping-key" => value,
        "tls-cert" | "tls-key" | "tls-ca" | "tls-crl" | "etcd-ca" | "etcd-cert" | "etcd-key" => value,
        _ => return None,
    };
    let is_written = matches!(name, "dir" | "root" | "socket" | "view");
    Some(SettingPath { path: path.into(), is_written })
}

const MEBIBYTES_MAX: u64 = 1;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn settings_may_be_in_utf16_and_comments_in_latin1() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let utf16: Vec<u8> = "\u{feff}dir: a\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [&utf16[..], b"# M\xfcller\ndir: a\n"] {
            fs::write(file.path(), content).unwrap();
            assert_eq!(read(file.path()).unwrap()["dir"].value, "a");
        }
        fs::write(file.path(), b"socket: s\ndir: m\xfcller\n").unwrap();
        let error = read(file.path()).unwrap_err().to_string();
        assert!(error.contains("line 2: this is not UTF-8"), "{error}");
    }

    #[test]
    fn appended_setting_overrides_one_that_has_followed_the_disk() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "iops: 10\niops-burst: 30\nsocket: s\niops: 20\n").unwrap();
        let settings = read(file.path()).unwrap();
        assert_eq!(value(&settings, "iops"), Some("20"));
        assert_eq!(settings["iops"].referenced.line(), 4);
        assert_eq!(value(&settings, "iops-burst"), Some("30"));
        fs::write(file.path(), "key: a\nkey: b\n").unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("each name once"));
    }

    #[test]
    fn written_settings_are_read_back_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for value in
            ["file:/etc/a.yaml", "007", "1e3", "true", "Null", "-", "a:", "a #b", "\"'\\", "a\nsocket: b", "ä "]
        {
            fs::write(file.path(), line("key", value)).unwrap();
            assert_eq!(read(file.path()).unwrap()["key"].value, value);
        }
    }
}
