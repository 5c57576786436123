//! Validation of views that come from a peer or from the store of views.
//!
//! The parser checks each field by its type. This file checks the rules that span several fields, on which the other
//! methods of [`View`] rely.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::node::NODE_NAME_BYTES_MAX;
use crate::{
    FailureMode, FailureModeError, MEMBERS_MAX, Member, NodeName, REIGNS_MAX, RESUMPTIONS_MAX, SNAPSHOTS_MAX, View,
    ViewNumber,
};

/// The longest lease that a view may set. A new writer may have to wait this long before it serves the guest.
pub const LEASE_MS_MAX: u32 = 10 * 60 * 1000;
/// The smallest sector size. The size of every volume and snapshot is a multiple of it.
pub(crate) const SECTOR_BYTES: u64 = 512;

impl View {
    /// Validates the view, and returns the first fault that it finds.
    ///
    /// All numbers must be within their bounds, no node may hold two copies, and each address must be HOST:PORT.
    pub fn check(&self) -> Result<(), ViewError> {
        match self.find_fault() {
            Some(fault) => Err(ViewError { volume: self.volume, number: self.number, fault }),
            None => Ok(()),
        }
    }

    /// Validates a stored view. Unlike [`check`](Self::check), it accepts a view of the first release, which records no
    /// size.
    pub fn check_stored(&self) -> Result<(), ViewError> {
        match self.check() {
            Err(ViewError { fault: ViewFault::Size { size_bytes: 0 }, .. }) => Ok(()),
            checked => checked,
        }
    }

    fn find_fault(&self) -> Option<ViewFault> {
        if !(ViewNumber(1)..=ViewNumber::MAX).contains(&self.number) {
            return Some(ViewFault::Number);
        }
        if !(1..=MEMBERS_MAX).contains(&self.members.len()) {
            return Some(ViewFault::MemberCount { count: self.members.len() });
        }
        if !(1..=LEASE_MS_MAX).contains(&self.lease_ms) {
            return Some(ViewFault::Lease { lease_ms: self.lease_ms });
        }
        if let FailureMode::AtLeast(count) = self.failure_mode
            && !(1..=MEMBERS_MAX).contains(&usize::from(count))
        {
            return Some(ViewFault::FailureMode(FailureModeError));
        }
        if !self.has_valid_history() {
            return Some(ViewFault::History);
        }
        let mut nodes = BTreeSet::new();
        for Member { node, address, .. } in &self.members {
            if !nodes.insert(node) {
                return Some(ViewFault::SameNode { node: node.clone() });
            }
            if !is_address(address) {
                return Some(ViewFault::Address { node: node.clone() });
            }
        }
        if !self.has_valid_snapshots() {
            return Some(ViewFault::Snapshots);
        }
        if let Some(origin) = &self.origin
            && !origin.is_valid(self.size_bytes)
        {
            return Some(ViewFault::Origin);
        }
        // The size must be checked last: `check_stored` ignores this fault, and must not miss another one.
        let is_whole_sectors = self.size_bytes.is_multiple_of(SECTOR_BYTES);
        if self.size_bytes == 0 || !is_whole_sectors || self.size_bytes > i64::MAX as u64 {
            return Some(ViewFault::Size { size_bytes: self.size_bytes });
        }
        None
    }

    fn has_valid_history(&self) -> bool {
        let reigns = &self.history.reigns;
        reigns.len() <= REIGNS_MAX
            && self.history.evidence.resumptions.len() <= RESUMPTIONS_MAX
            && reigns.is_sorted_by(|one, next| one.from < next.from)
            && reigns.iter().all(|reign| reign.from <= self.number)
    }

    fn has_valid_snapshots(&self) -> bool {
        if self.snapshots.len() > SNAPSHOTS_MAX || !self.layers().is_sorted_by(|lower, upper| lower < upper) {
            return false;
        }
        let mut names = BTreeSet::new();
        for (index, snapshot) in self.snapshots.iter().enumerate() {
            let fits_volume = (1..=self.size_bytes).contains(&snapshot.size_bytes);
            if !fits_volume || !snapshot.size_bytes.is_multiple_of(SECTOR_BYTES) {
                return false;
            }
            // A layer has the number of the view that began it.
            if snapshot.layer.0 > self.number.0 {
                return false;
            }
            let is_new_name = names.insert(snapshot.name.as_str());
            if !is_new_name {
                return false;
            }
            let is_newest = index + 1 == self.snapshots.len();
            if snapshot.committed.is_none() && !is_newest {
                return false;
            }
        }
        true
    }
}

