//! Runs the user's commands that freeze and thaw a guest's file systems.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use clap::Args;

use crate::cli::CliError;

/// The commands around the snapshots of a backup.
#[derive(Args)]
pub struct FreezeArgs {
    /// Shell command that freezes the guest's file systems before the snapshots are taken
    #[arg(long, value_name = "COMMAND", requires = "thaw")]
    freeze: Option<String>,
    /// Shell command that thaws the file systems. It also runs if the freeze fails, or if sealblk is killed
    #[arg(long, value_name = "COMMAND", requires = "freeze")]
    thaw: Option<String>,
}

/// A guest that is frozen, until the standard input of the shell ends. So the guest thaws however this process ends.
pub struct Frozen {
    /// `None` if the user has given no commands.
    shell: Option<Child>,
}

impl FreezeArgs {
    /// Freezes the guest. After an error the guest is thawed.
    pub fn freeze(&self) -> Result<Frozen, CliError> {
        let (Some(freeze), Some(thaw)) = (&self.freeze, &self.thaw) else { return Ok(Frozen { shell: None }) };
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "sh", freeze, thaw]).stdin(Stdio::piped()).stdout(Stdio::piped());
        // Ctrl-C must not reach the shell.
        let mut shell = command.process_group(0).spawn().map_err(cannot_run)?;
        let said = io::read_to_string(shell.stdout.take().expect("a pipe")).map_err(cannot_run)?;
        let frozen = Frozen { shell: Some(shell) };
        if said.trim() != "frozen" {
            let _ = frozen.thaw();
            return Err(CliError::Backups("no backup was made, because the command of --freeze has failed".to_owned()));
        }
        Ok(frozen)
    }
}

impl Frozen {
    /// Runs the command that thaws the guest, and waits for its end.
    pub fn thaw(self) -> Result<(), CliError> {
        let Some(mut shell) = self.shell else { return Ok(()) };
        // Waiting closes the shell's standard input.
        if shell.wait().map_err(cannot_run)?.success() {
            return Ok(());
        }
        let what = "no backup was made, because the command of --thaw has failed: the guest may still be frozen";
        Err(CliError::Backups(what.to_owned()))
    }
}

fn cannot_run(error: io::Error) -> CliError {
    CliError::Backups(format!("cannot run the commands of --freeze and --thaw: {error}"))
}

/// Freezes, says so, waits for the end of its input, and thaws. The commands write to standard error.
const SCRIPT: &str = r#"
trap '' PIPE HUP INT TERM
sh -c "$1" </dev/null >&2 && echo frozen
exec >&2
read -r _
sh -c "$2" </dev/null
"#;
