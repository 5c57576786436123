//! The helper PVC, through which a restore gets a new volume and fills it.
//!
//! The helper is in the driver's namespace, where no tenant's pod can use half a restore. The provisioner and the
//! operator treat it like any PVC, so the volume gets a new key and the parameters of its class. The helper's name follows
//! from the name of the final PVC, so that a repeated restore finds it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::objects::{Objects, phase, volume_name};
use super::{PvcBackupError, PvcName, WantedPvcs};
use crate::controller::placement::LABEL as STORAGE_NODE_LABEL;
use crate::controller::redundancy::{FAILURE_MODE, REPLICAS};
use crate::notices::tag;
use backup::{BackupError, PvcRedundancy};
use k8s_openapi::api::storage::v1::StorageClass;
use keys::names::CSI_DRIVER;
use keys::{Namespace, ObjectName};
use manager::operations::Watcher;
use model::FailureMode;
use process::wait;
use serde::{Deserialize, Serialize};

/// The helper PVC for one final PVC. It need not exist.
pub(super) struct Helper<'a> {
    objects: &'a Objects,
    name: PvcName,
    /// The PVC that the user has asked for.
    destination: &'a PvcName,
}

/// What the helper and the final PVC have in common.
pub(super) struct Order {
    /// The backup, as `NAMESPACE/NAME@BACKUP`.
    pub backup: String,
    pub class: String,
    pub labels: BTreeMap<String, String>,
    /// The spec of a PVC, without a volume.
    pub spec: Value,
    pub data_bytes: u64,
    /// What the original has had. `None` if the backup does not say that.
    pub redundancy: Option<PvcRedundancy>,
    /// True if the user has named the class.
    pub is_class_chosen: bool,
}

/// What a helper tells the driver, beside its class and its labels.
#[derive(Default, Serialize, Deserialize)]
pub struct RestoreNeeds {
    pub data_bytes: u64,
    pub copies: Option<usize>,
    pub failure_mode: Option<FailureMode>,
    /// The copies that upkeep is to reach, if the class has fewer. They keep no volume from being made.
    pub later_copies: Option<usize>,
}

impl RestoreNeeds {
    pub fn of(helper: &PersistentVolumeClaim) -> Option<RestoreNeeds> {
        serde_json::from_str(helper.annotations().get(NEEDS_ANNOTATION)?).ok()
    }
}

impl Order {
    /// Takes the labels for copies and failure mode out of `labels`, where something else decides.
    ///
    /// A class that the user has chosen decides if it names a number of copies. Otherwise the original stands for its labels, which may have had no effect.
    fn needs(&self, class: &StorageClass, labels: &mut BTreeMap<String, String>) -> RestoreNeeds {
        let mut needs = RestoreNeeds { data_bytes: self.data_bytes, ..RestoreNeeds::default() };
        let mut parameters = class.parameters.iter().flat_map(BTreeMap::keys);
        let does_class_decide = self.is_class_chosen && parameters.any(|name| name == "replicas" || name == REPLICAS);
        if !self.is_class_chosen && self.redundancy.is_none() {
            return needs;
        }
        let had_count = labels.remove(REPLICAS).is_some();
        let had_mode = labels.remove(FAILURE_MODE).is_some();
        if let Some(original) = self.redundancy.filter(|_| !does_class_decide) {
            needs.copies = had_count.then_some(original.copies);
            needs.failure_mode = (had_count || had_mode || !self.is_class_chosen).then_some(original.failure_mode);
            needs.later_copies =
                (had_count || !self.is_class_chosen).then(|| original.asked_copies.unwrap_or(original.copies));
        }
        needs
    }
}

