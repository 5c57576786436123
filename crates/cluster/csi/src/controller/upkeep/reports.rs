//! Tells people the health of volumes: in the status of each `Volume`, by a condition of its PVC, and by events.
//!
//! An object is written only when there is something else to say.

use std::collections::{BTreeSet, HashMap};
use std::iter;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::runtime::Handle;
use uuid::Uuid;

use super::offers::Offers;
use super::{Failure, Round, request};
use crate::events;
use manager::in_cluster;
use manager::site::Site;
use model::{NodeName, Parent, View, ViewNumber};
use replication_io::each;
use upkeep::{Condition, CopyCount, Health, Outlook};
use view_store::kubernetes::{Observed, Verdict, WatchedVolume};
use volume::snapshot::unfilled;

/// What this process has reported last.
#[derive(Default)]
pub struct Reports {
    /// The report of each volume that is not whole.
    last: HashMap<Uuid, Report>,
    /// The verdicts that the watch has not shown. It may be late, or the definition of a `Volume` has no room for them.
    unconfirmed: HashMap<Uuid, SentVerdicts>,
}

struct SentVerdicts {
    view: ViewNumber,
    verdicts: Vec<Verdict>,
    at: Instant,
}

/// What is to be written of one volume.
struct Update<'a> {
    volume: &'a WatchedVolume,
    report: Report,
    verdicts: Vec<Verdict>,
    /// False if only the verdicts have changed, which the PVC does not show.
    is_for_pvc: bool,
}

#[derive(Clone, PartialEq)]
struct Report {
    view: ViewNumber,
    observed: Option<Observed>,
}

