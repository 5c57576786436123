//! Reads a cluster and its nodes, and plans what each volume gets.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use uuid::Uuid;

use super::pairing::{Pair, Pairing};
use super::{LeftOut, Obstacle, PlannedPvc, RecoveredVolume, Recovery, examine_copies};
use crate::controller::records::{self, BindingHistory, Description, Record, copies};
use crate::controller::requests::{LIST_SITE, SiteError, request};
use crate::controller::upkeep::destroyed;
use crate::controller::upkeep::leftovers::Leftovers;
use crate::controller::upkeep::watched::Objects;
use crypto::xts::XtsKey;
use keys::Cluster;
use keys::cluster::wrapping_key;
use keys::names::SYSTEM_NAMESPACE;
use keys::ring::KeyRing;
use kubernetes::name::system_namespace;
use manager::catalog::ObjectKey;
use manager::recovery::Plan;
use manager::site::{Inventory, Node, Site, Standing};
use model::{NewMember, NodeName, View, ViewNumber};
use replication_io::recovery::Freshness;
use tls::Configs;
use view_store::kubernetes::{Mark, Spec, VolumeName, WatchedVolume};

/// A cluster and its nodes at one moment.
pub struct Survey {
    pub cluster: Cluster<'static>,
    pub configs: Arc<Configs>,
    pub objects: Objects,
    pub site: Arc<Site>,
    ring: Option<KeyRing>,
}

/// The names that the plan has given to volumes so far.
#[derive(Default)]
struct Taken {
    objects: HashSet<String>,
    pvcs: HashSet<String>,
}

impl Survey {
    pub fn take(cluster: Cluster<'static>, configs: Arc<Configs>) -> Result<Survey, SiteError> {
        let objects = request(&cluster, LIST_SITE, async |client| {
            let mut objects = Objects::read(client.clone()).await?;
            objects.read_tenants(client).await;
            Ok(objects)
        })?;
        if objects.bindings.is_none() {
            return Err(SiteError::NoPvcs);
        }
        let mut site = objects.site();
        site.survey(&configs);
        let action = format!("read the ConfigMap {}", destroyed::NAME);
        let destroyed = request(&cluster, &action, async |client| destroyed::read(client, &system_namespace()).await)?;
        site.destroyed = Leftovers::default().needless(&destroyed, &site, &configs);
        let ring = wrapping_key::load(&system_namespace(), &cluster)?;
        Ok(Survey { cluster, configs, objects, site: Arc::new(site), ring })
    }

    pub fn plan(self) -> Result<Recovery, SiteError> {
        let mut volumes = Vec::new();
        let mut left_out = Vec::new();
        let mut taken = Taken::default();
        let unlisted = self.unlisted_volumes();
        let pairing = Pairing::new(&self, &unlisted)?;
        for &id in &unlisted {
            let pair = pairing.of(id);
            let label = pair.as_ref().map_or_else(|_| format!("volume {id}"), |pair| label(&pair.description));
            match pair.and_then(|pair| self.plan_unlisted(id, pair, &mut taken)) {
                Ok(volume) => volumes.push(volume),
                Err(obstacle) => {
                    left_out.push(LeftOut { id, label, obstacle, may_be_deleted: self.has_member_without_copy(id) })
                }
            }
        }
        for volume in &self.objects.volumes {
            match self.plan_listed(volume, &mut taken) {
                Ok(planned) => volumes.extend(planned),
                Err(obstacle) => left_out.push(LeftOut {
                    id: volume.view.volume,
                    label: format!("volume {}", volume.name),
                    obstacle,
                    may_be_deleted: false,
                }),
            }
        }
        volumes
            .sort_by_key(|volume| volume.view.as_ref().and_then(|plan| plan.next.parent()).map(|parent| parent.depth));
        let silent_nodes = self.silent_nodes();
        Ok(Recovery { cluster: self.cluster, volumes, left_out, silent_nodes })
    }

    /// The storage nodes that have not listed all their copies, or cannot open one of a volume without a view.
    pub fn silent_nodes(&self) -> Vec<NodeName> {
        let is_lost = |id: Uuid| {
            !self.site.destroyed.contains(&id) && self.objects.volumes.iter().all(|volume| volume.view.volume != id)
        };
        let hides_copies = |node: &Node| {
            let mut damaged = node.inventory().into_iter().flat_map(Inventory::damaged_copies);
            node.may_hide_copies() || damaged.any(|copy| is_lost(copy.volume))
        };
        let silent = self.site.nodes.iter().filter(|(_, node)| hides_copies(node) && node.is_expected(0));
        silent.map(|(name, _)| name.clone()).collect()
    }

