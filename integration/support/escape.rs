//! Attempts to do what a process must not be able to do, made in the process itself: see `crates/base/process/src/sandbox/escape.rs`.

use std::fs;
use std::path::Path;

use super::process::Process;

/// Has a process make its attempts, which was started with `SEALBLK_ESCAPE` and this folder. All but those in `allowed`
/// must be refused.
pub fn assert_no_escape(process: &mut Process, folder: &Path, allowed: &[&str]) {
    for (what, error) in attempts(process, folder) {
        let is_refused = matches!(error, Some(libc::EPERM | libc::EACCES | libc::ENOSYS));
        assert_eq!(is_refused, !allowed.contains(&what.as_str()), "{what}: {error:?}\n{}", process.said());
    }
}

/// Each attempt, and the number of its error. None if it succeeded.
fn attempts(process: &mut Process, folder: &Path) -> Vec<(String, Option<i32>)> {
    fs::write(folder.join("now"), "").expect("the sign to begin");
    process.await_line("escape: the end");
    let said = process.said();
    let lines = said.lines().filter_map(|line| line.split_once("escape: ")).map(|(_, attempt)| attempt);
    let attempts = lines.filter_map(|line| match (line.strip_prefix("can "), line.strip_prefix("cannot ")) {
        (Some(what), _) => Some((what.to_owned(), None)),
        (_, Some(failed)) => {
            let (what, error) = failed.split_once(": ")?;
            let number = error.rsplit_once("(os error ")?.1.trim_end_matches(')');
            Some((what.to_owned(), Some(number.parse().expect("a number"))))
        }
        _ => None,
    });
    let attempts: Vec<_> = attempts.collect();
    assert!(attempts.len() > 10, "{said}");
    attempts
}

/// Checks that every thread of a process is restricted.
pub fn assert_confined(pid: u32) {
    /// Kept where the limit of locked memory cannot be raised.
    const CAP_IPC_LOCK: u64 = 1 << 14;
    for thread in fs::read_dir(format!("/proc/{pid}/task")).expect("its threads").flatten() {
        // It may have ended.
        let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(":\t"));
            u64::from_str_radix(value.expect("a field of the status"), 16).expect("a number")
        };
        assert_eq!((field("NoNewPrivs"), field("Seccomp")), (1, 2), "{status}");
        assert_eq!((field("CapPrm") | field("CapEff")) & !CAP_IPC_LOCK, 0, "{status}");
    }
}
