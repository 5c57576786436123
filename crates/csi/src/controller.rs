//! The service Controller: makes, enlarges and deletes volumes. Its calls can be made again after they were interrupted at any point:
//! see [`create`].
//!
//! | file | |
//! | --- | --- |
//! | `parameters`, `redundancy` | what classes and claims ask for |
//! | `placement`, `addresses` | which nodes get copies, and where they listen |
//! | `snapshots` | the calls on snapshots |
//! | `orders` | has a volume's writer take or delete a snapshot |
//! | `clones` | makes a volume from a snapshot or another volume |
//! | `fills` | fills the few clones that must not wait for a machine |
//! | `parents` | frees what no clone needs any more |
//! | `opener` | opens volumes in this process |

mod addresses;
mod clones;
mod fills;
mod opener;
mod orders;
mod parameters;
mod parents;
mod placement;
mod redundancy;
mod snapshots;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::identity::topology;
use super::messages::{
    CLONE_VOLUME, CONTROLLER_EXPAND_VOLUME, CREATE_DELETE_SNAPSHOT, CREATE_DELETE_VOLUME, CapabilityKind,
    CapacityRange, Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    ControllerGetVolumeRequest, ControllerGetVolumeResponse, ControllerModifyVolumeRequest, CreateVolumeRequest,
    CreateVolumeResponse, DeleteVolumeRequest, Empty, GET_CAPACITY, GET_SNAPSHOT, GET_VOLUME, GetCapabilitiesResponse,
    GetCapacityRequest, GetCapacityResponse, LIST_SNAPSHOTS, LIST_VOLUMES, ListVolumesRequest, ListVolumesResponse,
    ListedVolume, MODIFY_VOLUME, ServiceCapability, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, VolumeMessage,
};
use super::notices::Notices;
use super::request::{
    BusyVolume, BusyVolumes, UNIT_BYTES, check_capability, is_provisioned, key, missing, no_volume, of_store,
    read_claim, required, size_bytes, volume_name,
};
use super::server::ServerError;
use block_io::statistics::ClaimRef;
use block_io::throttle::IoLimits;
use clones::Wanted;
use crypto::xts::XtsKey;
use fills::Fills;
use keys::cluster::secret_of_volume;
use keys::names::{KEY_SECRET_ATTRIBUTE, ObjectName, SECRET_NAME_ANNOTATION, key_secret_of};
use keys::{Cluster, Namespace};
use kubernetes::{RequestError, helper_claim, own_namespace};
use manager::copies::create::{self, Maker, NewVolume};
use manager::copies::delete::{Deleted, Deletion};
use manager::{ManagerError, in_cluster, reasons};
use model::{NodeName, View};
use opener::Opener;
use parameters::{Parameters, changed_limits, object_name};
use tls::{Configs, Reloading};
use view_store::ViewStore;
use view_store::kubernetes::{Found, Holder, KeyPlace, Limits, Size, Spec, VolumeName, list};
use volume::VolumeError;
use volume::origin::NewOrigin;

pub struct ControllerService {
    /// Has the `Volume` objects of new volumes, and their keys.
    namespace: Namespace,
    /// The name in the certificate of this process.
    name: NodeName,
    tls: Arc<Reloading>,
    cluster: Cluster<'static>,
    pending: BusyVolumes,
    opener: Opener,
    fills: Fills,
}

