//! What a PVC says about its key, and what the operator writes on it.
//!
//! A PVC keeps its key for as long as it exists. Three places can name the key's Secret, and the first that does so
//! counts:
//!
//! 1. The PVC's condition [`KEY_CONDITION`], once the key was found. `kubectl replace` leaves a PVC's status alone, and
//!    no backup restores a status, so the condition speaks of this very PVC.
//! 2. The annotation of a PVC that comes from a backup, or whose user made the Secret. The key exists, or has existed:
//!    the operator waits for the Secret and never makes it.
//! 3. The PVC's UID. Nothing names a Secret, so the PVC is new. The name of its Secret contains the UID, so an operator
//!    that was interrupted finds what it has made.
//!
//! Only the key of the volume to which the PVC is bound counts more: see [`binding`](crate::binding).

use std::{fmt, mem};

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
    TypedObjectReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde_json::{Value, json};

use keys::generate::PvcLabel;
use keys::names::{
    COPIES_CONDITION, ENCRYPTION, KEY_CONDITION, KEY_FORM, NAMESPACE_KEY_SECRET, NameError, Namespace, ObjectName,
    PVC_FINALIZER, SECRET_FINALIZER_PREFIX, SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION,
    VOLUME_KEY_SECRET_PREFIX, key_secret_of,
};
use kubernetes::name::SUBDOMAIN_LENGTH_MAX;
use kubernetes::{helper_pvc, watch};

/// A PVC as the API server has stored it.
pub struct Pvc<'a> {
    pub object: &'a PersistentVolumeClaim,
    pub namespace: Namespace,
    pub uid: &'a str,
    /// The Secret of a key that is made for this PVC.
    pub own_secret: ObjectName,
}

/// The Secret of a PVC's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key {
    /// The PVC has had this key.
    Known(ObjectName),
    /// The PVC was created with this name, and its key was not found yet.
    Named(ObjectName),
    /// The PVC has no key yet, and gets one under this name.
    New(ObjectName),
}

/// Whether a PVC has its key. Each is the reason of the PVC's condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState {
    /// The key can be used.
    Found,
    /// The key was there and cannot be read any more.
    Lost,
    /// The key has not been there yet.
    Awaited,
    /// The PVC asks for something that cannot be had.
    Refused,
}

impl Key {
    /// The Secret's name.
    pub fn name(&self) -> &ObjectName {
        let (Key::Known(name) | Key::Named(name) | Key::New(name)) = self;
        name
    }

    /// The state of a PVC that cannot use this key.
    pub fn state_without(&self) -> KeyState {
        if matches!(self, Key::Known(_)) { KeyState::Lost } else { KeyState::Awaited }
    }
}

/// Removes from a PVC what the operator does not need. Tenants can put a megabyte into each PVC.
pub fn trim(object: &mut PersistentVolumeClaim) {
    object.metadata = trimmed_metadata(mem::take(&mut object.metadata));
    object.spec = object.spec.take().map(trimmed_spec);
    object.status = object.status.take().map(trimmed_status);
}

fn trimmed_metadata(whole: ObjectMeta) -> ObjectMeta {
    let mut metadata = watch::identity(&whole);
    helper_pvc::keep_mark(&whole, &mut metadata);
    metadata.finalizers = whole.finalizers;
    if let Some(finalizers) = &mut metadata.finalizers {
        finalizers.retain(|name| [PVC_FINALIZER, IN_USE_FINALIZER].contains(&name.as_str()));
    }
    metadata.labels = whole.labels;
    if let Some(labels) = &mut metadata.labels {
        labels.retain(|name, _| [ENCRYPTION, KEY_FORM].contains(&name.as_str()));
    }
    metadata.annotations = whole.annotations;
    if let Some(annotations) = &mut metadata.annotations {
        let needed = [SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION, CLASS_ANNOTATION];
        annotations.retain(|name, _| needed.contains(&name.as_str()));
        // Each value should be a name, but the API server does not check that.
        for value in annotations.values_mut() {
            if value.len() > SUBDOMAIN_LENGTH_MAX {
                *value = TOO_LONG.to_owned();
            }
        }
    }
    metadata
}

fn trimmed_spec(whole: PersistentVolumeClaimSpec) -> PersistentVolumeClaimSpec {
    let mut spec = PersistentVolumeClaimSpec {
        storage_class_name: whole.storage_class_name,
        volume_name: whole.volume_name,
        ..Default::default()
    };
    if let Some(source) = whole.data_source_ref {
        // The API server does not limit the length of the source's name.
        spec.data_source_ref = Some(TypedObjectReference { name: String::new(), namespace: None, ..source });
    }
    if let Some(LabelSelector { match_labels: Some(mut labels), .. }) = whole.selector {
        labels.retain(|name, _| name == VELERO_SELECTOR);
        spec.selector = Some(LabelSelector { match_labels: Some(labels), ..Default::default() });
    }
    spec
}

