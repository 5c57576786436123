//! Remembers which claims of a volume in a folder another user has followed.
//!
//! A guest that resumes must find its disk as it left it. Its `sealblk serve` checks that, but a new process knows
//! nothing of the time before its start. So each user of the volume notes in the file `claims` whom it follows.
//!
//! If the file is missing, or an earlier release has not kept it, guests resume. Only a guest whose
//! [departure](Claims::note_departure) was noted needs the record, because a folder without that note is an older copy.

use std::collections::VecDeque;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{StateFile, StateKind, Store, StoreError};

/// The content of the file `claims`. Only the process with the volume's exclusive lock changes it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Claims {
    /// The claim of the last user. `None` after a command.
    last: Option<Uuid>,
    /// True once the guest of `last` has stopped, with all its writes on the drive.
    #[serde(default)]
    has_departed: bool,
    /// The newest comes last.
    followed: VecDeque<Followed>,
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
        file_of(store).read().unwrap_or_default()
    }

    /// The claim of the last user. `None` after a command.
    pub fn last(&self) -> Option<Uuid> {
        self.last
    }

    /// Whether the volume has had this claim, or has inherited it.
    pub fn knows(&self, claim: Uuid) -> bool {
        self.last == Some(claim) || self.followed.iter().any(|followed| followed.claim == claim)
    }

    /// Lets the guest of a claim on another volume go on with this one, which is new and has the same content.
    pub fn inherit(store: &Store, claim: Uuid) -> Result<(), StoreError> {
        let claims = Claims { last: Some(claim), ..Claims::default() };
        file_of(store).write(&claims).map_err(StoreError::io(&store.dir().join(CLAIMS_FILE), "write"))
    }

    /// Whether another user may have written to the volume since this claim.
    pub fn is_changed_since(&self, claim: Uuid, store: &Store) -> bool {
        let Some(followed) = self.followed.iter().find(|followed| followed.claim == claim) else { return false };
        followed.last_write.is_none() || followed.last_write != store.last_write()
    }

    /// Whether the folder has all that the guest of this claim wrote before it departed.
    pub fn has_departure(&self, claim: Uuid) -> bool {
        let is_last = self.last == Some(claim) && self.has_departed;
        is_last || self.followed.iter().any(|followed| followed.claim == claim && followed.has_departed)
    }

    /// Notes that the guest of this claim has stopped, and may be saved. Returns whether the note is stored.
    pub fn note_departure(mut self, store: &Store, claim: Uuid) -> bool {
        self.has_departed = true;
        self.last == Some(claim) && self.write(store)
    }

    /// Notes the claim of a guest or a program. `resumed` is the same guest's claim before.
    pub fn note_claim(mut self, store: &Store, claim: Uuid, resumed: Option<Uuid>) {
        if self.last != resumed {
            self.follow_last(store);
        }
        self.last = Some(claim);
        self.has_departed = false;
        self.write(store);
    }

    /// Notes that a command is about to change the volume's content.
    pub fn note_command(mut self, store: &Store) {
        if self.last.is_some() {
            self.follow_last(store);
            self.write(store);
        }
    }

    fn follow_last(&mut self, store: &Store) {
        let Some(claim) = self.last.take() else { return };
        if self.followed.len() >= FOLLOWED_MAX {
            self.followed.pop_front();
        }
        self.followed.push_back(Followed { claim, last_write: store.last_write(), has_departed: self.has_departed });
    }

    /// Replaces the file durably, as a saved guest outlasts a power loss, and returns whether that has worked. The volume is
    /// used in any case, as it has to be on a full disk.
    fn write(&self, store: &Store) -> bool {
        let written = file_of(store).write(self);
        written.inspect_err(|error| log::debug!("the claim is not noted: {error}")).is_ok()
    }
}

fn file_of(store: &Store) -> StateFile<Claims> {
    StateFile::new(store.dir().join(CLAIMS_FILE), StateKind::Record)
}

pub(crate) const CLAIMS_FILE: &str = "claims";
/// A guest that so many other users have followed is forgotten.
const FOLLOWED_MAX: usize = 32;
