//! What the copies say of a volume's writer, for a process that would like to claim it.

use model::{MemberIndex, View};
use replication::presence::{Availability, Presence};
use replication::replica::ConnectionId;

use super::{World, node_of};

impl World {
    /// Asks the copies whether a process on a node may claim the volume.
    pub fn availability(&self, here: usize) -> Availability {
        let view = &self.store.view;
        let members = (0..view.members.len() as u8).map(MemberIndex);
        Availability::judge(view, members.filter_map(|member| Some((member, self.presence(here, view, member)?))))
    }

    /// Whether some copy in sync has an intent.
    pub fn has_intents(&self) -> bool {
        let view = &self.store.view;
        let mut disks = view.in_sync().filter_map(|member| self.disk_of(view, member));
        disks.any(|disk| disk.rows.iter().any(|row| row.intent))
    }

    /// What a copy says; `None` if it does not answer.
    fn presence(&self, here: usize, view: &View, member: MemberIndex) -> Option<Presence> {
        let node = node_of(view, member);
        if !self.is_within_reach(here, node) {
            return None;
        }
        let Some(holder) = &self.nodes[node].holder else {
            return Some(Presence::NONE);
        };
        // A process does not ping the copy that it has open itself.
        let silent_us = if holder.process.is_some() { 0 } else { self.now - holder.heard };
        Some(Presence {
            attachment: holder.replica.session_writer().map(|writer| writer.attachment),
            silent_ms: (silent_us / 1000) as u32,
            guest_is_running: holder.replica.guest_is_running(),
        })
    }

    /// Whether a node answers another one.
    pub(super) fn is_within_reach(&self, here: usize, node: usize) -> bool {
        let is_cut = self.cuts.contains(&(here, node)) || self.cuts.contains(&(node, here));
        let entry = &self.nodes[node];
        here == node || entry.powered && entry.daemon && entry.stalled_until <= self.now && !is_cut
    }

    /// A message has arrived at a replica.
    pub(super) fn note_heard(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get(&id) else { return };
        if let Some(holder) = &mut self.nodes[connection.node].holder
            && holder.replica.session_writer() == Some(&connection.hello.writer)
        {
            holder.heard = self.now;
        }
    }
}
