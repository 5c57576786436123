//! The option for the socket of a new disk, which `disk add`, `disk attach` and `backup restore` share.

use clap::Args;

use crate::cli::serve;
use host_disks::new_settings::default_group;

/// The option for the socket of a new disk.
#[derive(Args)]
pub struct SocketGroupArg {
    /// Group that may connect, and so read the disk: the group that QEMU runs as [default: kvm, if this host has it]
    #[arg(long, value_name = "GROUP", value_parser = existing_group)]
    socket_group: Option<String>,
}

impl SocketGroupArg {
    /// The group that the user has named, or else the default.
    pub fn group(&self) -> Option<&str> {
        self.given().or(default_group())
    }

    /// The group that the user has named.
    pub fn given(&self) -> Option<&str> {
        self.socket_group.as_deref()
    }
}

fn existing_group(name: &str) -> Result<String, String> {
    serve::group(name)?;
    Ok(name.to_owned())
}
