//! The thread that passes each request of the kernel to the disk, and its result back.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;

use rustix::io::Errno;
use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};

use super::fuse::{Fuse, HEAD_BYTES, Received, Request};
use super::overlay::Overlay;
use super::queue::{Command, Completion, Queue, SLOTS, Slot};
use crate::DeviceError;

/// The state of the thread.
pub struct Relay {
    fuse: Arc<Fuse>,
    queue: Queue,
    overlay: Option<Overlay>,
    /// The request in each slot that the disk works on.
    in_flight: [Option<Request>; SLOTS],
    /// The other slots. The one that was used last comes next, as the processor's cache has it.
    free: Vec<Slot>,
    events: Epoll,
    /// False once the kernel had no request, until it says that it has one.
    may_have_requests: bool,
}

impl Relay {
    pub fn new(fuse: Arc<Fuse>, queue: Queue, overlay: Option<Overlay>) -> io::Result<Relay> {
        let events = Epoll::new()?;
        // Only changes are reported, so the counter of completions never has to be read.
        let on_change = |source| EpollEvent::new(EventSet::IN | EventSet::EDGE_TRIGGERED, source);
        events.ctl(ControlOperation::Add, fuse.as_fd().as_raw_fd(), on_change(KERNEL))?;
        events.ctl(ControlOperation::Add, queue.shared().call.as_raw_fd(), on_change(DISK))?;
        let free = (0..SLOTS).map(Slot).collect();
        Ok(Relay { fuse, queue, overlay, in_flight: [None; SLOTS], free, events, may_have_requests: true })
    }

    /// Runs until the loop device has ended.
    pub fn run(mut self) -> Result<(), DeviceError> {
        loop {
            while let Some(completion) = self.queue.next_completion()? {
                self.finish(completion)?;
            }
            match self.free.last() {
                Some(&slot) if self.may_have_requests => {
                    match self.fuse.receive(self.queue.buffer(slot)).map_err(failed)? {
                        Received::Request(request) => self.begin(slot, request).map_err(failed)?,
                        Received::Answered => {}
                        Received::Nothing => self.may_have_requests = false,
                        Received::End => return Ok(()),
                    }
                }
                _ => self.sleep().map_err(failed)?,
            }
        }
    }

    /// Begins a request that was received in the next free slot.
    fn begin(&mut self, slot: Slot, request: Request) -> io::Result<()> {
        let buffer = self.queue.buffer(slot);
        if let Some(overlay) = &mut self.overlay
            && let Some(result) = overlay.take(request.command, buffer.offset(HEAD_BYTES).map_err(io::Error::other)?)
        {
            return self.fuse.answer(request, result, buffer);
        }
        self.free.pop();
        self.in_flight[slot.0] = Some(request);
        self.queue.submit(slot, request.command)
    }

    fn finish(&mut self, completion: Completion) -> Result<(), DeviceError> {
        let slot = completion.slot;
        let request = self.in_flight[slot.0].take().ok_or(DeviceError::Queue)?;
        self.free.push(slot);
        let buffer = self.queue.buffer(slot);
        if let Some(overlay) = &self.overlay
            && let Command::Read { offset, len } = request.command
        {
            overlay.cover(offset, buffer.subslice(HEAD_BYTES, len as usize).map_err(|_| DeviceError::Queue)?);
        }
        let result = if completion.is_ok { Ok(()) } else { Err(Errno::IO) };
        self.fuse.answer(request, result, buffer).map_err(failed)
    }

    /// Waits for the kernel or the disk.
    fn sleep(&mut self) -> io::Result<()> {
        let mut events = [EpollEvent::default(); 2];
        match self.events.wait(-1, &mut events) {
            Ok(count) => self.may_have_requests |= events[..count].iter().any(|event| event.data() == KERNEL),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

fn failed(source: io::Error) -> DeviceError {
    DeviceError::Io { action: "pass on the requests of", path: "/dev/fuse".into(), source }
}

// The sources of events.
const KERNEL: u64 = 0;
const DISK: u64 = 1;
