//! Lets one call at a time work on a volume. The others wait in the order of their arrival.

use std::collections::{HashMap, VecDeque};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use tonic::Status;

use process::locks::{lock, unpoisoned};

/// The volumes for which a call runs.
#[derive(Default)]
pub struct BusyVolumes {
    queues: Mutex<Queues>,
    /// Notified when a call has left a queue.
    changed: Condvar,
}

#[derive(Default)]
struct Queues {
    /// The tickets of the calls for each volume. The first one has the turn.
    by_volume: HashMap<String, VecDeque<u64>>,
    next_ticket: u64,
}

/// Marks a volume as busy until it is dropped.
pub struct BusyVolume<'a> {
    pending: &'a BusyVolumes,
    volume: String,
    ticket: u64,
}

impl BusyVolumes {
    /// Takes the turn for a volume. Waits some seconds for another call, or for the thread that looks after the disks,
    /// and then fails with ABORTED.
    pub fn enter(&self, volume: &str) -> Result<BusyVolume<'_>, Status> {
        self.enter_within(volume, MOMENT)
    }

    /// Takes the turn for a volume. ABORTED if earlier calls have not ended within this time.
    pub fn enter_within(&self, volume: &str, time: Duration) -> Result<BusyVolume<'_>, Status> {
        let mut queues = lock(&self.queues);
        let ticket = queues.next_ticket;
        queues.next_ticket += 1;
        queues.by_volume.entry(volume.to_owned()).or_default().push_back(ticket);
        let has_to_wait = |queues: &mut Queues| queues.by_volume[volume].front() != Some(&ticket);
        let (queues, waited) = unpoisoned(self.changed.wait_timeout_while(queues, time, has_to_wait));
        drop(queues);
        // Dropping this value removes the ticket from the queue, also after a timeout.
        let turn = BusyVolume { pending: self, volume: volume.to_owned(), ticket };
        if waited.timed_out() {
            return Err(Status::aborted(format!("another call for volume {volume} has not ended: try again")));
        }
        Ok(turn)
    }

    /// Takes the turn for a volume without waiting. `None` if the volume is busy.
    pub fn try_enter(&self, volume: &str) -> Option<BusyVolume<'_>> {
        self.enter_within(volume, Duration::ZERO).ok()
    }
}

impl Drop for BusyVolume<'_> {
    fn drop(&mut self) {
        let mut queues = lock(&self.pending.queues);
        if let Some(queue) = queues.by_volume.get_mut(&self.volume) {
            queue.retain(|ticket| *ticket != self.ticket);
            if queue.is_empty() {
                queues.by_volume.remove(&self.volume);
            }
        }
        self.pending.changed.notify_all();
    }
}

const MOMENT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn one_call_at_a_time_for_a_volume() {
        let pending = BusyVolumes::default();
        let turn = pending.enter("a/b").unwrap();
        assert!(pending.try_enter("a/b").is_none());
        assert!(pending.enter("a/c").is_ok());
        drop(turn);
        assert!(pending.try_enter("a/b").is_some());
        assert!(lock(&pending.queues).by_volume.is_empty());
    }

    #[test]
    fn calls_get_their_turns_in_the_order_of_arrival() {
        let pending = &BusyVolumes::default();
        let served = &Mutex::new(Vec::new());
        let first = pending.enter("a/b").unwrap();
        thread::scope(|scope| {
            for number in 0..10 {
                scope.spawn(move || {
                    let _turn = pending.enter_within("a/b", Duration::from_secs(600)).unwrap();
                    lock(served).push(number);
                });
                while lock(&pending.queues).by_volume["a/b"].len() < number + 2 {
                    thread::yield_now();
                }
            }
            drop(first);
        });
        assert_eq!(*lock(served), Vec::from_iter(0..10));
    }
}
