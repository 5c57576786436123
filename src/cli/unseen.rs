//! Says where a list of this host's disks has looked, and what it could not see.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::CliError;
use admin::discovery::Unseen;

/// Warns that a list with `count` lines may lack some. `unseen` is from [`sentence`].
///
/// # Errors
///
/// [`CliError::NothingSeen`] in place of the warning if the list is empty: a script would take that for a host
/// without disks.
pub fn report(dirs: &[PathBuf], count: usize, unseen: Option<String>) -> Result<(), CliError> {
    let Some(unseen) = unseen else { return Ok(()) };
    if count == 0 {
        return Err(CliError::NothingSeen { dirs: searched(dirs), unseen });
    }
    log::warn!("the list may be incomplete, as {unseen}");
    Ok(())
}

/// The folders of a search, for people.
pub fn searched(dirs: &[PathBuf]) -> String {
    let named = |dir: &PathBuf| match dir.try_exists() {
        Ok(false) => format!("{} (no such folder)", dir.display()),
        _ => dir.display().to_string(),
    };
    dirs.iter().map(named).collect::<Vec<_>>().join(", ")
}

/// What a search could not see, and what to do. None if it has seen everything.
pub fn sentence(unread: &[Unseen], unanswered: &[Unseen]) -> Option<String> {
    let is_forbidden = |unseen: &&Unseen| unseen.error.kind() == ErrorKind::PermissionDenied;
    let forbidden = unanswered.iter().chain(unread).filter(is_forbidden).map(|one| one.path.display().to_string());
    let silent = unanswered.iter().filter(|one| !is_forbidden(one)).map(with_reason);
    let damaged = unread.iter().filter(|one| !is_forbidden(one)).map(with_reason);
    let parts = [
        first_few(forbidden).map(|paths| format!("this user may not see {paths}: run the command as root")),
        first_few(silent).map(|paths| format!("no status came from the process of {paths}: check its log")),
        first_few(damaged).map(|paths| format!("{paths} cannot be read")),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn with_reason(Unseen { path, error }: &Unseen) -> String {
    match error.kind() {
        ErrorKind::WouldBlock => format!("{} (no answer in time)", path.display()),
        _ => format!("{} ({error})", path.display()),
    }
}

fn first_few(mut all: impl Iterator<Item = String>) -> Option<String> {
    let named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
    match all.count() {
        _ if named.is_empty() => None,
        0 => Some(named.join(", ")),
        more => Some(format!("{} and {more} more", named.join(", "))),
    }
}

const NAMED_MAX: usize = 3;
