//! The call CreateVolume.
//!
//! Kubernetes repeats the call until it succeeds, and an earlier call may have been interrupted at any point. So each
//! call first looks for what an earlier call has made. It returns a finished volume, and removes an unfinished one: see
//! [`manager::copies::create`].
//!
//! After INVALID_ARGUMENT, the provisioner waits for minutes. So what the operator or a label can mend has another code.

use std::collections::HashMap;
use std::time::SystemTime;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use tonic::{Code, Status};

use super::backups::RestoreNeeds;
use super::clones::CloneSource;
use super::parameters::{Parameters, attributes, object_name};
use super::placement::{Demand, Placement};
use super::records::{self, Binding, Description, NewRecord, PersistentVolumeRecord, PvcRecord};
use super::recovery::{RESTORE_TIME_MIN, Trace};
use super::upkeep::replicas_label;
use super::{ControllerService, kinds, message, placement, status};
use crate::messages::{CapacityRange, CreateVolumeRequest, CreateVolumeResponse};
use crate::request::{
    Capability, has_key, is_in_range, key, missing, of_store, read_pvc, required, size_bytes, unavailable,
};
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use crypto::xts::XtsKey;
use keys::Namespace;
use keys::cluster::{secret_of_volume, wrapping_key};
use keys::names::{ENCRYPTION, KEY_SECRET_ATTRIBUTE, KIND_ATTRIBUTE, SECRET_NAME_ANNOTATION, key_secret_of};
use kubernetes::helper_pvc;
use manager::copies::create::{NewVolume, create_in_cluster};
use manager::{in_cluster, reasons};
use model::{DriveClass, MEMBERS_MAX, Member, NewMember, NodeName, View};
use replication_io::transport::OpenError;
use view_store::kubernetes::{Attributes, Found, Holder, KeyPlace, Mark, Spec, VolumeKind, VolumeName};

/// The volume that a request asks for.
struct Wanted {
    /// The name of the `Volume` object, and of the Secret with the volume's key.
    name: VolumeName,
    range: Option<CapacityRange>,
    /// The size of an empty volume. A clone may take the size of its source instead.
    size_bytes: u64,
    parameters: Parameters,
    /// What the VolumeAttributesClass says. It wins over the StorageClass and the labels.
    attributes: Attributes,
    source: Option<CloneSource>,
    kind: VolumeKind,
    /// The key in the request's secrets, or else in the PVC's Secret.
    key: XtsKey,
    /// The fields of the Secret with that key.
    secrets: HashMap<String, String>,
    pvc_name: PvcRef,
    /// `None` if the PVC does not exist.
    pvc: Option<PersistentVolumeClaim>,
    /// `None` unless the PVC is the helper of a restore.
    restore: Option<RestoreNeeds>,
}

