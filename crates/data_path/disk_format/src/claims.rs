//! Remembers the valid [`Tickets`] of a volume in a folder.
//!
//! Each user of the volume notes in the file `claims` whom it follows, and at its end whether it has written. If the user
//! is killed, the modification times of the data tell that. A power cut may undo those times and keep the writes, so a user
//! that a power cut has ended counts as a writer.
//!
//! If the file is missing, or an earlier release has not kept it, guests resume. Only a guest whose
//! [departure](ClaimEnd::has_departed) was noted needs the record, because a folder without that note is an older copy.

use std::collections::VecDeque;
use std::fs::File;
use std::time::SystemTime;
use std::{io, mem};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::mount_id::MountId;
use crate::{StateFile, StateKind, Store, StoreError};
use block_io::cache_seal;
use model::{CacheLoss, SnapshotMarks, Ticket, Tickets};

/// The content of the file `claims`. Only the process with the volume's exclusive lock changes it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Claims {
    /// The claim of the last user. `None` after a command.
    last: Option<Uuid>,
    /// The claim that the guest of `last` has brought. The guest keeps it if the process ends before a ring starts.
    #[serde(default)]
    brought: Option<Uuid>,
    /// True once the guest of `last` has stopped, with all its writes on the drive.
    #[serde(default)]
    has_departed: bool,
    /// True if the last user has begun by giving the folder a [seal](cache_seal).
    #[serde(default)]
    is_sealed: bool,
    /// The mount that the last user has begun with.
    #[serde(default)]
    mount: Option<MountId>,
    /// The claims since the last one that has ended with all writes on the drive.
    #[serde(default)]
    unflushed: Tickets,
    #[serde(default)]
    cache_loss: Option<CacheLoss>,
    /// The newest comes last.
    followed: VecDeque<Followed>,
    /// The claims whose guests have gone on under a later one. The newest comes last.
    #[serde(default)]
    resumed: VecDeque<Uuid>,
    #[serde(default)]
    carried: Carried,
    #[serde(default)]
    snapshots: SnapshotMarks,
}

/// The tickets that were valid when the last user began.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Carried {
    tickets: Tickets,
    /// When the data was last written before that user. `None` on a block device.
    last_write: Option<SystemTime>,
    /// True if that user has ended without a write. Merges and fills may change the times of the data from then on.
    is_confirmed: bool,
}

/// The end of a claim.
#[derive(Clone, Copy, Debug)]
pub struct ClaimEnd {
    pub claim: Uuid,
    pub has_written: bool,
    /// True if a guest has stopped, and may be saved.
    pub has_departed: bool,
    pub flush: FinalFlush,
}

/// The outcome of the flush at the end of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalFlush {
    Done,
    /// A later flush may succeed, as on a drive that has room again.
    Postponed,
    /// The writes since the last good flush may be lost.
    Failed,
}

/// A claim after which another user has had the volume.
#[derive(Debug, Serialize, Deserialize)]
struct Followed {
    claim: Uuid,
    /// When the data was last written before that user. `None` on a block device, which keeps no such time.
    last_write: Option<SystemTime>,
    #[serde(default)]
    has_departed: bool,
}

impl Claims {
    pub fn read(store: &Store) -> Claims {
        let mut claims = file_of(store).read().unwrap_or_default();
        let has_lost_seal = claims.is_sealed && !cache_seal::is_set(&store.folder);
        if has_lost_seal && !claims.carried.is_confirmed {
            claims.void_earlier_tickets();
        }
        // Linux may also drop the seal to free memory.
        if has_lost_seal && (claims.mount.is_none() || claims.mount != MountId::of(&store.folder)) {
            claims.lose_cache();
        }
        let modified = store.dir().join(CLAIMS_FILE).metadata().and_then(|metadata| metadata.modified());
        claims.carried.is_confirmed &= modified.is_ok_and(|time| time != OUTDATED);
        claims
    }

