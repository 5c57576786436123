//! The thread that makes the rows and views of a copy durable, so that its connections go on meanwhile.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use super::shared_replica::{NO_CONNECTION, SharedReplica};
use model::{Checkpoint, View};
use replication::region::{RegionIndex, Row};
use replication::replica::{Replica, ReplicaAction};

/// An [`ReplicaAction::Persist`], and the replica that wants it.
pub(super) struct Wanted {
    pub(super) replica: Arc<SharedReplica>,
    pub(super) rows: Vec<(RegionIndex, Row)>,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) view: Option<Box<View>>,
}

/// The thread of a copy. It ends when this is dropped.
pub(super) struct Persister {
    wanted: Sender<Wanted>,
    thread: JoinHandle<()>,
}

impl Persister {
    /// Starts it.
    ///
    /// # Errors
    ///
    /// When the system has no thread left.
    pub(super) fn start() -> io::Result<Persister> {
        let (wanted, to_do) = channel();
        let thread = thread::Builder::new().name("persist".to_owned()).spawn(move || run(&to_do))?;
        Ok(Persister { wanted, thread })
    }

    /// Has the thread [`persist`]. Returns what was wanted if the thread has ended.
    pub(super) fn send(&self, wanted: Wanted) -> Result<(), Wanted> {
        self.wanted.send(wanted).map_err(|error| error.0)
    }

    /// Waits until everything is done.
    pub(super) fn end(self) {
        drop(self.wanted);
        if self.thread.join().is_err() {
            log::error!("a thread that makes rows durable has panicked");
        }
    }
}

/// Makes rows and a view durable and tells the replica, until it wants nothing more.
pub(super) fn persist(wanted: Wanted) {
    let Wanted { replica, mut rows, mut checkpoint, mut view } = wanted;
    loop {
        let persisted = replica.copy().persist(&rows, checkpoint, view.as_deref());
        let next = match persisted {
            Ok(()) => replica.with_replica(NO_CONNECTION, Replica::persisted),
            Err(error) => replica.not_persisted(&error),
        };
        match next.into_iter().next() {
            Some(ReplicaAction::Persist { rows: more, checkpoint: newer, view: another }) => {
                rows = more;
                checkpoint = newer;
                view = another;
            }
            _ => return,
        }
    }
}

fn run(to_do: &Receiver<Wanted>) {
    while let Ok(wanted) = to_do.recv() {
        persist(wanted);
    }
}
