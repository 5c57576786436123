//! The restore of a damaged backup: its option, and the report of what is lost.

use clap::Args;

use crate::cli::{CliError, output, size};
use backup::{LostRanges, Manifest, OnDamage};

/// The option that lets a restore go past damage.
#[derive(Args)]
pub struct PartialArg {
    /// Restore all that is whole of a damaged backup. The lost ranges read as zeros and are listed, and the exit status
    /// is 3
    #[arg(long)]
    partial: bool,
}

impl PartialArg {
    pub fn on_damage(&self) -> OnDamage {
        if self.partial { OnDamage::Skip } else { OnDamage::Fail }
    }
}

/// Prints the lost ranges of a restored disk, one on each line.
pub fn list_lost(disk: &str, lost: &LostRanges) -> Result<(), CliError> {
    for range in &lost.0 {
        output::show(&format!("lost {disk}: {} bytes at offset {}\n", range.end - range.start, range.start))?;
    }
    Ok(())
}

/// The result of a restore that has run to its end. `skipped` are the ranges whose pieces the target has lost.
pub fn into_result(manifest: &Manifest, skipped: &LostRanges) -> Result<(), CliError> {
    let mut lacks = Vec::new();
    if !skipped.is_empty() {
        lacks.push(format!("{}, which read as zeros", size::rounded(skipped.bytes())));
    }
    if !manifest.contents.lost.is_empty() {
        lacks.push(format!(
            "{} that the disk had lost before the backup",
            size::rounded(manifest.contents.lost.bytes())
        ));
    }
    if lacks.is_empty() {
        return Ok(());
    }
    Err(CliError::PartlyRestored(format!("the restore lacks {}: check its file systems", lacks.join(", and "))))
}
