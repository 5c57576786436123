//! Protects the whole process before it handles its first key.

use std::io;

use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{DumpableBehavior, Resource, Rlimit, setrlimit};

/// Keeps other processes of the same user from reading this one's memory, and disables core dumps: `PR_SET_DUMPABLE` 0
/// and `RLIMIT_CORE` 0.
///
/// # Errors
///
/// The operating system's, when it refuses either.
pub fn protect() -> io::Result<()> {
    let none = Rlimit { current: Some(0), maximum: Some(0) };
    setrlimit(Resource::Core, none)?;
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Keeps all memory of this process out of swap, for a key that a library holds. A process whose limit of locked memory cannot
/// be lifted stays as it is, as its allocations would fail.
pub fn lock_all_memory() {
    let unlimited = Rlimit { current: None, maximum: None };
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    if let Err(error) = setrlimit(Resource::Memlock, unlimited).and_then(|()| mlockall(flags)) {
        log::debug!("the memory of this process may be swapped: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In a child process, because `protect` cannot be undone.
    #[test]
    fn protect_disables_core_dumps_and_ptrace() {
        // SAFETY: the child makes system calls only, and ends without running anything of the parent's.
        let child = unsafe { libc::fork() };
        assert!(child >= 0);
        if child == 0 {
            let protected = protect().is_ok()
                && matches!(rustix::process::dumpable_behavior(), Ok(DumpableBehavior::NotDumpable))
                && rustix::process::getrlimit(Resource::Core).current == Some(0);
            // SAFETY: ends the child.
            unsafe { libc::_exit(if protected { 0 } else { 1 }) };
        }
        let mut status = 0;
        // SAFETY: `child` is this test's own, and `status` is live.
        assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
        assert_eq!(status, 0, "the child found itself unprotected");
    }
}
