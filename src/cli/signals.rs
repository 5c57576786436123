//! Signals that end a command in order, and signals that a daemon ignores.
//!
//! By default most signals end a process at once, and when `serve` ends, a virtual machine loses its disk. So the
//! daemons handle every signal that people, terminals and service managers send.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use signal_hook::consts::{
    SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use signal_hook::flag;
use signal_hook::iterator::Signals;
use signal_hook::low_level::{self, pipe};

/// Returns a stream that becomes readable at the first SIGTERM, SIGINT or similar signal.
pub fn stop() -> io::Result<UnixStream> {
    let (read, write) = UnixStream::pair()?;
    for signal in ENDING {
        pipe::register(signal, write.try_clone()?)?;
    }
    Ok(read)
}

/// Returns a stream that becomes readable whenever the size of the terminal changes.
pub fn resized() -> io::Result<UnixStream> {
    let (read, write) = UnixStream::pair()?;
    pipe::register(libc::SIGWINCH, write)?;
    Ok(read)
}

/// As [`stop`], and ignores signals like SIGHUP: a daemon outlives the terminal that it was started in.
pub fn stop_daemon() -> io::Result<UnixStream> {
    for signal in SURVIVED {
        // A handler that does nothing. Credential plugins of a kubeconfig would inherit SIG_IGN.
        flag::register(signal, Arc::default())?;
    }
    stop()
}

/// As [`stop_daemon`], and tells a restart from a stop. `sealblk@.service` sends SIGINT for a restart. Every other
/// signal sets `is_final` before the stream becomes readable.
pub fn stop_or_restart_daemon(is_final: &Arc<AtomicBool>) -> io::Result<UnixStream> {
    for signal in ENDING {
        if signal != SIGINT {
            flag::register(signal, is_final.clone())?;
        }
    }
    let stop = stop_daemon()?;
    if is_final.load(Ordering::SeqCst) {
        // The signal came before the stream could notice it.
        low_level::raise(SIGTERM)?;
    }
    Ok(stop)
}

/// Starts a thread that calls `tidy` when a signal would end the process. The process then ends by that signal, as
/// shells expect, even if other threads are blocked. A signal that is ignored, as under `nohup`, stays ignored.
pub fn before_ending(tidy: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The write that exceeds the limit of file sizes fails, and its error says more.
    flag::register(SIGXFSZ, Arc::default())?;
    let ending = ENDING.into_iter().chain(SURVIVED).filter(|&signal| signal != SIGXFSZ && !is_ignored(signal));
    let mut signals = Signals::new(ending)?;
    let watch = move || {
        let Some(signal) = signals.forever().next() else { return };
        tidy();
        // SAFETY: the default action runs no code of this process.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
        let _ = low_level::raise(signal);
        // The first process of a container survives that.
        low_level::exit(128 + signal);
    };
    thread::Builder::new().name("signals".to_owned()).spawn(watch).map(drop)
}

fn is_ignored(signal: i32) -> bool {
    // SAFETY: an all-zero record is a valid one to fill in, and lives during the call. No action is set.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Runs work that may block in a thread of its own, and returns its result. Returns `None` if `stop` becomes readable
/// and the work does not end within `grace` after that. The caller must then end the process, as a thread that waits
/// for a server or a lock cannot be interrupted.
pub fn do_until<T: Send + 'static>(
    name: &str,
    stop: BorrowedFd<'_>,
    grace: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    // The thread closes its end, also by a panic, and so makes the other one readable.
    let (ended, running) = UnixStream::pair()?;
    let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
        let _running = running;
        work()
    })?;
    let has_ended = is_readable(&[ended.as_fd(), stop], None)? || is_readable(&[ended.as_fd()], Some(grace))?;
    if !has_ended {
        return Ok(None);
    }
    match thread.join() {
        Ok(result) => Ok(Some(result)),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

/// Waits at most `within` for a signal to stop the command. Returns whether one has come.
pub fn is_asked(stop: &UnixStream, within: Duration) -> io::Result<bool> {
    is_readable(&[stop.as_fd()], Some(within))
}

/// Signals that end a command in order. SIGPWR announces a power failure, and stops some containers; SIGXCPU says that
/// the process has reached its limit of CPU time.
const ENDING: [i32; 5] = [SIGTERM, SIGINT, SIGQUIT, libc::SIGPWR, SIGXCPU];
/// Signals that a daemon ignores. SIGHUP means a closed terminal, or a request to reload files, which happens without
/// it. With SIGXFSZ ignored, a write beyond the file size limit fails with EFBIG.
const SURVIVED: [i32; 8] = [SIGHUP, SIGUSR1, SIGUSR2, SIGALRM, SIGVTALRM, SIGPROF, SIGIO, SIGXFSZ];

/// Waits until one of the descriptors is readable. Returns whether the first one is.
fn is_readable(fds: &[BorrowedFd<'_>], time: Option<Duration>) -> io::Result<bool> {
    let time = time.map(|time| Timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() });
    let mut polled: Vec<PollFd<'_>> = fds.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    loop {
        match rustix::event::poll(&mut polled, time.as_ref()) {
            Ok(_) => return Ok(!polled[0].revents().is_empty()),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::mpsc;

    use super::*;

    const GRACE: Duration = Duration::from_millis(50);
    const LONG_GRACE: Duration = Duration::from_secs(180);

    #[test]
    fn blocked_work_is_abandoned_after_the_grace_period() {
        let (stop, mut signal) = UnixStream::pair().unwrap();
        assert_eq!(do_until("work", stop.as_fd(), GRACE, || 7).unwrap(), Some(7));
        let panicked = std::panic::catch_unwind(|| do_until("work", stop.as_fd(), GRACE, || panic!("on purpose")));
        assert!(panicked.is_err());

        signal.write_all(&[0]).unwrap();
        // Work that ends within the grace period is finished.
        assert_eq!(do_until("work", stop.as_fd(), LONG_GRACE, || thread::sleep(GRACE)).unwrap(), Some(()));
        // This work lasts until the test has ended.
        let (_test_runs, test_end) = mpsc::channel::<()>();
        assert_eq!(do_until("work", stop.as_fd(), GRACE, move || test_end.recv()).unwrap(), None);
    }
}
