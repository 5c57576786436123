//! Limits how many connections authenticate at once.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::{Arc, Mutex, PoisonError};

use vmm_sys_util::eventfd::EventFd;

/// Counts the handshakes of each address.
pub struct HandshakeLimit {
    taken: Mutex<BTreeMap<IpAddr, usize>>,
    event: EventFd,
}

/// Allows one handshake, until it is dropped.
pub struct HandshakeSlot {
    limit: Arc<HandshakeLimit>,
    address: IpAddr,
}

impl HandshakeLimit {
    /// Creates the limit, with no handshake running. Fails if no file descriptor is left.
    pub fn new() -> io::Result<HandshakeLimit> {
        Ok(HandshakeLimit { taken: Mutex::default(), event: EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)? })
    }

    /// Returns a slot for one handshake of `address`, if the limits allow it.
    ///
    /// An address may run [`HANDSHAKES_PER_ADDRESS`] at once. It gets more only if it is `alone`, with no other address
    /// waiting, and never the last [`HANDSHAKES_KEPT`].
    pub fn enter(self: &Arc<Self>, address: IpAddr, alone: bool) -> Option<HandshakeSlot> {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let total: usize = taken.values().sum();
        let own = taken.get(&address).copied().unwrap_or_default();
        let is_within_share = total < HANDSHAKES_MAX && own < HANDSHAKES_PER_ADDRESS;
        let may_exceed_share = alone && total < HANDSHAKES_MAX - HANDSHAKES_KEPT;
        if !is_within_share && !may_exceed_share {
            return None;
        }
        *taken.entry(address).or_default() += 1;
        Some(HandshakeSlot { limit: self.clone(), address })
    }

    /// Resets the descriptor of [`as_fd`](Self::as_fd).
    pub fn acknowledge(&self) {
        let _ = self.event.read();
    }
}

impl AsFd for HandshakeLimit {
    /// Readable when a handshake has ended.
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor lives as long as `self`.
        unsafe { BorrowedFd::borrow_raw(self.event.as_raw_fd()) }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        let mut taken = self.limit.taken.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(own) = taken.get_mut(&self.address) {
            *own -= 1;
            if *own == 0 {
                taken.remove(&self.address);
            }
        }
        let _ = self.limit.event.write(1);
    }
}

/// The most handshakes that run at once.
pub const HANDSHAKES_MAX: usize = 64;
/// The most handshakes of one address while others wait.
pub const HANDSHAKES_PER_ADDRESS: usize = 4;
/// How many handshakes stay reserved for addresses that are within their share.
const HANDSHAKES_KEPT: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_all_handshakes() {
        let limit = Arc::new(HandshakeLimit::new().unwrap());
        let address = |last| IpAddr::from([10, 0, 0, last]);
        let mut greedy: Vec<_> = (0..HANDSHAKES_MAX).map_while(|_| limit.enter(address(1), true)).collect();
        assert_eq!(greedy.len(), HANDSHAKES_MAX - HANDSHAKES_KEPT);
        assert!(limit.enter(address(1), false).is_none());
        let others: Vec<_> = (2..100).filter_map(|last| limit.enter(address(last), false)).collect();
        assert_eq!(others.len(), HANDSHAKES_KEPT);
        greedy.truncate(3);
        assert!(limit.enter(address(1), false).is_some());
        let share: Vec<_> = (0..HANDSHAKES_MAX).filter_map(|_| limit.enter(address(1), false)).collect();
        assert_eq!(share.len(), 1, "a fourth, and no fifth");
        drop((others, share, greedy));
        assert!(limit.taken.lock().unwrap().is_empty());
    }
}
