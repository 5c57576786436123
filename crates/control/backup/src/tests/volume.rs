//! The directory of a volume, and its nightly runs.

use super::*;
use crate::{Home, snapshot_name};

/// What a directory has: the marks of its pieces, and the snapshots of its backups.
#[derive(Clone)]
pub struct Directory {
    /// Empty for release 0.7.0, which records no home.
    pub home: &'static str,
    pub path: Option<&'static str>,
    pub marks: Vec<u8>,
    pub snapshots: Vec<Taken>,
    pub edition: Option<String>,
    pub rules: &'static str,
    pub check: Check,
    /// How many snapshots were taken.
    count: u64,
}

#[derive(Clone)]
pub struct Taken {
    snapshot: Snapshot,
    pub marks: Vec<u8>,
}

/// The outcome of a night.
pub struct Night {
    pub created: Result<Created, BackupError>,
    pub reviewed: Result<Reviewed, BackupError>,
}

/// A snapshot that tells its changes exactly.
struct Changes<'a> {
    image: Image,
    directory: &'a Directory,
}

impl Directory {
    pub fn new(marks: &[u8], rules: &'static str) -> Directory {
        let marks = marks.to_vec();
        Directory {
            home: "a",
            path: None,
            marks,
            snapshots: Vec::new(),
            edition: None,
            rules,
            check: Check::Presence,
            count: 0,
        }
    }

    pub fn copy_to(&self, home: &'static str) -> Directory {
        Directory { home, ..self.clone() }
    }

    pub fn bytes(&self) -> Vec<u8> {
        Image::of_marks(&self.marks).bytes
    }

    /// Makes a backup as the schedule does. Its snapshot replaces the earlier ones.
    pub fn back_up(&mut self, target: &dyn Objects, now_s: u64) -> Result<Created, BackupError> {
        let mut image = Image::of_marks(&self.marks);
        self.count += 1;
        let unique = Uuid::new_v4().to_string();
        let name = snapshot_name::generate(&"s3://a".parse().unwrap(), None, &unique);
        image.snapshot = Snapshot { layer: Layer(self.count), name, taken_s: now_s, ..image.snapshot };
        self.snapshots.push(Taken { snapshot: image.snapshot.clone(), marks: self.marks.clone() });

        let snapshots: Vec<Snapshot> = self.snapshots.iter().map(|taken| taken.snapshot.clone()).collect();
        let home = Home { id: self.home.to_owned(), host: None, directory: self.path.map(str::to_owned), object: None };
        let mut provenance = Provenance::new(home, self.edition.clone(), Some(self.home.to_owned()));
        provenance.home.take_if(|home| home.id.is_empty());
        let source = Changes { image, directory: self };
        let permit = permit(&key(0));
        let new = NewBackup {
            provenance,
            source: &source,
            now_s,
            look_at_volume: &|| Ok(Present { snapshots: snapshots.clone(), now_s }),
            ..request(&source.image, &key(0), &permit)
        };
        let created = create(target, new, &mut Unwatched);
        let own = self.snapshots.pop().unwrap();
        if created.is_ok() {
            self.snapshots = vec![own];
        }
        created
    }

    /// Makes a backup, and then checks and prunes, also after a failure.
    pub fn night(&mut self, target: &dyn Objects, now_s: u64) -> Night {
        let mut created = self.back_up(target, now_s);
        let known_list = created.as_mut().ok().and_then(|created| created.base_list.take());
        let retention = Some(self.rules.parse::<Retention>().unwrap());
        let request =
            Review { check: self.check, retention, is_dry_run: false, now_s, known_list, given_up: GivenUp::default() };
        Night { created, reviewed: review(Archive::new(target, VOLUME), request, &mut Unwatched) }
    }

    /// A night that has to end well. Returns its backup.
    pub fn good_night(&mut self, target: &dyn Objects, now_s: u64) -> Created {
        let night = self.night(target, now_s);
        assert!(night.success().is_some(), "{:?} {:?}", night.created.err(), night.reviewed.err());
        night.created.unwrap()
    }
}

impl Night {
    /// The new backup, if the run would exit with 0.
    pub fn success(&self) -> Option<BackupId> {
        let id = self.created.as_ref().ok()?.manifest.id;
        let reviewed = self.reviewed.as_ref().ok()?;
        let is_all_whole = reviewed.kept.iter().all(|verdict| verdict.problem.is_none());
        (reviewed.has_whole(id) && is_all_whole && reviewed.unrecorded.is_none()).then_some(id)
    }
}

impl Source for Changes<'_> {
    fn snapshot(&self) -> &Snapshot {
        &self.image.snapshot
    }

    fn read(&self, offset: u64, ciphertext: &mut [u8]) -> io::Result<()> {
        self.image.read(offset, ciphertext)
    }

    fn next_data(&self, offset: u64) -> io::Result<u64> {
        let mut indexes = offset as usize / PIECE..self.directory.marks.len();
        let data = indexes.find(|&index| self.directory.marks[index] != 0);
        Ok(data.map_or(self.image.snapshot.size_bytes, |index| (index * PIECE) as u64))
    }

    fn changed_pieces(&self, base: &Snapshot) -> io::Result<Option<Vec<bool>>> {
        let taken = self.directory.snapshots.iter().find(|taken| taken.snapshot == *base);
        Ok(taken.map(|taken| taken.marks.iter().zip(&self.directory.marks).map(|(old, new)| old != new).collect()))
    }

    fn changed_blocks(&self, _base: &Snapshot, _part: u32) -> io::Result<Option<Vec<bool>>> {
        Ok(None)
    }
}
