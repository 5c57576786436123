//! Makes new keys, as Secret manifests for `kubectl` or for the API server.
//!
//! A manifest has keys in the clear (base64 does not hide them). Its memory is wiped, and it belongs into a file that
//! only its owner can read, or into a pipe.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use uuid::Uuid;
use zeroize::Zeroizing;

use super::error::KeyError;
use super::manifest::Secret;
use super::names::{self, ObjectName};
use super::secret::{self, NamespaceKey, NamespaceKeys};
use crypto::xts::{XtsKey, XtsKeyError};
use process::alloc::Wiping;

pub use super::names::{NameError, Namespace};

#[derive(Debug, Default)]
pub struct KeyRequest {
    /// The namespace of the Secrets. Without one, `kubectl` chooses.
    pub namespace: Option<Namespace>,
    /// The PVC that the volume key is for, recorded as a label.
    pub pvc: Option<PvcLabel>,
    /// The namespace's keys. Without them, the manifest includes a new namespace key.
    pub namespace_keys: Option<NamespaceKeys>,
    /// Whether to leave out the clear key, so that the volume's Secret alone reveals nothing.
    pub wrapped_only: bool,
}

/// Makes a volume key and returns its manifest in YAML, followed by the manifest of the namespace key if that is new
/// too.
pub fn generate(request: &KeyRequest) -> Result<Zeroizing<String>, KeyError> {
    manifest_of(&new_volume_key()?, request)
}

/// As [`generate`], for a volume key that exists.
pub fn manifest_of(key: &XtsKey, request: &KeyRequest) -> Result<Zeroizing<String>, KeyError> {
    let _wiping = Wiping::start();
    let fresh = match request.namespace_keys {
        Some(_) => None,
        None => Some(NamespaceKey::generate()?),
    };
    let namespace_key =
        request.namespace_keys.as_ref().map(NamespaceKeys::for_wrapping).or(fresh.as_ref()).expect("one or the other");
    let wrapping = secret::wrap(key, namespace_key)?;

    let mut text = Zeroizing::new(String::with_capacity(TEXT_BYTES));
    let name = format!("{}{}", names::VOLUME_KEY_SECRET_PREFIX, Uuid::new_v4());
    write_head(&mut text, &name, names::VOLUME_KEY_COMPONENT, request, request.pvc.as_ref());
    if !request.wrapped_only {
        write_field(&mut text, "key", key.bytes());
    }
    write_field(&mut text, "iv", &wrapping.iv);
    write_field(&mut text, "vuk", &wrapping.vuk);
    write_field(&mut text, "hmac", &wrapping.hmac);
    if let Some(fresh) = &fresh {
        text.push_str("---\n");
        text.push_str(WARNING);
        write_head(&mut text, names::NAMESPACE_KEY_SECRET, names::NAMESPACE_KEY_COMPONENT, request, None);
        write_field(&mut text, "key", fresh.bytes());
    }
    Ok(text)
}

/// The manifest of the key of a host's disk. Its first line tells it from a wrapping key.
pub fn disk_key_manifest(key: &XtsKey) -> Result<Zeroizing<String>, KeyError> {
    let _wiping = Wiping::start();
    let manifest = manifest_of(key, &KeyRequest::default())?;
    Ok(Zeroizing::new(format!("{}\n{}", crate::saved::DISK_HEADING, *manifest)))
}

/// A comment in the manifest, for the person who is about to apply it.
const WARNING: &str = "\
# A new key for the namespace. Never let it replace one that is there already: what is wrapped under that one would be\n\
# unreadable. kubectl create leaves it alone, kubectl apply does not; --namespace-key makes a manifest without this.\n";

/// The Secret of a volume key in JSON, for the API server. It has the clear key unless it is `wrapped_only`, and this
/// finalizer. The caller holds a [`Wiping`] guard.
pub fn volume_secret(
    name: &ObjectName,
    pvc: Option<&PvcLabel>,
    finalizer: &str,
    key: &XtsKey,
    wrapped_only: bool,
    namespace_keys: &NamespaceKeys,
) -> Result<Vec<u8>, KeyError> {
    let wrapping = secret::wrap(key, namespace_keys.for_wrapping())?;
    let mut data = BTreeMap::new();
    if !wrapped_only {
        data.insert(names::KEY_FIELD, Some(STANDARD.encode(key.bytes())));
    }
    for (field, value) in wrapping.fields() {
        data.insert(field, value.map(|value| STANDARD.encode(value)));
    }
    let mut labels = BTreeMap::from(labels(names::VOLUME_KEY_COMPONENT));
    if let Some(PvcLabel(pvc)) = pvc {
        labels.insert(names::PVC_LABEL, pvc.as_str());
    }
    let metadata = json!({"name": name.as_str(), "labels": labels, "finalizers": [finalizer]});
    Ok(object(&metadata, &json!(data)))
}

