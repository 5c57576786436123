//! The call CreateVolume. It can be made again after it was interrupted at any point: see [`create`].

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use tonic::Status;

use super::clones::Wanted;
use super::parameters::{Parameters, changed_limits, object_name};
use super::{ControllerService, is_in_range, message, placement, status};
use crate::messages::{CreateVolumeRequest, CreateVolumeResponse};
use crate::request::{check_capabilities, key, missing, of_store, read_pvc, required, size_bytes};
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use crypto::xts::XtsKey;
use keys::cluster::secret_of_volume;
use keys::names::{KEY_SECRET_ATTRIBUTE, ObjectName, SECRET_NAME_ANNOTATION, key_secret_of};
use kubernetes::helper_pvc;
use manager::copies::create::{self, NewVolume};
use manager::in_cluster;
use view_store::kubernetes::{Found, Holder, KeyPlace, Limits, Size, Spec, VolumeName};
use volume::origin::NewOrigin;

impl ControllerService {
    pub fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse, Status> {
        required("name", &request.name)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        check_capabilities(&request.volume_capabilities)?;
        let mut parameters = Parameters::parse(&request.parameters)?;
        let limits = changed_limits(IoLimits::default(), &request.mutable_parameters)?;
        let size_bytes = size_bytes(request.capacity_range, SIZE_BYTES_DEFAULT)?;
        let (key, _) = key(&request.secrets, "csi.storage.k8s.io/provisioner-secret-name")?;
        let object = object_name(&request.name);
        let name = VolumeName::from((self.namespace.clone(), object.clone()));
        let source = request.volume_content_source.as_ref().map(|source| Wanted::of(source, &name)).transpose()?;
        let owner = parameters.pvc()?;
        let pvc = read_pvc(&self.cluster.access, &owner)?;
        if let Some(pvc) = &pvc {
            let wanted = parameters.redundancy.with_labels(pvc.labels());
            parameters.redundancy = wanted.map_err(Status::invalid_argument)?;
        }

        let _turn = self.pending.enter(&name.to_string())?;
        let fits = |spec: &Spec, size_bytes| {
            let is_of_source = spec.source.as_ref().map(|made| made.snapshot.clone())
                == source.as_ref().map(|source| source.id.to_string());
            is_in_range(request.capacity_range, size_bytes) && parameters.are_of(spec) && is_of_source
        };
        // Earlier versions have made volumes in the PVC's namespace, and may have been interrupted.
        let earlier = owner.namespace.parse().ok().filter(|namespace| *namespace != self.namespace);
        if let Some(earlier) = earlier.map(|namespace| VolumeName::from((namespace, object.clone())))
            && let Some(size_bytes) = self.find_made(&earlier, &key, limits, fits)?
        {
            return Ok(CreateVolumeResponse { volume: Some(message(&earlier, size_bytes)) });
        }
        // An interrupted call may have stored another key than the PVC has now, and made copies with it.
        let key = secret_of_volume::keep(name.parts(), request.secrets, &self.cluster);
        let key = key.map_err(|error| Status::unavailable(error.to_string()))?;
        let made = self.find_made(&name, &key, limits, fits).transpose().unwrap_or_else(|| {
            let has_own_key = self.is_own_key(pvc.as_ref(), &key)?;
            if !has_own_key && pvc.as_ref().is_some_and(has_copied_key) {
                return Err(Status::unavailable(
                    "the PVC has copied the name of its key, and waits for one of its own",
                ));
            }
            let spec =
                Spec { size: Size(size_bytes), limits, has_own_key, ..spec(&object, &parameters, owner, pvc.as_ref()) };
            let (spec, origin) = match &source {
                Some(source) => {
                    let (spec, origin) = self.plan_clone(source, (spec, request.capacity_range), &key)?;
                    (spec, Some(origin))
                }
                None => (spec, None),
            };
            self.make(&name, spec, (&key, origin.as_ref()), (parameters.redundancy.copies(), pvc.as_ref()))
        });
        if made.is_err() && matches!(in_cluster(&name, &self.cluster).find(), Ok(None)) {
            self.remove_key(&name)?;
        }
        source.iter().try_for_each(|source| self.let_go(source))?;
        let mut volume = message(&name, made?);
        if source.is_some() {
            self.fill_if_deep(&name, key)?;
            volume.content_source = request.volume_content_source;
        }
        volume.volume_context.insert(KEY_SECRET_ATTRIBUTE.to_owned(), name.to_string());
        Ok(CreateVolumeResponse { volume: Some(volume) })
    }

