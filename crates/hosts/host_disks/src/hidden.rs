//! Paths that a service of the package cannot use, as its unit hides them or makes them read-only.

use std::path::{Path, PathBuf};

use crate::Service;
use manager::ManagerError;
use manager::settings::{self, SettingPath, Settings, path_of};

/// Why a service cannot use a path.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("the service runs in /, and does not find {}: write the whole path", .path.display())]
    Relative { path: PathBuf },
    #[error(
        "the service cannot {} {}, because of {setting}= in its unit: use another place, such as /var/lib/sealblk for \
         volumes and /etc/sealblk for keys",
        if *.is_written { "write to" } else { "read" },
        .place.display()
    )]
    Forbidden { place: PathBuf, is_written: bool, setting: &'static str },
}

/// Fails for the first setting of a service whose path the service cannot use.
pub fn check(file: &Path, settings: &Settings, service: &Service) -> Result<(), ManagerError> {
    for (name, setting) in settings {
        let Some(SettingPath { path, is_written }) = path_of(name, &setting.value) else { continue };
        if let Some(obstacle) = obstacle(&path, is_written, service) {
            return Err(settings::mistake(file, setting, obstacle.to_string()));
        }
    }
    Ok(())
}

/// Says why a service cannot use a path. `None` if it can.
pub(crate) fn obstacle(path: &Path, is_written: bool, service: &Service) -> Option<Obstacle> {
    if path.is_relative() && unit_setting(service, "WorkingDirectory", "").is_empty() {
        return Some(Obstacle::Relative { path: path.to_owned() });
    }
    // The path may lead through links, and the data file of a volume may be a link, too.
    for place in [path.to_owned(), resolved(path), resolved(&path.join("data"))] {
        if let Some(rule) = RULES.iter().find(|rule| rule.covers(&place))
            && rule.forbids(is_written, service)
        {
            if is_exception(&place, service) {
                return None;
            }
            return Some(Obstacle::Forbidden { place, is_written, setting: rule.setting });
        }
    }
    None
}

/// The value of a setting in a service's unit. Without systemd it is `packaged`, the value in the package's unit.
fn unit_setting(service: &Service, name: &str, packaged: &str) -> String {
    service.property(name).unwrap_or_else(|_| packaged.to_owned())
}

/// Whether a service's unit allows a path in spite of the rules.
fn is_exception(place: &Path, service: &Service) -> bool {
    for name in ["BindPaths", "BindReadOnlyPaths", "ReadWritePaths"] {
        let paths = unit_setting(service, name, "");
        for allowed in paths.split([' ', ':']) {
            if allowed.contains('/') && place.starts_with(allowed.trim_start_matches(['-', '+'])) {
                return true;
            }
        }
    }
    false
}

/// Resolves the links in a path, as far as the path exists.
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
    /// True if the service can still read the folders.
    is_read_only: bool,
}

impl Rule {
    fn covers(&self, place: &Path) -> bool {
        self.folders.iter().any(|folder| place.starts_with(folder))
    }

    /// Whether the service's unit keeps it from reading, or from writing, the folders of this rule.
    fn forbids(&self, is_written: bool, service: &Service) -> bool {
        if self.is_read_only && !is_written {
            return false;
        }
        match unit_setting(service, self.setting, self.packaged).as_str() {
            "no" => false,
            "read-only" => is_written,
            _ => true,
        }
    }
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
