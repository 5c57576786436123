//! Carries an order out in this process, for a volume that has no writer.
//!
//! A short order takes a *loan*, for whose end a virtual machine waits. An order that can last for hours claims the
//! volume as a *repair* of upkeep does, so that a virtual machine can take the volume at any time.

use std::path::Path;
use std::time::Duration;

use super::{Order, Outcome, Refusal, Terms, Unsettled};
use crate::folder_snapshots::Unserved;
use crate::operations::{CommandJob, JobSocket, Unwatched, Watcher};
use crate::repair::{Repair, Resync, Unclaimed, await_resync};
use crate::{Handle, Kind, ManagerError, Replicated};
use admin::messages::ScrubLine;
use admin::messages::{Failure, ScrubRequest};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, Snapshots};
use admin::writer::Writer;
use block_io::pass::JobKind;
use crypto::derive::WriterKey;
use disk_format::layers::Stack;
use disk_format::{LockMode, Store};
use model::{ClaimKind, NodeName};
use ownership::contract::{ChangeError, ClaimError, Ownership};
use ownership::copies::repair::RepairClaim;
use ownership::folder;
use process::wait::{FOREVER, poll_until};
use replication::writer::{StopReason, ViewSettings};
use replication_io::permit::WriteRight;

/// Whether this process has the view, the certificate and the key by which it could borrow a replicated volume.
pub(super) fn is_possible(volume: &Handle) -> bool {
    let Ok(Kind::Copies(replicated)) = volume.kind() else { return false };
    replicated.host().is_ok() && volume.key().is_ok()
}

pub(super) fn carry_out(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    let borrower = Borrower { volume, order };
    match order {
        Order::EditSnapshots(edit) => borrower.edit_snapshots(edit, terms.unsettled),
        Order::Resize { size_bytes } => borrower.resize(*size_bytes),
        Order::SetView(settings) => borrower.under_loan(|writer| writer.set_view(settings.clone())),
        Order::SetSums(has_sums) => borrower.set_sums(*has_sums),
        Order::AddMember(new) => borrower.under_loan(|writer| writer.add_member(new)),
        Order::RemoveMember(node) => borrower.under_loan(|writer| writer.remove_member(node)),
        Order::Repair(repair) => borrower.under_loan(|writer| writer.repair(repair)),
        Order::CatchUp(node) => borrower.catch_up(node),
        Order::Scrub(request) => borrower.scrub(request, terms),
        Order::Status | Order::SetLimits(_) | Order::SetPvc(_) | Order::Fill => Err(borrower.not_served()),
    }
}

struct Borrower<'a> {
    volume: &'a Handle,
    order: &'a Order,
}

