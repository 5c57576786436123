//! Sets the hosts of a site up, and looks after their etcd.
//!
//! The commands write the files that an administrator would write by hand. Each command checks before it changes
//! anything, and the same command finishes the work after a kill. No command prints or asks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`init`], [`invite`], [`join`], [`leave`], [`recover`], [`relocate`], [`renew`], [`replace_ca`], [`rotate`], [`theft`] | the commands |
//! | [`invitation`] | the secret text that brings a host its certificate and its keys |
//! | [`node`], [`record`] | a node's name and addresses, and the file that says that this host is that node |
//! | [`tend`] | the rounds of the service on each host |
//! | [`seating`], [`members`] | decide which hosts are members of etcd, and carry that out |
//! | `audit`, `raft_log` | find members with other data, and voters without a vote |
//! | [`reach`] | asks the other hosts whether an address leads to this host |
//! | [`dump_file`], `roster`, `host_state` | the content of etcd beside the copies, and the records of the hosts in it |
//! | `guard` | stores the deeds and wrapped keys again that etcd has lost, or a node without keys has changed |
//! | [`linger`] | keeps a host that shuts down until no guest needs it |
//! | [`take_over`] | keeps the definitions of a host's VMs in the site, and gives those of a dead host to this one |
//! | [`news`] | what hosts tell each other without etcd |
//! | [`messenger`], `recovery_proof` | tell returning hosts of a recovery that has made a new authority |
//! | `earlier_hosts` | the hosts that new ones have replaced under their names |
//! | [`places`], [`site_key`] | the places with wrapped keys, and which wrapping key the site has |
//! | [`go_back`] | what keeps a host, with or without a site, from going back to an earlier release |
//! | `stand_in` | a new host with the drive of a node, before its recovery |
//! | `trust`, [`revocation`] | the certificates that this host accepts |
//! | `memory` | what this host does not leave to etcd |
//! | `local_etcd`, `etcd_program`, `room`, `disks` | etcd on this host, its program, its space, and the services of its disks |
//! | `checks`, `install`, `secrets`, `secret_text`, `wrapped_pem`, `files` | the steps that the commands share |

#![forbid(unsafe_code)]

mod audit;
mod checks;
mod disks;
pub mod dump_file;
mod earlier_hosts;
pub mod error;
mod etcd_program;
mod files;
#[cfg(feature = "testing")]
#[path = "../../../../fuzz/harness/site.rs"]
pub mod fuzz;
pub mod go_back;
mod guard;
mod host_state;
pub mod init;
mod install;
pub mod invitation;
pub mod invite;
pub mod join;
pub mod leave;
pub mod linger;
mod local_etcd;
pub mod members;
mod memory;
pub mod messenger;
pub mod news;
pub mod node;
pub mod places;
mod raft_log;
pub mod reach;
pub mod record;
pub mod recover;
mod recovery_proof;
pub mod relocate;
pub mod renew;
pub mod replace_ca;
pub mod revocation;
mod room;
mod roster;
pub mod rotate;
pub mod seating;
mod secret_text;
mod secrets;
pub mod site_key;
mod stand_in;
pub mod take_over;
pub mod tend;
pub mod theft;
mod trust;
mod wrapped_pem;

pub use error::SiteError;
pub use files::SiteFiles;
pub use host_state::{Signing, signing_of_hosts};
pub use node::SiteNode;
