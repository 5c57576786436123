//! The threads that fill new clones. A fill goes on when its call has ended, and the next call finds it here.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use tonic::Status;

use block_io::pass::{JobKind, Progress};
use manager::operations::Watcher;
use process::alloc::Wiping;
use process::locks::{lock, unpoisoned};
use view_store::kubernetes::VolumeName;

/// The fills that have not ended.
#[derive(Default)]
pub struct Fills(Arc<Shared>);

#[derive(Default)]
struct Shared {
    by_volume: Mutex<HashMap<String, Arc<Fill>>>,
    /// Notified when a fill has ended.
    ended: Condvar,
}

/// The fill of one clone.
#[derive(Default)]
pub struct Fill {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When the fill last made progress. `None` while it waits for its turn.
    moved: Option<Instant>,
    reached_bytes: u64,
    /// True once the fill was asked to stop.
    is_stopped: bool,
    /// `None` until the fill has ended.
    result: Option<Result<(), Status>>,
}

impl Fills {
    /// The fill of this volume, if one is running or waiting.
    pub fn of(&self, volume: &VolumeName) -> Option<Arc<Fill>> {
        let mut fills = lock(&self.0.by_volume);
        forget_stalled(&mut fills);
        fills.get(&volume.to_string()).cloned()
    }

    /// Starts a thread that waits for its turn and then does the `work`. ABORTED if too many fills wait.
    pub fn start(
        &self,
        volume: &VolumeName,
        work: impl FnOnce(&Fill) -> Result<(), Status> + Send + 'static,
    ) -> Result<Arc<Fill>, Status> {
        let mut fills = lock(&self.0.by_volume);
        if fills.len() >= FILLS_MAX {
            return Err(Status::aborted(format!("volume {volume} waits for {FILLS_MAX} others to be filled")));
        }
        let fill = Arc::new(Fill::default());
        let run = {
            let shared = self.0.clone();
            let fill = fill.clone();
            let volume = volume.clone();
            move || shared.run(&volume, &fill, work)
        };
        let started = thread::Builder::new().name("fill".to_owned()).spawn(run);
        started.map_err(|error| Status::unavailable(format!("cannot start a thread: {error}")))?;
        fills.insert(volume.to_string(), fill.clone());
        Ok(fill)
    }

    /// Waits for the result of a fill. `None` if the fill does not end within this time.
    pub fn wait(&self, fill: &Fill, time: Duration) -> Option<Result<(), Status>> {
        let is_running = |_: &mut _| lock(&fill.state).result.is_none();
        drop(self.0.ended.wait_timeout_while(lock(&self.0.by_volume), time, is_running));
        lock(&fill.state).result.clone()
    }

    /// Stops the fill of a volume, if there is one. ABORTED if the fill has not ended after some seconds.
    pub fn stop(&self, volume: &VolumeName) -> Result<(), Status> {
        let Some(fill) = self.of(volume) else { return Ok(()) };
        lock(&fill.state).is_stopped = true;
        if self.wait(&fill, STOP_TIME).is_none() {
            return Err(Status::aborted(format!("volume {volume} is still being filled: try again")));
        }
        Ok(())
    }
}

impl Shared {
    /// The body of a fill's thread. The `work` owns the clone's key, so the thread wipes the memory that it frees.
    fn run(&self, volume: &VolumeName, fill: &Arc<Fill>, work: impl FnOnce(&Fill) -> Result<(), Status>) {
        let _wiping = Wiping::start();
        let result = self.await_turn(fill).and_then(|()| work(fill));
        if let Err(error) = &result {
            log::warn!("volume {volume} is not filled yet: {}", error.message());
        }
        let mut fills = lock(&self.by_volume);
        lock(&fill.state).result = Some(result);
        fills.retain(|_, other| !Arc::ptr_eq(other, fill));
        self.ended.notify_all();
    }

    /// Waits until few enough other fills are running. ABORTED if the fill is stopped before that.
    fn await_turn(&self, fill: &Fill) -> Result<(), Status> {
        let mut fills = lock(&self.by_volume);
        loop {
            forget_stalled(&mut fills);
            let running = fills.values().filter(|other| lock(&other.state).moved.is_some()).count();
            let mut state = lock(&fill.state);
            if state.is_stopped {
                return Err(Status::aborted("the fill was stopped"));
            }
            if running < RUNNING_MAX {
                state.moved = Some(Instant::now());
                return Ok(());
            }
            drop(state);
            (fills, _) = unpoisoned(self.ended.wait_timeout(fills, POLL_INTERVAL));
        }
    }
}

impl Fill {
    pub fn reached_bytes(&self) -> u64 {
        lock(&self.state).reached_bytes
    }
}

impl Watcher for &Fill {
    fn advanced(&mut self, progress: Progress) {
        if progress.job == JobKind::Fill {
            lock(&self.state).reached_bytes = progress.done_bytes;
        }
    }

    fn goes_on(&mut self) -> bool {
        let mut state = lock(&self.state);
        state.moved = Some(Instant::now());
        !state.is_stopped
    }
}

/// Stops and forgets the fills that make no progress, so that the next call starts them anew. A writer that has lost
/// its volume answers no request any more, and the thread of such a fill never ends.
fn forget_stalled(fills: &mut HashMap<String, Arc<Fill>>) {
    fills.retain(|_, fill| {
        let mut state = lock(&fill.state);
        let is_stalled = state.moved.is_some_and(|moved| moved.elapsed() > STALL_TIME);
        state.is_stopped |= is_stalled;
        !is_stalled
    });
}

/// How many fills run at the same time. Each keeps buffers and unflushed writes in memory, and the controller's
/// container is limited to 256 MiB.
const RUNNING_MAX: usize = 3;
/// How many fills run or wait. A call waits for each fill, and half of the server's threads stay free for other calls.
const FILLS_MAX: usize = 32;
const STALL_TIME: Duration = Duration::from_secs(180);
const STOP_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
            fills.start(&volume(number), move |mut fill| {
                begun.send(number).unwrap();
                while fill.goes_on() {
                    fill.advanced(JobKind::Fill.at(7, 8));
                    thread::sleep(Duration::from_millis(5));
                }
                Ok(())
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
