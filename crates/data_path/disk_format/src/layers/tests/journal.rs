//! Records what a thread does to the files of a stack, so that a test can make the states that a power loss may leave.

use std::cell::RefCell;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

/// Files are named within the folder `layers`, or `data`.
#[derive(Clone)]
pub(crate) enum Event {
    Write {
        file: String,
        offset: u64,
        bytes: Vec<u8>,
    },
    Punch {
        file: String,
        offset: u64,
        len: u64,
    },
    Sync {
        file: String,
    },
    /// The flag of a twin was durably raised, or was lowered.
    Flag {
        file: String,
        is_raised: bool,
    },
    /// `volume.json` was replaced by this.
    List(Vec<u8>),
}

thread_local! {
    static EVENTS: RefCell<Option<Vec<Event>>> = const { RefCell::new(None) };
}

pub(super) fn start() {
    EVENTS.set(Some(Vec::new()));
}

pub(super) fn len() -> usize {
    EVENTS.with_borrow(|events| events.as_ref().map_or(0, Vec::len))
}

pub(super) fn stop() -> Vec<Event> {
    EVENTS.take().unwrap()
}

pub(crate) fn note(file: impl AsFd, event: impl FnOnce(String) -> Event) {
    add(|| {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())).unwrap();
        event(path.file_name().unwrap().to_str().unwrap().to_owned())
    });
}

pub(crate) fn note_flag(path: &Path, is_raised: bool) {
    add(|| Event::Flag { file: path.file_name().unwrap().to_str().unwrap().to_owned(), is_raised });
}

pub(crate) fn note_list(dir: &Path) {
    add(|| Event::List(std::fs::read(dir.join(crate::SUPERBLOCK_FILE)).unwrap()));
}

fn add(event: impl FnOnce() -> Event) {
    EVENTS.with_borrow_mut(|events| events.as_mut().map(|events| events.push(event())));
}