/// The copy of a key's Secret in which all values are text, in JSON, for the API server. Its fields have the Secret's
/// names, and their values are its values in base64. Kubernetes deletes it with its `owner`, an owner reference. The
/// caller holds a [`Wiping`] guard.
///
/// With `replaced_version`, the API server takes the object only in place of that resource version.
///
/// # Errors
///
/// [`KeyError`] if a field cannot be decoded.
pub fn text_copy(
    copy: &ObjectName,
    owner: &Value,
    secret: &Secret,
    replaced_version: Option<&str>,
) -> Result<Vec<u8>, KeyError> {
    let mut data = BTreeMap::new();
    for field in secret::FIELDS {
        if let Some(value) = secret.field(field)? {
            data.insert(field, STANDARD.encode(Zeroizing::new(STANDARD.encode(&*value)).as_bytes()));
        }
    }
    let labels = BTreeMap::from(labels(names::TEXT_COMPONENT));
    let mut metadata = json!({"name": copy.as_str(), "labels": labels, "ownerReferences": [owner]});
    if let Some(version) = replaced_version {
        metadata["resourceVersion"] = version.into();
    }
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": names::TEXT_TYPE, "metadata": metadata, "data": data,
    });
    Ok(object.to_string().into_bytes())
}

/// The Secret in which a volume of the CSI driver has its key, in JSON, for the API server. Its values are text, with
/// which the driver was called. A finalizer keeps it until the volume is deleted. The caller holds a [`Wiping`] guard.
pub fn secret_of_volume(name: &ObjectName, fields: &HashMap<String, String>) -> Vec<u8> {
    let data: BTreeMap<_, _> =
        fields.iter().map(|(field, text)| (field, Zeroizing::new(STANDARD.encode(text)))).collect();
    let data: BTreeMap<_, _> = data.iter().map(|(field, text)| (field, text.as_str())).collect();
    let labels = BTreeMap::from(labels(names::VOLUME_COMPONENT));
    let metadata = json!({"name": name.as_str(), "labels": labels, "finalizers": [names::VOLUME_FINALIZER]});
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": names::TEXT_TYPE, "metadata": metadata, "data": data,
    });
    object.to_string().into_bytes()
}

/// The same, from a PVC's Secret with this `key`, which that Secret may have only in wrapped form.
///
/// # Errors
///
/// [`KeyError`] if a field cannot be decoded.
pub fn copy_for_volume(name: &ObjectName, secret: &Secret, key: &XtsKey) -> Result<Vec<u8>, KeyError> {
    Ok(secret_of_volume(name, &with_clear_key(fields_as_text(secret)?, key)))
}

/// Adds the clear key to the fields of its Secret.
pub fn with_clear_key(mut fields: HashMap<String, String>, key: &XtsKey) -> HashMap<String, String> {
    fields.insert(names::KEY_FIELD.to_owned(), STANDARD.encode(key.bytes()));
    fields
}

/// The fields of a Secret for a key that has lost all its Secrets. No stored key opens the wrapped form in them. The caller holds a
/// [`Wiping`] guard.
pub fn fields_of_key(key: &XtsKey) -> Result<HashMap<String, String>, KeyError> {
    let wrapping = secret::wrap(key, &NamespaceKey::generate()?)?;
    let encode = |(field, value): (&str, Option<&[u8]>)| Some((field.to_owned(), STANDARD.encode(value?)));
    Ok(with_clear_key(wrapping.fields().into_iter().filter_map(encode).collect(), key))
}

/// The fields of a PVC's Secret, as Kubernetes would pass them to a CSI driver from the copy with text.
///
/// # Errors
///
/// [`KeyError`] if a field cannot be decoded.
pub fn fields_as_text(secret: &Secret) -> Result<HashMap<String, String>, KeyError> {
    let mut fields = HashMap::new();
    for field in [names::KEY_FIELD, "iv", "vuk", "hmac"] {
        fields.extend(secret.field(field)?.map(|value| (field.to_owned(), STANDARD.encode(value))));
    }
    Ok(fields)
}

/// Makes a namespace key and returns its Secret in JSON. The caller holds a [`Wiping`] guard.
pub fn namespace_secret() -> Result<Vec<u8>, KeyError> {
    let key = NamespaceKey::generate()?;
    let labels = BTreeMap::from(labels(names::NAMESPACE_KEY_COMPONENT));
    let metadata = json!({"name": names::NAMESPACE_KEY_SECRET, "labels": labels});
    Ok(object(&metadata, &json!({names::KEY_FIELD: STANDARD.encode(key.bytes())})))
}

fn object(metadata: &Value, data: &Value) -> Vec<u8> {
    let object = json!({"apiVersion": "v1", "kind": "Secret", "type": "Opaque", "metadata": metadata, "data": data});
    object.to_string().into_bytes()
}

fn labels(component: &'static str) -> [(&'static str, &'static str); 3] {
    [
        (names::COMPONENT_LABEL, component),
        (names::MANAGED_BY_LABEL, names::SEALBLK),
        (names::NAME_LABEL, names::SEALBLK),
    ]
}