impl ControllerService {
    pub fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse, Status> {
        let wanted = self.read_request(&request)?;
        let name = &wanted.name;
        let _turn = self.pending.enter(&name.to_string())?;
        if let Some(earlier) = wanted.name_beside_pvc()
            && let Some(size_bytes) = self.find_finished(&earlier, &wanted, &wanted.key)?
        {
            return Ok(CreateVolumeResponse { volume: Some(message(&earlier, size_bytes)) });
        }
        self.leave_to_recovery(&wanted)?;

        // A key that an interrupted call has stored wins over the request's key, because copies may exist with it.
        let key = secret_of_volume::keep(name.parts(), wanted.secrets.clone(), &self.cluster).map_err(unavailable)?;
        let made = self.find_or_make(&wanted, &key);
        if made.is_err() {
            self.remove_unused_key(name)?;
        }
        if let Some(source) = &wanted.source {
            self.delete_temporary_snapshot(source)?;
        }
        let size_bytes = made?;
        self.store_first_record(&wanted, &key)?;
        if let Some(source) = &wanted.source {
            self.secure_clone(name, &source.snapshot.volume, key)?;
        }

        let mut volume = message(name, size_bytes);
        volume.content_source = request.volume_content_source;
        volume.volume_context.insert(KEY_SECRET_ATTRIBUTE.to_owned(), name.to_string());
        if !wanted.kind.is_disk() {
            volume.volume_context.insert(KIND_ATTRIBUTE.to_owned(), wanted.kind.name().to_owned());
        }
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    /// Checks a request, and reads the PVC that it is for.
    fn read_request(&self, request: &CreateVolumeRequest) -> Result<Wanted, Status> {
        let object = object_name(required("name", &request.name)?);
        let name = VolumeName::from((self.namespace.clone(), object));
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let mut capabilities = Vec::new();
        for capability in &request.volume_capabilities {
            capabilities.push(Capability::parse(Some(capability), Code::InvalidArgument)?);
        }
        let mut parameters = Parameters::parse(&request.parameters)?;
        let range = request.capacity_range;
        let size_bytes = size_bytes(range, SIZE_BYTES_DEFAULT)?;
        let source = match &request.volume_content_source {
            Some(source) => Some(CloneSource::of(source, &name)?),
            None => None,
        };
        let pvc_name = parameters.pvc()?;
        let pvc = read_pvc(&self.cluster.access, &pvc_name)?;
        if let Some(pvc) = &pvc {
            parameters.redundancy =
                parameters.redundancy.with_labels(pvc.labels()).map_err(Status::failed_precondition)?;
        }
        let restore = pvc.as_ref().filter(|_| pvc_name.namespace == self.namespace.as_str()).and_then(RestoreNeeds::of);
        if let Some(needs) = &restore {
            parameters.redundancy = parameters.redundancy.with_exactly(needs.copies, needs.failure_mode);
        }
        let failure_mode = parameters.redundancy.failure_mode();
        let attributes = attributes(IoLimits::default(), failure_mode, &request.mutable_parameters)?;
        let secrets = self.secrets_for(request, pvc.as_ref())?;
        let namespace = pvc_name.namespace.parse().unwrap_or_else(|_| self.namespace.clone());
        let secrets = secret_of_volume::unwrap_fields(secrets, namespace, &self.cluster).map_err(unavailable)?;
        let (key, _) = match key(&secrets, "csi.storage.k8s.io/provisioner-secret-name") {
            // After INVALID_ARGUMENT, the provisioner would try a corrected Secret only five minutes later.
            Err(refusal) if pvc.is_some() => return Err(Status::failed_precondition(refusal.message())),
            read => read?,
        };
        let kind = self.choose_kind(&name, &capabilities, source.as_ref(), pvc.as_ref())?;
        let size_bytes = kinds::size_for(kind, size_bytes, range)?;
        Ok(Wanted {
            name,
            range,
            size_bytes,
            parameters,
            attributes,
            source,
            kind,
            key,
            secrets,
            pvc_name,
            pvc,
            restore,
        })
    }

    /// The fields of the new volume's key. If the class names no key, as those of StorageOS do not, the PVC does.
    fn secrets_for(
        &self,
        request: &CreateVolumeRequest,
        pvc: Option<&PersistentVolumeClaim>,
    ) -> Result<HashMap<String, String>, Status> {
        let pvc = match pvc {
            Some(pvc) if !has_key(&request.secrets) => pvc,
            _ => return Ok(request.secrets.clone()),
        };
        let namespace = pvc.namespace().and_then(|namespace| namespace.parse().ok());
        let secret = pvc.annotations().get(SECRET_NAME_ANNOTATION).and_then(|name| name.parse().ok());
        let Some(place) = namespace.zip(secret) else {
            return Err(Status::failed_precondition(format!(
                "the PVC has no key yet, and every volume is encrypted: sealblk-controller has to run, and the StorageClass \
                 needs the parameter {ENCRYPTION}: \"true\", or the PVC that label"
            )));
        };
        secret_of_volume::fields_of_pvc(place, &self.cluster).map_err(unavailable)
    }

    /// Fails for a PVC that was pending in a backup of etcd, and has had a volume since. Its data is on the drives.
    fn leave_to_recovery(&self, wanted: &Wanted) -> Result<(), Status> {
        let name = &wanted.name;
        let Some(pvc_created) = wanted.pvc_created().filter(may_be_from_backup) else { return Ok(()) };
        if let Some(found) = in_cluster(name, &self.cluster).find().map_err(of_store)? {
            if found.marks.get(Mark::Recovery).is_some() {
                return Err(Status::aborted(format!("volume {name} is being recovered")));
            }
            if found.view.is_some() {
                return Ok(());
            }
        }
        match self.unrecovered.trace(name, &self.cluster, self.tls.current()) {
            Ok(Trace::Unseen { silent_nodes })
                if silent_nodes.len() >= wanted.copies() && self.unrecovered.awaits_nodes_for(pvc_created) =>
            {
                let nodes: Vec<&str> = silent_nodes.iter().map(NodeName::as_str).collect();
                Err(unavailable(format!(
                    "the PVC is older than this controller, and waits some minutes for all drives of {}, which may have its volume",
                    nodes.join(", ")
                )))
            }
            Ok(Trace::Unseen { .. }) => Ok(()),
            Ok(Trace::Found) => Err(unavailable(format!(
                "the drives have this PVC's volume {name}, which etcd has forgotten: run `sealblk site recover`"
            ))),
            // The rights of release 0.9.0 allow no survey. An empty volume overwrites nothing.
            Err(error) => {
                log::warn!("cannot tell whether the drives have an earlier volume {name}: {error}");
                Ok(())
            }
        }
    }

    /// Returns the size of the volume, which an earlier call may have made.
    fn find_or_make(&self, wanted: &Wanted, key: &XtsKey) -> Result<u64, Status> {
        match self.find_finished(&wanted.name, wanted, key)? {
            Some(size_bytes) => Ok(size_bytes),
            None => self.make(wanted, key),
        }
    }

    /// Returns the size of the volume that an earlier call has made under this name. Removes an unfinished volume.
    fn find_finished(&self, name: &VolumeName, wanted: &Wanted, key: &XtsKey) -> Result<Option<u64>, Status> {
        let object = in_cluster(name, &self.cluster);
        let Some(Found { uid, spec, view, .. }) = object.find().map_err(of_store)? else { return Ok(None) };
        if let Some(view) = &view
            && (view.is_deleted() || (view.is_kept && !spec.kept_for_snapshots))
        {
            return Err(Status::aborted(format!("volume {name} is being deleted: try again")));
        }
        if spec.kept_for_snapshots {
            let reason = format!("a deleted volume {name} still has snapshots: choose another name");
            return Err(Status::already_exists(reason));
        }
        let Some(view) = view else {
            let failed = |error| status(name, error, true);
            let configs = self.tls.current();
            let unfinished = NewVolume::plan(uid, &spec, Some(key), self.maker(&configs)).map_err(failed)?;
            unfinished.withdraw(&object, true).map_err(failed)?;
            return Ok(None);
        };
        // The driver of version 0.5 has begun to copy a snapshot into this volume. No call has reported the volume.
        if spec.is_half_copied() {
            self.discard_half_copied(name, &spec, &view, key)?;
            return Ok(None);
        }

        let view = view.sized(spec.size.0);
        if !wanted.is_met_by(&spec, &view) {
            return Err(Status::already_exists(format!("volume {name} exists with another size or parameters")));
        }
        // The PVC may have got another VolumeAttributesClass since the earlier call.
        self.apply_attributes(name, &view, &wanted.attributes)?;
        Ok(Some(view.size_bytes))
    }

    /// Chooses nodes for the copies, and makes the volume there. Returns its size.
    fn make(&self, wanted: &Wanted, key: &XtsKey) -> Result<u64, Status> {
        let has_own_key = self.is_own_key(wanted, key)?;
        if !has_own_key && wanted.may_have_copied_key() {
            return Err(unavailable("the PVC has copied the name of its key, and waits for one of its own"));
        }
        let mut spec = wanted.spec(has_own_key);
        let mut plan = None;
        if let Some(source) = &wanted.source {
            plan = Some(self.prepare_clone(source, &mut spec, wanted.range, key)?);
        }

        let configs = self.tls.current();
        let class = wanted.drive_class();
        let demand = Demand {
            copies: wanted.copies(),
            failure_mode: spec.failure_mode,
            class,
            bytes: self.first_data_bytes(wanted).unwrap_or(spec.size.0),
            consumer: wanted.pvc.as_ref().and_then(placement::consumer),
        };
        let Placement { members, absent } = placement::choose(&self.cluster.access, &configs, &demand)?;
        spec.members = members;

        let object = in_cluster(&wanted.name, &self.cluster);
        let origin = plan.as_ref().map(|plan| &plan.origin);
        let view = create_in_cluster(&object, &spec, class.clone(), absent, key, origin, self.maker(&configs))
            .map_err(|error| status(&wanted.name, error, true))?;
        Ok(view.size_bytes)
    }

    /// How much data a volume gets from its snapshot or its backup. The original may have outgrown the drives' free space.
    fn first_data_bytes(&self, wanted: &Wanted) -> Option<u64> {
        match &wanted.source {
            Some(source) => self.data_bytes(&source.snapshot.volume),
            None => wanted.restore.as_ref().map(|needs| needs.data_bytes),
        }
    }

    /// Gives the copies their recovery record before Kubernetes learns of the volume. One copy is enough, as upkeep sees to the others.
    fn store_first_record(&self, wanted: &Wanted, key: &XtsKey) -> Result<(), Status> {
        let name = &wanted.name;
        let found = in_cluster(name, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view: Some(view), marks, .. }) = found else {
            return Err(Status::aborted("the volume was deleted meanwhile"));
        };
        let binding = wanted.pvc.as_ref().map(|pvc| Binding {
            persistent_volume: PersistentVolumeRecord::expected(name.name(), pvc),
            pvc: Some(PvcRecord::of(pvc)),
            has_backups: false,
            number: 0,
            history: records::BindingHistory::default(),
        });
        let ring = wrapping_key::load(&self.namespace, &self.cluster).map_err(unavailable)?;
        let ring = ring.filter(|_| records::may_wrap(&spec, &marks));
        let description = Description::new(name, &spec, binding);
        let record = NewRecord::of(view.volume, &description, key, ring.as_ref()).map_err(unavailable)?;
        let members: Vec<NewMember> =
            view.present().filter(|member| view.is_in_sync(&member.node)).map(Member::as_new).collect();
        let _turn = self.record_turn(name)?;
        let failures = records::copies::store(&record, &members, &self.tls.current());
        let is_due = ring.is_some() && !failures.iter().all(OpenError::is_not_understood);
        if is_due && failures.len() == members.len() {
            return Err(unavailable(format!("no copy of volume {name} has its wrapped key: {}", reasons(&failures))));
        }
        Ok(())
    }

