//! Warns in the log before certificates expire: a month, a week and a day before.
//!
//! All other nodes refuse a node whose certificate has expired. Its copies go offline, and it cannot serve a volume.

use std::path::Path;
use std::time::{Duration, SystemTime};

use x509_parser::prelude::{FromDer, X509Certificate};

use super::authority::Life;
use super::peer::time;

/// The number of warnings so far about a node's own certificate, and about the authorities that it trusts.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    own: usize,
    authority: usize,
}

impl Expiry {
    /// Logs the warnings that are due. Each certificate comes with the path of its file.
    pub(super) fn note(&mut self, own: (&Path, Life), authority: (&Path, Life), now: SystemTime) {
        if let Some(left) = due(&mut self.own, own.1, now) {
            log::warn!("the certificate in {} expires in {left}: renew it", own.0.display());
        }
        if let Some(left) = due(&mut self.authority, authority.1, now) {
            log::warn!(
                "the last authority in {} expires in {left}: add its successor to that file on every node",
                authority.0.display()
            );
        }
    }
}

/// Returns the remaining time as text, if a new warning is due. `said` counts the thresholds already warned about.
fn due(said: &mut usize, life: Life, now: SystemTime) -> Option<String> {
    let left = life.end.duration_since(now).unwrap_or_default();
    let length = life.end.duration_since(life.begin).unwrap_or_default();
    // Short-lived certificates are renewed automatically, so warn only in the last third of the validity period.
    let is_late = left <= length / 3;
    let reached = WARNINGS.iter().filter(|&&before| is_late && left <= before).count();
    let is_news = reached > *said;
    *said = reached.max(*said);
    let hours = left.as_secs() / 3600;
    is_news.then(|| if hours < 48 { format!("{hours} hours") } else { format!("{} days", hours / 24) })
}

/// The time for which a certificate is valid. `None` if it cannot be parsed.
pub fn life(certificate: &[u8]) -> Option<Life> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    Some(Life { begin: time(validity.not_before.timestamp()), end: time(validity.not_after.timestamp()) })
}

/// How long before expiry each warning is logged.
const WARNINGS: [Duration; 3] = [DAY.saturating_mul(30), DAY.saturating_mul(7), DAY];
const DAY: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings about a certificate for this number of days, with a look every hour.
    fn said(days: u32) -> Vec<String> {
        let begin = SystemTime::UNIX_EPOCH;
        let (life, mut said) = (Life { begin, end: begin + DAY * days }, 0);
        (0..days * 24).filter_map(|hour| due(&mut said, life, begin + DAY / 24 * hour)).collect()
    }

    #[test]
    fn warnings_come_a_month_a_week_and_a_day_before_the_end() {
        assert_eq!(said(365), ["30 days", "7 days", "24 hours"]);
        assert_eq!(said(9), ["3 days", "24 hours"], "short certificates are renewed every few days");
        assert_eq!(said(1), ["8 hours"]);
    }
}
