//! Carries out the decisions of the [`Seating`]: changes etcd's members, starts or stops this host's member, and keeps the
//! members' addresses in the defaults.

use std::time::{Duration, Instant};

use crate::audit::Audit;
use crate::disks::{self, Refresh};
use crate::local_etcd::LocalEtcd;
use crate::node::client_urls_in;
use crate::record::HostRecord;
use crate::seating::{Seat, SeatChange, Seating};
use crate::{SiteError, SiteFiles, SiteNode, install};
use host_disks::Host;
use manager::settings_edit::Change;
use process::wait;
use view_store::membership::{EtcdMember, MemberId, Membership};
use view_store::site::NodeState;

/// What a host remembers of etcd's members from round to round.
#[derive(Default)]
pub(crate) struct Members {
    silent_learner: Option<Silence>,
    /// The voter that should have given its seat up by itself.
    late_leaver: Option<Silence>,
    /// How often this host's member has failed since it has last answered, while the others had a majority.
    failures: u32,
    /// True if this host's member had failed at the beginning of the round.
    is_failed: bool,
    /// When this host has last freed space in etcd.
    reclaimed: Option<Instant>,
}

/// The time since which a member has not done what it should, in any round.
#[derive(Clone, Copy)]
struct Silence {
    member: MemberId,
    since: Instant,
}

impl Members {
    /// Starts this host's member if it has failed.
    pub fn keep_running(&mut self, local: &LocalEtcd<'_>) -> Result<(), SiteError> {
        self.is_failed = local.keep_running()?;
        Ok(())
    }

    /// Whether this host's member has failed since it has last answered.
    pub fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Makes at most one change of the members.
    pub fn advance(
        &mut self,
        host: &Host,
        node: &SiteNode,
        seating: &Seating,
        audit: &Audit,
        etcd: &mut dyn Membership,
    ) -> Result<(), SiteError> {
        let local = LocalEtcd::new(host, node);
        let late_leaver = self.late_leaver.take();
        self.silent_learner = silence_of_learner(seating, self.silent_learner);
        let own = seating.seat_of(node);
        if let Some(seat) = seating.seat_left_by(node)
            && local.has_data()?
        {
            return move_member(seat, node, seating, etcd);
        }
        note_members(host, seating)?;
        if own.is_some_and(|seat| seat.member.answers) {
            self.failures = 0;
        }
        if seating.is_full() {
            return self.reclaim_space(own, seating, etcd);
        }
        if audit.is_disputed() {
            // A new member may get the damaged data, and would then help to outvote the sound one.
            return match seating.next_change() {
                Some(change @ SeatChange::Remove(id))
                    if seating.state_of(id) == Some(NodeState::Removed) && !seating.is_handed_over(id) =>
                {
                    make_change(change, seating, etcd)
                }
                _ => Ok(()),
            };
        }
        match (seating.next_change(), own) {
            (Some(SeatChange::Remove(id)), _)
                if seating.is_handed_over(id) && own.is_none_or(|seat| seat.member.id != id) =>
            {
                let late = Silence::of(id, late_leaver);
                self.late_leaver = Some(late);
                if late.since.elapsed() > LEAVER_PATIENCE {
                    make_change(SeatChange::Remove(id), seating, etcd)?;
                }
                Ok(())
            }
            (Some(change), _) => make_change(change, seating, etcd),
            (None, Some(seat)) => self.occupy(seat, node, seating, &local, etcd),
            (None, None) if local.is_in_use()? => {
                log::info!("stopping etcd, as this host has no seat");
                local.vacate()
            }
            (None, None) => self.apply_for_seat(node, seating, etcd),
        }
    }