    /// Whether the node of a member has listed its copies, and none of this volume.
    fn has_member_without_copy(&self, id: Uuid) -> bool {
        let findings = examine_copies(id, None, &self.site, &self.configs);
        let has_answered = |node| self.site.nodes.get(node).is_some_and(|node| node.inventory().is_some());
        let mut nodes = findings.newest_view().into_iter().flat_map(View::present).map(|member| &member.node);
        nodes.any(|node| has_answered(node) && self.site.listed(node, id).is_none())
    }

    /// The volumes that have copies and no view. The newest comes first, and so keeps the name of a PVC that both have had.
    pub fn unlisted_volumes(&self) -> Vec<Uuid> {
        let mut ids: BTreeSet<Uuid> = self.site.without_view().into_keys().collect();
        let listed: HashSet<Uuid> = self.objects.volumes.iter().map(|volume| volume.view.volume).collect();
        let copies =
            self.site.nodes.values().filter_map(|node| node.inventory()).flat_map(|found| found.copies.values());
        ids.extend(copies.filter(|copy| copy.record.is_some()).map(|copy| copy.volume));
        let mut ids: Vec<Uuid> =
            ids.into_iter().filter(|id| !listed.contains(id) && !self.site.destroyed.contains(id)).collect();
        ids.sort_by_cached_key(|id| {
            Reverse(self.site.nodes.keys().filter_map(|node| self.site.listed(node, *id)).map(|copy| copy.made_s).min())
        });
        ids
    }

    fn plan_unlisted(&self, id: Uuid, pair: Pair, taken: &mut Taken) -> Result<RecoveredVolume, Obstacle> {
        let Pair { object, mut description, records } = pair;
        let has_other_view = self.objects.volumes.iter().any(|volume| volume.name == object);
        if has_other_view || !taken.objects.insert(object.to_string()) {
            return Err(Obstacle::ObjectTaken(object));
        }
        // Without a record, the pairing has tried the Secret.
        let mut lacks_secret = false;
        if !records.is_empty() {
            let key = self.key_in_secret(&object, &description.spec, id)?;
            if key.as_ref().is_some_and(|key| !records[0].fits(key)) {
                return Err(Obstacle::WrongSecret(object));
            }
            // A node that was away has missed the shredding.
            description.is_shredded = key.is_none() && records.iter().any(|record| record.description.is_shredded);
            lacks_secret = key.is_none() && !description.is_shredded;
        }
        description.binding = records::latest_binding(&records);
        let mut has_no_key = false;
        match if lacks_secret { self.check_key_is_found(&object, &records) } else { Ok(()) } {
            // A volume that is shredded before `key save` cannot sign that.
            Err(Obstacle::NeedsSecret(_))
                if description.spec.has_own_key && description.binding.is_some() && description.pvc().is_none() =>
            {
                has_no_key = true
            }
            checked => checked?,
        }
        let plan = self.plan_view(id)?;
        let mut volume = RecoveredVolume {
            id,
            lacks_object: !self.objects.viewless.iter().any(|volume| volume.name == object),
            object,
            description,
            size_bytes: plan.next.size_bytes,
            was_wrapped: records.iter().any(|record| record.wrapping_key.is_some()),
            lacks_secret: lacks_secret && !has_no_key,
            has_no_key,
            lacks_persistent_volume: false,
            pvc: None,
            view: None,
        };
        if !plan.next.is_kept {
            self.plan_binding(&mut volume, taken)?;
        }
        Ok(RecoveredVolume { view: Some(plan), ..volume })
    }