fn trimmed_status(whole: PersistentVolumeClaimStatus) -> PersistentVolumeClaimStatus {
    let mut conditions = whole.conditions;
    if let Some(conditions) = &mut conditions {
        conditions.retain(|condition| [KEY_CONDITION, COPIES_CONDITION].contains(&condition.type_.as_str()));
    }
    PersistentVolumeClaimStatus { conditions, phase: whole.phase, ..Default::default() }
}

impl<'a> Pvc<'a> {
    /// `None` if the object lacks what every stored object has.
    pub fn new(object: &'a PersistentVolumeClaim) -> Option<Pvc<'a>> {
        let namespace = object.metadata.namespace.as_deref()?.parse().ok()?;
        let uid = object.metadata.uid.as_deref()?;
        let own_secret = key_secret_of(uid)?;
        Some(Pvc { object, namespace, uid, own_secret })
    }

    /// The Secret with the PVC's key. Fails if the annotation does not name a Secret that can contain a volume's key.
    pub fn key(&self) -> Result<Key, NameError> {
        let told = self.told();
        if let Some((KeyState::Found | KeyState::Lost, name)) = told {
            return Ok(Key::Known(name));
        }
        match self.annotation(SECRET_NAME_ANNOTATION) {
            Some(NAMESPACE_KEY_SECRET) => return Err(NameError::Object),
            Some(name) => return Ok(Key::Named(name.parse()?)),
            None => {}
        }
        match told {
            // The PVC has lost its annotation while it waited for this Secret.
            Some((_, awaited)) if awaited != self.own_secret => Ok(Key::Named(awaited)),
            _ => Ok(Key::New(self.own_secret.clone())),
        }
    }

    /// Every Secret that may have this PVC's finalizer.
    pub fn secrets(&self) -> Vec<ObjectName> {
        let told = self.told().map(|(_, name)| name);
        let annotated = self.annotation(SECRET_NAME_ANNOTATION).and_then(|name| name.parse().ok());
        let mut names = vec![self.own_secret.clone()];
        for name in [told, annotated].into_iter().flatten() {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// The finalizer by which this PVC protects its key's Secret.
    pub fn secret_finalizer(&self) -> String {
        format!("{SECRET_FINALIZER_PREFIX}{}", self.uid)
    }

    /// Whether a key was made for this PVC, or for the one that it was restored from, as far as names tell.
    pub fn had_key(&self) -> bool {
        match self.key() {
            Ok(Key::Known(_)) => true,
            Ok(Key::Named(name)) => name.as_str().starts_with(VOLUME_KEY_SECRET_PREFIX),
            Ok(Key::New(_)) | Err(_) => false,
        }
    }

    pub fn is_being_deleted(&self) -> bool {
        self.object.metadata.deletion_timestamp.is_some()
    }

    /// Whether the PVC has the operator's finalizer.
    pub fn is_held(&self) -> bool {
        self.has_finalizer(PVC_FINALIZER)
    }

    /// Whether a pod uses the PVC. Kubernetes keeps such a PVC even after its deletion.
    pub fn is_in_use(&self) -> bool {
        self.has_finalizer(IN_USE_FINALIZER)
    }

    /// Whether the PVC names a PersistentVolume. Kubernetes may not have bound the two yet.
    pub fn is_bound(&self) -> bool {
        self.volume_name().is_some()
    }

    /// Whether Kubernetes has bound the PVC to its volume.
    pub fn has_volume(&self) -> bool {
        self.object.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
    }

    /// The name of the PVC's PersistentVolume.
    pub fn volume_name(&self) -> Option<&'a str> {
        self.object.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Whether the PVC's volume was made for another PVC, or by a person.
    pub fn has_adopted_volume(&self) -> bool {
        let Some(name) = self.volume_name() else { return false };
        name.strip_prefix(PROVISIONED_PREFIX) != Some(self.uid)
    }

    /// Whether another program makes and fills the PVC's volume, through a temporary PVC. CDI and Velero do so. The
    /// provisioner leaves such a PVC alone.
    pub fn is_populated(&self) -> bool {
        let Some(spec) = &self.object.spec else { return false };
        if let Some(source) = &spec.data_source_ref {
            let group = source.api_group.as_deref().unwrap_or_default();
            if !PROVISIONED_SOURCES.contains(&(group, source.kind.as_str())) {
                return true;
            }
        }
        let Some(LabelSelector { match_labels: Some(labels), .. }) = &spec.selector else { return false };
        labels.contains_key(VELERO_SELECTOR)
    }

    /// Whether the PVC is made from a snapshot, and names a key that was made for another PVC. KubeVirt's restore
    /// copies the annotations of the original PVC, which may be gone by now, along with its Secret.
    pub fn is_restored(&self) -> bool {
        let Some(source) = self.object.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref()) else {
            return false;
        };
        source.kind == "VolumeSnapshot" && self.named_uid().is_some()
    }

    /// Whether CDI or Velero has made this PVC to fill a volume for a PVC in another namespace.
    pub fn is_foreign_helper(&self) -> bool {
        helper_pvc::is_foreign(&self.object.metadata)
    }

    /// Whether the PVC has the annotation with its Secret's namespace, which people need not write.
    pub fn names_namespace(&self) -> bool {
        self.annotation(SECRET_NAMESPACE_ANNOTATION).is_some()
    }

    /// Whether a program has copied the PVC's annotations from a PVC in another namespace.
    pub fn names_foreign_secret(&self) -> bool {
        self.annotation(SECRET_NAMESPACE_ANNOTATION).is_some_and(|namespace| namespace != self.namespace.as_str())
    }

    /// The UID in the name of the annotated Secret, if it is the UID of another PVC.
    pub fn named_uid(&self) -> Option<&'a str> {
        self.annotation(SECRET_NAME_ANNOTATION)?.strip_prefix(VOLUME_KEY_SECRET_PREFIX).filter(|uid| *uid != self.uid)
    }

    /// Whether the operator has set the PVC's condition about the key.
    pub fn is_told(&self) -> bool {
        self.condition(KEY_CONDITION).is_some()
    }

    /// The name of the PVC's StorageClass. The older annotation wins over the field, as in Kubernetes.
    pub fn class_name(&self) -> Option<&str> {
        let field = self.object.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        self.annotation(CLASS_ANNOTATION).or(field)
    }

    /// The value of the label by which a Secret names this PVC. `None` if the PVC's name is too long for a label.
    pub fn label_value(&self) -> Option<PvcLabel> {
        self.object.name_any().parse().ok()
    }

    /// That value as text.
    pub fn label(&self) -> Option<String> {
        self.label_value()?;
        Some(self.object.name_any())
    }

    /// The strategic merge patch that adds the operator's finalizer and, given a Secret, the two annotations that name
    /// it. `None` if the PVC has all of these.
    pub fn mark(&self, secret: Option<&ObjectName>) -> Option<Value> {
        let mut annotations = serde_json::Map::new();
        if let Some(secret) = secret {
            let wanted =
                [(SECRET_NAME_ANNOTATION, secret.as_str()), (SECRET_NAMESPACE_ANNOTATION, self.namespace.as_str())];
            for (name, value) in wanted {
                if self.annotation(name) != Some(value) {
                    annotations.insert(name.to_owned(), value.into());
                }
            }
        }
        if self.is_held() && annotations.is_empty() {
            return None;
        }
        Some(json!({ "metadata": { "uid": self.uid, "finalizers": [PVC_FINALIZER], "annotations": annotations } }))
    }

    /// The strategic merge patch that removes the operator's finalizer.
    pub fn let_go(&self) -> Value {
        json!({ "metadata": { "uid": self.uid, "$deleteFromPrimitiveList/finalizers": [PVC_FINALIZER] } })
    }

    /// The strategic merge patch that sets the condition about the key. `None` if the condition says this already.
    ///
    /// `text` begins with the name of the Secret, except for [`KeyState::Refused`].
    pub fn tell(&self, state: KeyState, text: &str, now: Timestamp) -> Option<Value> {
        self.set_condition(KEY_CONDITION, state == KeyState::Found, state.reason(), text, now)
    }

    /// The strategic merge patch that sets the condition about the copies. `None` if the condition says this already.
    pub fn tell_copies(&self, is_whole: bool, text: &str, now: Timestamp) -> Option<Value> {
        let reason = if is_whole { "AllInSync" } else { "Degraded" };
        self.set_condition(COPIES_CONDITION, is_whole, reason, text, now)
    }

    fn set_condition(&self, name: &str, is_true: bool, reason: &str, text: &str, now: Timestamp) -> Option<Value> {
        let status = if is_true { "True" } else { "False" };
        let mut since = Time(now);
        if let Some(before) = self.condition(name) {
            if before.reason.as_deref() == Some(reason) && before.message.as_deref() == Some(text) {
                return None;
            }
            if before.status == status
                && let Some(time) = &before.last_transition_time
            {
                since = time.clone();
            }
        }
        let condition =
            json!({ "type": name, "status": status, "reason": reason, "message": text, "lastTransitionTime": since });
        Some(json!({ "metadata": { "uid": self.uid }, "status": { "conditions": [condition] } }))
    }

    /// Since when the PVC's condition says that there is no usable key.
    pub fn waiting_since(&self) -> Option<Timestamp> {
        let condition = self.condition(KEY_CONDITION).filter(|condition| condition.status == "False")?;
        condition.last_transition_time.as_ref().map(|time| time.0)
    }

    /// The state and the Secret in the PVC's condition. `None` if the condition names no Secret.
    fn told(&self) -> Option<(KeyState, ObjectName)> {
        let condition = self.condition(KEY_CONDITION)?;
        let state = KeyState::ALL.into_iter().find(|state| condition.reason.as_deref() == Some(state.reason()))?;
        if state == KeyState::Refused {
            return None;
        }
        let first_word = condition.message.as_deref()?.split([' ', ':']).next()?;
        Some((state, first_word.parse().ok()?))
    }

    fn condition(&self, name: &str) -> Option<&PersistentVolumeClaimCondition> {
        let conditions = self.object.status.as_ref()?.conditions.as_ref()?;
        conditions.iter().find(|condition| condition.type_ == name)
    }

    fn annotation(&self, name: &str) -> Option<&'a str> {
        self.object.metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }

