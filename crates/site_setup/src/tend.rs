//! The service by which each host looks after the site's etcd.
//!
//! In each round the host makes the next change of the [`Seating`], starts or stops its own member, and keeps the
//! members' addresses in its defaults.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::local_etcd::LocalEtcd;
use crate::node::{address_in, client_url, client_urls_in, view_of};
use crate::record::HostRecord;
use crate::seating::{Seat, SeatChange, Seating};
use crate::{SiteError, SiteFiles, SiteNode, install};
use host_disks::Host;
use manager::durable::remove_durably;
use manager::settings_edit::Change;
use manager::{VolumeOptions, defaults, installed, settings};
use view_store::membership::{MemberId, Membership};

/// The part of one host in looking after etcd.
pub struct Tender {
    host: Host,
    files: SiteFiles,
    silent_learner: Option<Silence>,
    /// The voter that should have given its seat up by itself.
    late_leaver: Option<Silence>,
}

/// The time since which a member has not done what it should, in any round.
#[derive(Clone, Copy)]
struct Silence {
    member: MemberId,
    since: Instant,
}

/// Whether the next round has something to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    Busy,
    Settled,
}

impl Tender {
    pub fn new(host: Host) -> Tender {
        Tender { files: SiteFiles::new(&host.root), host, silent_learner: None, late_leaver: None }
    }

    /// Makes one round, with at most one change of the members.
    pub fn round(&mut self) -> Result<Pace, SiteError> {
        let _lock = self.files.lock()?;
        let earlier_silence = self.silent_learner.take();
        let late_leaver = self.late_leaver.take();
        let node = HostRecord::member(&self.files)?;
        let local = LocalEtcd::new(&self.host, &node);
        // The majority may depend on this member.
        local.keep_running()?;
        let options = install::options_of_services(&self.host)?;
        let mut etcd = membership(&options)?;
        let seating = Seating::read(&options, &mut *etcd)?;
        self.silent_learner = silence_of_learner(&seating, earlier_silence);
        self.note_members(&seating)?;

        let own = seating.seats.iter().find(|seat| seat.member.peer_url == node.peer_url());
        match (seating.next_change(), own) {
            (Some(SeatChange::Remove(id)), _)
                if seating.is_handed_over(id) && own.is_none_or(|seat| seat.member.id != id) =>
            {
                let late = Silence::of(id, late_leaver);
                self.late_leaver = Some(late);
                if late.since.elapsed() > LEAVER_PATIENCE {
                    make_change(SeatChange::Remove(id), &seating, &mut *etcd)?;
                }
            }
            (Some(change), _) => make_change(change, &seating, &mut *etcd)?,
            (None, Some(seat)) => occupy(seat, &seating, &local, &mut *etcd)?,
            (None, None) if local.is_in_use()? => {
                log::info!("stopping etcd, as this host has no seat");
                local.vacate()?;
                return Ok(Pace::Busy);
            }
            (None, None) => self.apply_for_seat(&node, &seating, &mut *etcd)?,
        }
        Ok(if seating.is_settled() { Pace::Settled } else { Pace::Busy })
    }

    /// Takes a free seat as a learner. A learner that stays silent makes room for this host.
    fn apply_for_seat(&self, node: &SiteNode, seating: &Seating, etcd: &mut dyn Membership) -> Result<(), SiteError> {
        if !seating.waiting.contains(&node.name) {
            return Ok(());
        }
        if seating.takes_learner() {
            etcd.add_learner(&node.peer_url())?;
            log::info!("this host has become a learner of etcd");
        } else if let Some(silence) = self.silent_learner
            && silence.since.elapsed() > LEARNER_PATIENCE
        {
            make_change(SeatChange::Remove(silence.member), seating, etcd)?;
        }
        Ok(())
    }

