//! The options that freeze a guest for its backup.

use clap::Args;

use crate::cli::CliError;
use host_disks::freeze::{FreezeError, Frozen};
use manager::operations::backup::FreezeCommands;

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

impl FreezeArgs {
    pub fn is_given(&self) -> bool {
        self.freeze.is_some()
    }

    /// Does some work while the guest is frozen, if the user has given the commands.
    pub fn around<T>(&self, work: impl FnOnce() -> Result<T, CliError>) -> Result<T, CliError> {
        let (Some(freeze), Some(thaw)) = (self.freeze.clone(), self.thaw.clone()) else { return work() };
        let frozen = Frozen::freeze(&FreezeCommands { freeze, thaw }, None).map_err(no_backup)?;
        let done = work();
        let thawed = frozen.thaw();
        let done = done?;
        thawed.map_err(no_backup)?;
        Ok(done)
    }
}

fn no_backup(error: FreezeError) -> CliError {
    let reason = match error {
        FreezeError::Freeze => "the command of --freeze has failed".to_owned(),
        FreezeError::Thaw => "the command of --thaw has failed: the guest may still be frozen".to_owned(),
        FreezeError::Shell(error) => format!("the commands of --freeze and --thaw cannot run: {error}"),
    };
    CliError::Backups(format!("no backup was made, because {reason}"))
}
