//! Kills each command at each step, on hosts in temporary directories. The volumes and the replica are real ones.
//!
//! Kills inside one operation of the manager are tested there, and in `integration/guest/host`.

mod add;
mod attach;
mod backup_records;
mod fake_systemd;
pub mod kill;
mod lock;
mod lost;
mod old_keys;
mod rekey;
mod rekey_in_use;
mod released;
mod relocate;
mod remove;
mod rename;
mod restore;
mod world;
mod wrapping;
