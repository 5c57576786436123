//! Stores the view of a volume anew if the stored one has gone back in time, as after a restore of etcd.
//!
//! All copies together know the last view that was in force. So upkeep acts only if each member answers, and none has another history.
//! The new view keeps its writer, whose guest goes on.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Failure, Round};
use crate::controller::records::Witnesses;
use crate::controller::recovery::{examine_copies, views_of};
use manager::recovery::{Action, Findings, Plan};
use manager::site::{Node, Site, Standing};
use replication_io::recovery::Freshness;

/// When each outdated view was last examined.
#[derive(Default)]
pub struct StaleViews(HashMap<Uuid, Instant>);

impl StaleViews {
    /// Returns true if a view was stored.
    pub fn update(&mut self, round: &Round<'_>) -> Result<bool, Failure> {
        self.0.retain(|id, examined| round.site.stale.contains(id) && examined.elapsed() < RETRY_PAUSE);
        let mut due: Vec<Uuid> = round.site.stale.iter().copied().collect();
        due.retain(|id| round.volumes[id].is_of_driver && !self.0.contains_key(id));
        if due.is_empty() {
            return Ok(false);
        }
        // The guests of disks in use may be waiting.
        due.sort_by_key(|id| !round.site.is_in_use(&round.volumes[id].view));
        let site = Arc::new(round.site.clone());
        let began = Instant::now();
        let mut has_stored = false;
        for id in due.into_iter().take_while(|_| began.elapsed() < TIME_IN_A_ROUND) {
            self.0.insert(id, Instant::now());
            has_stored |= restore(round, id, &site)?;
        }
        Ok(has_stored)
    }
}

/// Returns false if the volume needs a person, or a node that is away.
fn restore(round: &Round<'_>, volume: Uuid, site: &Arc<Site>) -> Result<bool, Failure> {
    let name = &round.volumes[&volume].name;
    let views = views_of(name, volume, &round.service.cluster);
    let stored = views().read()?;
    if stored.is_deleted() {
        return Ok(false);
    }
    // The outdated view keeps the pod of an earlier PVC from the data of a later one.
    if !site.is_in_use(&stored) && round.service.check_binding_is_current(name, Witnesses::All).is_err() {
        return Ok(false);
    }
    let findings = examine_copies(volume, Some(stored), site, &round.service.tls.current());
    if !is_complete(&findings) || may_have_other_side(&findings) {
        return Ok(false);
    }
    let Ok(plan) = Plan::rebuild(&findings, Freshness::Lagging, |_| false) else { return Ok(false) };
    let is_later = plan.stored.as_ref().is_some_and(|stored| stored.number < plan.before.number);
    if plan.action != Action::RestoreView || !is_later {
        return Ok(false);
    }
    let plan = plan.keeping_writer(&findings);
    plan.store(&views)?;
    log::warn!(
        "volume {name}: the list of copies was outdated, and is restored from view {} of the copies",
        plan.before.number
    );
    Ok(true)
}

/// Whether each member has answered, and no copy contradicts the newest view.
fn is_complete(findings: &Findings) -> bool {
    let Some(newest) = findings.newest_view() else { return false };
    let have_all_answered = newest.present().all(|member| findings.copy_on(&member.node).is_some());
    have_all_answered && !findings.copies().iter().any(|copy| copy.state.needs_choice())
}

/// Whether the newest view has none of the stored members, and one of those may have a copy. A guest may have written to that copy
/// since the restore, which no examined copy would know.
fn may_have_other_side(findings: &Findings) -> bool {
    let (Some(stored), Some(newest)) = (&findings.stored, findings.newest_view()) else { return false };
    if stored.present().any(|member| newest.member_on(&member.node).is_some()) {
        return false;
    }
    let site = &findings.site;
    let is_awaited = |node: &Node| node.is_silent() && node.standing != Standing::Gone;
    stored.present().any(|member| {
        site.listed(&member.node, stored.volume).is_some() || site.nodes.get(&member.node).is_some_and(is_awaited)
    })
}

const RETRY_PAUSE: Duration = Duration::from_secs(5);
const TIME_IN_A_ROUND: Duration = Duration::from_secs(5);