    /// Plans a volume that has its `Volume` and its view. `None` if it lacks nothing.
    fn plan_listed(&self, listed: &WatchedVolume, taken: &mut Taken) -> Result<Option<RecoveredVolume>, Obstacle> {
        let WatchedVolume { name, spec, view, marks, .. } = listed;
        if !records::has_records(name, spec, SYSTEM_NAMESPACE) || view.is_deleted() || marks.is_set(Mark::Shredded) {
            return Ok(None);
        }
        let has_persistent_volume = self.objects.bindings.as_ref().is_some_and(|all| !all.sources_of(name).is_empty());
        let may_be_unbound = !has_persistent_volume && !view.is_kept && !spec.kept_for_snapshots;
        let lacks_secret = self.key_in_secret(name, spec, view.volume)?.is_none();
        let moved_to = marks.get(Mark::MovedTo);
        if !lacks_secret && !may_be_unbound && moved_to.is_none() {
            return Ok(None);
        }
        let records = self.read_records(view.volume)?;
        let binding = BindingHistory::of(marks).deciding(&records).cloned();
        let pvc = self.objects.pvc_of(listed);
        if let (Some(later), Some(earlier)) = (moved_to, pvc) {
            let earlier = format!("{}/{}", earlier.record.namespace, earlier.record.name);
            return if earlier == later { Ok(None) } else { Err(Obstacle::Moved { earlier, later: later.to_owned() }) };
        }
        let sources = self.objects.bindings.as_ref().map_or(&[][..], |all| all.sources_of(name));
        let is_released = moved_to.is_none() && sources.iter().any(|source| source.is_released);
        let is_given_up =
            pvc.is_none() && (is_released || binding.as_ref().is_none_or(|binding| binding.pvc.is_none()));
        match if lacks_secret { self.check_key_is_found(name, &records) } else { Ok(()) } {
            // A release without the mark has shredded it.
            Err(Obstacle::NeedsSecret(_)) if is_given_up => return Ok(None),
            checked => checked?,
        }
        let may_be_shredded = records::secret_that_may_have_shredded(spec, marks).is_some();
        if lacks_secret && is_given_up && may_be_shredded && marks.get(Mark::Recovery).is_none() {
            return Err(Obstacle::MayBeShredded(name.clone()));
        }
        // The deletion of an earlier PVC may have retired the volume of the later one.
        let wanted = Spec { kept_for_snapshots: spec.kept_for_snapshots && moved_to.is_none(), ..spec.clone() };
        let mut volume = RecoveredVolume {
            id: view.volume,
            object: name.clone(),
            description: Description::new(name, &wanted, binding),
            size_bytes: view.size_bytes,
            was_wrapped: records.iter().any(|record| record.wrapping_key.is_some()),
            lacks_object: false,
            view: None,
            lacks_secret,
            has_no_key: false,
            lacks_persistent_volume: false,
            pvc: None,
        };
        // A person may have deleted the PersistentVolume of a retained volume. And a new volume is about to get its first one.
        let is_new = listed.view.history.recovered == ViewNumber::NONE && self.is_pvc_pending(spec);
        let needs_binding = may_be_unbound && !is_new && (!is_given_up || marks.get(Mark::Recovery).is_some());
        if needs_binding || moved_to.is_some() {
            self.plan_binding(&mut volume, taken)?;
        }
        if let (Some(later), None, Some(_)) = (moved_to, &volume.pvc, volume.description.pvc()) {
            return Err(Obstacle::OtherPersistentVolume(later.to_owned()));
        }
        Ok((volume.lacks_secret || volume.lacks_persistent_volume || volume.pvc.is_some()).then_some(volume))
    }

    /// Plans the view, without the members that are no Nodes any more.
    fn plan_view(&self, id: Uuid) -> Result<Plan, Obstacle> {
        let findings = examine_copies(id, None, &self.site, &self.configs);
        let is_lost =
            |node: &NodeName| !self.objects.nodes.contains_key(node.as_str()) && findings.copy_on(node).is_none();
        if let Some(node) = findings.awaited_nodes().into_iter().find(|node| !is_lost(node)) {
            return Err(Obstacle::AwaitsNode(node.clone()));
        }
        let mut plan = Plan::rebuild(&findings, Freshness::Lagging, is_lost)?;
        self.follow_addresses(&mut plan.next);
        Ok(plan.keeping_writer(&findings))
    }

    fn follow_addresses(&self, view: &mut View) {
        for member in &mut view.members {
            if let Some(node) = self.site.nodes.get(&member.node).filter(|node| node.standing != Standing::Gone) {
                member.address.clone_from(&node.address);
            }
        }
    }

