//! The listener for virtual machines, which systemd or the CSI driver keeps from one process to the next.

use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::DiskArgs;
use crate::cli::service_manager::{self, DescriptorStore};
use device::vhost::handover::of_front_ends;
use device::vhost::listener;
use device::vhost::parking::Parking;
use device::vhost::socket::Socket;

/// The listener of an earlier process.
pub enum Inherited {
    /// Passed by the CSI driver. The socket's file is in the mounted folder, for which this process is about to answer.
    FromDriver(UnixListener),
    FromSystemd(Socket),
}

/// The process that keeps the listener open after this process has ended.
pub enum Keeper {
    Nobody,
    Driver,
    /// systemd holds the listener for as long as the service is not stopped.
    Systemd {
        /// True after a signal that ends the service for good.
        is_stopped: Arc<AtomicBool>,
    },
}

impl Inherited {
    /// The listener that this process was started with, if it fits the arguments. Parks a connection that came with it.
    ///
    /// # Safety
    ///
    /// To be called once, before this process opens sockets of its own.
    pub unsafe fn take(args: &DiskArgs) -> Option<Inherited> {
        if args.mounted {
            // SAFETY: the caller promises that this process has opened no socket.
            return unsafe { listener::take_passed() }.map(Inherited::FromDriver);
        }
        // SAFETY: the caller promises to call this function once.
        if let Some(connection) = unsafe { DescriptorStore.take_connection() } {
            Parking::of(&args.socket, None).park(&connection);
        }
        let stored = service_manager::stored_listener()?;
        let socket = stored.listener.try_clone().and_then(|listener| {
            Socket::adopt(listener, stored.identity, &of_front_ends(&args.socket), args.permissions())
        });
        match socket {
            Ok(socket) => Some(Inherited::FromSystemd(socket)),
            Err(error) => {
                log::info!("{}: the socket is made anew: {error}", args.socket.display());
                stored.discard();
                None
            }
        }
    }

    /// The socket for front ends. This process has to answer for its folder by now.
    pub fn into_socket(self, args: &DiskArgs) -> Socket {
        match self {
            Inherited::FromSystemd(socket) => socket,
            Inherited::FromDriver(listener) => {
                let socket = Socket::inherit(listener, &of_front_ends(&args.socket));
                if let Err(error) = socket.set_permissions(args.permissions()) {
                    log::warn!("{}: cannot set the group and mode: {error}", args.socket.display());
                }
                socket
            }
        }
    }
}

impl Keeper {
    pub fn of(args: &DiskArgs, is_stopped: Arc<AtomicBool>) -> Keeper {
        if args.mounted {
            Keeper::Driver
        } else if service_manager::has_descriptor_store() {
            Keeper::Systemd { is_stopped }
        } else {
            Keeper::Nobody
        }
    }

    /// Gives the listener to the keeper. The CSI driver fetches it by itself.
    pub fn keep(&self, socket: &Socket) {
        if matches!(self, Keeper::Systemd { .. }) {
            socket.own_file(false);
            service_manager::store_listener(socket);
        }
    }

    /// The place for the connection of a paused machine.
    pub fn parking(&self, args: &DiskArgs) -> Parking {
        match self {
            Keeper::Systemd { .. } => Parking::of(&args.socket, Some(&DescriptorStore)),
            Keeper::Nobody | Keeper::Driver => Parking::of(&args.socket, None),
        }
    }

    /// Whether another process will accept the front ends that connect after this one has ended.
    pub fn has_successor(&self) -> bool {
        match self {
            Keeper::Nobody => false,
            Keeper::Driver => true,
            Keeper::Systemd { is_stopped } => !is_stopped.load(Ordering::SeqCst),
        }
    }
}
