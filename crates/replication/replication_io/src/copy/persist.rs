//! The thread that makes the rows and views of a copy durable, so that its connections go on meanwhile.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use super::shared_replica::{NO_CONNECTION, SharedReplica};
use model::{Checkpoint, View};
use replication::region::{RegionIndex, Row};
use replication::replica::{Replica, ReplicaAction};

/// A [`ReplicaAction::Persist`], and the replica that has asked for it.
pub(super) struct Wanted {
    pub(super) replica: Arc<SharedReplica>,
    pub(super) rows: Vec<(RegionIndex, Row)>,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) view: Option<Box<View>>,
}

/// A handle of the thread that persists for one copy. The thread ends when this is dropped.
pub(super) struct Persister {
    wanted: Sender<Wanted>,
    thread: JoinHandle<()>,
}

impl Persister {
    /// Starts the thread.
    pub(super) fn start() -> io::Result<Persister> {
        let (wanted, to_do) = channel();
        let thread = thread::Builder::new().name("persist".to_owned()).spawn(move || run(&to_do))?;
        Ok(Persister { wanted, thread })
    }

    /// Hands work to the thread. Returns the work if the thread has ended.
    pub(super) fn send(&self, wanted: Wanted) -> Result<(), Wanted> {
        self.wanted.send(wanted).map_err(|error| error.0)
    }

    /// Waits until the thread has done all its work, and has ended.
    pub(super) fn end(self) {
        drop(self.wanted);
        if self.thread.join().is_err() {
            log::error!("a thread that makes rows durable has panicked");
        }
    }
}

/// Makes rows and a view durable and tells the replica, and repeats that as long as the replica asks for more.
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
