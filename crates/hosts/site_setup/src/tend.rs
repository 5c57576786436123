//! The service by which each host looks after the site's etcd and its own certificate.
//!
//! In each round the host reads all of etcd, and keeps a [dump](crate::dump_file) of it. A duty that fails stops no other.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::audit::Audit;
use crate::dump_file::DumpKeeper;
use crate::host_state::HostState;
use crate::local_etcd::LocalEtcd;
use crate::members::Members;
use crate::memory::{KnownEtcd, Memory};
use crate::news::{Generation, News};
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::rotate::{self, Rotator};
use crate::seating::Seating;
use crate::{
    SiteError, SiteFiles, SiteNode, disks, files, guard, install, messenger, places, renew, replace_ca, revocation,
    take_over, theft,
};
use host_disks::Host;
use manager::VolumeOptions;
use manager::site::hosts::HostSite;
use model::NodeName;
use view_store::dump::Dump;
use view_store::membership::{EtcdSurvey, Membership};
use view_store::site::{RecordKind, SiteStore};

/// The part of one host in looking after its site.
pub struct Tender {
    host: Host,
    files: SiteFiles,
    members: Members,
    audit: Audit,
    dump_keeper: DumpKeeper,
    rotator: Rotator,
    sender: messenger::Sender,
    /// What etcd had when it was read last.
    roster: Option<Roster>,
    published: Option<News>,
    /// The content of etcd's list of revoked certificates.
    revoked: Option<BTreeSet<String>>,
    /// When other hosts were last asked for news.
    asked: Option<Instant>,
    /// The position among the nodes of the one that is asked next.
    next_asked: usize,
    troubles: Vec<SiteError>,
}

/// The result of a round.
pub struct Round {
    pub pace: Pace,
    pub troubles: Vec<SiteError>,
}

/// Whether the next round has something to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Busy,
    Settled,
}

impl Tender {
    pub fn new(host: Host) -> Tender {
        Tender {
            files: SiteFiles::new(&host.root),
            host,
            members: Members::default(),
            audit: Audit::default(),
            dump_keeper: DumpKeeper::default(),
            rotator: Rotator::default(),
            sender: messenger::Sender::default(),
            roster: None,
            published: None,
            revoked: None,
            asked: None,
            next_asked: 0,
            troubles: Vec::new(),
        }
    }

    /// Makes one round, with at most one change of etcd's members.
    pub fn round(&mut self) -> Round {
        let pace = self.try_round().unwrap_or_else(|error| {
            self.troubles.push(error);
            Pace::Busy
        });
        Round { pace, troubles: std::mem::take(&mut self.troubles) }
    }

    fn try_round(&mut self) -> Result<Pace, SiteError> {
        let _lock = self.files.lock()?;
        let record = HostRecord::member(&self.files)?;
        let node = &record.node;
        let local = LocalEtcd::new(&self.host, node);
        // The majority may depend on this certificate, and on this member.
        if !record.is_removed {
            self.troubles.extend(renew::renew_own_if_due(&self.files, node).err());
        }
        self.troubles.extend(install::restore_certificate_of_etcd(&self.files).err());
        self.troubles.extend(host_disks::links::begin(&self.host).err().map(SiteError::from));
        self.troubles.extend(local.add_missing_settings().err());
        self.troubles.extend(self.members.keep_running(&local).err());

        let options = install::options_of_services(&self.host)?;
        let mut etcd = install::membership(&options)?;
        let survey = survey_with_majority(&mut *etcd);
        let is_etcd_working = survey.is_ok();
        let seating = match survey {
            Ok(mut survey) => {
                self.troubles.extend(self.audit.mark_lacking_votes(&mut survey, &local, &options.etcd).err());
                let seating = self.read_etcd(survey.clone(), &options, &*etcd, record.generation);
                if self.replace_outvoted(node, &survey, seating.as_ref().ok(), &mut *etcd)? {
                    return Ok(Pace::Busy);
                }
                seating
            }
            Err(error) => Err(error),
        };
        let dump = self.roster.as_ref().filter(|_| seating.is_ok()).map(|roster| &roster.dump);
        let dump = dump.map(|dump| guard::for_drive(&self.files, dump));
        self.troubles.extend(self.dump_keeper.keep(self.host.root.replica_root(), node, dump.as_deref()).err());
        let is_all_well = seating.as_ref().is_ok_and(|seating| seating.voters().all(|seat| seat.member.answers));
        // Any node can store a record that leaves this host without a seating.
        let has_majority = is_etcd_working && !matches!(seating, Err(SiteError::EarlierEtcd));
        if self.ask_for_news(&record, has_majority, is_all_well)? {
            return Ok(Pace::Busy);
        }
        let Ok(seating) = seating else {
            // The restart cannot cost a majority that this host has seen.
            local.restart_if_due()?;
            return if record.is_removed { Ok(Pace::Settled) } else { seating.map(|_| Pace::Busy) };
        };
        let roster = self.roster.take().expect("etcd was read");
        let pace = self.work(&record, &roster, &seating, &options, &mut *etcd);
        self.roster = Some(roster);
        pace
    }