impl ControllerService {
    /// The process makes a socket in the folder `sockets` for each volume that it opens.
    ///
    /// # Errors
    ///
    /// [`ServerError`] if there is no way to the cluster.
    pub fn new(
        name: NodeName,
        tls: Reloading,
        cluster: Cluster<'static>,
        sockets: PathBuf,
    ) -> Result<ControllerService, ServerError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let namespace = runtime.map_err(ServerError::Prepare)?.block_on(own_namespace(&cluster.access))?;
        let tls = Arc::new(tls);
        let opener = Opener { name: name.clone(), tls: tls.clone(), cluster: cluster.clone(), sockets };
        Ok(ControllerService {
            namespace,
            name,
            tls,
            cluster,
            pending: BusyVolumes::default(),
            opener,
            fills: Fills::default(),
        })
    }

    /// Tells the nodes where the others' replicas listen, until the caller drops the future.
    pub async fn follow_nodes(&self) {
        addresses::follow(&self.cluster.access, &self.namespace).await;
    }

    pub fn capabilities(_: Empty) -> Result<GetCapabilitiesResponse, Status> {
        let capability = |kind| ServiceCapability { rpc: Some(CapabilityKind { kind }) };
        let kinds = [
            CREATE_DELETE_VOLUME,
            LIST_VOLUMES,
            GET_VOLUME,
            GET_CAPACITY,
            CONTROLLER_EXPAND_VOLUME,
            MODIFY_VOLUME,
            CREATE_DELETE_SNAPSHOT,
            LIST_SNAPSHOTS,
            GET_SNAPSHOT,
            CLONE_VOLUME,
        ];
        Ok(GetCapabilitiesResponse { capabilities: kinds.map(capability).into() })
    }

    pub fn create_volume(&self, request: CreateVolumeRequest) -> Result<CreateVolumeResponse, Status> {
        required("name", &request.name)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        request
            .volume_capabilities
            .iter()
            .try_for_each(|capability| check_capability(Some(capability), Code::InvalidArgument))?;
        let mut parameters = Parameters::parse(&request.parameters)?;
        let limits = changed_limits(IoLimits::default(), &request.mutable_parameters)?;
        let size_bytes = size_bytes(request.capacity_range, SIZE_BYTES_DEFAULT)?;
        let (key, _) = key(&request.secrets, "csi.storage.k8s.io/provisioner-secret-name")?;
        let object = object_name(&request.name);
        let name = VolumeName::from((self.namespace.clone(), object.clone()));
        let source = request.volume_content_source.as_ref().map(|source| Wanted::of(source, &name)).transpose()?;
        let owner = parameters.claim()?;
        let claim = read_claim(&self.cluster.access, &owner)?;
        if let Some(claim) = &claim {
            let wanted = parameters.redundancy.with_labels(claim.labels());
            parameters.redundancy = wanted.map_err(Status::invalid_argument)?;
        }

        let _turn = self.pending.enter(&name.to_string())?;
        let fits = |spec: &Spec, size_bytes| {
            let is_of_source = spec.source.as_ref().map(|made| made.snapshot.clone())
                == source.as_ref().map(|source| source.id.to_string());
            is_in_range(request.capacity_range, size_bytes) && parameters.are_of(spec) && is_of_source
        };
        // Earlier versions have made volumes in the claim's namespace, and may have been interrupted.
        let earlier = owner.namespace.parse().ok().filter(|namespace| *namespace != self.namespace);
        if let Some(earlier) = earlier.map(|namespace| VolumeName::from((namespace, object.clone())))
            && let Some(size_bytes) = self.find_made(&earlier, &key, limits, fits)?
        {
            return Ok(CreateVolumeResponse { volume: Some(message(&earlier, size_bytes)) });
        }
        // An interrupted call may have stored another key than the claim has now, and made copies with it.
        let key = secret_of_volume::keep(name.parts(), request.secrets, &self.cluster);
        let key = key.map_err(|error| Status::unavailable(error.to_string()))?;
        let made = self.find_made(&name, &key, limits, fits).transpose().unwrap_or_else(|| {
            let has_own_key = self.is_own_key(claim.as_ref(), &key)?;
            if !has_own_key && claim.as_ref().is_some_and(has_copied_key) {
                return Err(Status::unavailable(
                    "the claim has copied the name of its key, and waits for one of its own",
                ));
            }
            let spec = Spec {
                size: Size(size_bytes),
                limits,
                has_own_key,
                ..spec(&object, &parameters, owner, claim.as_ref())
            };
            let (spec, origin) = match &source {
                Some(source) => {
                    let (spec, origin) = self.plan_clone(source, (spec, request.capacity_range), &key)?;
                    (spec, Some(origin))
                }
                None => (spec, None),
            };
            self.make(&name, spec, (&key, origin.as_ref()), (parameters.redundancy.copies(), claim.as_ref()))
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

    /// Whether the key is the one that was made for this very claim. The StorageClass, or the claim, may have named any other.
    fn is_own_key(&self, claim: Option<&PersistentVolumeClaim>, key: &XtsKey) -> Result<bool, Status> {
        let own = claim.and_then(|claim| Some((claim.namespace()?.parse().ok()?, key_secret_of(&claim.uid()?)?)));
        let is_in = own.map_or(Ok(false), |own| secret_of_volume::is_in(own, key, &self.cluster));
        is_in.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Chooses nodes for so many copies, and makes the volume there. Returns its size.
    fn make(
        &self,
        name: &VolumeName,
        spec: Spec,
        (key, origin): (&XtsKey, Option<&NewOrigin>),
        (copies, claim): (usize, Option<&PersistentVolumeClaim>),
    ) -> Result<u64, Status> {
        let (configs, consumer) = (self.tls.current(), claim.and_then(placement::consumer));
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
            Some(Found { view: Some(view), .. }) if view.is_deleted() => {
                Err(Status::aborted(format!("volume {name} is being deleted: try again")))
            }
            Some(Found { spec, .. }) if spec.kept_for_snapshots => {
                Err(Status::already_exists(format!("a deleted volume {name} still has snapshots: choose another name")))
            }
            // The driver of version 0.5 has begun to copy a snapshot into it. No call has reported it yet.
            Some(Found { view: Some(view), spec, .. }) if spec.is_half_copied() => {
                let id = view.volume;
                self.delete_copies(name, view, Some(key)).map_err(|error| Status::aborted(error.message()))?;
                volume.delete(id).map(|()| None).map_err(of_store)
            }
            Some(Found { view: Some(view), spec, .. }) => {
                let view = view.sized(spec.size.0);
                if !fits(&spec, view.size_bytes) {
                    return Err(Status::already_exists(format!(
                        "volume {name} exists with another size or parameters"
                    )));
                }
                // The claim may have got another VolumeAttributesClass since.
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

    /// Deletes the Secret with a volume's key, when there is no volume.
    fn remove_key(&self, name: &VolumeName) -> Result<(), Status> {
        if name.namespace() != self.namespace.as_str() {
            return Ok(());
        }
        let removed = secret_of_volume::remove(name.parts(), &self.cluster);
        removed.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<Empty, Status> {
        let id = &request.volume_id;
        let Some(name) = volume_name(id)? else { return Ok(Empty {}) };
        let _turn = self.await_turn(&name)?;
        self.fills.stop(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let Some(Found { uid, spec, view, .. }) = volume.find().map_err(of_store)? else {
            self.remove_key(&name)?;
            return Ok(Empty {});
        };
        // The provisioner goes on without the key if its Secret is lost, as after the deletion of a namespace.
        let key = match request.secrets.is_empty() {
            true => None,
            false => Some(key(&request.secrets, "csi.storage.k8s.io/provisioner-secret-name")?.0),
        };
        let (key, configs) = (key.as_ref(), self.tls.current());
        let failed = |error| status(&name, error, key.is_some());
        let Some(view) = view else {
            let is_held = !self.views(&name, uid).holds().map_err(of_store)?.is_empty();
            if is_held || spec.kept_for_snapshots || is_provisioned(&self.cluster.access, &name)? {
                return Err(snapshots::view_is_lost(&name));
            }
            let unfinished = NewVolume::plan(uid, &spec, key, self.maker(&configs)).map_err(failed)?;
            unfinished.withdraw(&volume, false).map_err(failed)?;
            self.remove_key(&name)?;
            return Ok(Empty {});
        };
        if view.committed_snapshots().next().is_some() {
            let (id, last) = (view.volume, Some(view.clone()).filter(|view| snapshots::offered(view).next().is_none()));
            // A volume that is served is not deleted, with snapshots or without.
            let mut deletion = Deletion::begin(view, &configs, TIME_EACH).map_err(failed)?;
            if key.is_some() {
                deletion.unlock(key).map_err(failed)?;
            }
            self.keep_for_snapshots(&name, (&spec, id), request.secrets)?;
            if let Some(view) = last {
                self.destroy_kept(&name, &Spec { kept_for_snapshots: true, ..spec }, view)?;
            }
        } else {
            self.destroy(&name, view, key)?;
        }
        Ok(Empty {})
    }

    /// Deletes the copies of a volume, its object and its key.
    fn destroy(&self, name: &VolumeName, view: View, key: Option<&XtsKey>) -> Result<(), Status> {
        let id = view.volume;
        self.delete_copies(name, view, key)?;
        self.remove_kept_key(id)?;
        in_cluster(name, &self.cluster).delete(id).map_err(of_store)?;
        self.remove_key(name)
    }

    fn delete_copies(&self, name: &VolumeName, view: View, key: Option<&XtsKey>) -> Result<Deleted, Status> {
        let (id, configs) = (view.volume, self.tls.current());
        let parent = view.parent().cloned();
        let failed = |error| status(name, error, key.is_some());
        let mut deletion = Deletion::begin(view, &configs, TIME_EACH).map_err(failed)?;
        if key.is_some() {
            deletion.unlock(key).map_err(failed)?;
        }
        let deleted = deletion.carry_out(&mut self.views(name, id));
        if let (Some(parent), Ok(Deleted::Gone(_))) = (parent, &deleted) {
            self.release(id, &parent);
        }
        deleted.map_err(|error| match error {
            ManagerError::Views(error) => Status::aborted(error.to_string()),
            error => failed(error),
        })
    }

    /// The spec and the view of a volume that exists for Kubernetes.
    fn read(&self, name: &VolumeName) -> Result<(Spec, View), Status> {
        let (spec, view) = in_cluster(name, &self.cluster).read().map_err(of_store)?;
        let view = view.filter(|_| is_offered(&spec)).ok_or_else(|| no_volume(&name.to_string()))?.sized(spec.size.0);
        Ok((spec, view))
    }

    pub fn validate_volume_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let (id, capabilities) = (&request.volume_id, request.volume_capabilities);
        let name = volume_name(id)?;
        if capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        if !is_offered(&in_cluster(&name, &self.cluster).read().map_err(of_store)?.0) {
            return Err(no_volume(id));
        }
        let checked =
            capabilities.iter().try_for_each(|capability| check_capability(Some(capability), Code::InvalidArgument));
        Ok(match checked.and_then(|()| Parameters::parse(&request.parameters)) {
            Ok(_) => {
                let (volume_context, parameters) = (request.volume_context, request.parameters);
                let confirmed = Confirmed { volume_context, volume_capabilities: capabilities, parameters };
                ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() }
            }
            Err(error) => ValidateVolumeCapabilitiesResponse { confirmed: None, message: error.message().to_owned() },
        })
    }

    pub fn get_volume(&self, request: ControllerGetVolumeRequest) -> Result<ControllerGetVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?.ok_or_else(|| no_volume(id))?;
        let (_, view) = self.read(&name)?;
        Ok(ControllerGetVolumeResponse { volume: Some(message(&name, view.size_bytes)), status: Some(Empty {}) })
    }

    /// Lists all volumes of the cluster that have copies. A page may have fewer than there are.
    pub fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let limit = usize::try_from(request.max_entries);
        let limit = limit.map_err(|_| Status::invalid_argument("max_entries is negative"))?;
        let limit = if limit == 0 { PAGE_ENTRIES_MAX } else { limit.min(PAGE_ENTRIES_MAX) };
        let token = &request.starting_token;
        let invalid =
            || Status::aborted("starting_token is not valid, or too old: list the volumes from the beginning");
        if !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte)) {
            return Err(invalid());
        }
        let page = Handle::current().block_on(list(&self.cluster.access, limit, token));
        let page = page.map_err(|error| match error.request() {
            Some(RequestError::Refused { .. }) if !token.is_empty() => invalid(),
            _ => Status::unavailable(error.to_string()),
        })?;
        let offered = page.volumes.iter().filter(|(_, spec, _)| is_offered(spec));
        let entries = offered.map(|(name, _, view)| ListedVolume { volume: Some(message(name, view.size_bytes)) });
        Ok(ListVolumesResponse { entries: entries.collect(), next_token: page.next })
    }

    /// Stores the new limits. The nodes that have the volume [follow](super::node::changes) them.
    pub fn modify_volume(&self, request: ControllerModifyVolumeRequest) -> Result<Empty, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        if request.mutable_parameters.is_empty() {
            return Err(missing("mutable_parameters"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let (spec, _) = volume.read().map_err(of_store)?;
        let limits = changed_limits(spec.limits.into(), &request.mutable_parameters)?;
        volume.limit(limits).map_err(of_store)?;
        self.wake(id);
        Ok(Empty {})
    }

    /// Has the nodes that serve a volume read its spec. Otherwise they do so later.
    fn wake(&self, id: &str) {
        let woken = Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await.map_err(|error| error.to_string())?;
            let notices = Notices::new(client, &self.namespace);
            let woken = tokio::time::timeout(TIME_EACH, notices.wake(id)).await;
            woken.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        });
        if let Err(reason) = woken {
            log::warn!("the node that serves volume {id} learns of its change late: {reason}");
        }
    }

    /// The size of the largest volume that can be made. It is the same for all nodes, as each can serve every volume.
    pub fn capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse, Status> {
        let parameters = Parameters::parse(&request.parameters)?;
        let is_possible =
            request.volume_capabilities.iter().all(|one| check_capability(Some(one), Code::InvalidArgument).is_ok());
        let bytes = match is_possible {
            true => placement::capacity(&self.cluster.access, &self.tls.current(), parameters.redundancy.copies())?,
            false => 0,
        };
        Ok(GetCapacityResponse { available_capacity: (bytes / UNIT_BYTES * UNIT_BYTES) as i64 })
    }

    /// Stores the new size. The node that serves the volume makes it larger, now or when it is served next.
    pub fn expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        let range = request.capacity_range.ok_or_else(|| missing("capacity_range"))?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let (spec, view) = self.read(&name)?;
        let present = view.size_bytes.max(spec.size.0);
        let wanted = size_bytes(Some(range), present)?.max(present);
        if !is_in_range(Some(range), wanted) {
            return Err(Status::out_of_range(format!(
                "volume {id} has {} and never becomes smaller",
                block_io::size::exact(present)
            )));
        }
        volume.enlarge(wanted).map_err(of_store)?;
        self.wake(id);
        Ok(ControllerExpandVolumeResponse { capacity_bytes: wanted as i64, node_expansion_required: true })
    }

    /// Waits for the calls on this volume that have come before, such as those for its clones.
    fn await_turn(&self, volume: &VolumeName) -> Result<BusyVolume<'_>, Status> {
        self.pending.enter_within(&volume.to_string(), TURN_TIME)
    }

    fn maker<'a>(&'a self, configs: &'a Configs) -> Maker<'a> {
        Maker { name: Some(&self.name), configs, time_each: TIME_EACH }
    }
}

