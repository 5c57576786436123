//! Gathers on this node what [`may_delete`] needs: the records of a copy, the stored view, and the answers of the members.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::count::good_copies;
use super::deletable::{Blocks, Consent, Deletable, KeepReason, Members, OldCopy, may_delete};
use super::{ManagerError, Views, blocks};
use crate::catalog::ViewCatalog;
use crate::deeds::{Registry, Statement};
use crate::holds::is_garbage;
use crate::site::{Answer, Site};
use disk_format::node_root;
use disk_format::{LockMode, RecoveryRecord, Store};
use model::{Checkpoint, CopyState, DiskName, FormerCopy, NodeName, Parent, View, ViewNumber};
use replication::message::Examination;
use replication_io::replica::leftover::records_of;
use tls::Configs;
use view_store::{RecordDamage, ViewStoreError};

/// Judges copies of this node. It asks each member once, except for a deletion.
pub struct Judge<'a> {
    root: &'a Path,
    /// The names of this node.
    names: &'a [NodeName],
    /// `None` without a certificate.
    configs: Option<&'a Configs>,
    asked: Site,
}

/// A copy of this node, and whether its volume needs it.
pub struct Judged {
    pub volume: Uuid,
    pub former: Option<FormerCopy>,
    /// The volume's name in the last view that the copy has accepted.
    pub name: Option<DiskName>,
    pub allocated_bytes: Option<u64>,
    pub verdict: Verdict,
}

/// Whether a volume needs one of its copies.
pub enum Verdict {
    /// The copy is a member's.
    Needed,
    Old {
        copy: OldCopy,
        members: Members,
    },
    /// No writer has used the copy, and the store has no view of it. A failed creation leaves such a copy, but the view
    /// may also be in another store.
    Empty,
    /// That cannot be known, for this reason.
    Unknown(String),
}

impl Verdict {
    /// The answer of [`may_delete`] for an old copy.
    pub fn may_delete(&self, consent: Consent) -> Option<Result<Deletable, KeepReason>> {
        let Verdict::Old { copy, members } = *self else { return None };
        Some(may_delete(copy, members, consent))
    }
}

