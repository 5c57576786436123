//! Reads a key from the network on a thread that leaves no trace of it in memory.
//!
//! The key passes through buffers of TLS, HTTP and JSON libraries, which this program cannot wipe one by one. So one
//! thread does all the work, with its own async runtime, and wipes all memory that it frees ([`Wiping`]). It wipes its
//! stack last: the C library reuses the stacks of threads that have ended.
//!
//! The calling thread waits for the result or for the signal to stop. After a signal it returns at once, without
//! waiting for a name server or a login command that hangs, so that the process can end.

use std::future::Future;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::thread;

use rustix::event::{PollFd, PollFlags};
use zeroize::zeroize_stack;

use super::error::ClusterError;
use crate::error::KeyError;
use process::alloc::Wiping;

/// Runs `work` on such a thread. Returns [`KeyError::Stopped`] as soon as `stop` is readable.
pub(super) fn run<T, F>(stop: Option<BorrowedFd<'_>>, work: impl FnOnce() -> F + Send + 'static) -> Result<T, KeyError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, KeyError>>,
{
    // The thread owns `running`. When it ends, even by a panic, `ended` becomes readable.
    let (ended, running) = UnixStream::pair().map_err(KeyError::Thread)?;
    let thread = thread::Builder::new()
        .name("key".into())
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let _running = running;
            let _wiping = Wiping::start();
            let result = block_on(work);
            zeroize_stack::<WIPED_STACK_BYTES>();
            result
        })
        .map_err(KeyError::Thread)?;
    if wait(ended.as_fd(), stop)? == Ended::Stopped {
        return Err(KeyError::Stopped);
    }
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Never inlined, so that everything it leaves on the stack lies below the caller's frame and can be wiped.
#[inline(never)]
fn block_on<T, F: Future<Output = Result<T, KeyError>>>(work: impl FnOnce() -> F) -> Result<T, KeyError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(ClusterError::Runtime)?;
    let result = runtime.block_on(work());
    // Drops the connection on this thread, without waiting for a name server.
    runtime.shutdown_background();
    result
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ended {
    Done,
    Stopped,
}

fn wait(done: BorrowedFd<'_>, stop: Option<BorrowedFd<'_>>) -> Result<Ended, KeyError> {
    let mut polled = vec![PollFd::new(&done, PollFlags::IN)];
    polled.extend(stop.as_ref().map(|stop| PollFd::new(stop, PollFlags::IN)));
    loop {
        match rustix::event::poll(&mut polled, None) {
            Ok(_) if !polled[0].revents().is_empty() => return Ok(Ended::Done),
            Ok(_) if polled.get(1).is_some_and(|stop| !stop.revents().is_empty()) => return Ok(Ended::Stopped),
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(KeyError::Thread(error.into())),
        }
    }
}

const STACK_BYTES: usize = 2 << 20;

/// All of the stack except the thread's outermost frames.
const WIPED_STACK_BYTES: usize = STACK_BYTES - (128 << 10);