    /// The claim of the last user. `None` after a command.
    pub fn last(&self) -> Option<Uuid> {
        self.last
    }

    /// The tickets that name the present content.
    pub fn tickets(&self, store: &Store) -> Tickets {
        let mut tickets = self.carried(store);
        let last_write = store.last_write();
        for followed in &self.followed {
            if last_write.is_some() && followed.last_write == last_write {
                tickets.extend(tickets_of(followed.claim, followed.has_departed));
            }
        }
        if let Some(last) = self.last {
            tickets.extend(tickets_of(last, self.has_departed));
        }
        tickets
    }

    /// The tickets from before the last user, if that user has not written.
    pub fn carried(&self, store: &Store) -> Tickets {
        let Carried { tickets, last_write, is_confirmed } = &self.carried;
        let is_unwritten = *is_confirmed || (last_write.is_some() && *last_write == store.last_write());
        if is_unwritten { tickets.clone() } else { Tickets::default() }
    }

    /// The claims whose unflushed writes may be lost.
    pub fn cache_loss(&self) -> Option<&CacheLoss> {
        self.cache_loss.as_ref()
    }

    pub fn snapshot_marks(&self) -> &SnapshotMarks {
        &self.snapshots
    }

    /// Whether another user may have written to the volume since this claim. False for a claim that is not on record.
    pub fn is_changed_since(&self, claim: Uuid, store: &Store) -> bool {
        let is_followed = self.followed.iter().any(|followed| followed.claim == claim);
        is_followed && !self.tickets(store).contains(Ticket::of_claim(claim))
    }

    /// Whether any user may have written since a guest was saved under this claim, even that guest. False for a claim that
    /// is not on record.
    pub fn is_changed_since_saving(&self, claim: Uuid, store: &Store) -> bool {
        let tickets = self.tickets(store);
        let is_valid = tickets_of(claim, true).any(|ticket| tickets.contains(ticket));
        !is_valid && (self.resumed.contains(&claim) || self.is_changed_since(claim, store))
    }

    /// Lets the guests with these tickets of another volume go on with this one, which is new and has the same content.
    pub fn inherit(store: &Store, tickets: Tickets, cache_loss: Option<CacheLoss>) -> Result<(), StoreError> {
        Claims { cache_loss, ..Claims::default() }.confirm(store, tickets)
    }

    /// Notes the claim of a guest or a program. `resumed` is the same guest's claim before.
    pub fn note_claim(mut self, store: &Store, claim: Uuid, resumed: Option<Uuid>) {
        self.carry(store, self.tickets(store));
        let is_same_guest = resumed.is_some() && [self.last, self.brought].contains(&resumed);
        if is_same_guest {
            self.resumed.extend(self.last);
            keep_newest(&mut self.resumed);
        } else {
            self.follow_last(store);
        }
        self.brought = resumed;
        self.last = Some(claim);
        self.unflushed.add(Ticket::of_claim(claim));
        self.has_departed = false;
        self.write_sealed(store);
    }

    /// Notes that the guest of the last claim may lack writes from before, as a flush has failed.
    pub fn note_lost_writes(mut self, store: &Store) {
        self.lose_cache();
        self.write(store);
    }

    /// Notes the end of the last claim. Returns whether the note is stored.
    pub fn note_end(mut self, store: &Store, end: ClaimEnd) -> bool {
        if self.last != Some(end.claim) {
            return false;
        }
        if end.has_written {
            self.brought = None;
            let is_in_snapshot = |loss: &CacheLoss| loss.tickets.iter().any(|mark| self.snapshots.lists(mark));
            self.cache_loss.take_if(|loss| end.flush == FinalFlush::Done && !is_in_snapshot(loss));
            self.void_earlier_tickets();
        }
        match end.flush {
            FinalFlush::Done => self.unflushed = Tickets::default(),
            FinalFlush::Postponed => {}
            FinalFlush::Failed => {
                self.lose_cache();
                // The drive may not take this note.
                let _ = cache_seal::clear(&store.folder);
            }
        }
        self.carried.is_confirmed = true;
        self.has_departed = end.has_departed;
        if end.has_departed {
            self.snapshots.add_beside(&self.carried.tickets, Ticket::of_ended_claim(end.claim));
        }
        self.write(store)
    }