impl<'a> Judge<'a> {
    pub fn new(root: &'a Path, names: &'a [NodeName], configs: Option<&'a Configs>) -> Judge<'a> {
        Judge { root, names, configs, asked: Site::default() }
    }

    /// Judges the present copy of a volume, or a `former` one. `None` if the store is the object of another volume.
    pub fn copy(
        &mut self,
        volume: Uuid,
        former: Option<FormerCopy>,
        views: impl Fn(Uuid) -> Views,
    ) -> Result<Option<Judged>, ManagerError> {
        let dir = self.dir(volume, former);
        let on_drive = node_root::on_drive(&dir);
        let copy = LocalCopy {
            former,
            has_recovery_record: RecoveryRecord::file(&dir).exists(),
            records: records_of(&dir, volume),
            store: Store::open(&dir, LockMode::Inspect).ok(),
        };
        let verdict = match views(volume)().read() {
            Ok(_) if on_drive.is_err() => Verdict::Unknown("its drive is not mounted, or hangs".to_owned()),
            // The volume's last clone has not got to destroy it.
            Ok(stored) if stored.is_kept && is_garbage(&mut ViewCatalog::for_reading(views(volume)))? => {
                self.by_view(&copy, &View { number: stored.number, ..stored.deleted(stored.number) })
            }
            Ok(stored) => self.by_view(&copy, &stored),
            Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. }) => return Ok(None),
            Err(ViewStoreError::NotFound { .. }) => copy.judge_without_view(&views),
            Err(error) if former.is_some() => Verdict::Unknown(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        let name = copy.view().and_then(|view| view.name.clone());
        let allocated_bytes = copy.store.and_then(|store| store.allocated_bytes().ok());
        Ok(Some(Judged { volume, former, name, allocated_bytes, verdict }))
    }

    /// Makes the proof for a deletion from new answers. Without consent to a loss, the members first read all blocks.
    pub fn prove(
        &mut self,
        volume: Uuid,
        former: Option<FormerCopy>,
        views: impl Fn(Uuid) -> Views,
        consent: Consent,
    ) -> Result<Result<Deletable, KeepReason>, ManagerError> {
        let configs = self.configs;
        let mut judge_anew = || {
            self.asked = Site::default();
            let judged = self.copy(volume, former, &views)?;
            let answer = judged.and_then(|copy| copy.verdict.may_delete(consent));
            Ok(answer.unwrap_or(Err(KeepReason::Changed)))
        };
        let answer = judge_anew()?;
        let relies_on_members = answer.as_ref().is_ok_and(|proof| !proof.is_of_deleted_volume());
        if !relies_on_members || consent == Consent::GivenUp {
            return Ok(answer);
        }
        let Some(configs) = configs else { return Ok(Err(KeepReason::Incomplete)) };
        let view = views(volume)().read()?;
        if let Err(reason) = blocks::verify(&view, configs) {
            return Ok(Err(reason));
        }
        // The reading may have taken hours.
        judge_anew()
    }

    /// As [`prove`](Self::prove), for a deletion that no person has asked for. In a site with deeds, the view alone proves nothing.
    pub fn prove_unasked(
        &mut self,
        volume: Uuid,
        former: Option<FormerCopy>,
        views: &Views,
    ) -> Result<Result<Deletable, KeepReason>, ManagerError> {
        let mut store = views();
        let Some(mut registry) = Registry::of_store(&*store)? else {
            return self.prove(volume, former, |_| views.clone(), Consent::Nothing);
        };
        let dir = self.dir(volume, former);
        let public = disk_format::read_superblock(&dir).ok().and_then(|superblock| superblock.writer_public_key);
        let statement = registry.statement(volume, public)?;
        let stored = store.read()?;
        let accepted = records_of(&dir, volume).map(|records| records.view);
        let needs_deed = public.is_some() && !registry.was_deleted_earlier(volume);
        let statement = statement.or_else(|| needs_deed.then(Statement::default));
        if let Some(doubt) = statement.and_then(|statement| doubt_by_deed(&statement, &stored, accepted.as_deref())) {
            return Ok(Err(doubt));
        }
        if let (Some(public), Some(configs)) = (public, self.configs)
            && registry.witnesses_by_key(volume, public)?.check(&stored, configs).is_err()
        {
            return Ok(Err(KeepReason::UnsignedView));
        }
        let answer = self.prove(volume, former, |_| views.clone(), Consent::Nothing)?;
        // The proof has to be of the members that were checked here.
        let is_unchanged = store.read()?.members == stored.members;
        Ok(answer.and_then(|proof| if is_unchanged { Ok(proof) } else { Err(KeepReason::Changed) }))
    }

    fn dir(&self, volume: Uuid, former: Option<FormerCopy>) -> PathBuf {
        match former {
            Some(former) => node_root::former_dir(self.root, former),
            None => node_root::copy_dir(self.root, volume),
        }
    }

    fn by_view(&mut self, local: &LocalCopy, stored: &View) -> Verdict {
        let position = local.records.as_ref().map(Examination::position);
        let by_name: Option<Vec<OldCopy>> =
            self.names.iter().map(|name| OldCopy::of(stored, name, local.former, position)).collect();
        // The view may dispute the copy under any name of this node.
        let most_valuable = by_name.into_iter().flatten().min_by_key(|copy| copy.state == CopyState::Superseded);
        let Some(mut copy) = most_valuable else { return Verdict::Needed };
        copy.is_unfinished = local.records.as_ref().is_some_and(|records| {
            records.checkpoint == Checkpoint::default() && !self.names.iter().any(|name| records.view.is_in_sync(name))
        });
        let members = match self.configs {
            Some(configs) => self.ask_members(stored, configs),
            None if stored.is_deleted() => Members::Gone,
            None => {
                return Verdict::Unknown(
                    "the other copies cannot be asked without the replica's certificate".to_owned(),
                );
            }
        };
        Verdict::Old { copy, members }
    }

    fn ask_members(&mut self, view: &View, configs: &Configs) -> Members {
        self.asked.survey_more(view.present().map(|member| member.as_new()), configs);
        let site = &self.asked;
        let has_old_replica = view.present().any(|member| match &site.nodes[&member.node].answer {
            Answer::Inventory(inventory) => !inventory.knows_drives,
            answer => matches!(answer, Answer::Outdated),
        });
        let is_good = |node: &NodeName| {
            let copy = site.listed(node, view.volume).filter(|copy| !copy.is_damaged);
            copy.is_some_and(|copy| view.classify(node, copy.position) == CopyState::InSync)
        };
        // An old replica may list no positions.
        let good = if has_old_replica {
            good_copies(view, configs)
        } else {
            view.present().filter(|member| is_good(&member.node)).count()
        };
        match Members::of(view, site, good) {
            Members::Complete(Blocks::Intact) if blocks::is_only_member_too_old(view, configs) => {
                Members::Complete(Blocks::Unverifiable)
            }
            members => members,
        }
    }
}

/// Why a `stored` view may be the work of a node without the key. The view that a copy has `accepted` is that of a writer.
fn doubt_by_deed(statement: &Statement, stored: &View, accepted: Option<&View>) -> Option<KeepReason> {
    if stored.is_deleted() || stored.is_kept && statement.deleted_in.is_none() {
        let has_outlived = |deleted_in| accepted.is_some_and(|view| !view.is_kept && view.number >= deleted_in);
        return statement.deleted_in.is_none_or(has_outlived).then_some(KeepReason::UnsignedDeletion);
    }
    let has_witness = accepted?.present().any(|member| stored.is_in_sync(&member.node));
    (!has_witness).then_some(KeepReason::NoWitness)
}

/// What can be read of a copy on this node.
struct LocalCopy {
    former: Option<FormerCopy>,
    has_recovery_record: bool,
    records: Option<Examination>,
    store: Option<Store>,
}

impl LocalCopy {
    /// The last view that the copy has accepted.
    fn view(&self) -> Option<&View> {
        Some(&self.records.as_ref()?.view)
    }