impl Borrower<'_> {
    fn edit_snapshots(&self, edit: &SnapshotEdit, unsettled: Unsettled) -> Result<Outcome, ManagerError> {
        let replicated = match self.volume.kind()? {
            Kind::Folder(dir) => {
                let edited = Unserved(dir.clone()).edit(edit).map_err(|failure| self.refused(failure))?;
                return Ok(edited.into());
            }
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Copies(replicated) => replicated,
        };
        let copies = replicated.open(self.volume.key()?)?.copies;
        let mut edited = copies.edit(edit);
        if unsettled == Unsettled::Settle && matches!(&edited, Err(failure) if failure.cause == Cause::Unsettled) {
            edited = match copies.claim_for_command() {
                Ok(_attachment) => copies.edit(edit),
                Err(error) => Err(SnapshotFailure::other(error)),
            };
        }
        let closed = copies.close();
        let edited = edited.map_err(|failure| self.refused(failure))?;
        closed.map_err(|error| self.failed(error))?;
        Ok(edited.into())
    }

    fn resize(&self, size_bytes: u64) -> Result<Outcome, ManagerError> {
        let replicated = match self.volume.kind()? {
            Kind::Folder(dir) if !dir.is_dir() => return Err(ManagerError::not_served_at(dir)),
            Kind::Folder(dir) => {
                Store::open(dir, LockMode::Exclusive)?.grow(size_bytes)?;
                return Ok(Outcome::Done);
            }
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Copies(replicated) => replicated,
        };
        let copies = replicated.open(self.volume.key()?)?.copies;
        let resized = copies.resize(size_bytes);
        let closed = copies.close();
        match resized {
            Ok(()) => closed.map_err(|error| self.failed(error))?,
            Err(ChangeError::Claim(error)) => return Err(self.unclaimed(replicated, error)),
            Err(error) => return Err(self.failed(error)),
        }
        Ok(Outcome::Done)
    }

    fn set_sums(&self, has_sums: bool) -> Result<Outcome, ManagerError> {
        let Some(dir) = self.folder() else {
            let settings = ViewSettings { sums: Some(has_sums), ..ViewSettings::default() };
            return self.under_loan(|writer| writer.set_view(settings));
        };
        let store = Store::open(dir, LockMode::Exclusive)?;
        store.set_sums(has_sums, &[])?;
        // The sums are computed while the files are open. A process that is to serve the volume goes on with that.
        let stack = Stack::open(&store, false)?;
        poll_until(LEARNING_LOOK, FOREVER, || !stack.is_learning() || disk_format::user_of(dir).is_some());
        Ok(Outcome::Done)
    }

    /// The folder of a volume without copies.
    fn folder(&self) -> Option<&Path> {
        match self.volume.kind() {
            Ok(Kind::Folder(dir)) if dir.is_dir() => Some(dir),
            _ => None,
        }
    }

    /// Borrows the volume for one change by its writer.
    fn under_loan(&self, change: impl FnOnce(&dyn Writer) -> Result<(), Failure>) -> Result<Outcome, ManagerError> {
        let replicated = self.replicated()?;
        let loan = match replicated.open(self.volume.key()?)?.borrow() {
            Err(ManagerError::Claim { source, .. }) => return Err(self.unclaimed(replicated, source)),
            loan => loan?,
        };
        let changed = change(&loan.snapshots().as_writer());
        let released = loan.release();
        changed.map_err(|error| self.failed(error))?;
        released.map_err(|error| self.failed(error))?;
        Ok(Outcome::Done)
    }

    fn catch_up(&self, node: &NodeName) -> Result<Outcome, ManagerError> {
        let claim = match self.claim_as_repair() {
            // Upkeep or a virtual machine has come first, and syncs the copy.
            Err(error) if matches!(error.refusal(), Some(Refusal::Elsewhere(_))) => return Ok(Outcome::Done),
            claim => claim?,
        };
        log::info!("no process serves {}, so this command syncs the copy on node {node}", self.volume);
        let resync = await_resync(&claim.writer, Some(node));
        // The new writer goes on with the resync.
        if let Err(StopReason::Replaced(_)) = claim.writer.wait_until_served(Duration::ZERO) {
            return Ok(Outcome::Done);
        }
        claim.writer.settle();
        match resync {
            Ok(Resync::Finished | Resync::Unfinished) => Ok(Outcome::Done),
            Err(reason) => Err(self.failed(reason)),
        }
    }

    fn scrub(&self, request: &ScrubRequest, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
        if let Some(dir) = self.folder() {
            // This gives the better error for a folder without a volume.
            Store::open(dir, LockMode::Inspect)?;
            let mut unwatched = Unwatched;
            let mut job = CommandJob::on(disk_format::read_superblock(dir)?.id, &mut unwatched);
            let outcome = folder::scrub::run(dir, request, &|| 0, &mut |line| {
                if let ScrubLine::Progress { position, size, data } = line {
                    job.advanced(JobKind::Scrub.at(position, size).with_data(data));
                }
                (terms.watcher)(line)
            });
            return Ok(Outcome::Scrub(outcome.map_err(|error| self.failed(error))?));
        }
        let claim = self.claim_as_repair()?;
        let _listed = JobSocket::open(claim.writer.view().volume, claim.writer.job_list());
        let outcome = claim.writer.as_writer().scrub(request, &mut |line| (terms.watcher)(line));
        if let Err(StopReason::Replaced(_)) = claim.writer.wait_until_served(Duration::ZERO) {
            return Err(self.failed("another process has taken the volume: give the command again"));
        }
        claim.writer.settle();
        Ok(Outcome::Scrub(outcome.map_err(|error| self.failed(error))?))
    }

    fn claim_as_repair(&self) -> Result<RepairClaim, ManagerError> {
        let replicated = self.replicated()?;
        let host = replicated.host()?;
        let signer = match self.volume.key()? {
            Some(key) => Some(WriterKey::derive(key, replicated.id)?),
            None => None,
        };
        let repair = Repair {
            views: replicated.views(),
            node: host.node,
            tls: host.tls,
            root: host.root,
            right: WriteRight::of_key(signer),
            is_writer_lost: false,
        };
        repair.claim(&replicated.view()?).map_err(|error| match error {
            Unclaimed::Claim(error) => self.unclaimed(replicated, error),
            error => self.failed(error),
        })
    }

    /// The volume, for an order that only copies can take. The commands for such orders have no options for a key or
    /// a view, so the refusal does not ask for them.
    fn replicated(&self) -> Result<&Replicated, ManagerError> {
        let replicated = match self.volume.kind() {
            Ok(Kind::Copies(replicated)) if replicated.options().tls.is_some() || replicated.host().is_ok() => {
                replicated
            }
            Ok(_) | Err(ManagerError::Usage(_)) => return Err(self.not_served()),
            Err(error) => return Err(error),
        };
        match self.volume.key() {
            Ok(_) => Ok(replicated),
            Err(ManagerError::Usage(_)) => replicated.view().and(Err(self.refused(Refusal::NoKey))),
            Err(error) => Err(error),
        }
    }

    /// The error for a claim that has failed. That of a claim for a virtual machine would advise to stop the other one.
    fn unclaimed(&self, volume: &Replicated, error: ClaimError) -> ManagerError {
        let reason = error.to_string();
        self.refused(match error {
            ClaimError::InUse { .. } => Refusal::Elsewhere(user_of(volume)),
            ClaimError::Silent { .. } => Refusal::Elsewhere(reason),
            ClaimError::Unsettled { .. } => Refusal::Unsettled(reason),
            ClaimError::Busy => Refusal::Busy(reason),
            _ => Refusal::Failed(reason),
        })
    }

    fn not_served(&self) -> ManagerError {
        // A folder without a volume gets the better error.
        if !matches!(self.volume.kind(), Ok(Kind::Copies(_)))
            && let Some(dir) = self.volume.local_folder()
            && dir.is_dir()
            && let Err(error) = Store::open(&dir, LockMode::Inspect)
        {
            return error.into();
        }
        self.refused(Refusal::NotServed)
    }

    fn refused(&self, refusal: impl Into<Refusal>) -> ManagerError {
        refusal.into().of(self.order, self.volume)
    }

    fn failed(&self, reason: impl ToString) -> ManagerError {
        self.refused(Refusal::Failed(reason.to_string()))
    }
}

/// Says who uses a volume that cannot be borrowed.
fn user_of(volume: &Replicated) -> String {
    match volume.view().ok().and_then(|view| view.writer) {
        Some(writer) if ClaimKind::of(writer.attachment) == ClaimKind::Service => {
            format!("the volume is in use on node {}: run this command there", writer.node)
        }
        Some(writer) => {
            format!("the volume is in use by a command or by upkeep on node {}: try again later", writer.node)
        }
        None => "the volume is in use by another process: try again later".to_owned(),
    }
}

/// How often a command that computes sums looks for their end, and for a process that wants the volume.
const LEARNING_LOOK: Duration = Duration::from_millis(200);
