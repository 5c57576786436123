//! What backups need of a store of objects.

use crate::BackupError;

/// A store of named objects. The parts of a name are separated by `/`.
///
/// A stored object is whole and durable, and every list that begins later has it.
pub trait Objects: Sync {
    fn put(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError>;

    /// Fails with [`BackupError::Missing`] if there is no such object.
    fn get(&self, name: &str) -> Result<Vec<u8>, BackupError>;

    /// The whole names of all objects in a directory and below it.
    fn list(&self, directory: &str) -> Result<Vec<String>, BackupError>;

    /// The names of the directories at the top.
    fn directories(&self) -> Result<Vec<String>, BackupError>;

    /// Deletes an object if it exists.
    fn delete(&self, name: &str) -> Result<(), BackupError>;

    /// Removes what interrupted writes have left among those entries of a directory whose names sort before `end`.
    fn tidy(&self, _directory: &str, _end: &str) {}

    /// How many requests should be under way at once.
    fn concurrency(&self) -> usize;
}
