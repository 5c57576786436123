//! Accepts the connections of commands on other hosts. Each connection gets a thread, and their number is bounded.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::slice;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::net::Shutdown;

use super::Desk;
use super::address::{self, OwnAddress};
use crate::ManagerError;
use crate::site::{Node, Site, Standing};
use model::NodeName;
use process::alloc::Wiping;
use process::locks::lock;
use process::log_limit::LogLimit;
use process::wait;
use replication_io::replica::HandshakeLimit;
use view_store::site::SiteStore;

/// The port on which this host takes orders. It is closed when this is dropped.
pub struct Listener {
    /// The port that is tried first.
    port: u16,
    bound: Option<Bound>,
    /// When the address is next compared with the site and with the stored record.
    next_check: Instant,
}

/// An open port.
struct Bound {
    address: OwnAddress,
    socket: Arc<TcpListener>,
    desk: Arc<Mutex<Desk>>,
}

impl Listener {
    /// Opens no port yet, because the address depends on the site.
    pub fn new(port: u16) -> Listener {
        Listener { port, bound: None, next_check: Instant::now() }
    }

    /// Listens beside a replica's address, unless a port is open. A recovered site has to reach a host whose etcd has no majority.
    pub fn open_early(&mut self, desk: Desk, name: &NodeName, replica: String) -> Result<(), ManagerError> {
        if self.bound.is_none() {
            self.open_beside(desk, name, replica)?;
        }
        Ok(())
    }

    /// Listens beside the address that this node's replica has, or would have. Returns the address for other hosts, or `None`
    /// if the replica's address cannot be resolved.
    pub fn open_beside(
        &mut self,
        desk: Desk,
        name: &NodeName,
        replica: String,
    ) -> Result<Option<String>, ManagerError> {
        let nodes = [(name.clone(), Node::new(replica, None, Standing::Open))].into();
        let address = OwnAddress::find(&Site { nodes, ..Site::default() }, slice::from_ref(name));
        address.map(|address| self.listen_on(address, desk)).transpose()
    }

    /// Keeps or opens a port on this address. Returns HOST:PORT.
    fn listen_on(&mut self, address: OwnAddress, desk: Desk) -> Result<String, ManagerError> {
        let failed = |source| ManagerError::Listen { ip: address.ip, source };
        let bound = match self.bound.take().filter(|bound| bound.address == address) {
            Some(bound) => bound,
            None => Bound::open(address.clone(), self.port, desk).map_err(failed)?,
        };
        let port = self.bound.insert(bound).socket.local_addr().map_err(failed)?.port();
        Ok(format!("{}:{port}", address.host))
    }

    /// Listens on this host's present address in the site, and stores that address under the host's names.
    pub fn keep_open(
        &mut self,
        desk: Desk,
        site: &Site,
        names: &[NodeName],
        store: &mut dyn SiteStore,
    ) -> Result<(), ManagerError> {
        if let Some(bound) = &self.bound {
            *lock(&bound.desk) = desk.clone();
        }
        if Instant::now() < self.next_check {
            return Ok(());
        }
        let Some(address) = OwnAddress::find(site, names) else { return Ok(()) };
        let published = self.listen_on(address, desk)?;
        for name in names {
            address::publish(store, name, &published)?;
        }
        self.next_check = Instant::now() + CHECK_INTERVAL;
        Ok(())
    }
}

impl Bound {
    fn open(address: OwnAddress, port: u16, desk: Desk) -> io::Result<Bound> {
        let socket = Arc::new(bind(address.ip, port)?);
        log::info!("taking orders from other hosts at {}", socket.local_addr()?);
        let desk = Arc::new(Mutex::new(desk));
        let limit = Arc::new(HandshakeLimit::new()?);
        let their_socket = socket.clone();
        let their_desk = desk.clone();
        thread::Builder::new().name("orders".to_owned()).spawn(move || accept(&their_socket, &limit, &their_desk))?;
        Ok(Bound { address, socket, desk })
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        // This ends the thread that accepts. Orders that are under way go on.
        let _ = rustix::net::shutdown(&*self.socket, Shutdown::Both);
    }
}

/// Listens on a port, or on any other if that one is taken. Other hosts find the port in the record.
fn bind(ip: IpAddr, port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((ip, port)) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            log::warn!("port {port} is taken, so this host takes orders on another one: choose a free one with --port");
            TcpListener::bind((ip, 0))
        }
        bound => bound,
    }
}

/// Accepts connections until the socket is shut down.
fn accept(socket: &TcpListener, limit: &Arc<HandshakeLimit>, desk: &Mutex<Desk>) {
    let log_limit = Arc::new(LogLimit::new(5, Duration::from_secs(60)));
    loop {
        let (stream, peer) = match socket.accept() {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            // Without a free descriptor, the connection stays in the queue.
            Err(_) => {
                wait::pause(FAILURE_PAUSE);
                continue;
            }
        };
        // The slot is held until the order has ended, so that it also limits how many orders run at once.
        let Some(slot) = limit.enter(peer.ip(), true) else { continue };
        let desk = lock(desk).clone();
        let log_limit = log_limit.clone();
        let serve = move || {
            // The check of a proof may load the volume's key.
            let _wiping = Wiping::start();
            if let Err(error) = desk.serve(stream)
                && let Some(held_back) = log_limit.allow()
            {
                log::warn!("an order from {peer}: {error}{held_back}");
            }
            drop(slot);
        };
        if let Err(error) = thread::Builder::new().name("order".to_owned()).spawn(serve) {
            log::warn!("cannot start a thread for an order: {error}");
        }
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);
