//! Chooses the backups that a prune keeps.

use std::collections::BTreeSet;
use std::str::FromStr;

use crate::BackupId;

/// How many backups of a volume to keep. A backup stays if any of the rules keeps it, and the newest one always stays.
///
/// Days, weeks and months are those of UTC. Only periods that have a backup count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// So many of the newest backups.
    pub last: usize,
    /// The newest backup of each of so many days.
    pub daily: usize,
    /// The newest backup of each of so many weeks, from Monday to Sunday.
    pub weekly: usize,
    /// The newest backup of each of so many months.
    pub monthly: usize,
}

impl Retention {
    /// The backups to keep.
    pub fn kept(&self, backups: &BTreeSet<BackupId>) -> BTreeSet<BackupId> {
        let mut kept = newest_of_periods(backups, self.last.max(1), |id| id);
        kept.extend(newest_of_periods(backups, self.daily, |id| id.begun().date()));
        kept.extend(newest_of_periods(backups, self.weekly, |id| {
            let date = id.begun().iso_week_date();
            (date.year(), date.week())
        }));
        kept.extend(newest_of_periods(backups, self.monthly, |id| id.begun().date().first_of_month()));
        kept
    }
}

/// Parses a setting such as `daily=7,weekly=4`.
impl FromStr for Retention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Retention, &'static str> {
        const FORM: &str = "write counts for last, daily, weekly or monthly, such as daily=7,weekly=4";
        let mut retention = Retention::default();
        for rule in text.split(',') {
            let (period, count) = rule.split_once('=').ok_or(FORM)?;
            let field = match period.trim() {
                "last" => &mut retention.last,
                "daily" => &mut retention.daily,
                "weekly" => &mut retention.weekly,
                "monthly" => &mut retention.monthly,
                _ => return Err(FORM),
            };
            *field = count.trim().parse().map_err(|_| FORM)?;
        }
        Ok(retention)
    }
}

/// The newest backup in each of the last `count` periods.
fn newest_of_periods<Period: PartialEq>(
    backups: &BTreeSet<BackupId>,
    count: usize,
    period_of: impl Fn(BackupId) -> Period,
) -> BTreeSet<BackupId> {
    let mut newest: Vec<BackupId> = backups.iter().rev().copied().collect();
    newest.dedup_by_key(|id| period_of(*id));
    newest.into_iter().take(count).collect()
}
