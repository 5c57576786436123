//! How many regions of a volume may be open at a time.
//!
//! An open region has an intent, so writes to it need not wait for one. The price is paid after a crash, when all open
//! regions are compared. That is background work, unless the guest's writes wait for the crashed copy to be in sync
//! again.

use crate::region::Regions;
use model::View;

/// The limit of open regions. The writer applies it to the regions that the guest has written, and each replica to those
/// that it keeps open in addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenLimit {
    /// The number of regions that may be open in any case.
    pub narrow_regions: usize,
    /// The size of the regions that may be open while writes can go on without one of the copies in sync.
    pub wide_bytes: u64,
}

impl OpenLimit {
    pub const DEFAULT: OpenLimit = OpenLimit { narrow_regions: 256, wide_bytes: 128 << 30 };

    /// The number of regions that may be open with these copies.
    pub fn regions(self, regions: Regions, slack: Slack) -> usize {
        let wide_regions = (self.wide_bytes / regions.region_bytes()) as usize;
        match slack {
            Slack::None => self.narrow_regions,
            Slack::OneCopy => self.narrow_regions.max(wide_regions),
        }
    }
}

/// Whether the guest's writes can go on while a crashed copy is resynced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slack {
    /// The failure mode needs every copy that is in sync.
    None,
    /// One copy may leave. That includes the only copy in sync, which never has to be resynced.
    OneCopy,
}

impl Slack {
    pub fn of(view: &View) -> Slack {
        let left = view.in_sync().count().saturating_sub(1).max(1);
        if left >= view.in_sync_min() { Slack::OneCopy } else { Slack::None }
    }
}

#[cfg(test)]
mod tests {
    use model::{FailureMode, Incarnation, Member, MemberState};
    use uuid::Uuid;

    use super::*;

    fn limit(failure_mode: FailureMode, in_sync: usize, size_bytes: u64) -> usize {
        let state =
            |index| if index < in_sync { MemberState::InSync(Incarnation(Uuid::nil())) } else { MemberState::Behind };
        let members = (0..3).map(|index| Member::example(&format!("node-{index}"), state(index)));
        let view = View { failure_mode, ..View::example(members) };
        OpenLimit::DEFAULT.regions(Regions::of(size_bytes), Slack::of(&view))
    }

    #[test]
    fn limit_is_narrow_if_writes_would_wait_for_a_crashed_copy() {
        assert_eq!(limit(FailureMode::Soft, 3, 1 << 40), 32_768);
        assert_eq!(limit(FailureMode::Soft, 2, 1 << 40), 256);
        assert_eq!(limit(FailureMode::Hard, 3, 1 << 40), 256);
        assert_eq!(limit(FailureMode::AlwaysOn, 1, 1 << 40), 32_768);
    }

    #[test]
    fn larger_regions_are_fewer() {
        assert_eq!(limit(FailureMode::Soft, 3, 16 << 40), 8192);
        assert_eq!(limit(FailureMode::Soft, 3, 1 << 60), 256);
    }
}