    /// Whether the key is the one that the operator has made for this very PVC. The StorageClass or the PVC may have
    /// named any other key.
    fn is_own_key(&self, wanted: &Wanted, key: &XtsKey) -> Result<bool, Status> {
        let Some(uid) = wanted.pvc.as_ref().and_then(ResourceExt::uid) else { return Ok(false) };
        let Some(secret) = key_secret_of(&uid) else { return Ok(false) };
        let Ok(namespace) = wanted.pvc_name.namespace.parse() else { return Ok(false) };
        secret_of_volume::is_in((namespace, secret), key, &self.cluster).map_err(unavailable)
    }

    /// Removes the key that a failed call has stored, if the volume certainly does not exist.
    fn remove_unused_key(&self, name: &VolumeName) -> Result<(), Status> {
        match in_cluster(name, &self.cluster).find() {
            Ok(None) => self.remove_key(name),
            Ok(Some(_)) | Err(_) => Ok(()),
        }
    }
}

impl Wanted {
    /// The name that versions up to 0.3 gave this volume, in the PVC's namespace. Such a version may have answered, or
    /// begun to answer, an earlier call. `None` if the name is the same as today's.
    fn name_beside_pvc(&self) -> Option<VolumeName> {
        let namespace: Namespace = self.pvc_name.namespace.parse().ok()?;
        let (own_namespace, object) = self.name.parts();
        if namespace == own_namespace { None } else { Some(VolumeName::from((namespace, object))) }
    }