    fn has_finalizer(&self, name: &str) -> bool {
        self.object.finalizers().iter().any(|finalizer| finalizer == name)
    }
}

impl fmt::Display for Pvc<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.object.name_any())
    }
}

impl KeyState {
    const ALL: [KeyState; 4] = [KeyState::Found, KeyState::Lost, KeyState::Awaited, KeyState::Refused];

    fn reason(self) -> &'static str {
        match self {
            KeyState::Found => "KeyFound",
            KeyState::Lost => "KeyLost",
            KeyState::Awaited => "KeyAwaited",
            KeyState::Refused => "Refused",
        }
    }
}

/// The annotation that named a PVC's class before there was a field for it. Kubernetes still reads it.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The external provisioner names a volume by the UID of the PVC that it is made for.
pub const PROVISIONED_PREFIX: &str = "pvc-";

/// The label by which a PVC that Velero restores selects the volume that Velero's data mover fills.
const VELERO_SELECTOR: &str = "velero.io/dynamic-pv-restore";

/// The API groups and kinds of sources from which the provisioner makes a volume itself.
const PROVISIONED_SOURCES: [(&str, &str); 2] =
    [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];

/// The finalizer that Kubernetes removes from a deleted PVC once no pod uses it.
const IN_USE_FINALIZER: &str = "kubernetes.io/pvc-protection";

