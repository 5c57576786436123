//! Paths that a service of the package cannot use, as its unit hides them or makes them read-only.

use std::path::{Path, PathBuf};

use crate::cli::CliError;
use crate::cli::systemd::Service;
use manager::settings::{SettingPath, Settings, path_of};

/// Fails for the first setting of a service whose path the service cannot use.
pub fn check(file: &Path, settings: &Settings, service: &Service) -> Result<(), CliError> {
    for (name, setting) in settings {
        let Some(SettingPath { path, is_written }) = path_of(name, &setting.value) else { continue };
        if let Some(what) = obstacle(&path, is_written, service) {
            return Err(CliError::Config { file: file.to_owned(), line: Some(setting.referenced.line()), what });
        }
    }
    Ok(())
}

/// Why the service cannot use a path.
pub fn obstacle(path: &Path, is_written: bool, service: &Service) -> Option<String> {
    // Without systemd the unit counts as the package has it.
    let setting = |name, packaged: &str| service.property(name).unwrap_or_else(|_| packaged.to_owned());
    if path.is_relative() && setting("WorkingDirectory", "").is_empty() {
        return Some(format!("the service runs in /, and does not find {}: write the whole path", path.display()));
    }
    let places = [path.to_owned(), resolved(path), resolved(&path.join("data"))];
    let (place, rule) = places.iter().find_map(|place| {
        let rule = RULES.iter().find(|rule| rule.folders.iter().any(|folder| place.starts_with(folder)))?;
        let value = || setting(rule.setting, rule.packaged);
        let is_in_the_way = match (rule.is_read_only, is_written) {
            (true, false) => false,
            (_, true) => value() != "no",
            (false, false) => !["no", "read-only"].contains(&value().as_str()),
        };
        is_in_the_way.then_some((place, rule))
    })?;
    let exceptions = ["BindPaths", "BindReadOnlyPaths", "ReadWritePaths"].map(|name| setting(name, ""));
    let mut exceptions = exceptions.iter().flat_map(|paths| paths.split([' ', ':']));
    if exceptions
        .any(|exception| exception.contains('/') && place.starts_with(exception.trim_start_matches(['-', '+'])))
    {
        return None;
    }
    let cannot = if is_written { "write to" } else { "read" };
    Some(format!(
        "the service cannot {cannot} {}, because of {}= in its unit: use another place, such as /var/lib/sealblk for volumes and \
         /etc/sealblk for keys",
        place.display(),
        rule.setting
    ))
}

/// A path without links, as far as it exists.
fn resolved(path: &Path) -> PathBuf {
    let real = |above: &Path| {
        let mut real = above.canonicalize().ok()?;
        real.extend(path.strip_prefix(above).ok()?);
        Some(real)
    };
    path.ancestors().find_map(real).unwrap_or_else(|| path.to_owned())
}

/// A setting of systemd.exec(5) that keeps a service from folders.
struct Rule {
    setting: &'static str,
    /// Its value in the units of the package.
    packaged: &'static str,
    folders: &'static [&'static str],
    /// The service still sees the folders.
    is_read_only: bool,
}

const RULES: [Rule; 3] = [
    Rule { setting: "ProtectHome", packaged: "yes", folders: &["/home", "/root", "/run/user"], is_read_only: false },
    Rule { setting: "PrivateTmp", packaged: "yes", folders: &["/tmp", "/var/tmp"], is_read_only: false },
    Rule {
        setting: "ProtectSystem",
        packaged: "full",
        folders: &["/usr", "/boot", "/efi", "/etc"],
        is_read_only: true,
    },
];
