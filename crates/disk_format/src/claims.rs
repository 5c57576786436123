//! Remembers which claims of a volume in a folder another user has followed.
//!
//! A guest that resumes must find its disk as it left it. Its `sealblk serve` checks that, but a new process knows
//! nothing of the time before its start. So each user of the volume notes in the file `claims` whom it follows.
//!
//! The record can only prove a change. If the file is missing, or an earlier release has not kept it, guests resume.

use std::collections::VecDeque;
use std::fs;
use std::io::Write;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Store, checksum};
use block_io::replace::{Draft, OWNER_ONLY};

/// The content of the file `claims`. Only the process with the volume's exclusive lock changes it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Claims {
    /// The claim of the last user. `None` after a command.
    last: Option<Uuid>,
    /// The newest comes last.
    followed: VecDeque<Followed>,
}

/// A claim after which another user has had the volume.
#[derive(Debug, Serialize, Deserialize)]
struct Followed {
    claim: Uuid,
    /// When the data was last written before that user. `None` on a block device, which keeps no such time.
    last_write: Option<SystemTime>,
}

impl Claims {
    pub fn read(store: &Store) -> Claims {
        let content = fs::read(store.dir().join(CLAIMS_FILE)).unwrap_or_default();
        checksum::parse_line(&content).unwrap_or_default()
    }

    /// Whether another user may have written to the volume since this claim.
    pub fn is_changed_since(&self, claim: Uuid, store: &Store) -> bool {
        let Some(followed) = self.followed.iter().find(|followed| followed.claim == claim) else { return false };
        followed.last_write.is_none() || followed.last_write != store.last_write()
    }

    /// Notes the claim of a guest or a program. `resumed` is the same guest's claim before.
    pub fn note_claim(mut self, store: &Store, claim: Uuid, resumed: Option<Uuid>) {
        if self.last != resumed {
            self.follow_last(store);
        }
        self.last = Some(claim);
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
        self.followed.push_back(Followed { claim, last_write: store.last_write() });
    }

    /// Replaces the file. The volume is used without that, too, as it has to be on a full disk.
    fn write(&self, store: &Store) {
        // Without a sync: after a power loss, no guest resumes.
        let fill = |file: &mut fs::File| file.write_all(&checksum::render_line(self));
        if let Err(error) =
            Draft::write(store.dir(), CLAIMS_FILE, OWNER_ONLY, fill).and_then(|mut draft| draft.install())
        {
            log::debug!("{}: the claim is not noted: {}", store.dir().display(), error.into_parts().1);
        }
    }
}

pub(crate) const CLAIMS_FILE: &str = "claims";
/// A guest that so many other users have followed is forgotten.
const FOLLOWED_MAX: usize = 32;