/// The error for a view that fails [validation](View::check).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("view {number} of volume {volume} cannot be used: {fault}: correct it where the volume's views are kept")]
pub struct ViewError {
    pub volume: Uuid,
    pub number: ViewNumber,
    #[source]
    pub fault: ViewFault,
}

/// The rule that an invalid view breaks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ViewFault {
    #[error("views are numbered from 1 to {}", ViewNumber::MAX)]
    Number,
    #[error("it has {count} members and a volume has 1 to {MEMBERS_MAX} copies")]
    MemberCount { count: usize },
    #[error("the writers in its history are more than {REIGNS_MAX}, or not in the order of their views")]
    History,
    #[error(
        "its snapshots are more than {SNAPSHOTS_MAX}, out of order or larger than the volume, two have the same name, or one before the last is not committed"
    )]
    Snapshots,
    #[error("its origin is larger than the volume, filled beyond its end, or has too long a name")]
    Origin,
    #[error("its size is {size_bytes} bytes, and no volume can have that")]
    Size { size_bytes: u64 },
    #[error("its lease has {lease_ms} ms and a lease has 1 to {LEASE_MS_MAX}")]
    Lease { lease_ms: u32 },
    #[error(transparent)]
    FailureMode(FailureModeError),
    #[error("two of its members are on node {node}")]
    SameNode { node: NodeName },
    #[error("the address of its member on node {node} is not HOST:PORT")]
    Address { node: NodeName },
}

/// Returns true if `text` has the form HOST:PORT. The host may be any word of printable ASCII, and is not resolved.
pub fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let host = host.as_bytes();
    (1..=NODE_NAME_BYTES_MAX).contains(&host.len())
        && host.iter().all(u8::is_ascii_graphic)
        && port.len() <= 5
        && port.parse().is_ok_and(|port: u16| port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberState;

    fn view() -> View {
        View::example(["a", "b"].map(|node| Member::example(node, MemberState::Behind)))
    }

    #[test]
    fn invalid_views_are_rejected() {
        assert_eq!(view().check(), Ok(()));
        let fault = |change: &dyn Fn(&mut View)| {
            let mut view = view();
            change(&mut view);
            view.check().unwrap_err().fault
        };
        assert_eq!(fault(&|view| view.number = ViewNumber::NONE), ViewFault::Number);
        assert_eq!(fault(&|view| view.number = ViewNumber::MAX.next()), ViewFault::Number);
        assert_eq!(fault(&|view| view.members.clear()), ViewFault::MemberCount { count: 0 });
        assert_eq!(fault(&|view| view.members = vec![view.members[0].clone(); 9]), ViewFault::MemberCount { count: 9 });
        for lease_ms in [0, LEASE_MS_MAX + 1] {
            assert_eq!(fault(&|view| view.lease_ms = lease_ms), ViewFault::Lease { lease_ms });
        }
        for size_bytes in [0, 513, 1 << 63] {
            assert_eq!(fault(&|view| view.size_bytes = size_bytes), ViewFault::Size { size_bytes });
        }
        let unsized_view = View { size_bytes: 0, ..view() };
        assert_eq!((unsized_view.check_stored(), unsized_view.clone().sized(512).check()), (Ok(()), Ok(())));
        assert!(View { lease_ms: 0, ..unsized_view }.check_stored().is_err());
        assert!(View { size_bytes: 513, ..view() }.check_stored().is_err());
        for count in [0, 9] {
            assert!(matches!(
                fault(&|view| view.failure_mode = FailureMode::AtLeast(count)),
                ViewFault::FailureMode(_)
            ));
        }
        let node: NodeName = "a".parse().unwrap();
        assert_eq!(fault(&|view| view.members[1].node = node.clone()), ViewFault::SameNode { node: node.clone() });
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        let check = |address: &str| {
            let mut view = view();
            view.members[0].address = address.to_owned();
            view.check()
        };
        for address in ["a:1", "10.0.0.1:65535", "[fe80::1%eth0]:7420"] {
            assert_eq!(check(address), Ok(()), "{address}");
        }
        let long = format!("{}:1", "a".repeat(254));
        for address in ["", "a", ":1", "a:", "a:0", "a:65536", "a:+1000000", "a b:1", "ä:1", &long] {
            let error = check(address).unwrap_err();
            assert_eq!(error.fault, ViewFault::Address { node: "a".parse().unwrap() }, "{address}");
        }
    }
}
