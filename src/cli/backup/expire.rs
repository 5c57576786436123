//! Lets the backups of deleted volumes expire, for the schedule of a host or of a cluster.

use super::list::time_text;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::expiry::{Expired, Expiry};
use backup::{Archive, Manifest, Target};

/// Tells whether the volume of a backup is deleted. `None` if the volume is missing, and nobody is known to have deleted it.
pub type IsGone<'a> = dyn Fn(&Manifest) -> Result<Option<bool>, CliError> + 'a;

/// Goes through all archives of a target. The backups of a deleted volume stay for `after_s` seconds.
pub fn run(target: &Target, schedule: &str, after_s: u64, is_gone: &IsGone<'_>) -> Result<(), CliError> {
    let expiry = Expiry { schedule, after_s, now_s: now_s() };
    for archive in Archive::all(target)? {
        match in_archive(archive, expiry, is_gone) {
            // The archive may be that of another host, whose checks report the damage.
            Err(CliError::Backup(error)) if error.is_of_one_object() || target.is_directory() => {
                log::warn!("no backups of volume {} expire: {error}", archive.volume);
            }
            result => result?,
        }
    }
    Ok(())
}

fn in_archive(archive: Archive<'_>, expiry: Expiry<'_>, is_gone: &IsGone<'_>) -> Result<(), CliError> {
    for line in expiry.own_lines(archive)? {
        let disk = &line.newest.disk.name;
        match is_gone(&line.newest)? {
            Some(true) => {}
            Some(false) => {
                line.volume_exists()?;
                continue;
            }
            None if line.was_seen_gone() => {}
            None => {
                log::warn!(
                    "volume {} of {disk} is missing, and not known to be deleted, so its backups do not expire. See `sealblk site \
                     recover`, or delete them with `sealblk backup delete`",
                    archive.volume
                );
                continue;
            }
        }
        match line.volume_is_gone(expiry)? {
            Expired::NotBefore(time_s) => {
                let volume = archive.volume;
                let time = time_text(time_s);
                output::show(&format!("volume {volume} of {disk} is deleted: its backups expire after {time}\n"))?;
            }
            Expired::Deleted(ids) => {
                for id in ids {
                    output::show(&format!("deleted {disk}@{id}, which has expired\n"))?;
                }
            }
        }
    }
    Ok(())
}
