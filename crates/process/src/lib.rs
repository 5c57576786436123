//! What sealblk's long-running processes share, whatever they do.
//!
//! | module | contents |
//! | --- | --- |
//! | [`alloc`] | the process's allocator, which wipes memory that a thread frees while it handles keys |
//! | [`sandbox`] | what a process gives up when it has started |
//! | [`selinux`] | labels by which containers may use its socket and memory |
//! | [`accept`] | accepts the connections of a small server |
//! | [`backoff`] | the pauses between retries |
//! | [`locks`] | locks that a panic does not poison |
//! | [`log_limit`] | limits how often a log line is repeated |
//! | [`small_file`] | reads settings and certificates whole, up to a limit |

pub mod accept;
pub mod alloc;
pub mod backoff;
pub mod locks;
pub mod log_limit;
pub mod sandbox;
pub mod selinux;
pub mod small_file;