    /// Compares the members from time to time, and before any change. Returns whether one was removed for its data.
    /// Damaged data may be the reason why there is no `seating`.
    fn replace_outvoted(
        &mut self,
        node: &SiteNode,
        survey: &EtcdSurvey,
        seating: Option<&Seating>,
        etcd: &mut dyn Membership,
    ) -> Result<bool, SiteError> {
        self.troubles.extend(self.audit.note_replacement(survey, etcd).err());
        if let Some(seating) = seating
            && seating.is_settled()
            && !self.audit.is_disputed()
            && (seating.seat_of(node).is_none() || self.audit.is_fresh(survey))
        {
            return Ok(false);
        }
        match self.audit.compare(survey, etcd) {
            Ok(Some(outvoted)) if seating.is_none_or(|seating| seating.state_of(outvoted.id).is_some()) => {
                self.audit.replace(outvoted, etcd)?;
                return Ok(true);
            }
            Ok(_) if self.audit.is_disputed() => self.troubles.push(SiteError::MembersDiffer),
            Ok(_) => {}
            Err(error) => self.troubles.push(error),
        }
        Ok(false)
    }

    /// Reads the content of etcd, and finds the nodes of its members.
    fn read_etcd(
        &mut self,
        survey: EtcdSurvey,
        options: &VolumeOptions,
        etcd: &dyn Membership,
        generation: Generation,
    ) -> Result<Seating, SiteError> {
        if let Some(mut dump) = etcd.database().dump(self.roster.as_ref().map(|roster| &roster.dump))? {
            self.keep_generation(&mut dump, generation, options)?;
            if Generation::of(&dump) < generation {
                return Err(SiteError::EarlierEtcd);
            }
            self.roster = Some(Roster::of(dump)?);
        }
        Seating::of(survey, self.roster.as_ref().expect("a first dump is new"), options)
    }

    /// Undoes a change of the generation within one etcd. A recovery would have made another etcd.
    fn keep_generation(
        &self,
        dump: &mut Dump,
        generation: Generation,
        options: &VolumeOptions,
    ) -> Result<(), SiteError> {
        let own = KnownEtcd { cluster: dump.cluster, generation };
        if Generation::of(dump) == generation {
            Memory::change(&self.files, |memory| memory.etcd = Some(own))?;
        } else if Memory::read(&self.files)?.etcd == Some(own) {
            log::warn!("a record in etcd has claimed a recovery that has not taken place, and is corrected");
            generation.store_in(HostSite::open(options)?.store())?;
            generation.store_in(dump)?;
        }
        Ok(())
    }

    /// Asks other hosts whether etcd was rebuilt, or this host was removed. Returns whether that has changed anything.
    fn ask_for_news(&mut self, record: &HostRecord, has_majority: bool, is_all_well: bool) -> Result<bool, SiteError> {
        let has_message = files::exists(&self.files.message())?;
        if !has_message && self.asked.is_some_and(|asked| asked.elapsed() < NEWS_INTERVAL) {
            return Ok(false);
        }
        let of_drive = match (&self.roster, self.dump_keeper.kept()) {
            (None, Some(kept)) => Some(Roster::of(kept.clone())?),
            _ => None,
        };
        let Some(roster) = self.roster.as_ref().or(of_drive.as_ref()) else { return Ok(false) };
        if messenger::follow(&self.host, record, roster)? {
            return Ok(true);
        }
        let mut nodes: Vec<NodeName> = roster.present().filter(|name| **name != record.node.name).cloned().collect();
        if is_all_well && self.asked.is_some() && !nodes.is_empty() {
            self.next_asked = (self.next_asked + 1) % nodes.len();
            nodes = vec![nodes.swap_remove(self.next_asked)];
        }
        let news = News::ask(&self.host, roster, nodes);
        self.asked = Some(Instant::now());
        let Some(news) = news? else { return Ok(false) };
        // A host whose etcd works gives that up only for a holder of the wrapping key.
        if has_majority
            && Memory::read(&self.files)?.demands_signatures
            && (news.generation == record.generation
                || !news.proofs.prove_endorsed(news.generation, roster, &self.files)?)
        {
            return Ok(false);
        }
        news.follow(&self.host, record)
    }