    /// Whether the key is the one that was made for this very PVC. The StorageClass, or the PVC, may have named any other.
    fn is_own_key(&self, pvc: Option<&PersistentVolumeClaim>, key: &XtsKey) -> Result<bool, Status> {
        let own = pvc.and_then(|pvc| Some((pvc.namespace()?.parse().ok()?, key_secret_of(&pvc.uid()?)?)));
        let is_in = own.map_or(Ok(false), |own| secret_of_volume::is_in(own, key, &self.cluster));
        is_in.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Chooses nodes for so many copies, and makes the volume there. Returns its size.
    fn make(
        &self,
        name: &VolumeName,
        spec: Spec,
        (key, origin): (&XtsKey, Option<&NewOrigin>),
        (copies, pvc): (usize, Option<&PersistentVolumeClaim>),
    ) -> Result<u64, Status> {
        let (configs, consumer) = (self.tls.current(), pvc.and_then(placement::consumer));
        let members = placement::choose(&self.cluster.access, &configs, copies, spec.size.0, consumer)?;
        let volume = in_cluster(name, &self.cluster);
        let made = create::create_in_cluster(&volume, &Spec { members, ..spec }, key, origin, self.maker(&configs));
        made.map(|view| view.size_bytes).map_err(|error| status(name, error, true))
    }

    /// The size of a volume that an earlier call has made, with new limits. Whatever an interrupted one has left is removed.
    fn find_made(
        &self,
        name: &VolumeName,
        key: &XtsKey,
        limits: Limits,
        fits: impl Fn(&Spec, u64) -> bool,
    ) -> Result<Option<u64>, Status> {
        let volume = in_cluster(name, &self.cluster);
        match volume.find().map_err(of_store)? {
            Some(Found { view: Some(view), spec, .. })
                if view.is_deleted() || view.is_kept && !spec.kept_for_snapshots =>
            {
                Err(Status::aborted(format!("volume {name} is being deleted: try again")))
            }
            Some(Found { spec, .. }) if spec.kept_for_snapshots => {
                Err(Status::already_exists(format!("a deleted volume {name} still has snapshots: choose another name")))
            }
            // The driver of version 0.5 has begun to copy a snapshot into it. No call has reported it yet.
            Some(Found { view: Some(view), spec, .. }) if spec.is_half_copied() => {
                self.discard_half_copied(name, &spec, &view, key)?;
                Ok(None)
            }
            Some(Found { view: Some(view), spec, .. }) => {
                let view = view.sized(spec.size.0);
                if !fits(&spec, view.size_bytes) {
                    return Err(Status::already_exists(format!(
                        "volume {name} exists with another size or parameters"
                    )));
                }
                // The PVC may have got another VolumeAttributesClass since.
                volume.limit(limits).map_err(of_store)?;
                Ok(Some(view.size_bytes))
            }
            Some(Found { uid, spec, view: None, .. }) => {
                let configs = self.tls.current();
                let unfinished = NewVolume::plan(uid, &spec, Some(key), self.maker(&configs));
                let withdrawn = unfinished.and_then(|unfinished| unfinished.withdraw(&volume, true));
                withdrawn.map(|()| None).map_err(|error| status(name, error, true))
            }
            None => Ok(None),
        }
    }
}

/// Whether a PVC may have the name of its key from a user of another namespace. The provisioner can be faster than the controller,
/// which gives such a PVC another one.
fn has_copied_key(pvc: &PersistentVolumeClaim) -> bool {
    helper_pvc::is_foreign(&pvc.metadata) && pvc.annotations().contains_key(SECRET_NAME_ANNOTATION)
}

/// The spec of a new volume without its size, its limits and its members.
fn spec(name: &ObjectName, parameters: &Parameters, owner: PvcRef, pvc: Option<&PersistentVolumeClaim>) -> Spec {
    Spec {
        size: Size(0),
        sector_size: parameters.sector_size.bytes(),
        encrypted: true,
        // For commands. The driver gets the key with each call.
        key: Some(KeyPlace::SecretName(name.to_string())),
        pvc: Some(Holder {
            namespace: owner.namespace,
            name: owner.name,
            uid: pvc.and_then(ResourceExt::uid),
            secret_name: pvc.and_then(|pvc| pvc.annotations().get(SECRET_NAME_ANNOTATION).cloned()),
            namespace_uid: None,
        }),
        has_own_key: false,
        source: None,
        kept_for_snapshots: false,
        members: Vec::new(),
        writers: Vec::new(),
        failure_mode: parameters.redundancy.failure_mode(),
        below_min: Default::default(),
        lease_milliseconds: LEASE_MS,
        limits: Limits::default(),
    }
}

/// For requests without a size.
const SIZE_BYTES_DEFAULT: u64 = 1 << 30;
/// As the default of `sealblk volume create`.
const LEASE_MS: u32 = 4000;
