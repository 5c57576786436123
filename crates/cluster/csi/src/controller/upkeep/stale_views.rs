//! Stores the view of a volume anew if the stored one has gone back in time, as after a restore of etcd.
//!
//! All copies together know the last view that was in force. So upkeep acts only if each member answers, and none has another history.
//! The new view keeps its writer, whose guest goes on.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Failure, Round};
use crate::controller::records::Witnesses;
use crate::controller::recovery::{examine_copies, views_of};
use manager::recovery::{Action, Findings, Plan};
use manager::site::{Node, Site, Standing};
use replication_io::recovery::Freshness;

/// What upkeep remembers of the outdated views.
#[derive(Default)]
pub struct StaleViews {
    /// When each was last examined.
    examined: HashMap<Uuid, Instant>,
    /// Those that the last examination has left only because their writer was not connected.
    awaiting_writer: HashSet<Uuid>,
}

/// What has become of an outdated view.
#[derive(PartialEq)]
enum Outcome {
    Restored,
    /// Its writer may be about to connect to replicas that have just started. A view without that writer would end its claim.
    AwaitsWriter,
    /// The volume needs a person, or a node that is away.
    Left,
}

impl StaleViews {
    /// Returns true if a view was stored.
    pub fn update(&mut self, round: &Round<'_>) -> Result<bool, Failure> {
        self.examined.retain(|id, examined| round.site.stale.contains(id) && examined.elapsed() < RETRY_PAUSE);
        self.awaiting_writer.retain(|id| round.site.stale.contains(id));
        let mut due: Vec<Uuid> = round.site.stale.iter().copied().collect();
        due.retain(|id| round.volumes[id].is_of_driver && !self.examined.contains_key(id));
        if due.is_empty() {
            return Ok(false);
        }
        // The guests of disks in use may be waiting.
        due.sort_by_key(|id| !round.site.is_in_use(&round.volumes[id].view));
        let site = Arc::new(round.site.clone());
        let began = Instant::now();
        let mut has_stored = false;
        for id in due.into_iter().take_while(|_| began.elapsed() < TIME_IN_A_ROUND) {
            self.examined.insert(id, Instant::now());
            let has_waited = self.awaiting_writer.remove(&id);
            let outcome = restore(round, id, &site, has_waited)?;
            if outcome == Outcome::AwaitsWriter {
                self.awaiting_writer.insert(id);
            }
            has_stored |= outcome == Outcome::Restored;
        }
        Ok(has_stored)
    }
}

/// Stores the view that the copies know. `has_waited` says that the writer has had its time to connect.
fn restore(round: &Round<'_>, volume: Uuid, site: &Arc<Site>, has_waited: bool) -> Result<Outcome, Failure> {
    let name = &round.volumes[&volume].name;
    let views = views_of(name, volume, &round.service.cluster);
    let stored = views().read()?;
    if stored.is_deleted() {
        return Ok(Outcome::Left);
    }
    // The outdated view keeps the pod of an earlier PVC from the data of a later one.
    if !site.is_in_use(&stored) && round.service.check_binding_is_current(name, Witnesses::All).is_err() {
        return Ok(Outcome::Left);
    }
    let findings = examine_copies(volume, Some(stored), site, &round.service.tls.current());
    if !is_complete(&findings) || may_have_other_side(&findings) {
        return Ok(Outcome::Left);
    }
    let Ok(plan) = Plan::rebuild(&findings, Freshness::Lagging, |_| false) else { return Ok(Outcome::Left) };
    let is_later = plan.stored.as_ref().is_some_and(|stored| stored.number < plan.before.number);
    if plan.action != Action::RestoreView || !is_later {
        return Ok(Outcome::Left);
    }
    if !has_waited && plan.before.serving_node().is_some() && !site.is_in_use(&plan.before) {
        return Ok(Outcome::AwaitsWriter);
    }
    let plan = plan.keeping_writer(&findings);
    plan.store(&views)?;
    log::warn!(
        "volume {name}: the list of copies was outdated, and is restored from view {} of the copies",
        plan.before.number
    );
    Ok(Outcome::Restored)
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
