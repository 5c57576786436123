//! Takes one order from another host: checks the sender's right, and hands the order to the executor.
//!
//! The desk never borrows a volume. A sender with the right to the order can do that by itself.

use std::cell::RefCell;
use std::io;
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::wire::{GroupLetter, Inquiry, Letter, Line, Reply, Request, signed_message};
use crate::copies::lookup;
use crate::installed::{DiskFile, disk_files};
use crate::orders::instant::{WantedSnapshot, take_for_other_host};
use crate::orders::{Addressee, FoundDevice, Order, Outcome, Refusal, Terms, execute};
use crate::{Handle, Kind, ManagerError, VolumeOptions};
use admin::messages::ScrubLine;
use admin::snapshots::SnapshotEdit;
use crypto::derive::{verify_writer, writer_public_key};
use model::SnapshotName;
use replication_io::own_drive::do_records_hang;
use tls::{Established, PeerNames, Reloading, TlsError};

/// All that a host needs to take orders. It has no key.
#[derive(Clone)]
pub struct Desk {
    pub tls: Arc<Reloading>,
    pub volumes: Arc<dyn ServedVolumes>,
    pub reporter: Reporter,
}

/// The volumes for which a host takes orders.
pub trait ServedVolumes: Send + Sync {
    /// The handle of a volume. `None` if the host certainly does not serve it.
    fn handle(&self, volume: Uuid) -> Result<Option<Handle>, ManagerError>;

    /// Why the host takes no such order, whoever gives it.
    fn objection(&self, _order: &Order) -> Option<Refusal> {
        None
    }

    /// The device whose file systems are frozen for a snapshot of a group, or why the host takes no such snapshot.
    fn device_for_group(&self, _volume: Uuid, _snapshot: &SnapshotName) -> Result<FoundDevice, Refusal> {
        Ok(FoundDevice::Search)
    }
}

/// The volumes of a host of a site.
pub struct HostVolumes {
    /// The options of the site, filled from the host's defaults.
    pub options: VolumeOptions,
    /// The folder with the settings files of the host's disks.
    pub disks: PathBuf,
}

impl ServedVolumes for HostVolumes {
    /// The handle has the settings of the volume's disk, if this host has any.
    fn handle(&self, volume: Uuid) -> Result<Option<Handle>, ManagerError> {
        let files = disk_files(&self.disks)?;
        let mut disks = files.iter().filter_map(|file| DiskFile::read_absolute(file).ok());
        let handle = match disks.find(|disk| disk.replicated_id() == Some(volume)) {
            Some(disk) => Handle::of_disk_by_id(disk, self.options.clone())?,
            None => Handle::of_id(volume, self.options.clone()),
        };
        Ok(Some(handle.trusting_copy_for_cipher()))
    }
}

/// Answers the questions about this host, which any node may ask. It is told the names of that node.
pub type Reporter = Arc<dyn Fn(Inquiry, &PeerNames) -> serde_json::Value + Send + Sync>;

/// Why a connection has brought no order that this host takes.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeskError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("refused for volume {volume}: {denial}")]
    Denied { volume: Uuid, denial: Denial },
}