    fn pvc_created(&self) -> Option<SystemTime> {
        Some(self.pvc.as_ref()?.creation_timestamp()?.0.into())
    }

    fn copies(&self) -> usize {
        self.attributes.copies.unwrap_or(self.parameters.redundancy.copies())
    }

    /// The copies that the original of a restored volume has had, if those are more than the volume begins with.
    fn later_copies(&self) -> Option<usize> {
        let original = self.restore.as_ref()?.later_copies?;
        (self.copies() < original && original <= MEMBERS_MAX).then_some(original)
    }

    /// The class of the drives for the copies. That of a clone's source does not count.
    fn drive_class(&self) -> &DriveClass {
        self.attributes.drive_class.as_ref().unwrap_or(&self.parameters.drive_class)
    }

    /// Whether an existing volume of this spec and view is what the request asks for, apart from its attributes.
    fn is_met_by(&self, spec: &Spec, view: &View) -> bool {
        let wanted_source = self.source.as_ref().map(|source| source.snapshot.to_string());
        let actual_source = spec.source.as_ref().map(|source| source.snapshot.clone());
        let has_same_content = actual_source == wanted_source && spec.kind == self.kind;
        let is_class_met = spec.drive_class.is_some() || *view.class() == self.parameters.drive_class;
        is_in_range(self.range, view.size_bytes) && self.parameters.are_of(spec) && has_same_content && is_class_met
    }

