//! Says where a list of this host's disks has looked, and what it could not see.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::CliError;
use admin::discovery::Unseen;

/// Warns that a list of `count` disks may be incomplete. `unseen` comes from [`sentence`].
///
/// For an empty list this is an error, as a script would take that list for a host without disks.
pub fn report(dirs: &[PathBuf], count: usize, unseen: Option<String>) -> Result<(), CliError> {
    let Some(unseen) = unseen else { return Ok(()) };
    if count == 0 {
        return Err(CliError::NothingSeen { dirs: searched(dirs), unseen });
    }
    log::warn!("the list may be incomplete, as {unseen}");
    Ok(())
}

/// Lists the folders of a search, and marks those that do not exist.
pub fn searched(dirs: &[PathBuf]) -> String {
    let named = |dir: &PathBuf| match dir.try_exists() {
        Ok(false) => format!("{} (no such directory)", dir.display()),
        _ => dir.display().to_string(),
    };
    dirs.iter().map(named).collect::<Vec<_>>().join(", ")
}

/// Says what a search could not see, and what to do. `None` if the search has seen everything.
pub fn sentence(unread: &[Unseen], unanswered: &[Unseen]) -> Option<String> {
    let is_forbidden = |unseen: &&Unseen| unseen.error.kind() == ErrorKind::PermissionDenied;
    let forbidden = unanswered.iter().chain(unread).filter(is_forbidden).map(|one| one.path.display().to_string());
    let silent = unanswered.iter().filter(|one| !is_forbidden(one)).map(with_reason);
    let damaged = unread.iter().filter(|one| !is_forbidden(one)).map(with_reason);
    let mut parts = Vec::new();
    if let Some(paths) = first_few(forbidden) {
        parts.push(format!("this user may not see {paths}: run the command as root"));
    }
    if let Some(paths) = first_few(silent) {
        parts.push(format!("no status came from the process of {paths}: check its log"));
    }
    if let Some(paths) = first_few(damaged) {
        parts.push(format!("{paths} cannot be read"));
    }
    if parts.is_empty() { None } else { Some(parts.join("; ")) }
}

fn with_reason(Unseen { path, error }: &Unseen) -> String {
    match error.kind() {
        ErrorKind::WouldBlock => format!("{} (no answer in time)", path.display()),
        _ => format!("{} ({error})", path.display()),
    }
}

/// Joins the first few items, and counts the others. `None` if there are no items.
fn first_few(mut all: impl Iterator<Item = String>) -> Option<String> {
    let named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
    match all.count() {
        _ if named.is_empty() => None,
        0 => Some(named.join(", ")),
        more => Some(format!("{} and {more} more", named.join(", "))),
    }
}

const NAMED_MAX: usize = 3;