impl Reports {
    /// Updates the objects that say something else than the plan. The others have their turn in the next round.
    pub fn update(
        &mut self,
        round: &Round<'_>,
        offers: &Offers,
        mut verdicts: HashMap<Uuid, Vec<Verdict>>,
    ) -> Result<(), Failure> {
        self.last.retain(|id, report| {
            round.volumes.get(id).is_some_and(|volume| report.observed.is_some() || volume.observed.is_some())
        });
        self.unconfirmed.retain(|id, sent| {
            let is_awaited =
                |volume: &&WatchedVolume| volume.view.number == sent.view && volume.verdicts != sent.verdicts;
            sent.at.elapsed() < REPEAT_AFTER && round.volumes.get(id).is_some_and(is_awaited)
        });
        let mut due = Vec::new();
        let mut judged = Vec::new();
        let mut result = Ok(());
        for (id, health) in &round.plan.health {
            let volume = round.volumes[id];
            let observed = observed(&round.site, &volume.view, health, offers.obstacle(*id));
            let report = Report { view: volume.view.number, observed };
            let verdicts = verdicts.remove(id).unwrap_or_default();
            if self.is_due(volume, &report) {
                due.push(Update { volume, report, verdicts, is_for_pvc: true });
                continue;
            }
            if report.observed.is_none() && has_other_members(volume) {
                result =
                    result.and(in_cluster(&volume.name, &round.service.cluster).adopt_members().map_err(Failure::from));
            }
            if volume.is_of_driver && volume.spec.failure_mode != volume.view.failure_mode {
                let adopted = in_cluster(&volume.name, &round.service.cluster).adopt_failure_mode();
                result = result.and(adopted.map_err(Failure::from));
            }
            let stored = self.unconfirmed.get(id).map_or(&volume.verdicts, |sent| &sent.verdicts);
            if verdicts != *stored || volume.has_old_conditions {
                judged.push(Update { volume, report, verdicts, is_for_pvc: false });
            }
        }
        // Bad news comes first.
        judged.sort_by_key(|update| update.verdicts.iter().all(|verdict| verdict.holds != Some(false)));
        due.extend(judged.into_iter().take(JUDGED_IN_A_ROUND));
        due.truncate(WRITTEN_IN_A_ROUND);
        let runtime = Handle::current();
        for batch in due.chunks(WRITTEN_AT_ONCE) {
            let write_one = |update| {
                let _runtime = runtime.enter();
                (update, write(round, update))
            };
            for (update, written) in each(batch.iter().collect(), write_one) {
                match written {
                    Ok(true) => self.note_written(update),
                    Ok(false) => {}
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    fn note_written(&mut self, update: &Update<'_>) {
        let id = update.volume.view.volume;
        let sent = SentVerdicts { view: update.report.view, verdicts: update.verdicts.clone(), at: Instant::now() };
        self.unconfirmed.insert(id, sent);
        self.last.insert(id, update.report.clone());
    }

    fn is_due(&self, volume: &WatchedVolume, report: &Report) -> bool {
        match self.last.get(&volume.view.volume) {
            // The watch may be late, or the definition of a `Volume` is too old to keep the record.
            Some(last) if last == report => false,
            // A writer of an earlier release drops the record, and leaves the PVC's condition.
            Some(last) if last.observed != report.observed => true,
            _ => volume.observed != report.observed,
        }
    }
}

/// The record for the status of a volume. `None` if all is well.
fn observed(site: &Site, view: &View, health: &Health, obstacle: Option<&str>) -> Option<Observed> {
    let lost_origin = lost_origin(site, view);
    let mut message = health.remarks();
    if let Some(parent) = lost_origin {
        message = format!("it is not filled, and its origin {} is lost: see `sealblk status`", parent.name);
    } else if message.is_empty()
        && let Some(count) = health.weak_origin_copies
    {
        message = format!("until it is filled, it is lost with the {} of its origin", manager::words::copies(count));
    }
    if message.is_empty() {
        return None;
    }
    if let Some(obstacle) = obstacle {
        message = format!("{message}; {obstacle}");
    }
    let absent = health.copies.iter().filter(|copy| match copy.condition {
        Condition::InSync => false,
        Condition::Behind => view.is_in_sync(&copy.node),
        _ => true,
    });
    let weak_origin = health.weak_origin_copies.map(|in_sync| CopyCount { in_sync, wanted: health.wanted });
    let no_origin = lost_origin.map(|_| CopyCount { in_sync: 0, wanted: health.wanted });
    let origin = no_origin.or(health.origin.filter(|count| !count.is_complete())).or(weak_origin);
    Some(Observed {
        absent: absent.map(|copy| copy.node.clone()).collect(),
        origin: origin.map(|count| count.to_string()),
        upkeep: health.outlook.as_ref().map(|outlook| outlook.name().to_owned()),
        message: message.chars().take(MESSAGE_CHARACTERS_MAX).collect(),
    })
}

/// A snapshot that the site no longer has, and that an unfilled clone reads, itself or through its parent.
fn lost_origin<'a>(site: &'a Site, clone: &'a View) -> Option<&'a Parent> {
    let needed_parent = |view: &&'a View| site.view_with(unfilled(view.origin.as_deref())?.parent()?);
    let line = iter::successors(Some(clone), needed_parent);
    line.take(site.volumes.len()).find_map(|view| site.lost_origin_of(view))
}

/// Whether the spec of a driver's volume names other nodes than its view, as after a replacement.
fn has_other_members(volume: &WatchedVolume) -> bool {
    let in_spec: BTreeSet<&NodeName> = volume.spec.members.iter().map(|member| &member.node).collect();
    let in_view: BTreeSet<&NodeName> = volume.view.present().map(|member| &member.node).collect();
    volume.is_of_driver && in_spec != in_view
}

/// Writes a report. Returns false if the volume has changed since the round began.
fn write(round: &Round<'_>, update: &Update<'_>) -> Result<bool, Failure> {
    let Update { volume, report, verdicts, is_for_pvc } = update;
    // The PVC comes first, because only the volume's status shows that a report is due. It must not hold that one up.
    let told = if *is_for_pvc { tell_pvc(round, volume, report.observed.as_ref()) } else { Ok(()) };
    let is_written =
        in_cluster(&volume.name, &round.service.cluster).observe(report.view, report.observed.clone(), verdicts)?;
    if is_written && *is_for_pvc {
        warn_of_new_outlook(round, volume);
    }
    told.map(|()| is_written)
}

/// Sends an event when upkeep begins to wait for a person, although all copies of the volume may be in sync.
fn warn_of_new_outlook(round: &Round<'_>, volume: &WatchedVolume) {
    let Some(outlook) = &round.plan.health[&volume.view.volume].outlook else { return };
    let reason = match outlook {
        Outlook::CountUnmet { .. } => "CopyCountUnmet",
        Outlook::DriveWaits(..) => "DriveWaits",
        Outlook::Diverged(_) | Outlook::FormerAhead(_) => "CopiesDiverged",
        _ => return,
    };
    let before = volume.observed.as_ref().and_then(|observed| observed.upkeep.as_deref());
    if before != Some(outlook.name()) {
        round.warn_of(volume, reason, &outlook.to_string());
    }
}

impl Round<'_> {
    /// Gives a volume of the driver, and its PVC, an event of the type `Warning`.
    pub(super) fn warn_of(&self, volume: &WatchedVolume, reason: &str, message: &str) {
        log::warn!("volume {}: {message}", volume.name);
        let mut objects = vec![ObjectReference {
            api_version: Some("sealblk.io/v1alpha1".to_owned()),
            kind: Some("Volume".to_owned()),
            namespace: Some(volume.name.namespace().to_owned()),
            name: Some(volume.name.name().to_owned()),
            uid: Some(volume.view.volume.to_string()),
            ..ObjectReference::default()
        }];
        if let Some(pvc) = self.objects.pvc_of(volume) {
            objects.push(ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("PersistentVolumeClaim".to_owned()),
                namespace: Some(pvc.name.namespace.clone()),
                name: Some(pvc.name.name.clone()),
                uid: Some(pvc.replicas.pvc_uid.clone()),
                ..ObjectReference::default()
            });
        }
        for object in objects {
            if let Err(error) = request(events::warn(self.client, object, reason, message)) {
                log::warn!("an event of volume {} is lost: {error}", volume.name);
            }
        }
    }
}

/// Gives the volume's PVC the condition [`PVC_CONDITION`], or takes it away.
fn tell_pvc(round: &Round<'_>, volume: &WatchedVolume, observed: Option<&Observed>) -> Result<(), Failure> {
    // The watch may not have shown the PVC yet.
    let watched = round.objects.pvc_of(volume);
    let Some(name) = watched.map(|pvc| pvc.name.clone()).or(volume.spec.pvc_of(&volume.name)) else { return Ok(()) };
    let persistent_volume = watched.map_or(volume.name.name(), |pvc| &pvc.volume);
    let pvcs = Api::<PersistentVolumeClaim>::namespaced(round.client.clone(), &name.namespace);
    let Some(pvc) = request(pvcs.get_opt(&name.name))? else { return Ok(()) };
    // A later PVC may have the name.
    if pvc.spec.unwrap_or_default().volume_name.as_deref() != Some(persistent_volume) {
        return Ok(());
    }
    let conditions = pvc.status.unwrap_or_default().conditions.unwrap_or_default();
    let before = conditions.into_iter().find(|condition| condition.type_ == PVC_CONDITION);
    let condition = match (observed, before) {
        (None, None) => return Ok(()),
        (None, Some(_)) => json!({"type": PVC_CONDITION, "$patch": "delete"}),
        (Some(observed), before) => {
            let count = round.plan.health[&volume.view.volume].count();
            let since = before.and_then(|before| before.last_transition_time).unwrap_or(Time(Timestamp::now()));
            json!({
                "type": PVC_CONDITION,
                "status": "True",
                "reason": "CopiesNeedUpkeep",
                "message": format!("{} of {} copies are in sync: {}", count.in_sync, count.wanted, observed.message),
                "lastTransitionTime": since,
            })
        }
    };
    let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    request(pvcs.patch_status(&name.name, &PatchParams::default(), &patch))?;
    Ok(())
}

const PVC_CONDITION: &str = "sealblk.io/Degraded";
const WRITTEN_IN_A_ROUND: usize = 1000;
/// How many objects a round writes for their verdicts alone. After an upgrade all are due, and fencing must not wait.
const JUDGED_IN_A_ROUND: usize = 200;
/// The time after which verdicts are sent again if the object does not show them.
const REPEAT_AFTER: Duration = Duration::from_secs(300);
const WRITTEN_AT_ONCE: usize = 16;
/// The longest message that the schema of a `Volume` allows.
const MESSAGE_CHARACTERS_MAX: usize = 1024;
