//! The thread of the control channel. It runs what the writer does besides the guest's requests, and drives its timers.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

use super::certificate_watch::CertificateWatch;
use super::channel::{Channel, ForControl};
use super::local_replica::LocalReplica;
use super::shared::Shared;
use super::slow_copies::SlowCopies;
use model::{MemberIndex, ViewNumber, WriterId};
use process::wait;
use replication::message::Hello;
use replication::replica::ConnectionId;
use replication::writer::ChannelId;
use tls::Reloading;

/// The state of the control thread.
pub(super) struct Control {
    shared: Arc<Shared>,
    channel: Channel,
    /// The copy in this process. `local` is its member.
    copy: Option<Arc<LocalReplica>>,
    local: Option<MemberIndex>,
    /// The copy after it was removed from the members, until no thread uses it any more.
    to_close: Option<Arc<LocalReplica>>,
    writer: WriterId,
    timer: OwnedFd,
    /// The session with the copy in this process that has yet to begin.
    joining: Option<(u64, ViewNumber)>,
    /// The present session with the copy in this process, and the connections of all channels, in their order.
    joined: Option<(u64, Vec<ConnectionId>)>,
    certificates: CertificateWatch,
    slow_copies: SlowCopies,
}

impl Control {
    /// Creates the control thread's state, with a timer that fires every `tick`. Fails if no file descriptors are left.
    pub(super) fn new(
        shared: Arc<Shared>,
        channel: Channel,
        copy: Option<Arc<LocalReplica>>,
        writer: WriterId,
        tls: Arc<Reloading>,
        tick: Duration,
    ) -> io::Result<Control> {
        let timer =
            rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        let tick = Timespec { tv_sec: tick.as_secs() as i64, tv_nsec: tick.subsec_nanos().into() };
        let setting = Itimerspec { it_interval: tick, it_value: tick };
        rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &setting)?;
        let certificates = CertificateWatch::new(shared.clone(), tls);
        let local = shared.look(|state| state.local());
        Ok(Control {
            shared,
            channel,
            copy,
            local,
            to_close: None,
            writer,
            timer,
            joining: None,
            joined: None,
            certificates,
            slow_copies: SlowCopies::default(),
        })
    }

    /// The body of the thread: works until the volume is closed.
    pub(super) fn run(mut self) {
        while !self.shared.is_closing() {
            if let Err(error) = self.turn() {
                // The guest's requests have channels of their own and go on. This is tried again.
                log::error!("the control channel failed: {error}");
                wait::pause(Duration::from_millis(100));
            }
        }
        self.leave_local();
    }

    fn turn(&mut self) -> io::Result<()> {
        let mut ticks = [0; 8];
        if rustix::io::read(&self.timer, &mut ticks).is_ok() {
            self.shared.with_writer(Some(ChannelId::CONTROL), |state, now| {
                state.writer.tick(now);
                state.jobs.note(&state.writer);
            });
            if self.joining.is_some() {
                self.join_local();
            }
            if let Some(copy) = self.to_close.take_if(|copy| !copy.is_used()) {
                self.close_removed(copy);
            }
            self.certificates.tick();
            self.slow_copies.tick(&self.shared);
        }
        self.channel.drive()?;
        let work = self.channel.take_for_control();
        if work.is_empty() {
            let timer: BorrowedFd<'_> = self.timer.as_fd();
            return self.channel.wait(&[timer]);
        }
        for work in work {
            match work {
                ForControl::JoinLocal { session, view } => {
                    self.joining = Some((session, view));
                    self.join_local();
                }
                ForControl::LeaveLocal => self.leave_local(),
                ForControl::CloseCopy => {
                    self.leave_local();
                    self.to_close = self.copy.take();
                }
                ForControl::LocalWelcomed(welcome) => {
                    if let Some(member) = self.local
                        && let Some((session, connections)) = &self.joined
                    {
                        self.shared.joined(member, *session, connections.clone(), welcome);
                    }
                }
            }
        }
        Ok(())
    }

    fn join_local(&mut self) {
        let Some((session, view)) = self.joining else { return };
        let Some(copy) = self.copy.clone() else { return };
        match copy.prepare_session() {
            Ok(Some(replica)) => {
                self.joining = None;
                let volume = replica.copy().superblock().id;
                let hello = Hello { volume, view, writer: self.writer.clone(), session, channel: 0, proof: None };
                let connections = copy.join(&replica, &hello);
                self.channel.join(session, connections[0]);
                self.joined = Some((session, connections));
            }
            // The next tick brings another try.
            Ok(None) => {}
            // The sandbox ends at a file system that was mounted on the root after its start.
            Err(error)
                if error.is_denied()
                    && self.local.is_some_and(|member| self.shared.leave_copy_to_replica(member, session)) =>
            {
                log::warn!(
                    "reaching the copy on this node through its replica, as this process cannot open it: {error}"
                );
                self.joining = None;
            }
            Err(error) => {
                log::error!("{error}");
                self.shared.note_error(&self.writer.node, error.to_string(), true);
                self.joining = None;
                if let Some(member) = self.local {
                    self.shared.disconnected(Some(ChannelId::CONTROL), member, session, None);
                }
            }
        }
    }

    fn leave_local(&mut self) {
        self.joining = None;
        self.joined = None;
        if let Some(copy) = &self.copy {
            copy.leave();
        }
    }

    /// Closes a copy that is no longer a member. Another thread does that, because the drive may hang.
    fn close_removed(&mut self, copy: Arc<LocalReplica>) {
        let theirs = copy.clone();
        let close = move || {
            theirs.close();
            log::info!("{}: closed, as the volume continues without this copy", theirs.dir().display());
        };
        if thread::Builder::new().name("close-copy".to_owned()).spawn(close).is_err() {
            self.to_close = Some(copy);
        }
    }
}
