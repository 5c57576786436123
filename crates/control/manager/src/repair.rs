//! Claims a volume that has no writer, and waits for its copies to get in sync. Upkeep does so, and so do orders.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Views;
use crate::copies::lookup::{self, LookupError};
use crate::copies::open::{Options, writer_settings};
use crate::deeds::KeyedViews;
use crate::operations::JobSocket;
use crate::site::is_short_of_room;
use admin::messages::MemberRepair;
use admin::volume_status::{CopyState, ReplicationStatus};
use disk_format::Superblock;
use disk_format::node_root::copy_dir;
use model::{NodeName, View};
use ownership::contract::ClaimError;
use ownership::copies::repair::{RepairClaim, RepairPlan};
use process::wait;
use replication_io::measure::Measurement;
use replication_io::permit::{Permit, WriteRight};
use replication_io::writer::{ReplicatedVolume, Setup};
use tls::Reloading;

/// The means to repair one volume that has no writer. A repair sees only ciphertext.
pub struct Repair {
    pub views: Views,
    /// The name of this node.
    pub node: NodeName,
    pub tls: Arc<Reloading>,
    /// The folder in which this node's replica keeps its copies.
    pub root: PathBuf,
    pub right: WriteRight,
    /// See [`RepairPlan::is_writer_lost`].
    pub is_writer_lost: bool,
}

/// Why a volume was not claimed for a repair.
#[derive(Debug, thiserror::Error)]
pub enum Unclaimed {
    #[error(transparent)]
    Lookup(#[from] LookupError),
    #[error("the key is not that of the volume")]
    WrongKey,
    #[error("without encryption, only a member may write the volume")]
    NoMember,
    #[error(transparent)]
    Claim(#[from] ClaimError),
}

/// How the wait for a resync has ended.
pub enum Resync {
    Finished,
    /// The resync gets on, and has used the time of one claim.
    Unfinished,
}

impl Repair {
    /// How long a permit for a repair should be valid. A repair ends well before that, and the next one goes on.
    pub const PERMIT_TIME: Duration = Duration::from_secs(3600);

    /// Claims the volume with this view, until the claim is dropped or another process takes the volume.
    pub fn claim(self, view: &View) -> Result<RepairClaim, Unclaimed> {
        let superblock = lookup::superblock(view, &self.tls.current(), LOOKUP_TIME)?;
        self.check_right(view, &superblock)?;
        let views = KeyedViews::of_writer(self.views, self.right.signer(), self.tls.clone());
        let options = Options::default();
        let setup = Setup {
            node: self.node,
            engine: None,
            superblock,
            tls: self.tls,
            right: self.right,
            queues: 0,
            poll_limit: options.poll_limit,
            opening_time: options.peer_timeout,
            scrub: None,
            settings: writer_settings(&options),
        };
        let own_copy = copy_dir(&self.root, view.volume);
        let plan =
            RepairPlan { setup, views: &|| views.store(), own_copy: &own_copy, is_writer_lost: self.is_writer_lost };
        Ok(plan.claim()?)
    }

    /// Fails if the replicas would refuse this process, which must not claim the volume then.
    fn check_right(&self, view: &View, superblock: &Superblock) -> Result<(), Unclaimed> {
        let is_right = match (&self.right, &superblock.writer_public_key) {
            (WriteRight::Permit(permit), Some(public_key)) => permit.is_signed_by(public_key),
            (WriteRight::Key(key), Some(public_key)) => {
                Permit::issue(key, view.volume, self.node.clone(), 0).is_signed_by(public_key)
            }
            (WriteRight::Certificate, None) if view.may_write(&self.node, &superblock.writers) => true,
            (WriteRight::Certificate, None) => return Err(Unclaimed::NoMember),
            (WriteRight::Certificate, Some(_)) | (_, None) => false,
        };
        if is_right { Ok(()) } else { Err(Unclaimed::WrongKey) }
    }
}

/// Waits until the `receiver` and all connected copies are in sync, and no replacement is due to end.
pub fn await_resync(writer: &ReplicatedVolume, receiver: Option<&NodeName>) -> Result<Resync, String> {
    let _listed = JobSocket::open(writer.view().volume, writer.job_list());
    let deadline = Instant::now() + RESYNC_TIME_MAX;
    let mut last_progress = Instant::now();
    let mut compared = None;
    let mut least_behind = HashMap::new();
    let mut measured = Instant::now();
    while Instant::now() < deadline {
        writer.wait_until_served(Duration::ZERO).map_err(|reason| reason.to_string())?;
        let view = writer.view();
        let status = writer.status();
        let is_awaited = |node: &str| receiver.is_some_and(|receiver| receiver.as_str() == node);
        let mut lagging = status.present().filter(|member| member.state != CopyState::InSync);
        let is_lagging = lagging.any(|member| member.connected || is_awaited(&member.node));
        let is_comparing = view.awaited_comparisons().next().is_some() || view.awaited_renewal_check().is_some();
        if !is_lagging && !is_comparing && view.replacements().all(|pair| view.due_to_leave(pair).is_none()) {
            return Ok(Resync::Finished);
        }
        let position = writer.scrub_position();
        if std::mem::replace(&mut compared, position) != position {
            last_progress = Instant::now();
        }
        // A copy that fails again and again starts over each time, which is no progress.
        for member in status.present().filter(|member| member.connected && member.behind_bytes > 0) {
            let least = least_behind.entry(member.node.clone()).or_insert(u64::MAX);
            if member.behind_bytes < *least {
                *least = member.behind_bytes;
                last_progress = Instant::now();
            }
        }
        if measured.elapsed() >= MEASURE_INTERVAL {
            take_back_if_full(writer, &view)?;
            measured = Instant::now();
        }
        if !is_lagging
            && last_progress.elapsed() > OBSTACLE_TIME
            && let Some(obstacle) = writer.replacements().into_iter().find_map(|pair| pair.obstacle)
        {
            return Err(obstacle);
        }
        if last_progress.elapsed() > STALL_TIME {
            return Err(stall(&status));
        }
        wait::pause(LOOK);
    }
    Ok(Resync::Unfinished)
}

/// Gives up a replacement whose new copy is filling its node, and fails then.
fn take_back_if_full(writer: &ReplicatedVolume, view: &View) -> Result<(), String> {
    if view.replacements().next().is_none() {
        return Ok(());
    }
    for Measurement { node, space, .. } in writer.measure() {
        let is_new = view.replacement_of(&node).is_some_and(|pair| pair.new == node);
        if is_new && is_short_of_room(space.free_bytes, space.total_bytes.unwrap_or(0)) {
            writer.repair(&MemberRepair::Abandon { node: node.clone() }).map_err(|error| error.to_string())?;
            return Err(format!("{node} has too little room left"));
        }
    }
    Ok(())
}

/// Says why a resync makes no progress.
fn stall(status: &ReplicationStatus) -> String {
    let mut reasons = vec!["there is no progress".to_owned()];
    for member in status.present() {
        if let Some(trouble) = &member.trouble {
            reasons.push(format!("{}: {}", member.node, trouble.reason));
        }
    }
    reasons.join("; ")
}

/// How long the members may take to send the superblock. A node that is down delays a repair by as much.
const LOOKUP_TIME: Duration = Duration::from_millis(1500);
const RESYNC_TIME_MAX: Duration = Duration::from_secs(50 * 60);
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
const STALL_TIME: Duration = Duration::from_secs(30);
/// How long a repair waits for an obstacle to pass, such as a copy that has not connected yet.
const OBSTACLE_TIME: Duration = Duration::from_secs(2);
const LOOK: Duration = Duration::from_millis(50);