    /// Writes the members' addresses into the defaults. Disks read those only at their start, so they are reloaded for a
    /// new member.
    fn note_members(&self, seating: &Seating) -> Result<(), SiteError> {
        let addresses = seating.seats.iter().filter_map(|seat| address_in(&seat.member.peer_url));
        let urls: BTreeSet<String> = addresses.map(client_url).collect();
        let file = self.host.root.defaults();
        let defaults = defaults::read(&file)?;
        let view = settings::value(&defaults, "view").unwrap_or_default();
        let known = client_urls_in(view);
        let reload_due = self.files.reload_due();
        if !urls.is_empty() && urls != known {
            if !urls.is_subset(&known) {
                files::write(&reload_due, "", PUBLIC, None)?;
            }
            let view = view_of(urls);
            install::change_settings(&file, &[Change::set("view", &view)])?;
            log::info!("the defaults now have `view: {view}`");
        }
        if files::exists(&reload_due)? {
            self.reload_disks()?;
            remove_durably(&reload_due).map_err(of_file(&reload_due))?;
        }
        Ok(())
    }

    /// Reloads the services of the replicated disks. Their virtual machines go on.
    fn reload_disks(&self) -> Result<(), SiteError> {
        for file in installed::disk_files(&self.host.root.disks())? {
            let Ok(disk) = installed::DiskFile::read(&file) else { continue };
            let service = install::service(&self.host, &format!("sealblk@{}", disk.name));
            if disk.replicated_id().is_some()
                && service.state()?.is_active
                && let Err(error) = service.reload()
            {
                log::warn!("disk {} does not know etcd's new member until it is reloaded: {error}", disk.name);
            }
        }
        Ok(())
    }
}

/// Starts this host's member for the first time. A member that has lost its data gives its seat up, and the host then
/// applies anew.
fn occupy(seat: &Seat, seating: &Seating, local: &LocalEtcd<'_>, etcd: &mut dyn Membership) -> Result<(), SiteError> {
    let member = &seat.member;
    if member.name.is_none() {
        let members: Vec<_> = seating.seats.iter().map(|seat| seat.member.clone()).collect();
        local.join(&members)?;
        log::info!("etcd runs on this host");
        return Ok(());
    }
    if !member.answers && !local.has_data()? && seating.can_do_without(member.id) {
        log::warn!("this host's etcd has lost its data");
        make_change(SeatChange::Remove(member.id), seating, etcd)?;
    }
    Ok(())
}

fn make_change(change: SeatChange, seating: &Seating, etcd: &mut dyn Membership) -> Result<(), SiteError> {
    let name_of = |id: MemberId| {
        let member = seating.seats.iter().map(|seat| &seat.member).find(|member| member.id == id);
        member.map(|member| member.name.clone().unwrap_or_else(|| member.peer_url.clone())).unwrap_or_default()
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
    if HostRecord::read(&SiteFiles::new(&host.root))?.is_none() {
        return Ok(None);
    }
    let begun = Instant::now();
    let mut has_told = false;
    loop {
        let options = install::options_of_services(host)?;
        let error = match Seating::read(&options, &mut *membership(&options)?) {
            Ok(seating) if seating.is_settled() => return Ok(Some(seating)),
            // The learner is the only one that is missing, and no host waits for its seat.
            Ok(seating) if is_only_learner_away(&seating) => return Ok(Some(seating)),
            Ok(_) => SiteError::Unsettled,
            Err(error) => error,
        };
        if begun.elapsed() > SETTLING_TIME {
            return Err(error);
        }
        if begun.elapsed() > QUIET_TIME && !has_told {
            log::info!("waiting, as {error}");
            has_told = true;
        }
        thread::sleep(LOOK_INTERVAL);
    }
}

fn is_only_learner_away(seating: &Seating) -> bool {
    let has_started = seating.learner().is_some_and(|seat| seat.member.name.is_some() && !seat.member.answers);
    has_started && seating.waiting.is_empty() && seating.next_change().is_none()
}

fn membership(options: &VolumeOptions) -> Result<Box<dyn Membership>, SiteError> {
    options.view_place()?.membership(&options.etcd).ok_or(SiteError::NoSite)
}

/// How long a learner may be silent while another host waits for its seat.
const LEARNER_PATIENCE: Duration = Duration::from_secs(60);
/// How long the host of a voter that hands etcd over has to note its successor, and to leave.
const LEAVER_PATIENCE: Duration = Duration::from_secs(40);
const SETTLING_TIME: Duration = Duration::from_secs(150);
/// After this time, a command says what it waits for.
const QUIET_TIME: Duration = Duration::from_secs(20);
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
