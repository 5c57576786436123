//! Several hosts make backups and prune at once. A seed decides whose request comes next, and who is killed.

use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use super::*;
use crate::review::Swept;

/// What a command tells the scheduler.
enum Event {
    /// It waits with a request. The answer says whether it lives to make the request.
    Asks(Sender<bool>),
    Ended,
}

/// The target as one command sees it: each request waits for the scheduler.
struct Gated<'a> {
    target: &'a Memory,
    events: Sender<Event>,
}

impl Gated<'_> {
    fn await_turn(&self) -> Result<(), BackupError> {
        let (answer, answers) = mpsc::channel();
        self.events.send(Event::Asks(answer)).unwrap();
        if answers.recv() == Ok(true) { Ok(()) } else { Err(BackupError::Stopped) }
    }
}

impl Drop for Gated<'_> {
    fn drop(&mut self) {
        let _ = self.events.send(Event::Ended);
    }
}

impl Objects for Gated<'_> {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.await_turn()?;
        self.target.put(name, content)
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.await_turn()?;
        self.target.get(name, bytes_max)
    }

    /// Lists in two pages, between which others go on.
    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.await_turn()?;
        let names = self.target.names_with(directory);
        let border = names.get(names.len() / 2).cloned().unwrap_or_default();
        self.target.list(directory, &mut |listed| if *listed.name < *border { visit(listed) } else { Ok(()) })?;
        self.await_turn()?;
        self.target.list(directory, &mut |listed| if *listed.name < *border { Ok(()) } else { visit(listed) })
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.target.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.await_turn()?;
        self.target.delete(name)
    }

    fn concurrency(&self) -> usize {
        1
    }
}

/// The image of a backup. The name of its snapshot has the marks, so that a manifest says what its backup must contain.
fn image(marks: [u8; 3], taken_s: u64) -> Image {
    let mut image = Image::of_marks(&marks);
    image.snapshot.taken_s = taken_s;
    image.snapshot.name = format!("backup-{}", hex::encode(marks)).parse().unwrap();
    image
}

/// Checks that all finished backups with a claim have all their pieces, and are in the order of their snapshots.
fn assert_complete(target: &Memory, seed: u64) {
    let archive = Archive::new(target, VOLUME);
    let mut taken_s = 0;
    for id in claimed_and_finished(archive) {
        let backup = archive.open(id).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(backup.manifest.snapshot.taken_s >= taken_s, "seed {seed}: backup {id} has an older snapshot");
        taken_s = backup.manifest.snapshot.taken_s;
        for name in target.pieces_of(id).unwrap() {
            assert!(target.content(&name).is_some(), "seed {seed}: backup {id} lacks {name}");
        }
    }
}

/// A backup that has lost its claim while it ran has a manifest until it notices that. It never reports success.
fn claimed_and_finished(archive: Archive<'_>) -> Vec<BackupId> {
    let backups = archive.backups().unwrap();
    backups.finished.intersection(&backups.claimed).copied().collect()
}

fn await_request(events: &Receiver<Event>) -> Option<Sender<bool>> {
    match events.recv().unwrap() {
        Event::Asks(answer) => Some(answer),
        Event::Ended => None,
    }
}

fn run_hosts(seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let target = Memory::default();
    let (events, received) = mpsc::channel();
    thread::scope(|scope| {
        let mut waiting: Vec<Sender<bool>> = Vec::new();
        let mut commands_left = COMMANDS;
        while commands_left > 0 || !waiting.is_empty() {
            if commands_left > 0 && (waiting.is_empty() || (waiting.len() < HOSTS && random.usize(..3) == 0)) {
                commands_left -= 1;
                let gated = Gated { target: &target, events: events.clone() };
                if random.bool() {
                    // Some snapshots are older than those of earlier commands.
                    let taken_s = (COMMANDS - commands_left + random.usize(..4)) as u64;
                    let image = image([random.u8(..3), random.u8(..3), random.u8(..3)], taken_s);
                    scope.spawn(move || drop(back_up(&gated, &image)));
                } else {
                    scope.spawn(move || drop(prune(&gated, "last=1")));
                }
                waiting.extend(await_request(&received));
                continue;
            }
            // One command takes some steps while the others stand still.
            let mut turn = Some(waiting.swap_remove(random.usize(..waiting.len())));
            for _ in 0..random.usize(1..30) {
                let Some(answer) = turn else { break };
                answer.send(random.usize(..200) != 0).unwrap();
                turn = await_request(&received);
            }
            waiting.extend(turn);
            assert_complete(&target, seed);
        }
    });

    let archive = Archive::new(&target, VOLUME);
    for id in claimed_and_finished(archive) {
        let name = archive.manifest(id).unwrap().snapshot.name;
        let marks = hex::decode(&name.as_str()["backup-".len()..]).unwrap();
        assert!(restore(&target, id).unwrap() == Image::of_marks(&marks).bytes, "seed {seed}");
    }
    back_up(&target, &image([1, 2, 0], NOW_S)).unwrap();
    // A backup may store its list after a sweep has deleted its mark, and may then be killed.
    let given_up = GivenUp { is_unowned: true, ..GivenUp::default() };
    assert!(
        matches!(prune_giving_up(&target, "last=1", given_up).unwrap().swept, Some(Swept::Deleted { .. })),
        "seed {seed}"
    );
    let blobs = target.pieces_of(target.finished()[0]).unwrap();
    let others = target.names().into_iter().filter(|name| !blobs.contains(name));
    assert_eq!(others.count(), 4, "seed {seed}: a claim, a mark, a manifest and a list: {:#?}", target.names());
}

#[test]
fn finished_backups_stay_whole_while_hosts_back_up_prune_and_are_killed() {
    seeds(SEEDS).for_each(run_hosts);
}

const SEEDS: u64 = 40;
const COMMANDS: usize = 20;
const HOSTS: usize = 3;
