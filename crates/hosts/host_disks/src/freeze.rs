//! Runs the user's commands that freeze and thaw a guest's file systems.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};
use std::time::Duration;

use manager::operations::backup::FreezeCommands;
use process::program;

/// A guest that is frozen, until the standard input of the shell ends. So the guest thaws however this process ends.
pub struct Frozen {
    shell: Child,
}

/// Why a guest was not frozen, or not thawed.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("the command that freezes it has failed")]
    Freeze,
    #[error("the command that thaws the guest has failed: the guest may still be frozen")]
    Thaw,
    #[error("cannot run the commands that freeze and thaw the guest: {0}")]
    Shell(#[from] io::Error),
}

impl Frozen {
    /// Freezes the guest. After an error the guest is thawed. A command that takes longer than `limit` is ended.
    pub fn freeze(commands: &FreezeCommands, limit: Option<Duration>) -> Result<Frozen, FreezeError> {
        let runner = limit.map(|limit| format!("timeout -k 10 {}", limit.as_secs())).unwrap_or_default();
        let mut command = program::shell(SCRIPT);
        command.args(["sh", &commands.freeze, &commands.thaw, &runner]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        // Ctrl-C must not reach the shell.
        let mut shell = command.process_group(0).spawn()?;
        let said = io::read_to_string(shell.stdout.take().expect("a pipe"))?;
        let frozen = Frozen { shell };
        if said.trim() != "frozen" {
            let _ = frozen.thaw();
            return Err(FreezeError::Freeze);
        }
        Ok(frozen)
    }

    /// Runs the command that thaws the guest, and waits for its end.
    pub fn thaw(mut self) -> Result<(), FreezeError> {
        log::debug!("thawing the guest");
        // Waiting closes the shell's standard input.
        if self.shell.wait()?.success() { Ok(()) } else { Err(FreezeError::Thaw) }
    }
}

/// Freezes, says so, waits for the end of its input, and thaws. The commands write to standard error.
///
/// systemd ends a service with SIGTERM to all its processes, which `timeout` does not ignore. So a thaw that fails within its time is repeated.
const SCRIPT: &str = r#"
trap '' PIPE HUP INT TERM
$3 sh -c "$1" </dev/null >&2 && echo frozen
exec >&2
read -r _
$3 sh -c "$2" </dev/null || { [ $? != 124 ] && $3 sh -c "$2" </dev/null; }
"#;
