//! Names of Secrets, fields, labels and annotations in a cluster: those of StorageOS, so that its volumes can be
//! opened, and sealblk's own.

pub use cluster_names::name::{CSI_DRIVER, LABEL_LENGTH_MAX, NameError, Namespace, ObjectName, SYSTEM_NAMESPACE};

/// The Secret that holds a namespace's key.
pub const NAMESPACE_KEY_SECRET: &str = "storageos-namespace-key";

/// The Secret that holds a cluster's wrapping key, in the namespace of the driver.
pub const WRAPPING_KEY_SECRET: &str = "sealblk-wrapping-key";
/// The name of a volume key's Secret is this and a random UUID.
pub const VOLUME_KEY_SECRET_PREFIX: &str = "storageos-volume-key-";

/// Field of a namespace key's Secret: the key.
pub const KEY_FIELD: &str = "key";

/// Field of a namespace key's Secret, only during a rotation: the new key.
pub const NEXT_KEY_FIELD: &str = "next";

/// Field of a namespace key's Secret: earlier keys, concatenated. Some volume keys are still wrapped under them,
/// because no rotation could rewrap them.
pub const OLD_KEYS_FIELD: &str = "old";

/// Label of a volume key's Secret: the PVC that it is for.
pub const PVC_LABEL: &str = "storageos.com/pvc";

/// Label of a PVC, and parameter of a storage class, that asks for encryption.
pub const ENCRYPTION: &str = "storageos.com/encryption";

/// Annotation of a PVC: the name of its key's Secret.
pub const SECRET_NAME_ANNOTATION: &str = "storageos.com/encryption-secret-name";

/// Annotation of a PVC: the namespace of its key's Secret, which is the PVC's own.
pub const SECRET_NAMESPACE_ANNOTATION: &str = "storageos.com/encryption-secret-namespace";

/// Annotation of a PVC: the provisioner that is to make its volume now. Usually Kubernetes writes it.
pub const PROVISIONER_ANNOTATION: &str = "volume.kubernetes.io/storage-provisioner";

/// Its older name. Kubernetes writes both, and older provisioners know only this one.
pub const OLD_PROVISIONER_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-provisioner";

/// Annotation of a PersistentVolume: the name of the Secret that the driver gets to delete the volume.
pub const DELETION_SECRET_NAME_ANNOTATION: &str = "volume.kubernetes.io/provisioner-deletion-secret-name";

/// Annotation of a PersistentVolume: the namespace of that Secret.
pub const DELETION_SECRET_NAMESPACE_ANNOTATION: &str = "volume.kubernetes.io/provisioner-deletion-secret-namespace";

/// Attribute of a PersistentVolume: the Secret with the volume's key, as `NAMESPACE/NAME`.
pub const KEY_SECRET_ATTRIBUTE: &str = "sealblk.io/key-secret";

/// Attribute of a PersistentVolume whose pods get a block device or a file system: the kind in the volume's spec.
pub const KIND_ATTRIBUTE: &str = "sealblk.io/kind";

/// Finalizer of the Secret in which a volume has its key, until the volume is deleted.
pub const VOLUME_FINALIZER: &str = "sealblk.io/volume";

/// Finalizer of a PVC that has a key, until the key's Secret has lost the finalizer of this PVC.
pub const PVC_FINALIZER: &str = "sealblk.io/key-protection";

/// Finalizers of a volume key's Secret begin with this. The UID of a PVC that uses the key follows.
pub const SECRET_FINALIZER_PREFIX: &str = "claim.sealblk.io/";

/// The finalizer by which the first release protected a Secret, for all its PVCs together.
pub const OLD_SECRET_FINALIZER: &str = "sealblk.io/pvc-protection";

/// Condition in a PVC's status: whether it has its key.
pub const KEY_CONDITION: &str = "sealblk.io/KeyReady";

/// Condition in a PVC's status: whether all copies of its volume are in sync.
pub const COPIES_CONDITION: &str = "sealblk.io/CopiesInSync";

/// The copy of a Secret in which all values are text has its name with this at the end.
pub const TEXT_SUFFIX: &str = "-text";

/// The type of such a copy.
pub const TEXT_TYPE: &str = "sealblk.io/key-text";

/// Label of a PVC, and parameter of a storage class: the form in which the Secret has the key.
pub const KEY_FORM: &str = "sealblk.io/key-form";

/// Value of [`KEY_FORM`]: in the clear and wrapped, as StorageOS does. The default.
pub const KEY_FORM_CLEAR: &str = "clear";

/// Value of [`KEY_FORM`]: wrapped under the namespace's key only.
pub const KEY_FORM_WRAPPED: &str = "wrapped";

/// Label of every object that sealblk makes.
pub const NAME_LABEL: &str = "app.kubernetes.io/name";

/// Label that names the purpose of each object that sealblk makes.
pub const COMPONENT_LABEL: &str = "app.kubernetes.io/component";

/// Label of every object that sealblk makes.
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";

/// Value of [`NAME_LABEL`] and [`MANAGED_BY_LABEL`].
pub const SEALBLK: &str = "sealblk";

/// Value of [`COMPONENT_LABEL`].
pub const VOLUME_KEY_COMPONENT: &str = "volume-key";

/// Value of [`COMPONENT_LABEL`].
pub const NAMESPACE_KEY_COMPONENT: &str = "namespace-key";

/// Value of [`COMPONENT_LABEL`].
pub const TEXT_COMPONENT: &str = "key-text";

/// Value of [`COMPONENT_LABEL`]: the Secret beside a `Volume`.
pub const VOLUME_COMPONENT: &str = "volume";

/// The Secret of a namespace's key.
pub fn namespace_key_secret() -> ObjectName {
    NAMESPACE_KEY_SECRET.parse().expect("the constant is the name of an object")
}

/// The Secret that the controller makes for the object with this UID.
pub fn key_secret_of(uid: &str) -> Option<ObjectName> {
    format!("{VOLUME_KEY_SECRET_PREFIX}{uid}").parse().ok()
}

/// The copy of a Secret in which all values are text. `None` if its name would be too long.
pub fn text_copy(secret: &ObjectName) -> Option<ObjectName> {
    format!("{secret}{TEXT_SUFFIX}").parse().ok()
}

/// The Secret of which this one is the copy with text, by its name.
pub fn original_of(copy: &ObjectName) -> Option<ObjectName> {
    copy.as_str().strip_suffix(TEXT_SUFFIX)?.parse().ok()
}