/// Why a sender may not give an order.
#[derive(Debug, thiserror::Error)]
pub(super) enum Denial {
    #[error("that needs the volume's key")]
    NoProof,
    #[error("the key is not that of the volume")]
    WrongProof,
    #[error("without encryption, only the nodes that may write the volume can give orders")]
    NoWriter,
    #[error("only the serving host itself can give this order")]
    LocalOrder,
    #[error("the host cannot check the right to the order, as it has neither a copy of the volume nor its key")]
    Unchecked(#[source] Box<ManagerError>),
}

impl Denial {
    fn unchecked(error: ManagerError) -> Denial {
        Denial::Unchecked(Box::new(error))
    }
}

impl Desk {
    /// Answers the one order of a connection.
    pub(super) fn serve(&self, stream: TcpStream) -> Result<(), DeskError> {
        tls::tune(&stream, SILENCE_MAX)?;
        let established = tls::accept(stream, self.tls.current().server.clone(), Instant::now() + HANDSHAKE_TIME)?;
        established.stream.set_read_timeout(Some(SILENCE_MAX))?;
        established.stream.set_write_timeout(Some(SILENCE_MAX))?;
        let mut line = Line::new(established);
        line.send(&Reply::Ready)?;
        let request = match line.receive() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Ok(line.send(&Reply::Refused(Refusal::UnknownOrder))?);
            }
            request => request?,
        };
        let is_removed = line.tls().credential.is_of_removed_node(&self.tls.current());
        let letter = match request {
            // The news tell a host that it is removed.
            _ if is_removed && !matches!(request, Request::Inquiry(Inquiry::News)) => {
                return Ok(line.send(&Reply::Refused(Refusal::Denied("this node is removed".to_owned())))?);
            }
            Request::Order(letter) => letter,
            Request::Group(GroupLetter { group }) => return self.serve_group(&group, &mut line),
            Request::Inquiry(inquiry) => {
                let report = (self.reporter)(inquiry, &line.tls().peer);
                return Ok(line.send(&Reply::Report(report))?);
            }
        };
        let volume = match self.admit(&letter, line.tls()) {
            Ok(Some(volume)) => volume,
            Ok(None) => return Ok(line.send(&Reply::Refused(Refusal::NotServed))?),
            Err(denial) => return deny(&mut line, &letter, denial),
        };
        if letter.order != Order::Status {
            let sender = line.tls().peer.iter().next().unwrap_or_default();
            let order = serde_json::to_string(&letter.order).unwrap_or_default();
            log::info!("node {sender} orders for volume {}: {order}", letter.volume);
        }

        let line = RefCell::new(line);
        let watcher = |finding: ScrubLine| line.borrow_mut().send(&Reply::Scrub(finding)).is_ok();
        let reply = match self.carry_out(&volume, &letter, Terms { watcher: &watcher, ..Terms::default() }) {
            Ok(outcome) => Reply::Done(outcome),
            Err(error) => Reply::Refused(Refusal::of_error(error)),
        };
        Ok(line.into_inner().send(&reply)?)
    }

    /// Takes the snapshots of a group at one instant.
    fn serve_group(&self, letters: &[Letter], line: &mut Line) -> Result<(), DeskError> {
        let mut members = Vec::new();
        for letter in letters {
            let member = match self.admit(letter, line.tls()) {
                Ok(Some(volume)) => self.join(volume, letter, &members),
                Ok(None) => Err(Refusal::NotServed),
                Err(denial) => return deny(line, letter, denial),
            };
            match member {
                Ok(member) => members.push(member),
                Err(refusal) => return Ok(line.send(&Reply::Refused(refusal))?),
            }
        }
        let sender = line.tls().peer.iter().next().unwrap_or_default();
        log::info!("node {sender} orders snapshots of {} volumes at one instant", members.len());
        let deadline = Some(Instant::now() + GROUP_TIME);
        let wanted: Vec<WantedSnapshot<'_>> = members.iter().map(|member| member.wanted(deadline)).collect();
        Ok(line.send(&Reply::Taken(take_for_other_host(&wanted)))?)
    }

    /// Checks one order of a group, after the `earlier` ones.
    fn join(&self, volume: Handle, letter: &Letter, earlier: &[GroupMember]) -> Result<GroupMember, Refusal> {
        let Order::EditSnapshots(SnapshotEdit::Take(name)) = &letter.order else { return Err(Refusal::UnknownOrder) };
        if earlier.iter().any(|member| member.id == letter.volume) {
            return Err(Refusal::Unfit("a volume is named twice".to_owned()));
        }
        status_of(&volume, letter, Terms::default()).map_err(Refusal::of_error)?;
        let device = self.volumes.device_for_group(letter.volume, name)?;
        Ok(GroupMember { id: letter.volume, volume, name: name.clone(), device })
    }

    /// Returns the volume of an order that the sender may give. `None` if this host does not serve it.
    fn admit(&self, letter: &Letter, connection: &Established) -> Result<Option<Handle>, Denial> {
        if matches!(letter.order, Order::SetPvc(_) | Order::Fill | Order::Repair(_)) && !letter.order.is_move() {
            return Err(Denial::LocalOrder);
        }
        let Some(volume) = self.volumes.handle(letter.volume).map_err(Denial::unchecked)? else { return Ok(None) };
        self.check_right(&volume, letter, connection)?;
        Ok(Some(volume))
    }

    fn check_right(&self, volume: &Handle, letter: &Letter, connection: &Established) -> Result<(), Denial> {
        if let Some(public_key) = public_key_of(volume, letter.volume).map_err(Denial::unchecked)? {
            let proof = letter.proof.as_deref().ok_or(Denial::NoProof)?;
            let signature = proof.try_into().map_err(|_| Denial::WrongProof)?;
            let message = signed_message(&connection.exporter, letter.volume);
            return if verify_writer(&public_key, &message, signature) { Ok(()) } else { Err(Denial::WrongProof) };
        }
        // A node that may write a volume could make all other changes by claiming it.
        if matches!(letter.order, Order::SetLimits(_)) {
            return Err(Denial::LocalOrder);
        }
        if self.may_write(volume, &connection.peer).map_err(Denial::unchecked)? {
            Ok(())
        } else {
            Err(Denial::NoWriter)
        }
    }

    /// Whether a certificate names a node that may write a volume without encryption.
    fn may_write(&self, volume: &Handle, sender: &PeerNames) -> Result<bool, ManagerError> {
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(false) };
        let view = replicated.view()?;
        let superblock = lookup::superblock(&view, &self.tls.current(), LOOKUP_TIME)?;
        let mut names = sender.iter().filter_map(|name| name.parse().ok());
        Ok(superblock.writer_public_key.is_none() && names.any(|node| view.may_write(&node, &superblock.writers)))
    }

    fn carry_out(&self, volume: &Handle, letter: &Letter, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
        let status = status_of(volume, letter, terms)?;
        if letter.order == Order::Status {
            return Ok(status);
        }
        if let Some(refusal) = self.volumes.objection(&letter.order) {
            return Err(refusal.of(&letter.order, volume));
        }
        execute(Addressee::Writer(volume), &letter.order, terms)
    }
}