    /// Plans the PersistentVolume and the PVC.
    fn plan_binding(&self, volume: &mut RecoveredVolume, taken: &mut Taken) -> Result<(), Obstacle> {
        let (Some(binding), Some(bindings)) = (&volume.description.binding, &self.objects.bindings) else {
            return Ok(());
        };
        let name = &binding.persistent_volume.name;
        let sources = bindings.sources_of(&volume.object);
        let is_as_recorded = sources.iter().all(|source| source.record.name == *name);
        if volume.description.spec.kept_for_snapshots || !is_as_recorded {
            return Ok(());
        }
        if sources.is_empty() && bindings.has_source(name) {
            return Err(Obstacle::PersistentVolumeTaken(name.clone()));
        }
        volume.lacks_persistent_volume = sources.is_empty();
        if let Some(existing) = bindings.pvc_naming(name, binding.pvc.as_ref().map(|pvc| pvc.namespace.as_str())) {
            volume.pvc = Some(PlannedPvc { record: existing.record.clone(), is_new: false, taken_name: None });
            return Ok(());
        }
        let Some(mut record) = binding.pvc.clone().filter(|_| !volume.description.is_shredded) else { return Ok(()) };
        let first_choice = format!("{}/{}", record.namespace, record.name);
        if self.is_waiting_for(&first_choice, name) {
            volume.pvc = Some(PlannedPvc { record, is_new: false, taken_name: None });
            return Ok(());
        }
        let mut is_free = |name: String| !self.has_pvc(&name) && taken.pvcs.insert(name);
        let mut taken_name = None;
        if !is_free(first_choice.clone()) {
            if !is_free(format!("{first_choice}-recovered")) {
                return Err(Obstacle::PvcTaken(first_choice));
            }
            record.name += "-recovered";
            taken_name = Some(first_choice);
        }
        volume.pvc = Some(PlannedPvc { record, is_new: true, taken_name });
        Ok(())
    }

    /// Whether a PVC exists. The list has only those that name a volume.
    fn has_pvc(&self, name: &str) -> bool {
        super::steps::find_pvc(name, &self.cluster).is_ok_and(|found| found.is_some())
    }

    /// Whether a PVC is the very one for which a PersistentVolume was made, and is pending again.
    fn is_waiting_for(&self, pvc: &str, persistent_volume: &str) -> bool {
        let Ok(Some(pvc)) = super::steps::find_pvc(pvc, &self.cluster) else { return false };
        let is_pending = pvc.spec.is_none_or(|spec| spec.volume_name.is_none());
        is_pending && pvc.metadata.uid.is_some_and(|uid| persistent_volume.ends_with(&uid))
    }

    /// Whether the PVC that a spec names waits for its volume.
    fn is_pvc_pending(&self, spec: &Spec) -> bool {
        let Some(holder) = &spec.pvc else { return false };
        let found = super::steps::find_pvc(&format!("{}/{}", holder.namespace, holder.name), &self.cluster);
        let pvc = found.ok().flatten().filter(|pvc| pvc.metadata.uid == holder.uid);
        pvc.is_some_and(|pvc| pvc.spec.is_none_or(|spec| spec.volume_name.is_none()))
    }

    fn check_key_is_found(&self, object: &VolumeName, records: &[Record]) -> Result<(), Obstacle> {
        for record in records {
            if record.find_key(self.ring.as_ref(), &self.cluster)?.is_some() {
                return Ok(());
            }
        }
        Err(match records.iter().find_map(|record| record.wrapping_key) {
            Some(id) => Obstacle::NeedsFile(id),
            None => Obstacle::NeedsSecret(object.clone()),
        })
    }

    /// Loads the key in the Secret that a spec names.
    pub fn key_in_secret(&self, name: &VolumeName, spec: &Spec, id: Uuid) -> Result<Option<XtsKey>, Obstacle> {
        let places = ObjectKey { name, spec, id, cluster: &self.cluster, driver_namespace: None };
        Ok(places.find().map_err(Box::new)?)
    }

    /// The nodes that have listed a copy of a volume. The copy with the latest view comes first.
    pub fn nodes_with(&self, id: Uuid) -> Vec<NewMember> {
        let mut nodes: Vec<_> = self
            .site
            .nodes
            .iter()
            .filter_map(|(name, node)| Some((node.as_member(name), self.site.listed(name, id)?)))
            .collect();
        nodes.sort_by_key(|(_, copy)| Reverse(copy.position.map(|position| position.shown.accepted)));
        nodes.into_iter().map(|(node, _)| node).collect()
    }

    pub fn read_records(&self, id: Uuid) -> Result<Vec<Record>, Obstacle> {
        let nodes = self.nodes_with(id);
        if nodes.is_empty() {
            return Err(Obstacle::NoCopy);
        }
        Ok(copies::read(id, &nodes, &self.configs)?)
    }
}

fn label(description: &Description) -> String {
    match description.pvc() {
        Some(pvc) => format!("PVC {}/{}", pvc.namespace, pvc.name),
        None => format!("volume {}", description.object),
    }
}
