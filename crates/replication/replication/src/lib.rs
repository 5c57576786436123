//! The replication protocol as state machines: events go in, actions come out. There are no sockets, files, clocks or
//! threads here, so the simulator (`tests/simulation`) can take a whole cluster through any order of failures, from a
//! single seed.
//!
//! The **writer** of a volume is the process that serves the guest. It sends every write to every copy, and a
//! **replica** guards each copy. The [`View`](model::View) names the writer and the copies in sync. It is kept in a
//! store outside, and changes only by compare-and-swap, with a number that grows by one each time. Every request of a
//! writer carries the number of its view, and a replica that has accepted a view refuses all requests in lower ones. So
//! a writer that was replaced can change nothing any more.
//!
//! | module | contents |
//! | --- | --- |
//! | [`region`] | what each copy records about the parts of a volume |
//! | [`open_limit`] | how many of these parts may have to be compared after a crash |
//! | [`message`] | the messages between writer and replica |
//! | [`writer`] | the side of the guest |
//! | [`replica`] | the side of a copy |
//! | [`presence`] | whether a process may claim a volume |

#![forbid(unsafe_code)]

pub mod message;
pub mod open_limit;
pub mod presence;
pub mod region;
pub mod replica;
pub mod writer;
