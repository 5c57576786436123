//! The points at which tests kill a command. One stands before each change that outlasts the process.

/// Marks a point at which a test may kill the command.
#[cfg(not(test))]
pub fn point() {}

#[cfg(test)]
pub use crate::tests::kill::point;
