//! Nightly runs against a hostile target and clock. A seed decides which objects vanish or rot, which requests fail,
//! which lists are short, when the clock jumps, and when a copy of the directory begins to make backups, too.
//!
//! Two things must hold: a night that ends well leaves its backup with all of its pieces, and no prune deletes a whole
//! backup unless a later one of the same directory has all of its pieces, none of which is known to be damaged.

use std::collections::HashMap;

use fastrand::Rng;

use super::earlier::turn_into_pieces;
use super::volume::Directory;
use super::*;
use crate::blob::{BlobKind, BlobName};

/// The target as one night sees it.
struct Hostile<'a> {
    world: &'a World,
    random: Mutex<Rng>,
    /// One request in so many fails. 0 for none.
    failure_period: usize,
    /// The objects that lists leave out. They are all in one directory: a backup that no list shows at all cannot be
    /// told from a deleted one.
    unlisted: BTreeSet<String>,
    unreadable: BTreeSet<String>,
    /// The directory that makes the backup.
    home: &'static str,
    /// The objects that this night has stored.
    stored: Mutex<BTreeSet<String>>,
}

struct World {
    seed: u64,
    target: Memory,
    /// For each backup since the directory was copied, the home that has made it.
    makers: Mutex<HashMap<String, &'static str>>,
    is_copied: bool,
}

impl World {
    /// Whether a backup has all its sources, and one twin of its map. With `must_read` they must be right, and otherwise have no note
    /// of damage.
    fn is_whole(&self, id: BackupId, must_read: bool) -> bool {
        let archive = self.target.archive();
        let Ok(backup) = archive.open(id) else { return false };
        let is_good = |blob: &BlobName| match self.target.content(&archive.blob_name(*blob)) {
            Some(content) if blob.kind.digest(&content) == blob.digest => true,
            Some(_) => !must_read && self.target.content(&archive.note_name(*blob)).is_none(),
            None => false,
        };
        let (maps, sources): (Vec<_>, Vec<_>) =
            backup.list.blobs().map(Result::unwrap).partition(|blob| blob.kind == BlobKind::Map);
        sources.iter().all(is_good) && (maps.is_empty() || maps.iter().any(is_good))
    }

    fn maker(&self, id: BackupId) -> Option<&'static str> {
        self.makers.lock().unwrap().get(&self.target.archive().manifest_name(id)).copied()
    }

    fn whole_backups(&self) -> Vec<BackupId> {
        self.target.finished().into_iter().filter(|&id| self.is_whole(id, true)).collect()
    }

    /// Checks that each backup that was whole still is, or has a successor.
    fn assert_kept(&self, were_whole: &[BackupId], protected: Option<BackupId>) {
        let finished = self.target.finished();
        for &id in were_whole {
            if finished.contains(&id) {
                assert!(self.is_whole(id, true), "seed {}: backup {id} has lost a piece", self.seed);
                continue;
            }
            assert_ne!(Some(id), protected, "seed {}", self.seed);
            let is_of_same_home = |later| self.maker(id).is_none_or(|maker| self.maker(later) == Some(maker));
            let is_successor = |&later: &BackupId| later > id && is_of_same_home(later) && self.is_whole(later, false);
            assert!(finished.iter().any(is_successor), "seed {}: backup {id} was the last whole one", self.seed);
        }
    }

    /// Does to the target what drives, lifecycle rules and people do between two nights.
    fn damage(&self, random: &mut Rng) {
        let target = &self.target;
        let Some(name) = random.choice(target.names()) else { return };
        let delete_all = |part: &str| target.names_with(part).iter().for_each(|name| target.delete(name).unwrap());
        match random.usize(..16) {
            0..3 => target.delete(&name).unwrap(),
            3..6 if target.content(&name).is_some_and(|content| !content.is_empty()) => target.flip_bit(&name),
            6 => target.set(&name, Vec::new()),
            7 => delete_all(".claim"),
            // All that the oldest backup has stored expires.
            8 => target
                .names_with("/pieces/")
                .first()
                .iter()
                .for_each(|first| delete_all(first.split('/').nth(2).unwrap())),
            9 => target.set(&format!("{name} (copy)"), vec![1; 100]),
            _ => {}
        }
    }
}

impl<'a> Hostile<'a> {
    fn new(world: &'a World, home: &'static str, random: &mut Rng, is_calm: bool) -> Hostile<'a> {
        let mut some_of = |part: &str, chance: usize| -> BTreeSet<String> {
            let is_hit = !is_calm && random.usize(..chance) == 0;
            if !is_hit {
                return BTreeSet::new();
            }
            let mut names = world.target.names_with(part);
            names.retain(|_| random.bool());
            names.into_iter().collect()
        };
        let mut unlisted = some_of("/backups/", 6);
        let mut unreadable = BTreeSet::new();
        if unlisted.is_empty() {
            unlisted = some_of("/pieces/", 6);
        }
        if unlisted.is_empty() {
            unreadable = some_of("/", 6);
        }
        let failure_period = if !is_calm && random.usize(..5) == 0 { 40 } else { 0 };
        let random = Mutex::new(random.fork());
        Hostile { world, random, failure_period, unlisted, unreadable, home, stored: Mutex::default() }
    }

    fn may_fail(&self) -> Result<(), BackupError> {
        if self.failure_period > 0 && self.random.lock().unwrap().usize(..self.failure_period) == 0 {
            return Err(BackupError::Target { target: "hostile".to_owned(), source: "no answer".into() });
        }
        Ok(())
    }
}

