//! The limits by which both the status and the alerts judge.

pub const FREE_PERCENT_MIN: u64 = 15;
/// How long ago upkeep may have ended a round.
pub const ROUND_AGE_MAX_S: u64 = 120;
/// The same for `sealblk-site`, which may wait for a command or for etcd.
pub const TENDING_AGE_MAX_S: u64 = 300;
pub const BACKUP_AGE_MAX_S: u64 = 30 * HOUR_S;
/// How long backups may go without a check. A host that leaves a backup to another host knows of the night before.
pub const UNCHECKED_MAX_S: u64 = 54 * HOUR_S;
/// The life that any certificate must have left.
pub const CERTIFICATE_LIFE_MIN_S: u64 = 7 * DAY_S;
/// The life that a certificate must have left if it was made for months.
pub const LONG_CERTIFICATE_LIFE_MIN_S: u64 = 30 * DAY_S;
/// The time between two scrubs, unless a setting gives another.
pub const SCRUB_EVERY_S: u64 = 30 * DAY_S;

pub fn is_space_low(free_bytes: u64, total_bytes: u64) -> bool {
    u128::from(free_bytes) * 100 < u128::from(total_bytes) * u128::from(FREE_PERCENT_MIN)
}

/// How long a scrub may take once it is due: a week, and the time to read the disk at a quarter of the usual rate.
pub fn scrub_time_max_s(size_bytes: u64) -> u64 {
    7 * DAY_S + size_bytes / (4 << 20)
}

const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alerts_have_the_limits_of_the_status() {
        let alerts = include_str!("../../../../deploy/monitoring/alerts.yaml");
        let limits = [
            ("SealblkSpaceLow", format!("< 0.{FREE_PERCENT_MIN:02}")),
            ("SealblkUpkeepStalls", format!("> {ROUND_AGE_MAX_S}")),
            ("SealblkBackupOld", format!("> {} * 3600", BACKUP_AGE_MAX_S / HOUR_S)),
            ("SealblkPvcBackupsOld", format!("> {} * 3600", BACKUP_AGE_MAX_S / HOUR_S)),
            ("SealblkBackupUnchecked", format!("> {} * 3600", UNCHECKED_MAX_S / HOUR_S)),
            ("SealblkCertificateEndsSoon", format!("< {} * 86400", CERTIFICATE_LIFE_MIN_S / DAY_S)),
        ];
        for (name, limit) in limits {
            let rule = alerts.split("- alert: ").find(|rule| rule.lines().next() == Some(name)).expect(name);
            assert!(rule.contains(&limit), "{rule} lacks {limit}");
        }
    }
}