/// Makes a random volume key.
pub fn new_volume_key() -> Result<XtsKey, KeyError> {
    XtsKey::generate().map_err(|error| match error {
        XtsKeyError::Memory(error) => KeyError::Memory(error),
        XtsKeyError::Random(error) => KeyError::Random(error),
        // The length is right, and two random halves of 256 bits are equal only if the random number generator is
        // broken.
        XtsKeyError::Length(_) | XtsKeyError::EqualHalves => KeyError::Random(getrandom::Error::UNEXPECTED),
    })
}

/// Name of a PVC that is short enough for a label's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcLabel(ObjectName);

impl FromStr for PvcLabel {
    type Err = NameError;

    fn from_str(text: &str) -> Result<PvcLabel, NameError> {
        let name: ObjectName = text.parse().map_err(|_| NameError::Pvc)?;
        if text.len() <= names::LABEL_LENGTH_MAX { Ok(PvcLabel(name)) } else { Err(NameError::Pvc) }
    }
}

fn write_head(text: &mut String, name: &str, component: &'static str, request: &KeyRequest, pvc: Option<&PvcLabel>) {
    text.push_str("apiVersion: v1\nkind: Secret\nmetadata:\n");
    let _ = writeln!(text, "  name: {name}");
    // In quotes: without them YAML reads names such as `1234` or `true` as numbers and booleans.
    if let Some(namespace) = &request.namespace {
        let _ = writeln!(text, "  namespace: \"{namespace}\"");
    }
    text.push_str("  labels:\n");
    for (label, value) in labels(component) {
        let _ = writeln!(text, "    {label}: {value}");
    }
    if let Some(PvcLabel(pvc)) = pvc {
        let _ = writeln!(text, "    {}: \"{pvc}\"", names::PVC_LABEL);
    }
    text.push_str("type: Opaque\ndata:\n");
}

fn write_field(text: &mut String, field: &str, bytes: &[u8]) {
    let _ = write!(text, "  {field}: ");
    STANDARD.encode_string(bytes, text);
    text.push('\n');
}

/// Room for two manifests, so that the text never moves while it grows.
const TEXT_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_has_names_labels_and_fields() {
        let request = KeyRequest {
            namespace: Some("vms".parse().unwrap()),
            pvc: Some("1234".parse().unwrap()),
            ..KeyRequest::default()
        };
        let text = generate(&request).unwrap();
        let documents: Vec<&str> = text.split("---\n").collect();
        assert_eq!(documents.len(), 2);

        let volume: serde_json::Value = serde_saphyr::from_str(documents[0]).unwrap();
        let name = volume["metadata"]["name"].as_str().unwrap();
        let id = Uuid::parse_str(name.strip_prefix("storageos-volume-key-").unwrap()).unwrap();
        assert_eq!(id.get_version_num(), 4);
        assert_eq!(volume["apiVersion"], "v1");
        assert_eq!(volume["kind"], "Secret");
        assert_eq!(volume["metadata"]["namespace"], "vms");
        assert_eq!(volume["metadata"]["labels"]["storageos.com/pvc"], "1234");
        assert_eq!(volume["metadata"]["labels"]["app.kubernetes.io/managed-by"], "sealblk");
        let bytes = |value: &serde_json::Value| STANDARD.decode(value.as_str().unwrap()).unwrap().len();
        let lengths = ["key", "iv", "vuk", "hmac"].map(|field| bytes(&volume["data"][field]));
        assert_eq!(lengths, [64, 32, 80, 32]);

        let namespace: serde_json::Value = serde_saphyr::from_str(documents[1]).unwrap();
        assert_eq!(namespace["metadata"]["name"], "storageos-namespace-key");
        assert_eq!(namespace["metadata"]["namespace"], "vms");
        assert_eq!(bytes(&namespace["data"]["key"]), 32);
        assert!(text.len() <= TEXT_BYTES, "{} bytes: the text has moved", text.len());
    }

    #[test]
    fn a_wrapped_only_secret_has_no_clear_key() {
        let namespace_keys = Some(NamespaceKey::generate().unwrap().into());
        let text = generate(&KeyRequest { namespace_keys, wrapped_only: true, ..KeyRequest::default() }).unwrap();
        let volume: serde_json::Value = serde_saphyr::from_str(&text).unwrap();
        assert!(volume["data"]["key"].is_null());
        assert!(volume["data"]["vuk"].is_string());
        assert!(!text.contains("storageos-namespace-key"));
    }

    #[test]
    fn names_that_kubernetes_refuses_are_refused() {
        let long = "a".repeat(64);
        for name in ["", "-a", "a-", "A", "a_b", "a b", "a\nb", "a\"b", "ä", &long] {
            assert_eq!(name.parse::<Namespace>(), Err(NameError::Namespace), "{name:?}");
            assert_eq!(name.parse::<PvcLabel>(), Err(NameError::Pvc), "{name:?}");
        }
        assert!("a.b".parse::<Namespace>().is_err());
        assert!("a.b".parse::<PvcLabel>().is_ok());
        assert!("a-1".parse::<Namespace>().is_ok());
    }
}
