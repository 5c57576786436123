//! Starts other programs. Clippy refuses `Command::new` elsewhere.
//!
//! A program has no time limit unless its caller gives it one: `mkfs` or a user's hook may rightly take hours.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::Duration;
use std::{env, io};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::wait::poll_while;

/// The command for a program. A name without a slash is looked for on the user's search path, and then on [`SYSTEM_PATH`].
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let program = program.as_ref();
    let mut command = plain_command(program);
    if !program.as_encoded_bytes().contains(&b'/') {
        command.env("PATH", search_path(env::var_os("PATH")));
    }
    command
}

/// The command for another process of sealblk, whose file is `program`.
pub fn sealblk(program: impl AsRef<Path>) -> Command {
    let mut command = plain_command(program.as_ref().as_os_str());
    command.arg0("sealblk");
    // The process is not the service that systemd has started, and must not notify systemd.
    command.env_remove("NOTIFY_SOCKET");
    command
}

/// The command for a shell script. It may run a user's commands, so it has the user's search path as it is.
pub fn shell(script: &str) -> Command {
    let mut command = plain_command(OsStr::new("sh"));
    command.args(["-c", script]);
    command
}

/// Runs a program with `--version`.
///
/// # Errors
///
/// `TimedOut` if the program has not ended after a minute.
pub fn ask_version(program: impl AsRef<OsStr>) -> io::Result<Output> {
    let mut command = command(program);
    command.arg("--version").process_group(0);
    // The answer fits into the pipes.
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    match wait_or_kill(&mut child, VERSION_TIME_LIMIT)? {
        Some(_) => child.wait_with_output(),
        None => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Waits for the end of a program that leads its own process group. After `limit` it kills the group, and returns `None`.
pub fn wait_or_kill(child: &mut Child, limit: Duration) -> io::Result<Option<ExitStatus>> {
    let status = poll_while(LOOK_INTERVAL, limit, || child.try_wait(), |status| matches!(status, Ok(None)))?;
    if status.is_none() {
        kill_process_group(Pid::from_child(child), Signal::KILL)?;
        child.wait()?;
    }
    Ok(status)
}

#[expect(clippy::disallowed_methods, reason = "this is the helper")]
fn plain_command(program: &OsStr) -> Command {
    Command::new(program)
}

/// The user's search path, followed by the system's. It has no empty part, which would stand for the present directory.
fn search_path(of_user: Option<OsString>) -> OsString {
    let of_user = of_user.unwrap_or_default();
    let folders = env::split_paths(&of_user).chain(env::split_paths(SYSTEM_PATH));
    env::join_paths(folders.filter(|folder| folder.is_absolute())).unwrap_or_else(|_| SYSTEM_PATH.into())
}

/// The search path that systemd gives to services. That of a user may lack some of these folders.
pub const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const VERSION_TIME_LIMIT: Duration = Duration::from_secs(60);
const LOOK_INTERVAL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::wait::FOREVER;

    #[test]
    fn programs_are_never_looked_for_in_the_present_directory() {
        assert_eq!(search_path(None), SYSTEM_PATH);
        assert_eq!(search_path(Some(":/opt:.:".into())), OsString::from(format!("/opt:{SYSTEM_PATH}")));
    }

    #[test]
    fn only_a_program_that_is_looked_for_gets_another_search_path() {
        assert_eq!(command("blkid").get_envs().count(), 1);
        assert_eq!(command("/usr/bin/etcd").get_envs().count(), 0);
        assert_eq!(shell("true").get_envs().count(), 0);
    }

    #[test]
    fn version_is_read_and_a_missing_program_is_not_found() {
        assert!(!ask_version("env").unwrap().stdout.is_empty());
        assert_eq!(ask_version("no-program-of-sealblk").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn program_that_ends_in_time_has_its_exit_status() {
        let mut child = shell("exit 3").process_group(0).spawn().unwrap();
        assert_eq!(wait_or_kill(&mut child, FOREVER).unwrap().unwrap().code(), Some(3));
    }

    #[test]
    fn late_program_is_killed_with_its_children() {
        let mut command = shell("sleep 3600 & echo; wait");
        let mut child = command.process_group(0).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = child.stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();
        assert_eq!(wait_or_kill(&mut child, Duration::ZERO).unwrap(), None);
        // The pipe is open as long as `sleep` runs.
        assert_eq!(output.read(&mut [0]).unwrap(), 0);
    }
}
