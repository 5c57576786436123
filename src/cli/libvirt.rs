//! `sealblk libvirt`: the commands by which the package looks after the disks of libvirt's VMs.

use std::io;

use clap::{Subcommand, ValueEnum};
use uuid::Uuid;

use super::CliError;
use super::disk::host::{Terminal, this_host};
use host_disks::libvirt::autostart;
use host_disks::libvirt::hook::Hook;
use host_disks::mounts::shutdown;
use host_disks::sockets;

#[derive(Subcommand)]
pub enum LibvirtCommand {
    /// Serve the disks of the VM whose XML is on standard input, or tidy up after it
    Hook {
        /// The operation that libvirt names to its hook
        operation: Operation,
    },
    /// Start a VM that has not got its disks at the host's boot, once they can be had
    StartWhenReady {
        /// The VM's UUID
        vm: Uuid,
    },
    /// Give the sockets that libvirt has left to root:root back to their owners and groups
    MendSockets,
}

/// A step in the life of a VM.
#[derive(Clone, Copy, ValueEnum)]
pub enum Operation {
    Migrate,
    Prepare,
    Start,
    Release,
}

pub fn run(command: &LibvirtCommand) -> Result<(), CliError> {
    match command {
        LibvirtCommand::Hook { operation } => hook(*operation),
        LibvirtCommand::StartWhenReady { vm } => Ok(autostart::start_when_ready(&this_host(), *vm)?),
        LibvirtCommand::MendSockets => Ok(sockets::mend_all(&this_host())?),
    }
}

/// Prints nothing on standard output, which libvirt would take for the VM's new definition.
fn hook(operation: Operation) -> Result<(), CliError> {
    let xml = io::read_to_string(io::stdin()).map_err(|source| CliError::Open { path: "/dev/stdin".into(), source })?;
    let hook = Hook { host: &this_host(), domain: &xml.parse()?, caller: &Terminal };
    match operation {
        Operation::Migrate => hook.migrate()?,
        Operation::Prepare => hook.prepare()?,
        Operation::Start => hook.start()?,
        // systemd then stops a disk only after libvirt, which waits for this hook.
        Operation::Release if shutdown::is_under_way() => {}
        Operation::Release => hook.release(),
    }
    Ok(())
}
