//! Keeps the disks of this node in line with their volumes' specs, and with the addresses of other nodes.
//!
//! `serve` reads the spec when it starts. Afterwards a [notice](crate::notices) says when the spec has changed. Notices
//! can be lost, so the driver also checks one disk after the other, in rounds.

use std::error::Error;
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::NodeService;
use crate::notices::{Notice, tag};
use admin::client;
use admin::volume_status::{StatusSource, VolumeStatus};
use block_io::throttle::IoLimits;
use manager::orders::{Addressee, Device, Order, Refusal, Terms, execute};
use manager::{ManagerError, in_cluster};
use model::NewMember;
use process::log_limit::LogLimit;
use replication_io::transport::Moves;
use view_store::kubernetes::{ClusterVolume, VolumeName};

/// Updates the disks until the sender of the notices is dropped.
pub fn follow(node: &NodeService, notices: &Receiver<Notice>) {
    let mut follower = Follower {
        node,
        last_change: String::new(),
        moves: Moves::default(),
        round: Vec::new(),
        log_limit: LogLimit::new(5, Duration::from_secs(60)),
    };
    let mut next_check = Instant::now() + PAUSE_MIN;
    loop {
        match notices.recv_timeout(next_check.saturating_duration_since(Instant::now())) {
            Ok(notice) => follower.hear(notice),
            Err(RecvTimeoutError::Timeout) => {
                let pause = follower.continue_round();
                next_check = Instant::now() + pause;
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

struct Follower<'a> {
    node: &'a NodeService,
    /// The field [`Notice::changed`] of the last notice.
    last_change: String,
    /// The addresses of the nodes that have moved.
    moves: Moves,
    /// The volumes that the present round has yet to check.
    round: Vec<String>,
    log_limit: LogLimit,
}

/// Why a disk is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// A notice says that the spec has changed.
    Notice,
    Round,
}

impl Follower<'_> {
    fn hear(&mut self, notice: Notice) {
        let moves = notice.moves.of_moved();
        if moves != self.moves {
            self.node.disks.tell_moves(&moves);
            self.moves = moves;
        }
        if notice.changed == self.last_change {
            return;
        }
        for volume in self.node.disks.volumes() {
            // A first notice names only the last of the changes that were missed, so all disks are checked.
            if notice.is_first || notice.changed.starts_with(&tag(&volume)) {
                self.check(&volume, Occasion::Notice);
            }
        }
        self.last_change = notice.changed;
    }

    /// Checks the next disk of the round. Returns the pause before the disk after it.
    fn continue_round(&mut self) -> Duration {
        let volumes = self.node.disks.volumes();
        let pause = (ROUND_TIME / volumes.len().max(1) as u32).max(PAUSE_MIN);
        if self.round.is_empty() {
            self.round = volumes;
        }
        if let Some(volume) = self.round.pop() {
            self.check(&volume, Occasion::Round);
        }
        pause
    }

    fn check(&self, volume: &str, occasion: Occasion) {
        if let Err(reason) = self.update(volume, occasion)
            && let Some(held_back) = self.log_limit.allow()
        {
            log::warn!("the disk of volume {volume} may not be as its spec says: {reason}{held_back}");
        }
    }

    /// Reads a volume's spec, and tells the process that serves the volume what has changed.
    fn update(&self, volume: &str, occasion: Occasion) -> Result<(), Box<dyn Error>> {
        let name: VolumeName = volume.parse()?;
        let socket = self.node.disks.disk(volume).admin_socket();
        // If no process serves the disk now, the next one reads the spec when it starts.
        let Some(VolumeStatus { device, copies, .. }) = client::volume_status(&socket)? else { return Ok(()) };
        let (spec, view) = ClusterVolume { timeout: ANSWER_TIME, ..in_cluster(&name, &self.node.cluster) }.read()?;
        change(&socket, &Order::SetLimits(IoLimits::from(spec.limits).replacing()))?;
        if let Some(pvc) = spec.pvc_of(&name)
            && device.pvc.as_ref() != Some(&pvc)
        {
            change(&socket, &Order::SetPvc(pvc))?;
        }

        // Only the writer can change the size, the members and the class.
        let Some(copies) = copies else { return Ok(()) };
        if copies.source != StatusSource::Writer {
            return Ok(());
        }
        // Each attempt to grow holds the guest up. So rounds do not repeat it, and only the kubelet does.
        if occasion == Occasion::Notice && spec.size.0 > device.size_bytes {
            let _turn = self.node.pending.enter(volume)?;
            change(&socket, &Order::Resize { size_bytes: spec.size.0 })?;
        }
        // New addresses go into the view, for programs that get no notices.
        for member in copies.present() {
            if member.connected
                && let Some(address) = self.moves.after(&member.node, &member.address)
            {
                let moved = NewMember { node: member.node.parse()?, address: address.to_owned(), zone: None };
                change(&socket, &Order::AddMember(moved))?;
            }
        }
        if let Some(class) = spec.drive_class
            && view.is_some_and(|view| *view.class() != class)
        {
            change(&socket, &Order::set_class(class))?;
        }
        Ok(())
    }
}

/// Gives an order to the process that serves a disk. It is no error if that process has ended.
fn change(socket: &Path, order: &Order) -> Result<(), ManagerError> {
    match execute(Addressee::Process(socket), order, Terms { device: Device::None, ..Terms::default() }) {
        Err(error) if error.refusal() != Some(&Refusal::NotServed) => Err(error),
        _ => Ok(()),
    }
}

/// How long a round takes on a node with up to ten disks.
const ROUND_TIME: Duration = Duration::from_secs(10);
/// The shortest pause between two disks of a round, so that a node sends at most one request a second.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long the API server may take. The next round checks the disk again in any case.
const ANSWER_TIME: Duration = Duration::from_secs(5);