/// Whether a volume exists for Kubernetes: it is complete, and was not deleted.
fn is_offered(spec: &Spec) -> bool {
    !spec.is_half_copied() && !spec.kept_for_snapshots
}

/// Whether a claim may have the name of its key from a user of another namespace. The provisioner can be faster than the controller,
/// which gives such a claim another one.
fn has_copied_key(claim: &PersistentVolumeClaim) -> bool {
    helper_claim::is_foreign(&claim.metadata) && claim.annotations().contains_key(SECRET_NAME_ANNOTATION)
}

/// The spec of a new volume without its size, its limits and its members.
fn spec(name: &ObjectName, parameters: &Parameters, owner: ClaimRef, claim: Option<&PersistentVolumeClaim>) -> Spec {
    Spec {
        size: Size(0),
        sector_size: parameters.sector_size.bytes(),
        encrypted: true,
        // For commands. The driver gets the key with each call.
        key: Some(KeyPlace::SecretName(name.to_string())),
        claim: Some(Holder {
            namespace: owner.namespace,
            name: owner.name,
            uid: claim.and_then(ResourceExt::uid),
            secret_name: claim.and_then(|claim| claim.annotations().get(SECRET_NAME_ANNOTATION).cloned()),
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

fn message(name: &VolumeName, size_bytes: u64) -> VolumeMessage {
    VolumeMessage {
        capacity_bytes: size_bytes as i64,
        volume_id: name.to_string(),
        volume_context: Default::default(),
        content_source: None,
        accessible_topology: vec![topology()],
    }
}

/// The error for a volume that was not made or deleted.
fn status(name: &VolumeName, error: ManagerError, has_key: bool) -> Status {
    let message = error.to_string();
    match error {
        ManagerError::Views(error) => of_store(error),
        // The next call finds the volume if the view is stored.
        ManagerError::FirstView { .. } => Status::unavailable(message),
        ManagerError::Impossible(_) | ManagerError::Copy { .. } => {
            Status::unavailable(format!("volume {name} was not made: {message}"))
        }
        ManagerError::NoCopyAnswers { .. } => Status::unavailable(format!("no copy in sync of volume {name} answers")),
        ManagerError::Served { .. } => Status::failed_precondition(format!("a node still serves volume {name}")),
        ManagerError::Changed { .. } => Status::aborted(message),
        // Replicas delete copies only for those who have the volume's key.
        ManagerError::CopiesLeft { left, .. } => {
            let advice = match has_key {
                true => String::new(),
                false => format!(
                    ". The key is lost: run `sealblk replica clean --view kubernetes:{name}` on these nodes, and the rest \
                     follows by itself"
                ),
            };
            Status::unavailable(format!("copies of volume {name} are left: {}{advice}", reasons(&left)))
        }
        // The snapshot was deleted meanwhile, or the volume has grown. The next call tells which.
        ManagerError::Volume(VolumeError::Unfit { .. }) => Status::aborted(message),
        // It is the key of another volume.
        ManagerError::Volume(error) if !matches!(error, VolumeError::Geometry(_)) => Status::invalid_argument(message),
        _ => Status::internal(message),
    }
}

/// Whether a size is in the range.
fn is_in_range(range: Option<CapacityRange>, size_bytes: u64) -> bool {
    let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
    let size = size_bytes as i64;
    required_bytes <= size && (limit_bytes == 0 || size <= limit_bytes)
}

/// How long a call waits for its turn. The sidecars give it a minute.
const TURN_TIME: Duration = Duration::from_secs(40);
/// For requests without a size.
const SIZE_BYTES_DEFAULT: u64 = 1 << 30;
/// An object has some 2 KiB, and 12 with 64 snapshots. An answer of the API server can have 4 MiB.
const PAGE_ENTRIES_MAX: usize = 250;
/// As the default of `sealblk volume create`.
const LEASE_MS: u32 = 4000;
/// How long a node may take to make or delete a copy.
const TIME_EACH: Duration = Duration::from_secs(10);
