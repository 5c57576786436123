//! Opens all targets of a host and its site, for a command that deletes keys.

use super::ledger::{KnownTarget, Ledger};
use super::{WrappingError, site_targets};
use crate::{DiskError, Host};
use backup::Target;

/// All targets of a host and its site.
pub(crate) struct Targets {
    pub reached: Vec<Target>,
    /// The targets that only other hosts reach, or that earlier hosts have had.
    pub unreached: Vec<KnownTarget>,
}

impl Targets {
    /// Opens the targets. Fails if one of this host's own is away.
    pub fn open(host: &Host) -> Result<Targets, DiskError> {
        let own = Ledger::of(&host.root).targets()?;
        let mut targets = Targets { reached: Vec::new(), unreached: Vec::new() };
        for known in &own {
            let away = |source| WrappingError::TargetAway { place: known.place.clone(), source: Box::new(source) };
            targets.reached.push(known.open().map_err(away)?);
        }
        for other in site_targets::of_other_hosts(host, &own)? {
            match other.target.open() {
                Ok(target) => targets.reached.push(target),
                Err(_) => targets.unreached.push(other.target),
            }
        }
        targets.unreached.extend(Ledger::of(&host.root).read()?.heard_of);
        Ok(targets)
    }
}
