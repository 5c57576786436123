//! A simulator for families of clones: several of one snapshot, clones of clones, and deletions of any of them at any moment.
//!
//! The volumes are real ones. A seed decides which commands run side by side, in which [order](turns), and where they are killed. The
//! operator gives a command again that was killed or refused.
//!
//! - After each turn, every clone that may be read has a snapshot to read in each of its ancestors.
//! - Reads return the written data. A read fails only if its own volume or snapshot is deleted.
//! - After each round, no deleted volume or snapshot stays unless a clone needs it. After commands that ran side by side or were
//!   killed, a deleted snapshot may wait for its volume's next writer, and the operator deletes it again.
//! - In the end all copies of each volume are plain files, and equal.
//!
//! `SEEDS=N` runs N seeds, beginning with `FIRST_SEED`. The threads of one command race, so a seed that fails may need some tries.
//! On an overloaded machine the commands time out: `.config/nextest.toml` runs few others beside the longest.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use uuid::Uuid;

use super::commands::{BLOCKS, Content, Outcome, Terminal};
use super::turns::{self, Process};
use super::{Cluster, NODES, TIMEOUT};
use model::{NewMember, SnapshotName, View};
use view_store::{FileViews, ViewStore};

#[test]
fn any_family_of_clones_holds() {
    let setting = |name, usual| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let (first, seeds, mut events) = (setting("FIRST_SEED", 1), setting("SEEDS", SEEDS), BTreeSet::new());
    for seed in first..first + seeds {
        let cluster = Cluster::new();
        let mut family = Family::new(&cluster, seed);
        family.live();
        events.append(&mut family.events);
    }
    let missing: Vec<_> = EVENTS.iter().filter(|event| !events.contains(*event)).collect();
    assert!(missing.is_empty() || seeds < SEEDS, "these never happened: {missing:?}");
}

#[test]
fn last_clone_frees_its_deleted_ancestors_wherever_it_was_killed() {
    for verb in [Verb::Delete, Verb::Fill] {
        for places in 0.. {
            let cluster = Cluster::new();
            let mut family = Family::new(&cluster, 1);
            for parent in 0..2 {
                family.add_generation(parent);
                family.alone((parent, Verb::Delete));
            }
            family.round(&[(2, verb.clone())], &[Some(places)]);
            if !family.events.contains("killed") {
                assert!(places > 10, "{verb:?} has only {places} places");
                break;
            }
        }
    }
}

#[test]
fn deleted_clone_that_stays_for_its_own_clone_frees_its_parent_if_it_is_filled() {
    for places in 0..8 {
        let cluster = Cluster::new();
        let mut family = Family::new(&cluster, 1);
        for parent in 0..2 {
            family.add_generation(parent);
        }
        family.alone((0, Verb::Delete));
        family.run(&[(1, Verb::Fill)], &[Some(places)]);
        family.round(&[(1, Verb::Delete)], &[None]);
    }
}

#[test]
fn parent_that_is_deleted_under_a_new_clone_stays_only_if_that_is_made() {
    let made: BTreeSet<bool> = BTreeSet::from_iter((0..40).map(|seed| {
        let cluster = Cluster::new();
        let mut family = Family::new(&cluster, seed);
        let clone = family.clone_of(0);
        family.round(&[clone, (0, Verb::Delete)], &[None, None]);
        family.disks[1].exists
    }));
    assert_eq!(made.len(), 2, "the same command always wins");
}

struct Family<'a> {
    cluster: &'a Cluster,
    terminals: [Terminal<'a>; 3],
    random: Rng,
    /// Includes deleted disks, and those whose creation has failed.
    disks: Vec<Disk>,
    /// Disks whose clones have gone while other commands ran. One of these may have had the disk then, which leaves a deleted
    /// snapshot to its next writer.
    may_keep: BTreeSet<usize>,
    events: BTreeSet<&'static str>,
}

struct Disk {
    id: Uuid,
    members: Vec<NewMember>,
    parent: Option<(usize, SnapshotName)>,
    content: Content,
    snapshots: Vec<(SnapshotName, Content)>,
    exists: bool,
}

/// What a command does to its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verb {
    Create,
    /// Writes, and takes a snapshot.
    Change(Content, SnapshotName),
    Read,
    ReadSnapshot(SnapshotName, Content),
    Fill,
    DeleteSnapshot(SnapshotName),
    Delete,
}

type Command = (usize, Verb);

impl Verb {
    fn claims(&self) -> bool {
        matches!(self, Verb::Change(..) | Verb::Read | Verb::Fill | Verb::DeleteSnapshot(_))
    }
}