    /// Whether the last user has not noted its end, and only the times of the data show that it has not written.
    pub fn depends_on_times(&self, store: &Store) -> bool {
        self.last.is_some() && !self.carried.is_confirmed && !self.carried(store).is_empty()
    }

    /// Notes what the times of the data say of a killed user, before a merge, a fill or a reboot makes them useless.
    pub fn note_maintenance(mut self, store: &Store) {
        if self.depends_on_times(store) {
            self.carried.is_confirmed = true;
            self.write(store);
        }
    }

    /// Notes that a command is about to change the volume's content.
    pub fn note_command(mut self, store: &Store) {
        if self.last.is_some() {
            self.carry(store, self.tickets(store));
            self.follow_last(store);
            self.write_sealed(store);
        }
    }

    /// Notes the end of a command. If it has written nothing, a later merge or fill must not pass for its write.
    pub fn note_end_of_command(self, store: &Store) {
        if self.last.is_some() {
            return;
        }
        let tickets = self.carried(store);
        if let Err(error) = self.confirm(store, tickets) {
            log::debug!("the end of the command is not noted: {error}");
        }
    }

    /// Notes that a snapshot has just been taken of the content which `tickets` name.
    pub fn note_snapshot(mut self, store: &Store, tickets: &Tickets) {
        let Ok(layers) = store.layers() else { return };
        let snapshots = layers.snapshots();
        let Some(newest) = snapshots.last() else { return };
        if tickets.is_empty() && self.snapshots.of(newest).is_empty() {
            return;
        }
        self.snapshots.retain(&snapshots);
        let mut marks = tickets.clone();
        if let Some(loss) = &mut self.cache_loss {
            // A failed drive has noted no departure.
            marks.extend(tickets.iter().filter(|&claim| loss.tickets.contains(claim)).map(Ticket::to_mark));
            marks = loss.note_snapshot(&marks, &self.snapshots);
        }
        self.snapshots.set(newest, &marks);
        if !self.carried.is_confirmed {
            // The new layer has a later time.
            self.carry(store, tickets.clone());
        }
        self.write(store);
    }

    /// Stores that `tickets` name the content which a command has durably given to the volume.
    pub fn confirm(mut self, store: &Store, tickets: Tickets) -> Result<(), StoreError> {
        if tickets.is_empty() {
            return Ok(());
        }
        // A command changes the file only if there is a claim to follow.
        self.last.get_or_insert_with(Uuid::new_v4);
        self.has_departed = false;
        self.carried = Carried { tickets, last_write: store.last_write(), is_confirmed: true };
        self.store(store)
    }

    /// Stores that no guest may go on, not even after a revert.
    pub fn void_tickets(mut self, store: &Store) -> Result<(), StoreError> {
        self.follow_last(store);
        self.void_earlier_tickets();
        Claims { followed: self.followed, resumed: self.resumed, ..Claims::default() }.store(store)
    }

    /// Voids the tickets from before the last user, whatever times the data has.
    fn void_earlier_tickets(&mut self) {
        self.carried = Carried::default();
        for followed in &mut self.followed {
            followed.last_write = None;
        }
    }

    fn lose_cache(&mut self) {
        let unflushed = mem::take(&mut self.unflushed);
        if !unflushed.is_empty() {
            self.cache_loss.get_or_insert_default().tickets.extend(unflushed.iter());
        }
    }

    /// Notes a new user, so that the next one can tell a kill from a power cut.
    fn write_sealed(mut self, store: &Store) {
        self.is_sealed = cache_seal::set(&store.folder).is_ok();
        self.mount = MountId::of(&store.folder);
        self.write(store);
    }