    /// Does the duties that need a majority of etcd.
    fn work(
        &mut self,
        record: &HostRecord,
        roster: &Roster,
        seating: &Seating,
        options: &VolumeOptions,
        etcd: &mut dyn Membership,
    ) -> Result<Pace, SiteError> {
        let node = &record.node;
        let mut news = News::of(roster, seating);
        let kept = self.dump_keeper.kept().filter(|kept| kept.cluster == roster.dump.cluster);
        news.on_drive = Some(kept.map_or(0, |kept| kept.revision));
        if news.follow(&self.host, record)? {
            return Ok(Pace::Busy);
        }
        self.troubles.extend(self.sender.send(&self.host, roster, &news).err());
        if self.published.as_ref() != Some(&news) {
            news.publish(&self.files)?;
            self.published = Some(news);
        }
        let mut site = HostSite::open(options)?;
        let store = site.store();
        let duties = [
            self.guard_records(roster, store),
            self.claim_orphans(roster, store),
            revocation::revoke_removed(roster, seating, store),
            self.update_revocation_lists(node, roster, seating, options),
            replace_ca::advance(&self.files, node, roster, store),
            theft::advance(&self.host, roster, store),
            take_over::keep_holdings(&self.host, node, roster, store),
            messenger::keep(&self.host, roster, store),
            self.rotator.advance(&self.host, roster, self.dump_keeper.kept(), store),
            renew::offer_to_others(&self.files, roster, store),
            renew::accept_offer(&self.files, node, roster, store),
        ];
        self.troubles.extend(duties.into_iter().filter_map(Result::err));
        let local = LocalEtcd::new(&self.host, node);
        let changed = self.members.advance(&self.host, node, seating, &self.audit, etcd);
        let is_restarting = local.is_restart_due()?;
        if is_restarting && is_turn_to_restart(node, roster, seating) {
            local.restart_if_due()?;
        }
        if !record.is_removed {
            self.troubles.extend(self.publish_state(node, roster, seating, store).err());
        }
        changed?;
        disks::refresh_if_due(&self.host)?;
        let is_changing = is_restarting || replace_ca::successor(roster).is_some() || rotate::is_under_way(roster);
        let is_settled = seating.is_settled() && !is_changing;
        Ok(if is_settled && !local.is_left_over(seating)? { Pace::Settled } else { Pace::Busy })
    }

    /// Defends the records of volumes with what this host's drive has.
    fn guard_records(&self, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
        guard::begin_signing(&self.files, roster, store)?;
        let Some(kept) = self.dump_keeper.kept() else { return Ok(()) };
        guard::restore_deeds(kept, roster, store)?;
        guard::restore_lost_keys(kept, roster, store)?;
        guard::offer_spare_keys(kept, roster, store)?;
        guard::restore_changed_keys(&self.host, kept, roster, store)
    }

    /// Removes the marks of volumes that had lost or left their host, and are disks of this one.
    fn claim_orphans(&self, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
        for kind in [RecordKind::Orphan, RecordKind::Detached] {
            for (name, _) in roster.dump.records(kind) {
                if disks::replicated(&self.host)?.iter().any(|disk| disk.replicated_id() == name.parse().ok()) {
                    store.remove(kind, name)?;
                }
            }
        }
        Ok(())
    }

    fn update_revocation_lists(
        &mut self,
        node: &SiteNode,
        roster: &Roster,
        seating: &Seating,
        options: &VolumeOptions,
    ) -> Result<(), SiteError> {
        let mut serials = revocation::remember(&self.files, &node.name, roster, seating)?;
        revocation::write_for_replica(&self.files, &serials)?;
        serials.extend(revocation::revoked(roster, options.tls.as_ref().and_then(|tls| tls.crl.as_deref()))?);
        if self.revoked.as_ref() != Some(&serials) {
            revocation::write_list(&self.files, &serials)?;
            self.revoked = Some(serials);
        }
        Ok(())
    }

    fn publish_state(
        &self,
        node: &SiteNode,
        roster: &Roster,
        seating: &Seating,
        store: &mut dyn SiteStore,
    ) -> Result<(), SiteError> {
        places::update(&self.host, roster, store)?;
        let stored = HostState::of(&roster.dump, &node.name);
        let mut state = stored.clone().unwrap_or_default();
        state.refresh(&self.host, node)?;
        match seating.seat_of(node) {
            Some(seat) if seat.member.answers => state.is_proven = true,
            Some(seat) if !seat.member.votes && self.members.has_failed() => state.is_proven = false,
            _ => {}
        }
        if stored.as_ref() == Some(&state) { Ok(()) } else { state.store(store, &node.name) }
    }
}

fn survey_with_majority(etcd: &mut dyn Membership) -> Result<EtcdSurvey, SiteError> {
    let survey = etcd.survey()?;
    if survey.has_majority { Ok(survey) } else { Err(SiteError::NoMajority) }
}

/// Whether this host's etcd can restart without a loss of the majority that a wait would avoid.
fn is_turn_to_restart(node: &SiteNode, roster: &Roster, seating: &Seating) -> bool {
    if !seating.seat_of(node).is_some_and(|seat| seat.member.votes && seat.member.answers) {
        return true;
    }
    if seating.seats.iter().any(|seat| seat.member.lacks_vote && seat.state.is_some()) {
        return false;
    }
    let is_voter = |name: &NodeName| seating.seat_named(name).is_some_and(|seat| seat.member.votes);
    let mut due = roster
        .states()
        .filter(|(name, state)| is_voter(name) && state.as_ref().is_some_and(|state| state.is_restart_due));
    due.next().is_some_and(|(first, _)| *first == node.name) && seating.voters().all(|seat| seat.member.answers)
}

const NEWS_INTERVAL: Duration = Duration::from_secs(4);
