//! Infrastructure that all of sealblk's long-running processes share.
//!
//! | module | contents |
//! | --- | --- |
//! | [`alloc`] | the process's allocator, which wipes memory that a thread frees while it handles keys |
//! | [`sandbox`] | drops the privileges that a process no longer needs after startup |
//! | [`selinux`] | SELinux labels that let containers use the socket and memory of the process |
//! | [`accept`] | accepts the connections of a small server |
//! | [`backoff`] | the pauses between retries |
//! | [`durable`] | creates, replaces, renames and removes files so that the change survives a power cut |
//! | [`locks`] | locks that a panic does not poison |
//! | [`log_limit`] | limits how often a log line is repeated |
//! | [`mount_table`] | reads which file systems are mounted |
//! | [`poll`] | waits for one of several file descriptors |
//! | [`program`] | starts other programs |
//! | [`small_file`] | reads settings and certificates whole, up to a limit |
//! | [`wait`] | waits for a condition or for a time |
//! | [`writeback`] | keeps a process that serves a block device from waiting for its own work |

pub mod accept;
pub mod alloc;
pub mod backoff;
pub mod durable;
pub mod locks;
pub mod log_limit;
pub mod mount_table;
pub mod poll;
#[cfg(feature = "testing")]
pub mod probe;
pub mod program;
pub mod sandbox;
pub mod selinux;
pub mod small_file;
pub mod wait;
pub mod writeback;
