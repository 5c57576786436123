//! The host's defaults, in `/etc/sealblk/defaults.yaml`: this node's certificate, the place of its views, the
//! site's wrapping key, the target of nightly backups, and the command that hears of its status.
//!
//! [`VolumeOptions::with_defaults`](crate::VolumeOptions::with_defaults) fills them into what a command line leaves out.

use std::env;
use std::path::{Path, PathBuf};

use serde_saphyr::Spanned;

use crate::operations::backup::{Days, ScheduledTarget};
use crate::settings::{self, Settings};
use crate::{ManagerError, ViewPlace};
use backup::Retention;

/// The path of the defaults in the Debian package.
pub const DEFAULTS: &str = "/etc/sealblk/defaults.yaml";

/// The file with the defaults, if this host has one.
pub fn file() -> Option<PathBuf> {
    if let Some(file) = env::var_os(VARIABLE) {
        return if file.is_empty() { None } else { Some(file.into()) };
    }
    match Path::new(DEFAULTS).try_exists() {
        Ok(false) => None,
        // A user who may not see the file gets the error when it is read.
        Ok(true) | Err(_) => Some(DEFAULTS.into()),
    }
}

/// Reads and checks the defaults. Relative paths in them begin at the file's folder, as commands run anywhere.
///
/// `backup-keys: off` also counts in the comment that `sealblk go-back` has made of it.
pub fn read(file: &Path) -> Result<Settings, ManagerError> {
    let mut defaults = settings::read(file)?;
    let absolute = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    for (name, setting) in &mut defaults {
        let value = with_absolute_path(name, &setting.value, &absolute);
        setting.value = value.map_err(|what| settings::mistake(file, setting, what))?;
    }
    if let Some(setting) = hidden_backup_keys(file)
        && settings::boolean(&setting.value) == Some(false)
    {
        defaults.entry(BACKUP_KEYS.to_owned()).or_insert(setting);
    }
    check_complete(file, &defaults, CERTIFICATE)?;
    check_complete(file, &defaults, ETCD_IDENTITY)?;
    Ok(defaults)
}

/// The setting `backup-keys`, if `sealblk go-back` has turned it into a comment.
fn hidden_backup_keys(file: &Path) -> Option<Spanned<String>> {
    let content = settings::read_content(file).ok()?;
    let text = String::from_utf8_lossy(&content);
    let hidden: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("# needs 0.9.0: ")).collect();
    // The value may be on the next line. Other lines are left out, as a command of `on-status` need not be valid YAML.
    let single_lines = hidden.iter().map(|line| (*line).to_owned());
    let pairs_of_lines = hidden.windows(2).map(|pair| pair.join("\n"));
    for yaml in single_lines.chain(pairs_of_lines) {
        if let Ok(mut settings) = serde_saphyr::from_str::<Settings>(&yaml)
            && let Some(setting) = settings.remove(BACKUP_KEYS)
        {
            return Some(setting);
        }
    }
    None
}

/// The place where the service of a disk finds its view. `None` unless the service finds a certificate, too.
pub fn view_of_services() -> Result<Option<ViewPlace>, ManagerError> {
    // A service does not get this process's environment.
    if file() != Some(DEFAULTS.into()) {
        return Ok(None);
    }
    view_with_certificate(Path::new(DEFAULTS))
}

/// The place of the views that a file of defaults names. `None` unless the file names a certificate, too.
pub fn view_with_certificate(file: &Path) -> Result<Option<ViewPlace>, ManagerError> {
    let defaults = read(file)?;
    if !defaults.contains_key("tls-cert") {
        return Ok(None);
    }
    Ok(settings::value(&defaults, "view").and_then(|view| view.parse().ok()))
}

/// The file with the site's [wrapping key](crate::wrapped_keys), if the defaults name one.
pub fn wrapping_key_file(defaults: &Settings) -> Option<PathBuf> {
    settings::value(defaults, "wrapping-key").map(PathBuf::from)
}

/// Whether backups get the key of their volume in wrapped form.
pub fn allows_keys_in_backups(defaults: &Settings) -> bool {
    settings::value(defaults, BACKUP_KEYS).and_then(settings::boolean) != Some(false)
}

/// The value of a default, with its path made absolute. The error says why the file cannot contain this setting.
fn with_absolute_path(name: &str, value: &str, file: &Path) -> Result<String, String> {
    match name {
        "view" => match value.parse()? {
            ViewPlace::Folder(dir) => Ok(format!("file:{}", file.with_file_name(dir).display())),
            ViewPlace::Etcd(_) => Ok(value.to_owned()),
            ViewPlace::Kubernetes(_) => Err("that is the view of one volume: write file:DIR or etcd:URL,...".into()),
        },
        "backup" => value.parse::<ScheduledTarget>().map(|_| value.to_owned()).map_err(str::to_owned),
        "backup-keep" => value.parse::<Retention>().map(|_| value.to_owned()).map_err(str::to_owned),
        "backup-verify" | "backup-expire" => value.parse::<Days>().map(|_| value.to_owned()).map_err(str::to_owned),
        "backup-keys" => settings::boolean(value).map(|_| value.to_owned()).ok_or_else(|| "write on or off".to_owned()),
        "etcd-prefix" | "on-status" => Ok(value.to_owned()),
        // The keys of disks are written with this prefix.
        "wrapping-key" => Ok(file.with_file_name(value.trim_start_matches("file:")).display().to_string()),
        _ if NAMES.contains(&name) => Ok(file.with_file_name(value).display().to_string()),
        _ => Err(format!("'{name}' has no default: there are {}", NAMES.join(", "))),
    }
}

/// Reads the defaults of this host. They are empty if the host has no such file.
pub fn of_host() -> Result<Settings, ManagerError> {
    match file() {
        Some(file) => read(&file),
        None => Ok(Settings::new()),
    }
}

/// Fails if a file contains only some of the settings that belong together.
pub(crate) fn check_complete(file: &Path, settings: &Settings, group: &[&str]) -> Result<(), ManagerError> {
    let count = group.iter().filter(|name| settings.contains_key(**name)).count();
    if count == 0 || count == group.len() {
        return Ok(());
    }
    let what = format!("give all of {}, or none", group.join(", "));
    Err(ManagerError::SettingsFile { file: file.to_owned(), line: None, what })
}

/// The environment variable that names another file, or none if it is empty.
pub const VARIABLE: &str = "SEALBLK_DEFAULTS";
/// The settings that can have a default.
pub const NAMES: &[&str] = &[
    "view",
    "tls-cert",
    "tls-key",
    "tls-ca",
    "tls-crl",
    "etcd-ca",
    "etcd-cert",
    "etcd-key",
    "etcd-prefix",
    "wrapping-key",
    "backup",
    "backup-keep",
    "backup-verify",
    "backup-expire",
    "backup-keys",
    "on-status",
];
const BACKUP_KEYS: &str = "backup-keys";
pub(crate) const CERTIFICATE: &[&str] = &["tls-cert", "tls-key", "tls-ca"];
pub(crate) const ETCD_IDENTITY: &[&str] = &["etcd-cert", "etcd-key"];