    fn store(&self, store: &Store) -> Result<(), StoreError> {
        file_of(store).write(self).map_err(StoreError::io(&store.dir().join(CLAIMS_FILE), "write"))
    }

    fn carry(&mut self, store: &Store, tickets: Tickets) {
        self.carried = Carried { tickets, last_write: store.last_write(), is_confirmed: false };
    }

    fn follow_last(&mut self, store: &Store) {
        let Some(claim) = self.last.take() else { return };
        if let Some(claim) = self.brought.take() {
            self.followed.push_back(Followed { claim, last_write: None, has_departed: false });
        }
        self.followed.push_back(Followed { claim, last_write: store.last_write(), has_departed: self.has_departed });
        keep_newest(&mut self.followed);
    }

    /// Replaces the file durably, as a saved guest outlasts a power loss, and returns whether that has worked. The volume is
    /// used in any case, as it has to be on a full disk.
    fn write(&self, store: &Store) -> bool {
        let file = file_of(store);
        let written = file.write(self).or_else(|_| file.write_without_room(self));
        let Err(error) = written else { return true };
        log::debug!("the claim is not noted: {error}");
        if let Err(error) = mark_as_outdated(store) {
            log::debug!("the earlier claims are not marked as outdated: {error}");
        }
        false
    }
}

fn keep_newest<T>(claims: &mut VecDeque<T>) {
    let surplus = claims.len().saturating_sub(FOLLOWED_MAX);
    claims.drain(..surplus);
}

/// Marks the file as one that lacks a user, so that only the times of the data count. This needs no free space.
fn mark_as_outdated(store: &Store) -> io::Result<()> {
    let file = File::open(store.dir().join(CLAIMS_FILE))?;
    file.set_modified(OUTDATED)?;
    file.sync_all()
}

/// The tickets that the guest of a claim may have.
fn tickets_of(claim: Uuid, has_departed: bool) -> impl Iterator<Item = Ticket> {
    let mark = has_departed.then(|| Ticket::of_ended_claim(claim));
    [Ticket::of_claim(claim)].into_iter().chain(mark)
}

fn file_of(store: &Store) -> StateFile<Claims> {
    StateFile::new(store.dir().join(CLAIMS_FILE), StateKind::Record)
}