    /// Takes a free seat as a learner. A learner that stays silent makes room for this host.
    fn apply_for_seat(&self, node: &SiteNode, seating: &Seating, etcd: &mut dyn Membership) -> Result<(), SiteError> {
        if !seating.waiting.iter().any(|candidate| candidate.name == node.name) {
            return Ok(());
        }
        if seating.takes_learner() {
            etcd.add_learner(&node.peer_url())?;
            log::info!("this host has become a learner of etcd");
        } else if let Some(silence) = self.silent_learner
            && silence.since.elapsed() > LEARNER_PATIENCE
            && seating.gains_by_other_learner()
        {
            make_change(SeatChange::Remove(silence.member), seating, etcd)?;
        }
        Ok(())
    }

    /// Starts this host's member for the first time. A member that has lost its data, or fails with it again and again,
    /// gives its seat up. The host then applies anew.
    fn occupy(
        &mut self,
        seat: &Seat,
        node: &SiteNode,
        seating: &Seating,
        local: &LocalEtcd<'_>,
        etcd: &mut dyn Membership,
    ) -> Result<(), SiteError> {
        let member = &seat.member;
        if member.name.is_none() {
            let members: Vec<_> = seating.seats.iter().map(|seat| seat.member.clone()).collect();
            local.join(&members).inspect_err(|_| self.failures += 1)?;
            log::info!("etcd runs on this host");
            return Ok(());
        }
        if member.answers || !seating.can_do_without(member.id) || !node.address.is_local() || local.lacks_room() {
            return Ok(());
        }
        self.failures += u32::from(self.is_failed);
        if !local.has_data()? {
            log::warn!("this host's etcd has lost its data");
        } else if self.failures >= FAILURES_MAX {
            log::warn!("this host's etcd keeps failing, so it gets the data of the other members anew");
        } else {
            return Ok(());
        }
        self.failures = 0;
        make_change(SeatChange::Remove(member.id), seating, etcd)
    }

    /// Mends an etcd that has reached its quota. The host of the first voter that answers does that for all.
    fn reclaim_space(
        &mut self,
        own: Option<&Seat>,
        seating: &Seating,
        etcd: &mut dyn Membership,
    ) -> Result<(), SiteError> {
        let first = seating.voters().find(|seat| seat.member.answers);
        let is_first = own.zip(first).is_some_and(|(own, first)| own.member.id == first.member.id);
        if is_first && self.reclaimed.is_none_or(|time| time.elapsed() > RECLAIM_PAUSE) {
            log::warn!("etcd has reached its quota, so its history is dropped");
            self.reclaimed = Some(Instant::now());
            // A learner refuses to shrink its database, and would raise the alarm again. Its host applies anew.
            if let Some(learner) = seating.learner().filter(|seat| seat.state.is_some()) {
                make_change(SeatChange::Remove(learner.member.id), seating, etcd)?;
            }
            etcd.database().reclaim_space()?;
        }
        Ok(())
    }
}

