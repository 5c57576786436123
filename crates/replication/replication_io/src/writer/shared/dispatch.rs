//! Carries out the writer's decisions: passes each action to the channel, thread or waiting caller that it is for.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{MemberSession, Shared, SharedState};
use crate::writer::channel_event::ChannelEvent;
use crate::writer::connector::Purpose;
use crate::writer::event_log;
use crate::writer::view_updates::Order;
use model::MemberIndex;
use replication::message::Request;
use replication::writer::{Action, ChannelId, StopReason};

impl Shared {
    /// Carries out what the writer has decided, on behalf of the channel `own`.
    pub(super) fn dispatch(self: &Arc<Self>, state: &mut SharedState, own: Option<ChannelId>) {
        loop {
            let actions = state.writer.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.dispatch_one(state, own, action);
            }
        }
    }

    fn dispatch_one(self: &Arc<Self>, state: &mut SharedState, own: Option<ChannelId>, action: Action) {
        event_log::log(&state.writer, &action);
        let deliver = |channel, event| self.deliver(channel, own, event);
        match action {
            Action::Swap { current, next } => state.order(Order::Swap { current, next }),
            Action::Reload => state.order(Order::Reload),
            Action::Examine { member } => match state.shown.iter().find(|(other, _)| *other == member) {
                Some(&(_, shown)) => state.writer.examined(self.now(), member, Some(shown)),
                None => state.call(member, 0, Purpose::Examine),
            },
            Action::LeftAlone { .. } => {}
            Action::Connect { member, session, view } => {
                state.sessions[usize::from(member.0)] = Some(MemberSession { number: session, is_up: false });
                state.announced = state.announced.max(view);
                if Some(member) == state.local {
                    deliver(ChannelId::CONTROL, ChannelEvent::JoinLocal { session, view });
                } else {
                    // Before the guest is served, the queues' connections are made while the copies accept the claim.
                    let channels = if state.served { state.queue_channels() } else { Vec::new() };
                    state.call(member, session, Purpose::Session(channels));
                }
            }
            Action::Disconnect { member } => self.end_session(state, member, own),
            Action::Send { member, channel, id, view, mut request, payload } => {
                if let Request::Accept(accepted) = &mut request {
                    state.announced = state.announced.max(accepted.number);
                    if let Some(signer) = &self.view_signer {
                        crate::view_signature::sign_for_copy(accepted, signer);
                    }
                }
                deliver(channel, ChannelEvent::Send { member, id, view, request, payload });
            }
            Action::Abandon { member, channel, id } => deliver(channel, ChannelEvent::Abandon { member, id }),
            Action::Keep { channel, token, entry } => state.retain(channel, token, entry),
            Action::Release { before } => state.retained = state.retained.split_off(&before),
            Action::Complete { channel: ChannelId::CONTROL, token, result } => {
                if let Some(flush) = state.flushes.get_mut(&token) {
                    *flush = Some(result);
                }
                self.changed.notify_all();
            }
            Action::Complete { channel, token, result } => {
                state.sources.remove(&(channel, token));
                deliver(channel, ChannelEvent::Complete { token, result });
            }
            Action::Edited { token, result, pause_us } => {
                // The thread that asked for it may have given up.
                if let Some(edit) = state.edits.get_mut(&token) {
                    *edit = Some(result.map(|()| std::time::Duration::from_micros(pause_us)));
                }
                self.changed.notify_all();
            }
            // A channel without a queue has no sockets to drain.
            Action::Drain { channel } if !state.is_driven(channel) => state.writer.drained(self.now(), channel),
            Action::Drain { channel } => deliver(channel, ChannelEvent::Look),
            Action::CopyEnded { copy } => deliver(ChannelId::CONTROL, ChannelEvent::CopyEnded { copy }),
            Action::MakeBlock { copy, bytes } => deliver(ChannelId::CONTROL, ChannelEvent::MakeBlock { copy, bytes }),
            Action::MakeZeros { copy, len, hides } => {
                deliver(ChannelId::CONTROL, ChannelEvent::MakeZeros { copy, len, hides })
            }
            Action::Serve => {
                state.served = true;
                self.changed.notify_all();
            }
            Action::Adopted(view) => {
                if state.local.take_if(|local| view.is_retired(*local)).is_some() {
                    for channel in 0..self.events.len() as u16 {
                        deliver(ChannelId(channel), ChannelEvent::CopyRetired);
                    }
                }
                self.changed.notify_all();
            }
            Action::Silent(..) | Action::Returned(_) | Action::ProbeFailed { .. } | Action::Lost(..) => {
                self.changed.notify_all()
            }
            Action::Unreadable { .. } => {}
            Action::Found(finding) => {
                state.rounds.found(&finding);
                self.changed.notify_all();
            }
            Action::ScrubEnded(round) => {
                state.rounds.ended(round);
                self.changed.notify_all();
            }
            Action::Stop(reason) if reason.is_verdict() => state.order(Order::Conclude(reason)),
            Action::Stop(reason) => self.announce_stop(state, reason),
        }
    }

    /// Tells all threads that the writer has stopped.
    pub(crate) fn announce_stop(&self, state: &mut SharedState, reason: StopReason) {
        state.stop = Some(reason);
        self.stopped.store(true, Ordering::Release);
        self.changed.notify_all();
        for events in &self.events {
            events.wake();
        }
    }

    /// Ends a failed session with the copy in this process, and reaches that copy through its replica from now on. Returns
    /// false, and does nothing, while the copy is in sync.
    pub(crate) fn leave_copy_to_replica(self: &Arc<Self>, member: MemberIndex, session: u64) -> bool {
        let own = Some(ChannelId::CONTROL);
        self.with_writer(own, |state, now| {
            if !state.is_session(member, session) || !state.writer.forget_local() {
                return false;
            }
            self.end_session(state, member, own);
            state.local = None;
            for channel in 0..self.events.len() as u16 {
                self.deliver(ChannelId(channel), own, ChannelEvent::CopyRetired);
            }
            state.writer.disconnected(now, member, session, None);
            true
        })
    }

    /// Ends the session with a member on all channels.
    pub(super) fn end_session(&self, state: &mut SharedState, member: MemberIndex, own: Option<ChannelId>) {
        state.sessions[usize::from(member.0)] = None;
        state.trusted[usize::from(member.0)] = None;
        if Some(member) == state.local {
            state.joined.clear();
        }
        for (channel, events) in (0u16..).zip(&self.events) {
            // Drop the instructions that belong to the ended session.
            events.retain(|event| event.member(state.local) != Some(member));
            self.deliver(ChannelId(channel), own, ChannelEvent::Disconnect { member });
        }
    }

    /// Gives a channel something to do. The channel `own` takes its events by itself, so it is not woken.
    fn deliver(&self, channel: ChannelId, own: Option<ChannelId>, event: ChannelEvent) {
        let events = self.events(channel);
        if own == Some(channel) { events.push_own(event) } else { events.push(event) }
    }
}

impl SharedState {
    /// Passes an order to the thread that talks to the store of views.
    fn order(&self, order: Order) {
        if let Some(orders) = &self.orders {
            // Sending fails only while the process ends.
            let _ = orders.send(order);
        }
    }
}
