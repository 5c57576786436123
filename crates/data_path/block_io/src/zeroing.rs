//! Methods to zero a range of a file, and which of them the file supports.
//!
//! Whether a file system or a device supports a method shows only when it is tried. The first queue that finds one
//! missing rules it out, and all queues of the file use the next one from then on.

use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};

use super::ZeroMethod;

/// A method to zero a range, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zeroing {
    /// A hole is punched: the space is given back.
    PunchHole = 0,
    /// The range is zeroed where it lies.
    ZeroRange = 1,
    /// Zeros are written: on disk they mean zeros.
    Write = 2,
}

impl Zeroing {
    /// The engine's method; none if zeros have to be written.
    pub fn method(self) -> Option<ZeroMethod> {
        match self {
            Self::PunchHole => Some(ZeroMethod::PunchHole),
            Self::ZeroRange => Some(ZeroMethod::ZeroRange),
            Self::Write => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::PunchHole => "punching holes",
            Self::ZeroRange => "zeroing ranges in place",
            Self::Write => "writing zeros",
        }
    }

    fn next(self) -> Self {
        match self {
            Self::PunchHole => Self::ZeroRange,
            Self::ZeroRange | Self::Write => Self::Write,
        }
    }
}

/// The best method of one file, as far as known; shared by all its queues.
#[derive(Debug, Default)]
pub struct KnownZeroing(AtomicU8);

impl KnownZeroing {
    /// The method to try next.
    pub fn best(&self) -> Zeroing {
        match self.0.load(Ordering::Relaxed) {
            value if value == Zeroing::PunchHole as u8 => Zeroing::PunchHole,
            value if value == Zeroing::ZeroRange as u8 => Zeroing::ZeroRange,
            _ => Zeroing::Write,
        }
    }

    /// Notes that the file at `path` does not support a method.
    pub fn rule_out(&self, zeroing: Zeroing, path: &Path) {
        let next = zeroing.next();
        if self.0.fetch_max(next as u8, Ordering::Relaxed) < next as u8 {
            log::info!("{}: {} is not supported here: {} instead", path.display(), zeroing.name(), next.name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ruled_out_zeroing_method_is_not_used_again() {
        let known = KnownZeroing::default();
        assert_eq!(known.best(), Zeroing::PunchHole);
        known.rule_out(Zeroing::ZeroRange, Path::new("data"));
        assert_eq!(known.best(), Zeroing::Write);
        // Another thread may rule out the first method later.
        known.rule_out(Zeroing::PunchHole, Path::new("data"));
        known.rule_out(Zeroing::Write, Path::new("data"));
        assert_eq!(known.best(), Zeroing::Write);
    }
}
