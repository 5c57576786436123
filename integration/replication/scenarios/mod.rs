//! The tests, one file for each kind of event.

mod backups;
mod bad_links;
mod below_minimum;
mod certificates;
mod chaos;
mod ciphertext;
mod deletion;
mod diskless;
mod failover;
mod full_disks;
mod hung_disks;
mod images;
mod limits;
mod members;
mod messages;
mod ownership;
mod readiness;
mod replica_loss;
mod resize;
mod resync;
mod sandbox;
mod scrub;
mod status;
mod status_watch;
mod upgrade;
mod upgrade_from_release;
