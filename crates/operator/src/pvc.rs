//! What a PVC says about its key, and what the controller writes on it.
//!
//! A PVC keeps its key for as long as it exists. Three places name the key's Secret, and the first that does so counts:
//!
//! 1. The PVC's condition [`KEY_CONDITION`], once the key was found. `kubectl replace` leaves a PVC's status alone, and
//!    no backup restores it, so it tells what this very PVC has.
//! 2. The annotation of a PVC that comes from a backup, or whose user made the Secret. The key exists, or has existed:
//!    the controller waits for the Secret and never makes it.
//! 3. The PVC's UID. Nothing names a Secret, so the PVC is new. Its key's Secret has the UID in its name, and a
//!    controller that was interrupted finds what it has made.
//!
//! One thing counts more: the PVC's volume, which has a key already ([`binding`](super::binding)).

use std::fmt;

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimCondition, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
    TypedObjectReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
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

/// Leaves out what the controller does not need. Tenants can put a megabyte into each PVC.
pub fn trim(object: &mut PersistentVolumeClaim) {
    let mut metadata = watch::identity(&object.metadata);
    helper_pvc::keep_mark(&object.metadata, &mut metadata);
    let has = |names: &[&str], name: &str| names.contains(&name);
    metadata.finalizers = object.metadata.finalizers.take().map(|mut finalizers| {
        finalizers.retain(|name| has(&[PVC_FINALIZER, IN_USE_FINALIZER], name));
        finalizers
    });
    metadata.labels = object.metadata.labels.take().map(|mut labels| {
        labels.retain(|name, _| has(&[ENCRYPTION, KEY_FORM], name));
        labels
    });
    metadata.annotations = object.metadata.annotations.take().map(|mut annotations| {
        annotations.retain(|name, _| {
            let names = [SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION, CLASS_ANNOTATION];
            has(&names, name)
        });
        // All of them are names, and the API server does not check them.
        for value in annotations.values_mut().filter(|value| value.len() > SUBDOMAIN_LENGTH_MAX) {
            *value = TOO_LONG.to_owned();
        }
        annotations
    });
    object.metadata = metadata;
    if let Some(spec) = object.spec.take() {
        let PersistentVolumeClaimSpec { storage_class_name, volume_name, data_source_ref, selector, .. } = spec;
        // The API server does not limit its name.
        let data_source_ref =
            data_source_ref.map(|source| TypedObjectReference { name: String::new(), namespace: None, ..source });
        let selector = selector.and_then(|selector| selector.match_labels).map(|mut labels| {
            labels.retain(|name, _| name == VELERO_SELECTOR);
            LabelSelector { match_labels: Some(labels), ..Default::default() }
        });
        let spec = PersistentVolumeClaimSpec {
            storage_class_name,
            volume_name,
            data_source_ref,
            selector,
            ..Default::default()
        };
        object.spec = Some(spec);
    }
    if let Some(status) = object.status.take() {
        let conditions = status.conditions.map(|mut conditions| {
            conditions.retain(|condition| [KEY_CONDITION, COPIES_CONDITION].contains(&condition.type_.as_str()));
            conditions
        });
        object.status = Some(PersistentVolumeClaimStatus { conditions, phase: status.phase, ..Default::default() });
    }
}

