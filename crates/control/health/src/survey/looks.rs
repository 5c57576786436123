//! Looks at files and sockets in threads of their own, so that a scrape ends in time whatever hangs.
//!
//! A read of a failing disk cannot be interrupted. So each path gets at most one thread. A scrape that finds a thread
//! still at work starts no second one, and waits only for what is left of the time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use process::locks::{lock, unpoisoned};

/// Runs one function, such as reading a folder, for many paths at once. Each run is called a look.
pub struct Looks<T> {
    look: Look<T>,
    /// How long a look may take.
    time: Duration,
    places: Mutex<BTreeMap<PathBuf, Arc<Place<T>>>>,
}

type Look<T> = Arc<dyn Fn(&Path) -> T + Send + Sync>;

/// The result of a look.
pub struct Seen<T> {
    /// The result of the last look that has ended. If the present look is late, that is an earlier look.
    pub last: Option<Arc<T>>,
    pub is_late: bool,
}

/// A look that a scrape has to wait for.
struct Running<T> {
    path: PathBuf,
    place: Arc<Place<T>>,
    begun: Option<Instant>,
}

/// The looks at one path.
struct Place<T> {
    state: Mutex<State<T>>,
    ended: Condvar,
}

struct State<T> {
    /// When the look that is at work began.
    begun: Option<Instant>,
    last: Option<Arc<T>>,
}

impl<T: Send + Sync + 'static> Looks<T> {
    pub fn new(look: impl Fn(&Path) -> T + Send + Sync + 'static, time: Duration) -> Looks<T> {
        Looks { look: Arc::new(look), time, places: Mutex::default() }
    }

    /// Begins to look at all paths, and forgets other paths. The iterator waits for the results.
    pub fn begin(&self, paths: BTreeSet<PathBuf>) -> impl Iterator<Item = (PathBuf, Seen<T>)> + use<T> {
        let mut places = lock(&self.places);
        places.retain(|path, place| paths.contains(path) || lock(&place.state).begun.is_some());
        let mut running = Vec::new();
        for path in paths {
            let place = places.entry(path.clone()).or_insert_with(Place::new).clone();
            let begun = place.begin(path.clone(), self.look.clone());
            running.push(Running { path, place, begun });
        }
        let time = self.time;
        running.into_iter().map(move |look| (look.path, look.place.wait(look.begun, time)))
    }
}

impl<T: Send + Sync + 'static> Place<T> {
    fn new() -> Arc<Place<T>> {
        Arc::new(Place { state: Mutex::new(State { begun: None, last: None }), ended: Condvar::new() })
    }

    /// Starts a look unless one is running, and returns when the running look began. `None` if no thread can be
    /// started.
    fn begin(self: &Arc<Self>, path: PathBuf, look: Look<T>) -> Option<Instant> {
        let mut state = lock(&self.state);
        if state.begun.is_none() {
            let place = self.clone();
            let work = move || {
                let last = Some(Arc::new(look(&path)));
                *lock(&place.state) = State { begun: None, last };
                place.ended.notify_all();
            };
            state.begun = thread::Builder::new().name("look".to_owned()).spawn(work).ok().map(|_| Instant::now());
        }
        state.begun
    }

    fn wait(&self, begun: Option<Instant>, time: Duration) -> Seen<T> {
        let left = match begun {
            Some(begun) => time.saturating_sub(begun.elapsed()),
            None => Duration::ZERO,
        };
        let (state, _) = unpoisoned(self.ended.wait_timeout_while(lock(&self.state), left, |now| now.begun == begun));
        Seen { last: state.last.clone(), is_late: begun.is_none() || state.begun == begun }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn look_that_hangs_is_late_keeps_last_result_and_gets_no_second_thread() {
        static DISK: Mutex<()> = Mutex::new(());
        static BEGUN: AtomicUsize = AtomicUsize::new(0);
        let look = |_: &Path| {
            let number = BEGUN.fetch_add(1, Ordering::SeqCst) + 1;
            drop(lock(&DISK));
            number
        };
        let mut looks = Looks::new(look, Duration::from_secs(600));
        let see = |looks: &Looks<usize>| {
            let (_, seen) = looks.begin(["a".into()].into()).next().unwrap();
            (seen.last.map(|last| *last), seen.is_late)
        };
        assert_eq!(see(&looks), (Some(1), false));

        let hanging = lock(&DISK);
        looks.time = Duration::from_millis(10);
        (0..5).for_each(|_| assert_eq!(see(&looks), (Some(1), true)));
        looks.time = Duration::from_secs(600);
        let mut waiting = looks.begin(["a".into()].into());
        drop(hanging);
        let (_, seen) = waiting.next().unwrap();
        assert_eq!((seen.last.as_deref(), seen.is_late), (Some(&2), false));
        assert_eq!(BEGUN.load(Ordering::SeqCst), 2);
    }
}
