//! `sealblk upkeep` and `sealblk node` on a site of hosts.

mod borrowed;
mod drive_commands;
mod drives;
mod events;
mod follow;
mod old_copies;
mod outdated_views;
mod rebalance;
mod replacement;
mod rot;
mod settings;
mod status;