    /// Whether the PVC may have the name of its key from a user of another namespace. The operator gives such a PVC
    /// another key, but the provisioner can be faster.
    fn may_have_copied_key(&self) -> bool {
        let Some(pvc) = &self.pvc else { return false };
        helper_pvc::is_foreign(&pvc.metadata) && pvc.annotations().contains_key(SECRET_NAME_ANNOTATION)
    }

    /// The spec of an empty volume, without members.
    fn spec(&self, has_own_key: bool) -> Spec {
        let PvcRef { namespace, name } = self.pvc_name.clone();
        let mut holder = Holder { namespace, name, uid: None, secret_name: None, namespace_uid: None };
        if let Some(pvc) = &self.pvc {
            holder.uid = pvc.uid();
            holder.secret_name = pvc.annotations().get(SECRET_NAME_ANNOTATION).cloned();
        }
        Spec {
            // Commands find the key by this name. The driver gets the key with each call.
            key: Some(KeyPlace::SecretName(self.name.name().to_owned())),
            pvc: Some(holder),
            kind: self.kind,
            has_own_key,
            failure_mode: self.parameters.redundancy.failure_mode(),
            limits: self.attributes.limits,
            copies: self.attributes.copies.or(self.later_copies()),
            replicas_label: self.pvc.as_ref().and_then(replicas_label),
            drive_class: self.attributes.drive_class.clone(),
            data_locality: self.parameters.data_locality,
            ..Spec::new(self.size_bytes, self.parameters.sector_size.bytes(), Vec::new())
        }
    }
}

/// Whether a PVC is old enough to have come from a backup of etcd.
fn may_be_from_backup(created: &SystemTime) -> bool {
    created.elapsed().is_ok_and(|age| age >= RESTORE_TIME_MIN)
}

/// The size of a volume whose request names none.
const SIZE_BYTES_DEFAULT: u64 = 1 << 30;