impl<'a> Pvc<'a> {
    /// `None` if the object lacks what every stored object has.
    pub fn new(object: &'a PersistentVolumeClaim) -> Option<Pvc<'a>> {
        let namespace = object.metadata.namespace.as_deref()?.parse().ok()?;
        let uid = object.metadata.uid.as_deref()?;
        let own_secret = key_secret_of(uid)?;
        Some(Pvc { object, namespace, uid, own_secret })
    }

    /// The Secret of its key.
    ///
    /// # Errors
    ///
    /// [`NameError`] if its annotation is not the name of a Secret that can have a volume's key.
    pub fn key(&self) -> Result<Key, NameError> {
        let (known, awaited) = match self.told() {
            Some((KeyState::Found | KeyState::Lost, name)) => (name, None),
            Some((_, name)) => (None, name.filter(|name| *name != self.own_secret)),
            None => (None, None),
        };
        match (known, self.annotation(SECRET_NAME_ANNOTATION), awaited) {
            (Some(name), _, _) => Ok(Key::Known(name)),
            (None, Some(NAMESPACE_KEY_SECRET), _) => Err(NameError::Object),
            (None, Some(name), _) => Ok(Key::Named(name.parse()?)),
            (None, None, Some(name)) => Ok(Key::Named(name)),
            (None, None, None) => Ok(Key::New(self.own_secret.clone())),
        }
    }

    /// Every Secret that may have this PVC's finalizer.
    pub fn secrets(&self) -> Vec<ObjectName> {
        let told = self.told().and_then(|(_, name)| name);
        let annotated = self.annotation(SECRET_NAME_ANNOTATION).and_then(|name| name.parse().ok());
        let mut names = vec![self.own_secret.clone()];
        for name in told.into_iter().chain(annotated) {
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

    /// Whether it has the controller's finalizer.
    pub fn is_held(&self) -> bool {
        self.has_finalizer(PVC_FINALIZER)
    }

    /// Whether a pod uses it. Kubernetes keeps such a PVC even after its deletion.
    pub fn is_in_use(&self) -> bool {
        self.has_finalizer(IN_USE_FINALIZER)
    }

    /// Whether it has its volume, or names one that it is to have.
    pub fn is_bound(&self) -> bool {
        self.volume_name().is_some()
    }

    /// Whether Kubernetes has bound it to its volume.
    pub fn has_volume(&self) -> bool {
        self.object.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
    }

    /// The name of its PersistentVolume.
    pub fn volume_name(&self) -> Option<&'a str> {
        self.object.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
    }

    /// Whether its volume was made for another PVC or by a person.
    pub fn has_adopted_volume(&self) -> bool {
        self.volume_name().is_some_and(|name| name.strip_prefix(PROVISIONED_PREFIX) != Some(self.uid))
    }

    /// Whether another program makes its volume, under a PVC of its own, and fills it. CDI and Velero do so. The provisioner
    /// leaves such PVCs alone.
    pub fn is_populated(&self) -> bool {
        let source = self.object.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
        let of_provisioner = |source: &TypedObjectReference| {
            let group = source.api_group.as_deref().unwrap_or_default();
            PROVISIONED_SOURCES.contains(&(group, source.kind.as_str()))
        };
        let selected = self.object.spec.as_ref().and_then(|spec| spec.selector.as_ref()?.match_labels.as_ref());
        source.is_some_and(|source| !of_provisioner(source))
            || selected.is_some_and(|labels| labels.contains_key(VELERO_SELECTOR))
    }

    /// Whether it is to be filled from a snapshot, and names a key that was made for another PVC. KubeVirt's restore copies the
    /// annotations of the original, which may be gone by now, and its Secret, too.
    pub fn is_restored(&self) -> bool {
        let source = self.object.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
        self.named_uid().is_some() && source.is_some_and(|source| source.kind == "VolumeSnapshot")
    }

    /// Whether CDI or Velero has made it for a PVC in another namespace.
    pub fn is_foreign_helper(&self) -> bool {
        helper_pvc::is_foreign(&self.object.metadata)
    }

    /// Whether it has the annotation with its Secret's namespace, which people need not write.
    pub fn names_namespace(&self) -> bool {
        self.annotation(SECRET_NAMESPACE_ANNOTATION).is_some()
    }

    /// Whether its annotations are those of a PVC in another namespace, which a program has copied.
    pub fn names_foreign_secret(&self) -> bool {
        self.annotation(SECRET_NAMESPACE_ANNOTATION).is_some_and(|namespace| namespace != self.namespace.as_str())
    }

    /// The UID of the PVC for which the controller would have made the Secret that this one was created with, if that is another
    /// PVC.
    pub fn named_uid(&self) -> Option<&'a str> {
        self.annotation(SECRET_NAME_ANNOTATION)?.strip_prefix(VOLUME_KEY_SECRET_PREFIX).filter(|uid| *uid != self.uid)
    }

    /// Whether the controller has said anything about its key.
    pub fn is_told(&self) -> bool {
        self.condition(KEY_CONDITION).is_some()
    }

    /// The name of its StorageClass. The older annotation wins over the field, as in Kubernetes.
    pub fn class_name(&self) -> Option<&str> {
        let field = self.object.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        self.annotation(CLASS_ANNOTATION).or(field)
    }

    /// The PVC's name, if it is short enough for a label.
    pub fn label_value(&self) -> Option<PvcLabel> {
        self.object.name_any().parse().ok()
    }

    /// The value of the label by which a Secret names it.
    pub fn label(&self) -> Option<String> {
        self.label_value().map(|_| self.object.name_any())
    }

    /// A strategic merge patch that adds the controller's finalizer and, with a Secret, the two annotations that name it.
    /// `None` if it has them.
    pub fn mark(&self, secret: Option<&ObjectName>) -> Option<Value> {
        let wanted = secret.map(|secret| {
            [(SECRET_NAME_ANNOTATION, secret.as_str()), (SECRET_NAMESPACE_ANNOTATION, self.namespace.as_str())]
        });
        let missing = wanted.into_iter().flatten().filter(|&(name, value)| self.annotation(name) != Some(value));
        let annotations: serde_json::Map<_, _> = missing.map(|(name, value)| (name.to_owned(), value.into())).collect();
        let is_marked = self.is_held() && annotations.is_empty();
        let metadata = json!({ "uid": self.uid, "finalizers": [PVC_FINALIZER], "annotations": annotations });
        (!is_marked).then(|| json!({ "metadata": metadata }))
    }

    /// A strategic merge patch that removes the controller's finalizer.
    pub fn let_go(&self) -> Value {
        json!({ "metadata": { "uid": self.uid, "$deleteFromPrimitiveList/finalizers": [PVC_FINALIZER] } })
    }

    /// A strategic merge patch of the PVC's status that tells its state. `None` if the PVC tells it already. `text`
    /// begins with the name of the Secret, except for [`KeyState::Refused`].
    pub fn tell(&self, state: KeyState, text: &str, now: Timestamp) -> Option<Value> {
        self.tell_condition((KEY_CONDITION, state == KeyState::Found), state.reason(), text, now)
    }

    /// The same for the copies of its volume.
    pub fn tell_copies(&self, is_whole: bool, text: &str, now: Timestamp) -> Option<Value> {
        let reason = if is_whole { "AllInSync" } else { "Degraded" };
        self.tell_condition((COPIES_CONDITION, is_whole), reason, text, now)
    }

    fn tell_condition(&self, (name, is_true): (&str, bool), reason: &str, text: &str, now: Timestamp) -> Option<Value> {
        let status = if is_true { "True" } else { "False" };
        let before = self.condition(name);
        let is = |condition: &PersistentVolumeClaimCondition| {
            (condition.reason.as_deref(), condition.message.as_deref()) == (Some(reason), Some(text))
        };
        if before.is_some_and(is) {
            return None;
        }
        let since =
            before.filter(|before| before.status == status).and_then(|before| before.last_transition_time.clone());
        let condition = json!({
            "type": name, "status": status, "reason": reason, "message": text,
            "lastTransitionTime": since.unwrap_or(Time(now)),
        });
        Some(json!({ "metadata": { "uid": self.uid }, "status": { "conditions": [condition] } }))
    }

    /// Since when the PVC has no key that it could use, as far as it tells.
    pub fn waiting_since(&self) -> Option<Timestamp> {
        let condition = self.condition(KEY_CONDITION).filter(|condition| condition.status == "False")?;
        condition.last_transition_time.as_ref().map(|time| time.0)
    }

    /// The state and the Secret in the PVC's condition.
    fn told(&self) -> Option<(KeyState, Option<ObjectName>)> {
        let condition = self.condition(KEY_CONDITION)?;
        let state = KeyState::ALL.into_iter().find(|state| condition.reason.as_deref() == Some(state.reason()))?;
        let first_word = condition.message.as_deref()?.split([' ', ':']).next()?;
        Some((state, first_word.parse().ok().filter(|_| state != KeyState::Refused)))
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

/// Named a PVC's class before there was a field for it. Kubernetes still reads it.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// The external provisioner names a volume by the UID of the PVC that it is made for.
pub const PROVISIONED_PREFIX: &str = "pvc-";

/// Velero's data mover has a restored PVC select the volume that it fills by this label.
const VELERO_SELECTOR: &str = "velero.io/dynamic-pv-restore";

/// The API groups and kinds of sources from which the provisioner makes a volume itself.
const PROVISIONED_SOURCES: [(&str, &str); 2] =
    [("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")];

/// Kubernetes removes it from a PVC that is being deleted once no pod uses it.
const IN_USE_FINALIZER: &str = "kubernetes.io/pvc-protection";

/// Stands for a value that is too long to be a name. It is none either.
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

    /// The PVC after the controller has told this.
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
        // A controller that could not make the key tries again.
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
