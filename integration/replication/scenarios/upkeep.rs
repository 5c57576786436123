//! `sealblk upkeep` and `sealblk node` on a site of hosts. No test here moves a copy by a command for one volume.

mod borrowed;
mod drives;
mod events;
mod old_copies;
mod rebalance;
mod replacement;
mod rot;
mod settings;
mod status;
