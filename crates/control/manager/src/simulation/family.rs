//! A family of disks, the commands that run for them, and what each disk should contain.

use std::collections::BTreeSet;

use fastrand::Rng;
use uuid::Uuid;

use super::turns::{self, Kill, Process};
use super::world::{BLOCKS, Content, Outcome, SnapshotId, World};
use crate::delete::delete_volume;
use crate::gc;
use model::SnapshotName;

/// Lets a family live for some rounds of random commands, and then dissolves it. Returns what has happened.
pub fn live(world: &dyn World, seed: u64, rounds: usize) -> BTreeSet<Event> {
    let mut family = Family::new(world, seed);
    for _ in 0..rounds {
        let Some(commands) = family.some_commands() else { break };
        let kills: Vec<_> = commands.iter().map(|command| family.some_kill(command)).collect();
        family.round(&commands, &kills);
    }
    family.dissolve();
    family.events
}

/// Disks that descend from one disk.
pub struct Family<'a> {
    pub world: &'a dyn World,
    pub random: Rng,
    /// A parent comes before its clones. Deleted disks stay in the list, and so do those whose creation has failed.
    pub disks: Vec<Disk>,
    pub events: BTreeSet<Event>,
}

/// What a disk should be, by the commands that have succeeded.
pub struct Disk {
    pub id: Uuid,
    pub parent: Option<ParentSnapshot>,
    pub content: Content,
    pub snapshots: Vec<TakenSnapshot>,
    pub exists: bool,
}

/// The snapshot that a disk is cloned from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParentSnapshot {
    /// The place of the parent in [`Family::disks`].
    pub disk: usize,
    pub name: SnapshotName,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakenSnapshot {
    pub name: SnapshotName,
    pub content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The place of the disk in [`Family::disks`].
    pub disk: usize,
    pub verb: Verb,
}

/// What a command does to its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    /// Writes this content, and takes a snapshot of it.
    Change(TakenSnapshot),
    Read,
    ReadSnapshot(TakenSnapshot),
    Fill,
    DeleteSnapshot(SnapshotName),
    Delete,
    Gc,
}

/// Something that the simulator has to reach to be of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Killed,
    CloneOfClone,
    TwoClonesOfSnapshot,
    DeletedParent,
    DeletedSnapshot,
    /// The collection after a round has found something to free.
    GcHasFreed,
}