impl<'a> Helper<'a> {
    pub fn new(objects: &'a Objects, namespace: &Namespace, destination: &'a PvcName) -> Helper<'a> {
        let name = format!("restore-{}", tag(&destination.to_string())).parse().expect("letters, digits and a hyphen");
        Helper { objects, name: PvcName { namespace: namespace.clone(), name }, destination }
    }

    pub fn read(&self) -> Result<Option<PersistentVolumeClaim>, PvcBackupError> {
        self.objects.pvc(&self.name)
    }

    /// Returns the helper once it is bound to a volume that is empty, or that has only pieces of this backup.
    pub fn provide(&self, order: &Order, progress: &mut dyn Watcher) -> Result<PersistentVolumeClaim, PvcBackupError> {
        let manifest = self.manifest(order)?;
        match self.read()? {
            Some(earlier) if self.is_usable(&earlier, order)? => {}
            Some(earlier) => {
                self.delete(&earlier)?;
                wait_for(&self.name, "the PVC of an earlier restore is not deleted", progress, || {
                    Ok(self.read()?.is_none().then_some(()))
                })?;
                self.objects.create_pvc(&self.name, &manifest)?;
            }
            None => self.objects.create_pvc(&self.name, &manifest)?,
        }
        let began = Instant::now();
        let mut told = None;
        wait_for(&self.name, "the new volume is not made", progress, || {
            let Some(helper) = self.read()? else { return Ok(None) };
            if phase(&helper) == "Bound" {
                return Ok(Some(helper));
            }
            if began.elapsed() >= QUIET_TIME {
                // An account of release 0.9.0 may not read events.
                let warning = self.objects.last_warning(&self.name, &helper).unwrap_or_default();
                let reason = warning.unwrap_or_else(|| "the driver's controller has not answered".to_owned());
                if told.as_ref() != Some(&reason) {
                    log::warn!("{} waits for its volume: {reason}", self.destination);
                    told = Some(reason);
                }
            }
            Ok(None)
        })
    }

    /// Whether the helper of an interrupted restore suits this one.
    fn is_usable(&self, helper: &PersistentVolumeClaim, order: &Order) -> Result<bool, PvcBackupError> {
        let class = helper.spec.as_ref().and_then(|spec| spec.storage_class_name.as_ref());
        if !is_restore_of(helper, &order.backup)
            || class != Some(&order.class)
            || helper.metadata.deletion_timestamp.is_some()
        {
            return Ok(false);
        }
        Ok(volume_name(helper).is_none() || self.has_its_volume(helper)?)
    }

    /// The offset before which the helper's volume has all pieces.
    pub fn done_offset(&self, helper: &PersistentVolumeClaim) -> u64 {
        let note = helper.annotations().get(PROGRESS_ANNOTATION).and_then(|note| note.split_once(' '));
        // A process that has stalled may have written to the helper of a later restore.
        let own = note.filter(|(volume, _)| Some(*volume) == volume_name(helper));
        own.and_then(|(_, offset)| offset.parse().ok()).unwrap_or(0)
    }

    pub fn note_done_offset(&self, helper: &PersistentVolumeClaim, offset: u64) -> Result<(), PvcBackupError> {
        let note = format!("{} {offset}", volume_name(helper).unwrap_or_default());
        self.objects.patch_pvc(&self.name, &json!({"metadata": {"annotations": {PROGRESS_ANNOTATION: note}}}))
    }

    /// Notes that the helper's volume lacks a part of its backup. The final PVC gets the same note.
    pub fn note_loss(&self, lost_bytes: u64) -> Result<(), PvcBackupError> {
        let note = (lost_bytes > 0).then(|| lost_bytes.to_string());
        self.objects.patch_pvc(&self.name, &json!({"metadata": {"annotations": {LOSS_ANNOTATION: note}}}))
    }

    /// Whether the helper's volume has not been handed over to another PVC.
    pub fn has_its_volume(&self, helper: &PersistentVolumeClaim) -> Result<bool, PvcBackupError> {
        let volume = self.objects.persistent_volume(volume_name(helper).unwrap_or_default())?;
        let owner = volume.and_then(|volume| volume.spec?.claim_ref?.uid);
        Ok(owner.is_some() && owner == helper.uid())
    }

    fn manifest(&self, order: &Order) -> Result<Value, PvcBackupError> {
        let class = self.objects.storage_class(&order.class)?;
        let class = class.ok_or_else(|| PvcBackupError::NoClass(order.class.clone()))?;
        if class.provisioner != CSI_DRIVER {
            return Err(PvcBackupError::UnfitClass {
                reason: format!("StorageClass {} is not one of sealblk", order.class),
            });
        }
        let mut annotations =
            json!({BACKUP_ANNOTATION: order.backup, DESTINATION_ANNOTATION: self.destination.to_string()});
        // No pod will use the helper, and every node can serve every volume.
        if class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer") {
            let nodes = self.objects.nodes_with(STORAGE_NODE_LABEL)?;
            let spread = self.name.name.as_str().bytes().map(usize::from).sum::<usize>();
            annotations[SELECTED_NODE_ANNOTATION] = json!(nodes.get(spread % nodes.len().max(1)));
        }
        // Other labels could make programs such as Argo CD take the helper for an object of theirs.
        let mut labels = order.labels.clone();
        labels.retain(|name, _| name.starts_with("storageos.com/") || name.starts_with("sealblk.io/"));
        let needs = order.needs(&class, &mut labels);
        annotations[NEEDS_ANNOTATION] = json!(serde_json::to_string(&needs).expect("a record of numbers"));
        Ok(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": self.name.name.as_str(), "labels": labels, "annotations": annotations},
            "spec": order.spec,
        }))
    }

    /// Binds the helper's volume to the `destination` PVC, which names that volume, and deletes the helper.
    pub fn hand_over(
        &self,
        helper: &PersistentVolumeClaim,
        destination: &PersistentVolumeClaim,
        progress: &mut dyn Watcher,
    ) -> Result<(), PvcBackupError> {
        let name = volume_name(helper).unwrap_or_default();
        let volume: ObjectName = name.parse().map_err(|_| PvcBackupError::NoPersistentVolume(name.to_owned()))?;
        let owner = json!({
            "namespace": self.destination.namespace.as_str(),
            "name": self.destination.name.as_str(),
            "uid": destination.uid(),
            "resourceVersion": null,
        });
        self.objects.patch_persistent_volume(&volume, &json!({"spec": {"claimRef": owner}}))?;
        // This change also makes Kubernetes look at the PVC now, and not in its next round.
        let annotations = json!({
            BACKUP_ANNOTATION: helper.annotations().get(BACKUP_ANNOTATION),
            LOSS_ANNOTATION: helper.annotations().get(LOSS_ANNOTATION),
        });
        self.objects.patch_pvc(self.destination, &json!({"metadata": {"annotations": annotations}}))?;
        let bound = || Ok(self.objects.pvc(self.destination)?.filter(|pvc| phase(pvc) == "Bound"));
        wait_for(self.destination, "the data is restored, but the PVC is not bound", progress, bound)?;
        self.delete(helper)
    }

    pub fn delete(&self, helper: &PersistentVolumeClaim) -> Result<(), PvcBackupError> {
        self.objects.delete_pvc(&self.name, &helper.uid().unwrap_or_default())
    }
}