/// A request may fail before it has its effect, or afterwards.
impl Objects for Hostile<'_> {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.may_fail()?;
        self.world.target.put(name, content)?;
        self.stored.lock().unwrap().insert(name.to_owned());
        if self.world.is_copied {
            self.world.makers.lock().unwrap().entry(name.to_owned()).or_insert(self.home);
        }
        self.may_fail()
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.may_fail()?;
        if self.unreadable.contains(name) && !self.stored.lock().unwrap().contains(name) {
            return Err(BackupError::Unreadable { object: name.to_owned(), source: "bad sector".into() });
        }
        self.world.target.get(name, bytes_max)
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.world.target.list(directory, &mut |listed| {
            if self.unlisted.contains(listed.name) { Ok(()) } else { visit(listed) }
        })?;
        self.may_fail()
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.world.target.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.may_fail()?;
        self.world.target.delete(name)?;
        self.may_fail()
    }

    fn concurrency(&self) -> usize {
        1
    }
}

fn run_nights(seed: u64) {
    fastrand::seed(seed);
    let mut random = Rng::with_seed(seed);
    let mut world = World { seed, target: Memory::default(), makers: Mutex::default(), is_copied: false };
    let mut first = Directory::new(&[1, 2, 3], random.choice(["last=1", "daily=3", "last=2,weekly=2"]).unwrap());
    first.check = Check::InTurns { period_s: PERIOD_DAYS * DAY_S };
    let mut directories = vec![first];
    let mut protected = None;
    for number in 0..HOSTILE_NIGHTS + PERIOD_DAYS + 2 {
        let is_calm = number >= HOSTILE_NIGHTS;
        if !is_calm && !world.is_copied && random.usize(..15) == 0 {
            directories.push(directories[0].copy_to("b"));
            world.is_copied = true;
        }
        random.shuffle(&mut directories);
        for (second, directory) in (0..).zip(&mut directories) {
            let mut now_s = day(number) + second;
            if !is_calm {
                world.damage(&mut random);
                directory.marks[random.usize(..3)] = random.u8(..6);
                match random.usize(..20) {
                    0 => now_s += 400 * DAY_S,
                    1 => now_s -= 400 * DAY_S,
                    2 => directory.snapshots.clear(),
                    3 => {
                        protected =
                            world.whole_backups().pop().filter(|&id| crate::protect(world.target.archive(), id).is_ok())
                    }
                    _ => {}
                }
            }
            let were_whole = world.whole_backups();
            let protected = protected.filter(|&id| world.target.archive().backups().unwrap().is_protected(id));
            let night = directory.night(&Hostile::new(&world, directory.home, &mut random, is_calm), now_s);
            world.assert_kept(&were_whole, protected);
            if let Some(id) = night.success() {
                assert!(world.is_whole(id, false), "seed {seed}: night {number} has ended well without a whole backup");
            }
            if let Ok(created) = &night.created
                && let Ok(restored) = restore(&world.target, created.manifest.id)
            {
                assert!(restored == directory.bytes(), "seed {seed}: night {number} has stored other data");
                if !is_calm && random.usize(..8) == 0 {
                    turn_into_pieces(&world.target, created.manifest.id).unwrap();
                }
            } else {
                assert!(
                    number < HOSTILE_NIGHTS + PERIOD_DAYS + 1,
                    "seed {seed}: calm nights have not mended the damage"
                );
            }
        }
    }
}

#[test]
fn nights_that_end_well_leave_whole_backups_in_a_hostile_target() {
    seeds(SEEDS).for_each(run_nights);
}

#[test]
fn backup_does_not_take_a_place_before_one_that_the_list_hides() {
    let world = World { seed: 0, target: Memory::default(), makers: Mutex::default(), is_copied: false };
    let mut disk = Directory::new(&[1], "last=1");
    disk.good_night(&world.target, day(400));
    let mut hostile = Hostile::new(&world, "a", &mut Rng::with_seed(0), true);
    hostile.unlisted.extend(world.target.names_with("/backups/"));
    assert!(matches!(disk.back_up(&hostile, day(1)), Err(BackupError::Unlisted { .. })));
}

const SEEDS: u64 = 20;
const HOSTILE_NIGHTS: u64 = 20;
const PERIOD_DAYS: u64 = 3;
