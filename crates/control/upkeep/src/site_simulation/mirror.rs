//! The switch to a mirror in the simulated site, in the steps of `replication_io::writer`. The passes before it take no time.

use super::Event;
use super::drives::Crash;
use super::process::Process;
use super::world::{TICKS_A_SECOND, World};
use model::NodeName;

/// A copy that is about to change its drive.
pub struct Switching {
    node: NodeName,
    from: usize,
    to: usize,
    is_suspended: bool,
    /// The tick at which the process stops waiting.
    deadline: u64,
}

impl Process {
    pub fn begin_switch(&mut self, world: &World, node: NodeName, from: usize, to: usize) {
        self.writer.expect_restart(true);
        self.switching = Some(Switching { node, from, to, is_suspended: false, deadline: world.tick + PATIENCE_TICKS });
    }

    /// Suspends the member, and a tick later moves its copy and takes it back.
    pub fn continue_switch(&mut self, world: &mut World, mut switching: Switching) {
        match self.writer.view().member_on(&switching.node) {
            Some(member) if switching.is_suspended => {
                world.switch(&switching);
                self.writer.take_back(world.now(), member);
            }
            Some(member) if world.tick < switching.deadline => {
                switching.is_suspended = self.writer.suspend(world.now(), member);
                self.switching = Some(switching);
                return;
            }
            _ => {}
        }
        self.writer.expect_restart(false);
    }
}

impl World {
    fn switch(&mut self, Switching { node, from, to, .. }: &Switching) {
        let host = self.host_of(node);
        let mut crash = None;
        if self.crashes(3) {
            crash = self.random.choice([Crash::Unlinking, Crash::Linking, Crash::SettingAside]);
        }
        if self.hosts[host].switch_to_mirror(*from, *to, crash) {
            self.note(|| format!("n{host} switches to its mirror on drive {to}, crash {crash:?}"));
            self.events.push(Event::Mirrored);
        }
    }
}

const PATIENCE_TICKS: u64 = 5 * TICKS_A_SECOND;
