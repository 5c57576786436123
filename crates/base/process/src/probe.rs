//! Shows a test what the threads of a process are doing. Only in builds with the feature `testing`.
//!
//! A test that wants to see that something does *not* happen first needs proof that the process has had its chance.
//! Time that has passed is no such proof on a busy machine.

use std::fs;

/// Whether every thread of a process waits, and none has run between two looks.
///
/// A message, a signal or a kick wakes its thread before the sender continues. So a process that rests has handled
/// everything that it was sent earlier and listens to.
pub fn is_at_rest(pid: u32) -> bool {
    let switches = || read_of_threads(pid, "status").iter().map(|status| switches_if_waiting(status)).collect();
    let first: Option<Vec<String>> = switches();
    first.is_some() && first == switches()
}

/// How often a waiting thread has given up the processor. `None` for a thread that runs, or is ready to.
fn switches_if_waiting(status: &str) -> Option<String> {
    if field(status, "State:")?.starts_with('R') {
        return None;
    }
    field(status, "voluntary_ctxt_switches:").map(str::to_owned)
}

/// How often the other threads of this process have begun to wait. A thread that polls adds one for each attempt.
pub fn waits_of_other_threads() -> u64 {
    let waits = |status: &String| field(status, "voluntary_ctxt_switches:")?.parse::<u64>().ok();
    let all: u64 = read_of_threads(std::process::id(), "status").iter().filter_map(waits).sum();
    let own = fs::read_to_string("/proc/thread-self/status").ok().as_ref().and_then(waits);
    all.saturating_sub(own.unwrap_or(0))
}

/// How often the threads of a process that have this name have begun to wait.
pub fn waits_of_thread(pid: u32, name: &str) -> u64 {
    let mut statuses = read_of_threads(pid, "status");
    statuses.retain(|status| field(status, "Name:") == Some(name));
    statuses.iter().filter_map(|status| field(status, "voluntary_ctxt_switches:")?.parse::<u64>().ok()).sum()
}

/// Counts the threads of a process that are blocked in a system call, such as `libc::SYS_bind`.
pub fn count_blocked_in(pid: u32, system_call: libc::c_long) -> usize {
    let start = format!("{system_call} ");
    read_of_threads(pid, "syscall").iter().filter(|call| call.starts_with(&start)).count()
}

/// Whether a thread of the process sleeps for a set time, as between two attempts to get a lock.
pub fn is_between_attempts(pid: u32) -> bool {
    count_blocked_in(pid, libc::SYS_clock_nanosleep) > 0
}

/// Whether a thread of the process waits for a frozen file system.
pub fn waits_for_thaw(pid: u32) -> bool {
    read_of_threads(pid, "wchan").iter().any(|function| function.starts_with("percpu_rwsem_wait"))
}

/// Whether the process has set up a handler for a signal, such as `libc::SIGTERM`.
pub fn catches(pid: u32, signal: libc::c_int) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = field(&status, "SigCgt:").and_then(|mask| u64::from_str_radix(mask, 16).ok());
    caught.is_some_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// Reads one file in `/proc` of each thread. Threads that end meanwhile are left out.
fn read_of_threads(pid: u32, file: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("a process that runs");
    threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join(file)).ok()).collect()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}