/// An order of a group that this host takes.
struct GroupMember {
    id: Uuid,
    volume: Handle,
    name: SnapshotName,
    device: FoundDevice,
}

impl GroupMember {
    fn wanted(&self, deadline: Option<Instant>) -> WantedSnapshot<'_> {
        let terms = Terms { deadline, device: self.device.as_device(), ..Terms::default() };
        WantedSnapshot { volume: &self.volume, name: &self.name, terms }
    }
}

/// Tells a sender that it may not give an order.
fn deny(line: &mut Line, letter: &Letter, denial: Denial) -> Result<(), DeskError> {
    let refusal = match denial {
        Denial::NoProof => Refusal::NoKey,
        _ => Refusal::Denied(denial.to_string()),
    };
    line.send(&Reply::Refused(refusal))?;
    Err(DeskError::Denied { volume: letter.volume, denial })
}

/// Asks the writer of a letter's volume for its status. The settings of a disk may have changed since its process has started.
fn status_of(volume: &Handle, letter: &Letter, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    let status = execute(Addressee::Writer(volume), &Order::Status, terms)?;
    let is_of_volume = matches!(&status, Outcome::Status(status) if status.device.volume == letter.volume.to_string());
    if is_of_volume { Ok(status) } else { Err(Refusal::NotServed.of(&letter.order, volume)) }
}

/// The key by which proofs for a volume are checked, or `None` if the volume is not encrypted. Other nodes are not
/// asked, because one of them could name a key of its own.
fn public_key_of(volume: &Handle, id: Uuid) -> Result<Option<[u8; 32]>, ManagerError> {
    if let Some(copy) = volume.local_folder()
        && !do_records_hang(&copy)
        && let Ok(superblock) = disk_format::read_superblock(&copy)
        && superblock.id == id
    {
        return Ok(superblock.writer_public_key);
    }
    Ok(volume.key()?.map(|key| writer_public_key(key, id)))
}

const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// How long the sender may take to send its order, or to read a reply.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the volumes of a group may take to get their turns, and to be frozen.
const GROUP_TIME: Duration = Duration::from_secs(60);
const LOOKUP_TIME: Duration = Duration::from_secs(3);
