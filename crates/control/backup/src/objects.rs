//! What backups need of a store of objects.

use crate::{BackupError, Spool};

/// A store of named objects. The parts of a name are separated by `/`.
///
/// A stored object is whole and durable, and every list that begins later has it.
pub trait Objects: Sync {
    /// Stores an object, or replaces it. Fails with [`BackupError::Full`] if the store has no room, and with
    /// [`BackupError::Refused`] if the store answers that it does not take the object.
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError>;

    /// Reads an object. Fails with [`BackupError::Missing`] if there is none, with [`BackupError::Damaged`] if it is
    /// longer than `bytes_max`, and with [`BackupError::Unreadable`] if the store answers, but does not give the object.
    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError>;

    /// Gives each object in a directory, and in the directories directly below it, to `visit`. The name of the directory
    /// ends with `/`. Objects further below may be given, too. `visit` must not use the store.
    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError>;

    /// The names of the directories at the top.
    fn directories(&self) -> Result<Vec<String>, BackupError>;

    /// Deletes an object if it exists.
    fn delete(&self, name: &str) -> Result<(), BackupError>;

    /// Removes what interrupted writes have left among those entries of a directory whose names sort before `end`.
    fn tidy(&self, _directory: &str, _end: &str) {}

    /// How many requests should be under way at once.
    fn concurrency(&self) -> usize;
}

/// Receives the objects of a list. An error ends the list.
pub type Visitor<'a> = dyn FnMut(Listed<'_>) -> Result<(), BackupError> + 'a;

/// An object in a list.
pub struct Listed<'a> {
    /// The whole name, with the directory.
    pub name: &'a str,
    /// `None` if the store cannot tell the length.
    pub length_bytes: Option<u64>,
}
