//! Accepted connections that wait for their handshake.
//!
//! A connection that has sent nothing costs a descriptor and nothing else, and delays no other. The queue is bounded:
//! when it is full, the address with the most connections loses one, the oldest silent one first. So a peer that opens
//! connections by the thousand harms only itself.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll;
use slab::Slab;

use super::descriptors;
use super::handshake_limit::{HandshakeLimit, HandshakeSlot};

/// Connections that the kernel has accepted, and that have not begun their handshake.
pub struct AcceptQueue {
    /// Watches the waiting connections for their first bytes.
    epoll: OwnedFd,
    waiting: Slab<Waiting>,
    handshakes: Arc<HandshakeLimit>,
    opening_time: Duration,
}

/// A connection that may begin its handshake.
pub struct ReadyPeer {
    /// The connection.
    pub stream: TcpStream,
    /// The peer's address.
    pub address: SocketAddr,
    /// The deadline for the handshake and the opening frame.
    pub deadline: Instant,
    /// The slot for the handshake.
    pub slot: HandshakeSlot,
}

struct Waiting {
    stream: TcpStream,
    address: SocketAddr,
    deadline: Instant,
    has_sent: bool,
}

impl AcceptQueue {
    /// Creates an empty queue. Each connection gets `opening_time` from being added to the end of its opening.
    pub fn new(handshakes: Arc<HandshakeLimit>, opening_time: Duration) -> io::Result<AcceptQueue> {
        Ok(AcceptQueue {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            waiting: Slab::new(),
            handshakes,
            opening_time,
        })
    }

    /// Adds a connection. If the queue is full, it drops another one, and returns that one's address.
    pub fn add(&mut self, stream: TcpStream, address: SocketAddr, now: Instant) -> io::Result<Option<SocketAddr>> {
        let waiting_max = WAITING_MAX.min(descriptors::waiting_max());
        let evicted = if self.waiting.len() >= waiting_max { self.evict() } else { None };
        let entry = self.waiting.vacant_entry();
        let data = epoll::EventData::new_u64(entry.key() as u64);
        let flags = epoll::EventFlags::IN | epoll::EventFlags::RDHUP | epoll::EventFlags::ONESHOT;
        epoll::add(&self.epoll, stream.as_fd(), data, flags)?;
        entry.insert(Waiting { stream, address, deadline: now + self.opening_time, has_sent: false });
        Ok(evicted)
    }

    /// Takes the connections that may begin their handshakes now.
    pub fn take_ready(&mut self, now: Instant) -> Vec<ReadyPeer> {
        self.find_readable();
        self.waiting.retain(|_, waiting| waiting.deadline > now);
        let mut taken = Vec::new();
        // First each address gets its share, then the rest goes to an address that is alone.
        for alone in [false, true] {
            let mut ready: Vec<(Instant, usize)> = self.ready().collect();
            ready.sort_unstable();
            let mut wanting = self.count(|waiting| waiting.has_sent);
            for (_, key) in ready {
                let ip = self.waiting[key].address.ip();
                if let Some(slot) = self.handshakes.enter(ip, alone && wanting.len() == 1) {
                    let Waiting { stream, address, deadline, .. } = self.waiting.remove(key);
                    match wanting.get_mut(&ip) {
                        Some(count) if *count > 1 => *count -= 1,
                        _ => _ = wanting.remove(&ip),
                    }
                    // Epoll would watch the socket for as long as it is open.
                    if epoll::delete(&self.epoll, stream.as_fd()).is_ok() {
                        taken.push(ReadyPeer { stream, address, deadline, slot });
                    }
                }
            }
        }
        taken
    }

    fn ready(&self) -> impl Iterator<Item = (Instant, usize)> {
        self.waiting.iter().filter(|(_, waiting)| waiting.has_sent).map(|(key, waiting)| (waiting.deadline, key))
    }

    /// Counts connections for each address.
    fn count(&self, is_counted: impl Fn(&Waiting) -> bool) -> BTreeMap<IpAddr, usize> {
        let mut counts = BTreeMap::new();
        for (_, waiting) in self.waiting.iter().filter(|(_, waiting)| is_counted(waiting)) {
            *counts.entry(waiting.address.ip()).or_default() += 1;
        }
        counts
    }

    /// Notes which connections have sent something.
    fn find_readable(&mut self) {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        let at_once = rustix::event::Timespec { tv_sec: 0, tv_nsec: 0 };
        while epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut events), Some(&at_once)).is_ok() {
            for event in &events {
                let event: &epoll::Event = event;
                if let Some(waiting) = self.waiting.get_mut(event.data.u64() as usize) {
                    waiting.has_sent = true;
                }
            }
            if events.len() < EVENTS_MAX {
                return;
            }
            events.clear();
        }
    }

    /// Drops one connection of the address that has the most: the oldest, preferring those that have sent nothing.
    fn evict(&mut self) -> Option<SocketAddr> {
        let (ip, _) = self.count(|_| true).into_iter().max_by_key(|(_, count)| *count)?;
        let own = self.waiting.iter().filter(|(_, waiting)| waiting.address.ip() == ip);
        let key = own.min_by_key(|(_, waiting)| (waiting.has_sent, waiting.deadline)).map(|(key, _)| key)?;
        Some(self.waiting.remove(key).address)
    }
}

impl AsFd for AcceptQueue {
    /// Readable when a connection sends its first bytes.
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.epoll.as_fd()
    }
}

const WAITING_MAX: usize = 1024;
const EVENTS_MAX: usize = 256;
