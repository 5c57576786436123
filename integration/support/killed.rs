//! Kills a command at a chosen system call, with `strace`.

use std::os::unix::process::ExitStatusExt;
use std::process::Output;

/// The arguments by which `strace` kills a program when its main thread makes this system call for the `nth` time.
pub fn strace_arguments(system_call: &str, nth: u32) -> [String; 3] {
    [
        "--output=/dev/null".to_owned(),
        format!("--trace={system_call}"),
        format!("--inject={system_call}:signal=KILL:when={nth}"),
    ]
}

/// Whether a command was killed. Otherwise it must have succeeded.
pub fn is_killed(output: &Output) -> bool {
    // A shell reports the signal in its exit status.
    let is_killed = output.status.signal() == Some(libc::SIGKILL) || output.status.code() == Some(128 + libc::SIGKILL);
    assert!(is_killed || output.status.success(), "{output:?}");
    is_killed
}