/// Tells etcd the new address of this host's member. A learner gives its seat up instead, and its host applies anew:
/// with a new address, etcd would list it as a voter and never give it a vote.
fn move_member(seat: &Seat, node: &SiteNode, seating: &Seating, etcd: &mut dyn Membership) -> Result<(), SiteError> {
    if !seat.member.votes {
        return make_change(SeatChange::Remove(seat.member.id), seating, etcd);
    }
    match etcd.set_peer_url(seat.member.id, &node.peer_url()) {
        Ok(()) => log::info!("this host's member of etcd has the address {} now", node.address),
        // Another member may still have that address.
        Err(_) if seating.can_do_without(seat.member.id) => etcd.remove(seat.member.id)?,
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Writes the members' addresses into the defaults. Disks read those only at their start, so they are reloaded for a
/// new member.
fn note_members(host: &Host, seating: &Seating) -> Result<(), SiteError> {
    let view = seating.view();
    let urls = client_urls_in(&view);
    let known = client_urls_in(&install::view_in_defaults(&SiteFiles::new(&host.root))?.unwrap_or_default());
    if urls == known {
        return Ok(());
    }
    if !urls.is_subset(&known) {
        disks::order(host, Refresh::Reload)?;
    }
    install::change_settings(&host.root.defaults(), &[Change::set("view", &view)])?;
    log::info!("the defaults now have `view: {view}`");
    Ok(())
}

fn make_change(change: SeatChange, seating: &Seating, etcd: &mut dyn Membership) -> Result<(), SiteError> {
    let name_of = |id: MemberId| {
        let member = seating.seats.iter().map(|seat| &seat.member).find(|member| member.id == id);
        member.map(EtcdMember::label).unwrap_or_default()
    };
    match change {
        SeatChange::Promote(id) => {
            etcd.promote(id)?;
            log::info!("member {} of etcd votes now", name_of(id));
        }
        SeatChange::Remove(id) => {
            etcd.remove(id)?;
            log::info!("member {} of etcd is removed", name_of(id));
        }
    }
    Ok(())
}

fn silence_of_learner(seating: &Seating, earlier: Option<Silence>) -> Option<Silence> {
    let learner = seating.learner().filter(|seat| !seat.member.answers && seat.state.is_some())?;
    Some(Silence::of(learner.member.id, earlier))
}

impl Silence {
    /// Goes on with the `earlier` silence if it is that of the same member.
    fn of(member: MemberId, earlier: Option<Silence>) -> Silence {
        earlier.filter(|silence| silence.member == member).unwrap_or(Silence { member, since: Instant::now() })
    }
}

/// Waits until the hosts have given etcd the members that it should have. Returns `None` at once on a host whose etcd
/// sealblk does not look after.
pub fn await_settled(host: &Host) -> Result<Option<Seating>, SiteError> {
    let Some(record) = HostRecord::read(&SiteFiles::new(&host.root))? else { return Ok(None) };
    let begun = Instant::now();
    let mut has_told = false;
    let mut learner_away = None;
    loop {
        let error = match Seating::read(host) {
            Ok(seating) if seating.seat_left_by(&record.node).is_some_and(|seat| !seat.member.votes) => {
                SiteError::Unsettled
            }
            Ok(seating) if seating.is_settled() => return Ok(Some(seating)),
            // The learner is the only one that is missing, and no host waits for its seat.
            Ok(seating) if is_only_learner_away(&seating) => {
                // A learner that is to become the third voter may just be starting.
                learner_away = silence_of_learner(&seating, learner_away);
                if seating.voters().count() != 2
                    || learner_away.is_none_or(|silence| silence.since.elapsed() > QUIET_TIME)
                {
                    return Ok(Some(seating));
                }
                SiteError::Unsettled
            }
            Ok(_) => SiteError::Unsettled,
            // etcd refuses a host that has just been removed.
            Err(_) if HostRecord::member(&SiteFiles::new(&host.root))?.is_removed => return Ok(None),
            Err(error) => error,
        };
        if begun.elapsed() > SETTLING_TIME {
            return Err(error);
        }
        if begun.elapsed() > QUIET_TIME && !has_told {
            log::info!("waiting, as {error}");
            has_told = true;
        }
        wait::pause(LOOK_INTERVAL);
    }
}

fn is_only_learner_away(seating: &Seating) -> bool {
    let has_started = seating.learner().is_some_and(|seat| seat.member.name.is_some() && !seat.member.answers);
    has_started && seating.waiting.is_empty() && seating.next_change().is_none()
}

/// After so many failures, a member's data counts as damaged.
const FAILURES_MAX: u32 = 5;
const RECLAIM_PAUSE: Duration = Duration::from_secs(15);
/// How long a learner may be silent while another host waits for its seat.
const LEARNER_PATIENCE: Duration = Duration::from_secs(60);
/// How long the host of a voter that hands etcd over has to note its successor, and to leave.
const LEAVER_PATIENCE: Duration = Duration::from_secs(40);
const SETTLING_TIME: Duration = Duration::from_secs(150);
/// After this time, a command says what it waits for.
const QUIET_TIME: Duration = Duration::from_secs(20);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
