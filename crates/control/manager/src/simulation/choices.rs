//! Chooses random commands for a family.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::family::{Command, Disk, Family, ParentSnapshot, TakenSnapshot, Verb};
use super::turns::{COMMANDS_MAX, Kill};
use super::world::{BLOCKS, Content};

impl Family<'_> {
    /// The commands of one round, for one disk and its next of kin. Returns `None` if all disks are deleted.
    pub fn some_commands(&mut self) -> Option<Vec<Command>> {
        let center = self.random.choice(self.existing())?;
        let first = self.some_command(center);
        let rival = self.some_rival(&first);
        let mut commands = vec![first];
        commands.extend(rival);
        for _ in commands.len()..self.random.usize(1..=COMMANDS_MAX) {
            commands.push(self.some_command(center));
        }
        // Of two commands that claim one disk, either may be refused, and that tests nothing here.
        let mut claimed = BTreeSet::new();
        commands.retain(|command| !command.verb.claims() || claimed.insert(command.disk));
        Some(commands)
    }

    pub fn some_kill(&mut self, command: &Command) -> Kill {
        let changes_family = !matches!(command.verb, Verb::Change(_) | Verb::Read | Verb::ReadSnapshot(_));
        if changes_family && self.random.bool() { Kill::After(self.random.u32(..16)) } else { Kill::Never }
    }

    /// A command that writes so many blocks of a disk, and takes a snapshot.
    pub fn some_change(&mut self, disk: usize, blocks: usize) -> Command {
        let mut content = self.disks[disk].content;
        for _ in 0..blocks {
            // About a quarter of the blocks become zeros.
            content[self.random.usize(..BLOCKS)] = self.random.u8(..).saturating_sub(60);
        }
        let name = format!("s{}", self.random.u32(..)).parse().unwrap();
        Command { disk, verb: Verb::Change(TakenSnapshot { name, content }) }
    }

    /// Adds a disk that does not exist yet, and returns the command that creates it.
    pub fn new_disk(&mut self, parent: Option<ParentSnapshot>, content: Content) -> Command {
        let disk = self.disks.len();
        // The first byte shows in messages which disk is meant.
        let id = Uuid::from_u128((disk as u128) << 120 | self.random.u128(..) >> 8);
        self.disks.push(Disk { id, parent, content, snapshots: Vec::new(), exists: false });
        Command { disk, verb: Verb::Create }
    }

    /// The command that creates a clone of a snapshot.
    pub fn new_clone(&mut self, parent: usize, snapshot: TakenSnapshot) -> Command {
        self.new_disk(Some(ParentSnapshot { disk: parent, name: snapshot.name }), snapshot.content)
    }

    /// A command for the disk `center`, its parent, a sibling or a clone.
    fn some_command(&mut self, center: usize) -> Command {
        let parent = |disk: usize| self.disks[disk].parent.as_ref().map(|parent| parent.disk);
        let mut kin = self.existing();
        let is_crowded = kin.len() > 2;
        kin.retain(|&disk| {
            parent(disk) == parent(center) || parent(disk) == Some(center) || parent(center) == Some(disk)
        });
        let disk = self.random.choice(kin).unwrap();
        let parent = self.disks[disk].parent.clone();
        let snapshot = self.random.choice(&self.disks[disk].snapshots).cloned();
        let verb = match (self.random.u8(..17), snapshot, parent) {
            (0..6, Some(snapshot), _) => return self.new_clone(disk, snapshot),
            (6..8, Some(snapshot), _) => Verb::DeleteSnapshot(snapshot.name),
            (8, Some(snapshot), _) => Verb::ReadSnapshot(snapshot),
            (9..12, ..) if is_crowded => Verb::Delete,
            (12 | 13, _, Some(_)) => Verb::Fill,
            (14, ..) => Verb::Read,
            (15, _, Some(parent)) => return Command { disk: parent.disk, verb: Verb::Gc },
            _ => return self.some_change(disk, 4),
        };
        Command { disk, verb }
    }

    /// Perhaps a command that deletes the origin of the command's disk, or another clone of that origin.
    fn some_rival(&mut self, command: &Command) -> Option<Command> {
        let parent = self.disks[command.disk].parent.clone()?;
        let has_parent = self.disks[parent.disk].exists;
        let mut siblings = self.existing();
        siblings.retain(|&other| other != command.disk && self.disks[other].parent.as_ref() == Some(&parent));
        match self.random.u8(..8) {
            0 if has_parent && self.existing().len() > 1 => Some(Command { disk: parent.disk, verb: Verb::Delete }),
            1 if has_parent => Some(Command { disk: parent.disk, verb: Verb::DeleteSnapshot(parent.name) }),
            2 => Some(Command { disk: self.random.choice(siblings)?, verb: Verb::Delete }),
            _ => None,
        }
    }
}

impl Verb {
    fn claims(&self) -> bool {
        matches!(self, Verb::Change(_) | Verb::Read | Verb::Fill | Verb::DeleteSnapshot(_))
    }
}
