//! Has the disks of this node follow their volumes' specs, and the addresses of other nodes.
//!
//! `serve` reads the spec when it starts. Afterwards a [notice](crate::notices) says when it has changed. Notices can be lost, so the
//! driver also looks at one disk after the other.

use std::error::Error;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::NodeService;
use crate::notices::{Notice, tag};
use admin::client;
use admin::messages::{AdminRequest, ChangeResult};
use admin::volume_status::{StatusSource, VolumeStatus};
use block_io::throttle::IoLimits;
use manager::in_cluster;
use model::NewMember;
use process::log_limit::LogLimit;
use replication_io::transport::Moves;
use view_store::kubernetes::{ClusterVolume, VolumeName};

/// Why a disk is looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// Its spec has changed.
    Notice,
    Round,
}

/// Does that for as long as there can be notices.
pub fn follow(node: &NodeService, notices: &Receiver<Notice>) {
    let log_limit = LogLimit::new(5, Duration::from_secs(60));
    let look = |volume: &str, moves: &Moves, occasion| {
        if let Err(reason) = update(node, volume, moves, occasion)
            && let Some(held_back) = log_limit.allow()
        {
            log::warn!("the disk of volume {volume} may not be as its spec says: {reason}{held_back}");
        }
    };
    let (mut changed, mut moves) = (String::new(), Moves::default());
    let (mut round, mut next) = (Vec::<String>::new(), Instant::now() + SECOND);
    loop {
        match notices.recv_timeout(next.saturating_duration_since(Instant::now())) {
            Ok(notice) => {
                let moved = notice.moves.of_moved();
                if moved != moves {
                    moves = moved;
                    node.disks.tell_moves(&moves);
                }
                if notice.changed != changed {
                    // Only the last of the notices that were missed is known.
                    let is_meant = |volume: &String| notice.is_first || notice.changed.starts_with(&tag(volume));
                    let meant = node.disks.volumes().into_iter().filter(is_meant);
                    meant.for_each(|volume| look(&volume, &moves, Occasion::Notice));
                    changed = notice.changed;
                }
            }
            Err(RecvTimeoutError::Timeout) => {
                let volumes = node.disks.volumes();
                if round.is_empty() {
                    round.clone_from(&volumes);
                }
                if let Some(volume) = round.pop() {
                    look(&volume, &moves, Occasion::Round);
                }
                // A node sends one request a second at most.
                next = Instant::now() + (PERIOD / volumes.len().max(1) as u32).max(SECOND);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn update(node: &NodeService, volume: &str, moves: &Moves, occasion: Occasion) -> Result<(), Box<dyn Error>> {
    let name: VolumeName = volume.parse()?;
    let socket = node.disks.disk(volume).admin_socket();
    let change = |request| match client::change(&socket, &request)? {
        Some(ChangeResult::Failed { reason }) => Err(Box::<dyn Error>::from(reason)),
        Some(ChangeResult::Done) | None => Ok(()),
    };
    // Without a process, the next one reads the spec.
    let Some(VolumeStatus { device, copies }) = client::volume_status(&socket)? else { return Ok(()) };
    let spec = ClusterVolume { timeout: ANSWER_TIME, ..in_cluster(&name, &node.cluster) }.spec()?;
    change(AdminRequest::SetLimits(IoLimits::from(spec.limits).replacing()))?;
    if let Some(pvc) = spec.pvc_of(&name).filter(|pvc| device.pvc.as_ref() != Some(pvc)) {
        change(AdminRequest::SetPvc(pvc))?;
    }
    let Some(copies) = copies.filter(|copies| copies.source == StatusSource::Writer) else { return Ok(()) };
    // Each attempt holds the guest up, so only the kubelet repeats it.
    if occasion == Occasion::Notice && spec.size.0 > device.size_bytes {
        let _turn = node.pending.enter(volume)?;
        change(AdminRequest::Resize { size_bytes: spec.size.0 })?;
    }
    // For programs that get no notices.
    for member in copies.present().filter(|member| member.connected) {
        if let Some(address) = moves.after(&member.node, &member.address) {
            let (node, address) = (member.node.parse()?, address.to_owned());
            change(AdminRequest::AddMember(NewMember { node, address, zone: None }))?;
        }
    }
    Ok(())
}

/// How often a disk is looked at without a notice, if the node has no more than ten.
const PERIOD: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);
/// How long the API server may take. It may be far away, and the disk is looked at again in any case.
const ANSWER_TIME: Duration = Duration::from_secs(5);