/// Replaces a value that is too long to be a name. The replacement is no valid name either.
const TOO_LONG: &str = "(too long)";

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "5b8e7ad0-1c41-4d1e-9a53-f1f3a2ab3f10";

    fn stored(annotations: Value) -> PersistentVolumeClaim {
        let metadata = json!({"namespace": "vms", "name": "disk", "uid": UID, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "spec": {}})).unwrap()
    }

    fn naming(secret: &str) -> Value {
        json!({ SECRET_NAME_ANNOTATION: secret })
    }

    /// The PVC after the operator has told this.
    fn telling(mut object: PersistentVolumeClaim, state: KeyState, text: &str) -> PersistentVolumeClaim {
        let patch = Pvc::new(&object).unwrap().tell(state, text, Timestamp::UNIX_EPOCH).unwrap();
        object.status = serde_json::from_value(patch["status"].clone()).unwrap();
        object
    }

    fn key(object: &PersistentVolumeClaim) -> Key {
        Pvc::new(object).unwrap().key().unwrap()
    }

    fn name(text: &str) -> ObjectName {
        text.parse().unwrap()
    }

    fn own() -> ObjectName {
        name(&format!("{VOLUME_KEY_SECRET_PREFIX}{UID}"))
    }

    #[test]
    fn only_a_pvc_without_any_name_gets_a_new_key() {
        assert_eq!(key(&stored(json!({}))), Key::New(own()));
        assert_eq!(key(&stored(naming("a"))), Key::Named(name("a")));
        // An operator that could not make the key tries again.
        let failed = telling(stored(json!({})), KeyState::Awaited, &format!("{}: quota", own()));
        assert_eq!(key(&failed), Key::New(own()));
        // After the annotation was written, the key has existed.
        assert_eq!(key(&stored(naming(own().as_str()))), Key::Named(own()));
        for bad in ["", "A b", NAMESPACE_KEY_SECRET] {
            assert!(Pvc::new(&stored(naming(bad))).unwrap().key().is_err(), "{bad}");
        }
    }

    /// Prevents a PVC from getting another key after `kubectl replace` has removed its annotations.
    #[test]
    fn pvc_without_annotations_keeps_the_key_that_it_has_told() {
        for state in [KeyState::Found, KeyState::Lost] {
            for annotations in [json!({}), naming("other")] {
                assert_eq!(key(&telling(stored(annotations), state, "a: text")), Key::Known(name("a")));
            }
        }
        let awaited = |annotations| telling(stored(annotations), KeyState::Awaited, "a does not exist");
        assert_eq!(key(&awaited(json!({}))), Key::Named(name("a")));
        // A wrong name can be corrected until the key is found.
        assert_eq!(key(&awaited(naming("b"))), Key::Named(name("b")));
        assert_eq!(key(&telling(stored(json!({})), KeyState::Refused, "a label")), Key::New(own()));
    }

    #[test]
    fn trimmed_pvc_is_small_and_means_the_same() {
        let long = "ä".repeat(100_000);
        let metadata = json!({
            "namespace": "vms", "name": "disk", "uid": UID, "resourceVersion": "7",
            "deletionTimestamp": "2026-01-02T03:04:05Z", "finalizers": [PVC_FINALIZER, "other", IN_USE_FINALIZER],
            "labels": { ENCRYPTION: "true", KEY_FORM: "wrapped", "other": "x" },
            "annotations": {
                SECRET_NAME_ANNOTATION: "a", SECRET_NAMESPACE_ANNOTATION: "vms", CLASS_ANNOTATION: "fast", "note": long,
            },
        });
        let spec = json!({ "storageClassName": "slow", "volumeName": "pv", "accessModes": ["ReadWriteOnce"] });
        let whole = serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap();
        let whole = telling(whole, KeyState::Awaited, "b: text");
        let mut small = whole.clone();
        trim(&mut small);
        let (whole, small) = (Pvc::new(&whole).unwrap(), Pvc::new(&small).unwrap());
        assert!(serde_json::to_string(small.object).unwrap().len() < 1000);
        for (one, other) in [(&whole, &small), (&small, &whole)] {
            assert_eq!(
                (one.key(), one.secrets(), one.class_name()),
                (other.key(), other.secrets(), other.class_name())
            );
            assert_eq!((one.mark(None), one.waiting_since()), (other.mark(None), other.waiting_since()));
        }
        assert!(small.is_being_deleted() && small.is_held() && small.is_in_use() && small.is_bound());
        assert_eq!(small.object.labels().len(), 2);
        assert_eq!(small.object.resource_version().as_deref(), Some("7"));

        let mut named = stored(json!({ SECRET_NAME_ANNOTATION: long, CLASS_ANNOTATION: long }));
        trim(&mut named);
        let pvc = Pvc::new(&named).unwrap();
        assert!(pvc.key().is_err() && pvc.class_name().unwrap().parse::<ObjectName>().is_err());
        assert!(serde_json::to_string(&named).unwrap().len() < 1000);
    }

    #[test]
    fn nothing_is_patched_twice() {
        let object = telling(stored(naming("a")), KeyState::Found, "a");
        let pvc = Pvc::new(&object).unwrap();
        assert_eq!(pvc.tell(KeyState::Found, "a", Timestamp::now()), None);
        let patch = pvc.tell(KeyState::Lost, "a", Timestamp::now()).unwrap();
        assert_ne!(patch["status"]["conditions"][0]["lastTransitionTime"], json!(Time(Timestamp::UNIX_EPOCH)));
        let patch = pvc.mark(Some(&name("a"))).unwrap();
        let annotations = json!({ SECRET_NAMESPACE_ANNOTATION: "vms" });
        assert_eq!((&patch["metadata"]["annotations"], pvc.mark(None).is_some()), (&annotations, true));

        let mut object = stored(json!({ SECRET_NAME_ANNOTATION: "a", SECRET_NAMESPACE_ANNOTATION: "vms" }));
        object.metadata.finalizers = Some(vec![PVC_FINALIZER.to_owned()]);
        let pvc = Pvc::new(&object).unwrap();
        assert_eq!((pvc.mark(None), pvc.mark(Some(&name("a")))), (None, None));
    }
}