impl Family<'_> {
    /// A family of one disk, which has data and a snapshot.
    pub fn new(world: &dyn World, seed: u64) -> Family<'_> {
        println!("seed {seed}");
        let mut family = Family { world, random: Rng::with_seed(seed), disks: Vec::new(), events: BTreeSet::new() };
        let create = family.new_disk(None, [0; BLOCKS]);
        family.alone(&create);
        let change = family.some_change(0, BLOCKS);
        family.alone(&change);
        family
    }

    /// The places of the disks that exist.
    pub fn existing(&self) -> Vec<usize> {
        (0..self.disks.len()).filter(|disk| self.disks[*disk].exists).collect()
    }

    /// Runs commands side by side, and checks that nothing unneeded stays.
    pub fn round(&mut self, commands: &[Command], kills: &[Kill]) {
        let outcomes = self.run(commands, kills);
        let mut needs_gc = commands.len() > 1;
        for (command, outcome) in commands.iter().zip(outcomes) {
            match outcome {
                Some(Ok(())) => self.note(command),
                Some(Err(error)) => {
                    assert!(self.may_refuse(command, commands), "{command:?} is refused: {error}");
                    self.note_if_done(command);
                }
                None => {
                    self.events.insert(Event::Killed);
                    needs_gc = true;
                    self.note_if_done(command);
                    self.clean_up_after(command);
                }
            }
        }
        if needs_gc {
            self.gc();
        }
        self.check_space();
    }

    /// Runs one command, which has to succeed.
    pub fn alone(&mut self, command: &Command) {
        self.perform(&Process::alone(), command).unwrap();
        self.note(command);
    }

    /// Runs commands side by side. The outcome of a killed command is `None`.
    pub fn run(&mut self, commands: &[Command], kills: &[Kill]) -> Vec<Option<Outcome<()>>> {
        for (command, kill) in commands.iter().zip(kills) {
            println!("  {command:?}, parent {:?}, {kill:?}", self.disks[command.disk].parent);
        }
        let random = self.random.fork();
        let perform = |process: &Process| self.perform(process, &commands[process.number()]);
        let outcomes = turns::run(random, kills, perform, || self.check_ancestors());
        println!("    {outcomes:?}");
        outcomes
    }

    fn perform(&self, process: &Process, command: &Command) -> Outcome<()> {
        let disk = &self.disks[command.disk];
        let snapshot = |name: &SnapshotName| SnapshotId { volume: disk.id, name: name.clone() };
        match &command.verb {
            Verb::Create => {
                let parent = disk.parent.as_ref();
                let parent = parent.map(|of| SnapshotId { volume: self.disks[of.disk].id, name: of.name.clone() });
                self.world.create(process, disk.id, parent.as_ref())?;
            }
            Verb::Change(new) => self.world.change(process, &snapshot(&new.name), &disk.content, &new.content)?,
            Verb::Read => assert_eq!(self.world.read(process, disk.id)?, disk.content),
            Verb::ReadSnapshot(taken) => {
                assert_eq!(self.world.read_snapshot(process, &snapshot(&taken.name))?, taken.content);
            }
            Verb::Fill => self.world.fill(process, disk.id)?,
            Verb::DeleteSnapshot(name) => self.world.delete_snapshot(process, &snapshot(name))?,
            Verb::Delete => _ = delete_volume(&mut *self.world.catalog(process, disk.id))?,
            Verb::Gc => _ = gc::gc(&mut *self.world.catalog(process, disk.id))?,
        }
        Ok(())
    }

    /// Whether the other commands of its round explain that a command has failed.
    fn may_refuse(&self, command: &Command, round: &[Command]) -> bool {
        let is_deleted = |disk: usize, name: &SnapshotName| {
            round.contains(&Command { disk, verb: Verb::Delete })
                || round.contains(&Command { disk, verb: Verb::DeleteSnapshot(name.clone()) })
        };
        match (&command.verb, &self.disks[command.disk].parent) {
            (Verb::Create, Some(parent)) => is_deleted(parent.disk, &parent.name),
            (Verb::ReadSnapshot(taken), _) => is_deleted(command.disk, &taken.name),
            _ => round.len() > 1,
        }
    }

    /// Notes what a command has done.
    fn note(&mut self, command: &Command) {
        let disk = &mut self.disks[command.disk];
        match &command.verb {
            Verb::Create => disk.exists = true,
            Verb::Change(new) => {
                disk.content = new.content;
                disk.snapshots.push(new.clone());
            }
            Verb::DeleteSnapshot(name) => disk.snapshots.retain(|taken| taken.name != *name),
            Verb::Delete => disk.exists = false,
            Verb::Read | Verb::ReadSnapshot(_) | Verb::Fill | Verb::Gc => {}
        }
    }

    /// Notes a command that has failed or was killed, if a user would see that it has taken effect.
    fn note_if_done(&mut self, command: &Command) {
        let stored = self.world.stored(self.disks[command.disk].id);
        let is_done = match (&command.verb, &stored) {
            (Verb::Create, Some(_)) | (Verb::Delete, None) => true,
            (Verb::Delete, Some(stored)) => !stored.is_usable,
            (Verb::DeleteSnapshot(name), Some(stored)) => stored.snapshots.iter().all(|one| one.name != *name),
            _ => false,
        };
        if is_done {
            self.note(command);
        }
    }

    /// Does what `sealblk volume gc` advises for a clone whose creation was killed.
    fn clean_up_after(&self, killed: &Command) {
        let clone = &self.disks[killed.disk];
        let Some(parent) = &clone.parent else { return };
        if killed.verb != Verb::Create || clone.exists {
            return;
        }
        self.world.discard(clone.id);
        let mut catalog = self.world.catalog(&Process::alone(), self.disks[parent.disk].id);
        let report = gc::gc(&mut *catalog).unwrap();
        for holding in report.kept_snapshots.iter().flat_map(|snapshot| &snapshot.clones) {
            if holding.volume == clone.id {
                assert_eq!(holding.state, gc::CloneState::NotFound);
                gc::drop_hold(&mut *catalog, clone.id).unwrap();
            }
        }
    }

    /// Runs the collection once for each disk that has data, in a random order.
    pub fn gc(&mut self) {
        let mut ids: Vec<Uuid> = self.disks.iter().map(|disk| disk.id).collect();
        self.random.shuffle(&mut ids);
        for id in ids {
            if self.world.folders(id).is_empty() {
                continue;
            }
            let report = gc::gc(&mut *self.world.catalog(&Process::alone(), id)).unwrap();
            assert_eq!(report.obstacle, None);
            if report.destroyed || !report.dropped_snapshots.is_empty() {
                self.events.insert(Event::GcHasFreed);
            }
        }
    }

    /// Fills every clone and deletes every snapshot.
    fn dissolve(&mut self) {
        let mut disks = self.existing();
        self.random.shuffle(&mut disks);
        for &disk in &disks {
            self.alone(&Command { disk, verb: Verb::Fill });
            self.check_space();
        }
        for &disk in &disks {
            for taken in self.disks[disk].snapshots.clone() {
                self.alone(&Command { disk, verb: Verb::ReadSnapshot(taken.clone()) });
                self.alone(&Command { disk, verb: Verb::DeleteSnapshot(taken.name) });
            }
            self.alone(&Command { disk, verb: Verb::Read });
            self.check_plain(disk);
        }
        for disk in &self.disks {
            let report = gc::gc(&mut *self.world.catalog(&Process::alone(), disk.id)).unwrap();
            assert!(report.kept_snapshots.is_empty() && report.destroyed != disk.exists, "{report:?}");
        }
    }
}
