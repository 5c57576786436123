//! Chooses the backups that a prune keeps.

use std::collections::BTreeSet;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;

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
    /// True if a setting has named a period twice.
    pub is_ambiguous: bool,
}

impl Retention {
    /// Keeps every backup.
    pub const ALL: Retention = Retention { last: usize::MAX, daily: 0, weekly: 0, monthly: 0, is_ambiguous: false };

    /// Fails for rules that are likely to be a mistake. Nothing is pruned by such rules, but they keep no disk from
    /// starting.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.is_ambiguous {
            return Err("give each of last, daily, weekly and monthly at most once");
        }
        if [self.last, self.daily, self.weekly, self.monthly] == [0; 4] {
            return Err("a count of 0 would delete all backups but one: keep the last 1 for that, or keep all");
        }
        Ok(())
    }

    /// The options of `sealblk backup prune` that give these rules.
    pub fn as_options(&self) -> String {
        let rules = [("last", self.last), ("daily", self.daily), ("weekly", self.weekly), ("monthly", self.monthly)];
        let given = rules.iter().filter(|(_, count)| *count > 0);
        let options = given.map(|(period, count)| format!("--keep-{period} {}", count.min(&ALL_AS_COUNT)));
        options.collect::<Vec<_>>().join(" ")
    }
}

/// The count that stands for `all` where only numbers are taken.
pub const ALL_AS_COUNT: usize = 999_999;

/// Parses a setting such as `daily=7,weekly=4`, `daily=7,monthly=all` or `all`.
impl FromStr for Retention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Retention, &'static str> {
        const FORM: &str = "write all, or counts for last, daily, weekly or monthly, such as daily=7,weekly=4";
        if text.trim() == "all" {
            return Ok(Retention::ALL);
        }
        let mut retention = Retention::default();
        let mut periods = BTreeSet::new();
        for rule in text.split(',') {
            let (period, count) = rule.split_once('=').ok_or(FORM)?;
            retention.is_ambiguous |= !periods.insert(period.trim());
            let field = match period.trim() {
                "last" => &mut retention.last,
                "daily" => &mut retention.daily,
                "weekly" => &mut retention.weekly,
                "monthly" => &mut retention.monthly,
                _ => return Err(FORM),
            };
            *field = match count.trim() {
                "all" => usize::MAX,
                count => count.parse().map_err(|_| FORM)?,
            };
        }
        Ok(retention)
    }
}

/// Applies a [`Retention`] to backups that come newest first.
///
/// The order is that of the backups' ids, and a time only names a period. So a backup from a night with a wrong clock
/// takes one place in each rule, and leaves in its turn.
#[derive(Clone)]
pub struct Quota {
    retention: Retention,
    backups: usize,
    /// The periods that have a kept backup, each by its first day.
    days: BTreeSet<Date>,
    weeks: BTreeSet<Date>,
    months: BTreeSet<Date>,
}

impl Quota {
    pub fn new(retention: Retention) -> Quota {
        Quota { retention, backups: 0, days: BTreeSet::new(), weeks: BTreeSet::new(), months: BTreeSet::new() }
    }

    /// Counts the next backup, which began at `time_s`. Returns whether a rule keeps it.
    pub fn admit(&mut self, time_s: u64) -> bool {
        let time = i64::try_from(time_s).ok().and_then(|time_s| Timestamp::from_second(time_s).ok());
        let day = Offset::UTC.to_datetime(time.unwrap_or_default()).date();
        let monday = day.iso_week_date().first_of_week().map_or(day, |week| week.date());
        self.backups += 1;
        let rules = [
            self.backups <= self.retention.last.max(1),
            take_place(&mut self.days, self.retention.daily, day),
            take_place(&mut self.weeks, self.retention.weekly, monday),
            take_place(&mut self.months, self.retention.monthly, day.first_of_month()),
        ];
        rules.contains(&true)
    }

    /// Whether a rule would keep the next backup. The backup is not counted.
    pub fn would_admit(&self, time_s: u64) -> bool {
        self.clone().admit(time_s)
    }

    pub fn is_unused(&self) -> bool {
        self.backups == 0
    }
}

fn take_place(periods: &mut BTreeSet<Date>, places: usize, period: Date) -> bool {
    periods.len() < places && periods.insert(period)
}