pub(crate) const CLAIMS_FILE: &str = "claims";
/// How many claims are remembered. One user may leave two.
const FOLLOWED_MAX: usize = 64;
/// The modification time of a file that lacks a user.
const OUTDATED: SystemTime = SystemTime::UNIX_EPOCH;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::time::Duration;

    use super::*;
    use crate::{LockMode, SectorSize, Superblock};

    /// A volume in which the ticket `saved` is valid.
    fn store_with(parent: &Path, saved: Ticket) -> Store {
        let superblock = Superblock::encrypted(Uuid::new_v4(), 1 << 20, SectorSize::Bytes512, [1; 32], [2; 32]);
        let store = Store::create(&parent.join("disk"), &superblock.unwrap(), None).unwrap();
        Claims::inherit(&store, [saved].into_iter().collect(), None).unwrap();
        store
    }

    fn touch_data(store: &Store) {
        let later = store.last_write().unwrap() + Duration::from_secs(1);
        File::open(store.dir().join("data")).unwrap().set_modified(later).unwrap();
    }

    #[test]
    fn tickets_outlast_a_merge_after_a_killed_user_unless_that_has_written() {
        for has_written in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let saved = Ticket::of_ended_claim(Uuid::new_v4());
            let store = store_with(parent.path(), saved);
            Claims::read(&store).note_claim(&store, Uuid::new_v4(), None);
            if has_written {
                touch_data(&store);
            }
            Claims::read(&store).note_maintenance(&store);
            touch_data(&store);
            assert_eq!(Claims::read(&store).tickets(&store).contains(saved), !has_written);
        }
    }

    #[test]
    fn tickets_outlast_a_merge_after_a_command_unless_that_has_written() {
        for has_written in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let saved = Ticket::of_ended_claim(Uuid::new_v4());
            let store = store_with(parent.path(), saved);
            Claims::read(&store).note_command(&store);
            if has_written {
                touch_data(&store);
            }
            Claims::read(&store).note_end_of_command(&store);
            touch_data(&store);
            assert_eq!(Claims::read(&store).tickets(&store).contains(saved), !has_written);
        }
    }

    #[test]
    fn user_that_a_power_cut_has_ended_counts_as_a_writer() {
        for has_ended_before in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let saved = Ticket::of_ended_claim(Uuid::new_v4());
            let store = store_with(parent.path(), saved);
            let claim = Uuid::new_v4();
            Claims::read(&store).note_claim(&store, claim, None);
            if has_ended_before {
                Claims::read(&store).note_end(
                    &store,
                    ClaimEnd { claim, has_written: false, has_departed: false, flush: FinalFlush::Done },
                );
            }
            // Another folder with the same files has their times, and no seal.
            let rebooted = parent.path().join("rebooted");
            fs::create_dir(&rebooted).unwrap();
            for file in fs::read_dir(store.dir()).unwrap().flatten() {
                fs::rename(file.path(), rebooted.join(file.file_name())).unwrap();
            }
            let store = Store::open(&rebooted, LockMode::Inspect).unwrap();
            assert_eq!(Claims::read(&store).tickets(&store).contains(saved), has_ended_before);
        }
    }

    #[test]
    fn saved_state_is_outdated_once_its_guest_has_gone_on_and_written() {
        for has_written in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let store = store_with(parent.path(), Ticket::of_ended_claim(Uuid::new_v4()));
            let saved = Uuid::new_v4();
            let claim = Uuid::new_v4();
            Claims::read(&store).note_claim(&store, saved, None);
            Claims::read(&store).note_claim(&store, claim, Some(saved));
            Claims::read(&store)
                .note_end(&store, ClaimEnd { claim, has_written, has_departed: false, flush: FinalFlush::Done });
            assert_eq!(Claims::read(&store).is_changed_since_saving(saved, &store), has_written);
        }
    }

    #[test]
    fn guest_that_never_learned_its_claim_is_followed_only_by_another_guest() {
        let parent = tempfile::tempdir().unwrap();
        let store = store_with(parent.path(), Ticket::of_ended_claim(Uuid::new_v4()));
        let brought = Uuid::new_v4();
        Claims::read(&store).note_claim(&store, brought, None);
        for _ in 0..3 {
            Claims::read(&store).note_claim(&store, Uuid::new_v4(), Some(brought));
            assert!(!Claims::read(&store).is_changed_since(brought, &store));
        }
        Claims::read(&store).note_claim(&store, Uuid::new_v4(), None);
        assert!(!Claims::read(&store).is_changed_since(brought, &store));
        touch_data(&store);
        assert!(Claims::read(&store).is_changed_since(brought, &store));
    }

    #[test]
    fn user_is_noted_although_no_new_file_can_be_made() {
        let parent = tempfile::tempdir().unwrap();
        let store = store_with(parent.path(), Ticket::of_ended_claim(Uuid::new_v4()));
        fs::create_dir(store.dir().join("claims.new")).unwrap();
        let claim = Uuid::new_v4();
        Claims::read(&store).note_claim(&store, claim, None);
        assert_eq!(Claims::read(&store).last(), Some(claim));
    }

    #[test]
    fn write_of_a_user_that_cannot_be_noted_voids_confirmed_tickets() {
        let parent = tempfile::tempdir().unwrap();
        let saved = Ticket::of_ended_claim(Uuid::new_v4());
        let store = store_with(parent.path(), saved);
        let is_valid = || Claims::read(&store).tickets(&store).contains(saved);

        mark_as_outdated(&store).unwrap();
        assert!(is_valid());
        touch_data(&store);
        assert!(!is_valid());
    }
}