    fn judge_without_view(&self, views: impl Fn(Uuid) -> Views) -> Verdict {
        if !self.is_empty() || self.has_recovery_record {
            return Verdict::Unknown("its list of copies is not there, so this may be the last copy".to_owned());
        }
        if let Some(parent) = self.view().and_then(View::parent)
            && may_be_last_way_to(parent, &views(parent.volume))
        {
            return Verdict::Unknown(format!(
                "its list of copies is not there, and {} may stay only for it",
                parent.name
            ));
        }
        Verdict::Empty
    }

    /// Whether no writer has ever used the copy.
    fn is_empty(&self) -> bool {
        let Some(view) = self.view() else { return false };
        let Some(store) = &self.store else { return false };
        view.number == ViewNumber(1) && store.parts_with_data(1 << 62, u64::MAX).is_ok_and(|parts| parts.is_empty())
    }
}

/// Whether the parent's snapshot may be stored but deleted. Then a clone has data that nothing else leads to, even if
/// the clone was never used.
fn may_be_last_way_to(parent: &Parent, views: &Views) -> bool {
    let Ok(view) = views().read() else { return true };
    // A recovery brings deleted snapshots back, but not the key of a deleted volume.
    let is_recovered = view.history.recovered != ViewNumber::NONE;
    view.snapshots.iter().any(|snapshot| parent.is(snapshot) && (snapshot.is_hidden() || is_recovered))
}
