//! The threads that fill new clones. A fill goes on when its call has ended, and the next call finds it here.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use tonic::Status;

use process::alloc::Wiping;
use process::locks::lock;
use view_store::kubernetes::VolumeName;

/// The fills that have not ended.
#[derive(Default)]
pub struct Fills(Arc<Shared>);

#[derive(Default)]
struct Shared {
    by_volume: Mutex<HashMap<String, Arc<Fill>>>,
    /// A fill has ended.
    ended: Condvar,
}

/// The fill of one clone.
pub struct Fill {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When it last got ahead. `None` while it waits for its turn.
    moved: Option<Instant>,
    reached_bytes: u64,
    is_stopped: bool,
    result: Option<Result<(), Status>>,
}

impl Fills {
    pub fn of(&self, volume: &VolumeName) -> Option<Arc<Fill>> {
        let mut fills = lock(&self.0.by_volume);
        forget_stalled(&mut fills);
        fills.get(&volume.to_string()).cloned()
    }

    /// Has a new thread do the `work` when it is its turn.
    ///
    /// # Errors
    ///
    /// ABORTED if too many wait.
    pub fn start(
        &self,
        volume: &VolumeName,
        work: impl FnOnce(&Fill) -> Result<(), Status> + Send + 'static,
    ) -> Result<Arc<Fill>, Status> {
        let mut fills = lock(&self.0.by_volume);
        if fills.len() >= FILLS_MAX {
            return Err(Status::aborted(format!("volume {volume} waits for {FILLS_MAX} others to be filled")));
        }
        let fill = Arc::new(Fill { state: Mutex::default() });
        let (shared, theirs, name) = (self.0.clone(), fill.clone(), volume.to_string());
        let run = move || {
            let _wiping = Wiping::start();
            let result = shared.await_turn(&theirs).and_then(|()| work(&theirs));
            if let Err(error) = &result {
                log::warn!("volume {name} is not filled yet: {}", error.message());
            }
            let mut fills = lock(&shared.by_volume);
            lock(&theirs.state).result = Some(result);
            fills.retain(|_, other| !Arc::ptr_eq(other, &theirs));
            shared.ended.notify_all();
        };
        let started = thread::Builder::new().name("fill".to_owned()).spawn(run);
        started.map_err(|error| Status::unavailable(format!("cannot start a thread: {error}")))?;
        fills.insert(volume.to_string(), fill.clone());
        Ok(fill)
    }

    /// The result of a fill, if it ends within this time.
    pub fn wait(&self, fill: &Fill, time: Duration) -> Option<Result<(), Status>> {
        let runs = |_: &mut _| lock(&fill.state).result.is_none();
        drop(self.0.ended.wait_timeout_while(lock(&self.0.by_volume), time, runs));
        lock(&fill.state).result.clone()
    }

    /// Ends the fill of a volume, if there is one.
    ///
    /// # Errors
    ///
    /// ABORTED if it has not ended yet.
    pub fn stop(&self, volume: &VolumeName) -> Result<(), Status> {
        let Some(fill) = self.of(volume) else { return Ok(()) };
        lock(&fill.state).is_stopped = true;
        let still = || Status::aborted(format!("volume {volume} is still being filled: try again"));
        self.wait(&fill, STOP_TIME).map(drop).ok_or_else(still)
    }
}

impl Shared {
    fn await_turn(&self, fill: &Fill) -> Result<(), Status> {
        let mut fills = lock(&self.by_volume);
        loop {
            forget_stalled(&mut fills);
            let running = fills.values().filter(|other| lock(&other.state).moved.is_some()).count();
            if running < RUNNING_MAX || lock(&fill.state).is_stopped {
                return fill.reach(0);
            }
            fills = self.ended.wait_timeout(fills, LOOK).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Fill {
    /// Notes that the work has come so far.
    ///
    /// # Errors
    ///
    /// ABORTED if it is to end.
    pub fn reach(&self, bytes: u64) -> Result<(), Status> {
        let mut state = lock(&self.state);
        (state.moved, state.reached_bytes) = (Some(Instant::now()), bytes);
        if state.is_stopped { Err(Status::aborted("the fill was stopped")) } else { Ok(()) }
    }

    pub fn reached_bytes(&self) -> u64 {
        lock(&self.state).reached_bytes
    }
}

/// A writer that has lost its volume answers no request any more, so its thread never ends. The next call starts another.
fn forget_stalled(fills: &mut HashMap<String, Arc<Fill>>) {
    fills.retain(|_, fill| {
        let mut state = lock(&fill.state);
        let is_stalled = state.moved.is_some_and(|moved| moved.elapsed() > STALL_TIME);
        state.is_stopped |= is_stalled;
        !is_stalled
    });
}

/// Each has buffers and unflushed writes in memory, of which the controller's container has 256 MiB.
const RUNNING_MAX: usize = 3;
/// A call waits for each. Half of the server's threads stay free for other calls.
const FILLS_MAX: usize = 32;
const STALL_TIME: Duration = Duration::from_secs(180);
const STOP_TIME: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn fills_outlast_calls_take_turns_and_stop() {
        let fills = Fills::default();
        let volume = |number: usize| format!("a/v{number}").parse().unwrap();
        let (begun, beginnings) = channel();
        let start = |number| {
            let begun = begun.clone();
            fills.start(&volume(number), move |fill| {
                begun.send(number).unwrap();
                loop {
                    fill.reach(7)?;
                    thread::sleep(Duration::from_millis(5));
                }
            })
        };
        let first = start(0).unwrap();
        assert_eq!(beginnings.recv(), Ok(0));
        (1..FILLS_MAX).for_each(|number| drop(start(number).unwrap()));
        assert!(start(FILLS_MAX).is_err());
        assert_eq!(beginnings.iter().take(RUNNING_MAX - 1).count(), RUNNING_MAX - 1);
        assert!(fills.wait(&first, Duration::from_millis(50)).is_none() && beginnings.try_recv().is_err());
        assert!(Arc::ptr_eq(&fills.of(&volume(0)).unwrap(), &first));

        fills.stop(&volume(0)).unwrap();
        assert!(beginnings.recv().is_ok(), "the next one has its turn");
        lock(&fills.0.by_volume).values().for_each(|fill| lock(&fill.state).is_stopped = true);
        (1..FILLS_MAX).for_each(|number| fills.stop(&volume(number)).unwrap());
        assert!(lock(&fills.0.by_volume).is_empty());
    }
}