impl Family<'_> {
    /// With a first disk, which has data and a snapshot.
    fn new(cluster: &Cluster, seed: u64) -> Family<'_> {
        println!("seed {seed}");
        let terminals = ["host-0", "host-1", "host-2"].map(|name| Terminal::new(cluster, name));
        let (disks, may_keep, events) = Default::default();
        let mut family = Family { cluster, terminals, random: Rng::with_seed(seed), disks, may_keep, events };
        let first = family.new_disk(None, [0; BLOCKS]);
        family.alone(first);
        let golden = family.some_change(0, BLOCKS);
        family.alone((0, golden));
        family
    }

    fn live(&mut self) {
        for _ in 0..ROUNDS {
            let Some(center) = self.random.choice(self.existing()) else { break };
            let mut commands = vec![self.some_command(center)];
            commands.extend(self.rival(&commands[0]));
            for _ in commands.len()..self.random.usize(1..=self.terminals.len()) {
                commands.push(self.some_command(center));
            }
            let mut claimed = BTreeSet::new();
            commands.retain(|(disk, verb)| !verb.claims() || claimed.insert(*disk));
            let kills: Vec<_> = commands.iter().map(|(_, verb)| self.some_kill(verb)).collect();
            self.round(&commands, &kills);
        }
        self.end();
    }

    fn existing(&self) -> Vec<usize> {
        (0..self.disks.len()).filter(|disk| self.disks[*disk].exists).collect()
    }

    /// A command for this disk or one of its next of kin.
    fn some_command(&mut self, center: usize) -> Command {
        let parent = |disk: usize| self.disks[disk].parent.as_ref().map(|(parent, _)| *parent);
        let mut kin = self.existing();
        kin.retain(|&disk| {
            parent(disk) == parent(center) || parent(disk) == Some(center) || parent(center) == Some(disk)
        });
        let (is_crowded, disk) = (self.existing().len() > 2, self.random.choice(kin).unwrap());
        let snapshot = self.random.choice(&self.disks[disk].snapshots).cloned();
        let verb = match (self.random.u8(..16), snapshot) {
            (0..6, Some((name, content))) => return self.new_disk(Some((disk, name)), content),
            (6..8, Some((name, _))) => Verb::DeleteSnapshot(name),
            (8, Some((name, content))) => Verb::ReadSnapshot(name, content),
            (9..12, _) if is_crowded => Verb::Delete,
            (12 | 13, _) if self.disks[disk].parent.is_some() => Verb::Fill,
            (14, _) => Verb::Read,
            _ => self.some_change(disk, 4),
        };
        (disk, verb)
    }

    /// Perhaps deletes the origin of the command's disk, or another clone of that.
    fn rival(&mut self, (disk, _): &Command) -> Option<Command> {
        let (parent, name) = self.disks[*disk].parent.clone()?;
        let mut siblings = self.existing();
        siblings.retain(|other| other != disk && self.disks[*other].parent == self.disks[*disk].parent);
        match self.random.u8(..8) {
            0 if self.disks[parent].exists && self.existing().len() > 1 => Some((parent, Verb::Delete)),
            1 if self.disks[parent].exists => Some((parent, Verb::DeleteSnapshot(name))),
            2 => Some((self.random.choice(siblings)?, Verb::Delete)),
            _ => None,
        }
    }

    fn some_change(&mut self, disk: usize, blocks: usize) -> Verb {
        let mut content = self.disks[disk].content;
        for _ in 0..blocks {
            content[self.random.usize(..BLOCKS)] = self.random.u8(..).saturating_sub(60);
        }
        Verb::Change(content, format!("s{}", self.random.u32(..)).parse().unwrap())
    }

    fn new_disk(&mut self, parent: Option<(usize, SnapshotName)>, content: Content) -> Command {
        let mut members = self.cluster.spec.members.clone();
        self.random.shuffle(&mut members);
        members.truncate(self.random.usize(1..=2));
        let id = Uuid::from_u128((self.disks.len() as u128) << 120 | self.random.u128(..) >> 8);
        self.disks.push(Disk { id, members, parent, content, snapshots: Vec::new(), exists: false });
        (self.disks.len() - 1, Verb::Create)
    }

    fn clone_of(&mut self, parent: usize) -> Command {
        let (name, content) = self.disks[parent].snapshots[0].clone();
        self.new_disk(Some((parent, name)), content)
    }

    /// Makes a clone that has a snapshot of its own.
    fn add_generation(&mut self, parent: usize) {
        let (disk, create) = self.clone_of(parent);
        self.alone((disk, create));
        let change = self.some_change(disk, 1);
        self.alone((disk, change));
    }

    fn some_kill(&mut self, verb: &Verb) -> Option<u32> {
        let is_mortal = matches!(verb, Verb::Create | Verb::Fill | Verb::DeleteSnapshot(_) | Verb::Delete);
        (is_mortal && self.random.bool()).then(|| self.random.u32(..16))
    }

    fn round(&mut self, commands: &[Command], kills: &[Option<u32>]) {
        let outcomes = self.run(commands, kills);
        if commands.len() > 1 {
            self.may_keep.extend(0..self.disks.len());
        }
        // Whatever was done counts before anything is repeated.
        let (done, undone): (Vec<_>, Vec<_>) =
            commands.iter().zip(outcomes).partition(|(_, outcome)| matches!(outcome, Some(Ok(()))));
        done.into_iter().for_each(|(command, _)| self.note(command));
        for (command @ (disk, verb), outcome) in undone {
            self.events.insert(if outcome.is_some() { "refused" } else { "killed" });
            let deletes = |disk: usize, name: Option<&SnapshotName>| {
                commands.contains(&(disk, Verb::Delete))
                    || name.is_some_and(|name| commands.contains(&(disk, Verb::DeleteSnapshot(name.clone()))))
            };
            match (verb, self.disks[*disk].parent.clone()) {
                (Verb::Create, _) if self.view(*disk).is_some() => self.note(command),
                (Verb::Create, Some((parent, name))) => {
                    assert!(outcome.is_none() || deletes(parent, Some(&name)), "a clone is refused");
                    if outcome.is_none() {
                        self.clean_up(*disk, parent);
                    }
                }
                (Verb::ReadSnapshot(name, _), _) => assert!(deletes(*disk, Some(name)), "a read has failed"),
                (Verb::Delete, _) => self.alone(command.clone()),
                _ if deletes(*disk, None) => {}
                _ => {
                    assert!(outcome.is_none() || commands.len() > 1, "a command is refused");
                    self.alone(command.clone());
                    // Only the hidden name finds a snapshot whose deletion was killed.
                    self.may_keep.extend(matches!(verb, Verb::DeleteSnapshot(_)).then_some(*disk));
                }
            }
        }
        self.check_space();
    }

    fn alone(&mut self, command: Command) {
        self.run(std::slice::from_ref(&command), &[None]).remove(0).unwrap().unwrap();
        self.note(&command);
    }

    fn run(&mut self, commands: &[Command], kills: &[Option<u32>]) -> Vec<Option<Outcome<()>>> {
        let (random, family) = (self.random.fork(), &*self);
        let command =
            |index: usize, process: &Process| family.perform(&family.terminals[index], process, &commands[index]);
        println!(
            "  {:?}",
            commands.iter().map(|(disk, verb)| (disk, &self.disks[*disk].parent, verb)).collect::<Vec<_>>()
        );
        let outcomes = turns::run(self.cluster.root.path(), (random, kills), command, || family.check_ancestors());
        println!("    {outcomes:?}");
        outcomes
    }

    fn perform(&self, terminal: &Terminal<'_>, process: &Process, (disk, verb): &Command) -> Outcome<()> {
        let Disk { id, members, parent, content, .. } = &self.disks[*disk];
        match verb {
            Verb::Create => {
                let parent = parent.as_ref().map(|(parent, name)| (self.disks[*parent].id, name));
                terminal.create(process, (*id, members), parent)
            }
            Verb::Change(new, name) => terminal.change(process, *id, [content, new], name),
            Verb::Read => terminal.read(process, *id).map(|read| assert_eq!(read, *content)),
            Verb::ReadSnapshot(name, had) => {
                terminal.read_snapshot(process, *id, name).map(|read| assert_eq!(read, *had))
            }
            Verb::Fill => terminal.fill(process, *id),
            Verb::DeleteSnapshot(name) => terminal.delete_snapshot(process, *id, name),
            Verb::Delete => terminal.delete(process, *id),
        }
    }

    /// Notes what a command has done.
    fn note(&mut self, (index, verb): &Command) {
        let disk = &mut self.disks[*index];
        match verb {
            Verb::Create => disk.exists = true,
            Verb::Change(content, name) => {
                disk.content = *content;
                disk.snapshots.push((name.clone(), *content));
            }
            Verb::DeleteSnapshot(name) => disk.snapshots.retain(|(other, _)| other != name),
            Verb::Delete => disk.exists = false,
            Verb::Read | Verb::ReadSnapshot(..) | Verb::Fill => {}
        }
    }

    /// Does what the documentation asks for after a clone was killed half made.
    fn clean_up(&mut self, clone: usize, parent: usize) {
        let Disk { id, members, .. } = &self.disks[clone];
        self.terminals[0].discard((*id, members));
        self.store(parent).remove_hold(*id).unwrap();
        self.may_keep.insert(parent);
        if !self.is_usable(parent) {
            self.alone((parent, Verb::Delete));
        }
    }

    fn store(&self, disk: usize) -> FileViews {
        FileViews::new(self.cluster.root.path(), self.disks[disk].id, TIMEOUT)
    }

    fn view(&self, disk: usize) -> Option<View> {
        self.store(disk).read().ok()
    }

    fn copies(&self, disk: usize) -> Vec<PathBuf> {
        let copy = |node| self.cluster.root.path().join(node).join(self.disks[disk].id.to_string());
        NODES.into_iter().map(copy).filter(|copy| copy.exists()).collect()
    }

    /// The snapshots through which a disk reads, each as its disk and its name now.
    fn ancestors(&self, clone: usize) -> Vec<(usize, SnapshotName)> {
        let Some((parent, _)) = self.disks[clone].parent else { return Vec::new() };
        // The parent comes first, as the clone may be filled between the two.
        let (above, theirs) = (self.ancestors(parent), self.view(parent).unwrap());
        let Some(origin) = self.view(clone).and_then(|view| view.origin).filter(|origin| !origin.is_filled()) else {
            return Vec::new();
        };
        let snapshot = theirs.snapshots.iter().find(|snapshot| origin.parent().unwrap().is(snapshot));
        // No snapshot has this name.
        let name = snapshot.map_or_else(|| GONE.parse().unwrap(), |snapshot| snapshot.name.clone());
        [(parent, name)].into_iter().chain(above).collect()
    }

    fn is_usable(&self, disk: usize) -> bool {
        self.store(disk).load().is_ok()
    }

    fn check_ancestors(&self) {
        for disk in (0..self.disks.len()).filter(|disk| self.is_usable(*disk)) {
            let lost = self.ancestors(disk).into_iter().find(|(_, name)| name.as_str() == GONE);
            assert!(lost.is_none() || !self.is_usable(disk), "disk {disk} has lost its origin in {lost:?}");
        }
    }

    fn check_space(&mut self) {
        let lines: Vec<_> = self.existing().into_iter().map(|disk| self.ancestors(disk)).collect();
        let needed: Vec<_> = lines.iter().flatten().collect();
        if lines.iter().any(|line| line.len() > 1) {
            self.events.insert("a clone of a clone");
        }
        if lines.iter().any(|line| !line.is_empty() && lines.iter().filter(|other| *other == line).count() > 1) {
            self.events.insert("two clones of a snapshot");
        }
        for disk in 0..self.disks.len() {
            if !self.disks[disk].exists {
                let is_needed = needed.iter().any(|(parent, _)| *parent == disk);
                assert_eq!(!self.copies(disk).is_empty(), is_needed, "whether deleted disk {disk} has copies");
                self.events.extend(is_needed.then_some("a deleted parent"));
                continue;
            }
            let may_keep = self.may_keep.remove(&disk);
            for snapshot in self.view(disk).unwrap().snapshots.into_iter().filter(|snapshot| snapshot.is_hidden()) {
                if needed.contains(&&(disk, snapshot.name.clone())) {
                    self.events.insert("a deleted snapshot");
                } else {
                    assert!(may_keep, "disk {disk} keeps {snapshot:?} for no clone");
                    self.alone((disk, Verb::DeleteSnapshot(snapshot.name)));
                }
            }
        }
    }

    /// Fills every clone, and deletes every snapshot.
    fn end(&mut self) {
        let mut disks = self.existing();
        self.random.shuffle(&mut disks);
        for &disk in &disks {
            self.alone((disk, Verb::Fill));
            self.check_space();
        }
        for &disk in &disks {
            for (name, content) in self.disks[disk].snapshots.clone() {
                self.alone((disk, Verb::ReadSnapshot(name.clone(), content)));
                self.alone((disk, Verb::DeleteSnapshot(name)));
            }
            self.alone((disk, Verb::Read));
            let (copies, deadline) = (self.copies(disk), Instant::now() + TIMEOUT);
            while copies.iter().any(|copy| copy.join("layers").exists()) {
                assert!(Instant::now() < deadline, "disk {disk} keeps layers");
                thread::sleep(Duration::from_millis(20));
            }
            let data: BTreeSet<_> = copies.iter().map(|copy| fs::read(copy.join("data")).unwrap()).collect();
            assert_eq!((copies.len(), data.len()), (self.disks[disk].members.len(), 1), "the copies of disk {disk}");
        }
        for disk in (0..self.disks.len()).filter(|disk| self.view(*disk).is_some()) {
            assert_eq!(self.store(disk).holds().unwrap(), [], "the holds on disk {disk}");
        }
    }
}

const SEEDS: u64 = 6;
const ROUNDS: usize = 20;
const GONE: &str = "gone";
/// Among so many seeds each of these happens.
const EVENTS: [&str; 5] =
    ["killed", "a clone of a clone", "two clones of a snapshot", "a deleted parent", "a deleted snapshot"];