/// Whether a PVC is, or was, made from this backup.
pub(super) fn is_restore_of(pvc: &PersistentVolumeClaim, backup: &str) -> bool {
    pvc.annotations().get(BACKUP_ANNOTATION).is_some_and(|annotated| annotated == backup)
}

/// The backup from which a PVC was restored.
pub(super) fn origin_of(pvc: &PersistentVolumeClaim) -> Option<WantedPvcs> {
    pvc.annotations().get(BACKUP_ANNOTATION)?.parse().ok()
}

/// How many bytes the restore of a PVC has left out.
pub(super) fn lost_bytes(pvc: &PersistentVolumeClaim) -> u64 {
    pvc.annotations().get(LOSS_ANNOTATION).and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// Asks about a PVC until there is an answer. `what` is the state that the error reports.
fn wait_for<T>(
    pvc: &PvcName,
    what: &'static str,
    progress: &mut dyn Watcher,
    mut ask: impl FnMut() -> Result<Option<T>, PvcBackupError>,
) -> Result<T, PvcBackupError> {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(WAITING_MINUTES * 60) {
        if let Some(answer) = ask()? {
            return Ok(answer);
        }
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        wait::pause(POLL_INTERVAL);
    }
    Err(PvcBackupError::Stuck {
        what,
        minutes: WAITING_MINUTES,
        namespace: pvc.namespace.to_string(),
        name: pvc.name.to_string(),
    })
}

/// The annotation that names the backup of a restored PVC, and of its helper.
const BACKUP_ANNOTATION: &str = "sealblk.io/restored-from";
/// The annotation that tells people which PVC a helper is for.
const DESTINATION_ANNOTATION: &str = "sealblk.io/restore-for";
/// The annotation with the name of the helper's volume, and the offset up to which the volume is filled.
const PROGRESS_ANNOTATION: &str = "sealblk.io/restore-progress";
/// The annotation with the number of bytes that a restore has left out.
const LOSS_ANNOTATION: &str = "sealblk.io/restore-lost-bytes";
/// The annotation with the [`RestoreNeeds`].
const NEEDS_ANNOTATION: &str = "sealblk.io/restore-needs";
/// The annotation for which the provisioner waits in a class with `WaitForFirstConsumer`.
const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";
/// How long a restore waits for its volume before it says why.
const QUIET_TIME: Duration = Duration::from_secs(10);
const WAITING_MINUTES: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
