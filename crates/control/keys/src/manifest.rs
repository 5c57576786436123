//! Parses Secret manifests in YAML or JSON, as `kubectl` does.
//!
//! It reads a Secret's name and data and ignores all other fields. Values stay encoded, in memory that is wiped, until
//! the caller asks for a field. As in Kubernetes, a field of `stringData` overrides the one of the same name in `data`.
//!
//! The parsers' own messages quote the value that they cannot read, which may be a key. So errors have only the line
//! and the column.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serializer;
use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_saphyr::DuplicateKeyPolicy;
use zeroize::Zeroizing;

use super::error::{KeyError, KeyOrigin};
use super::names::{Namespace, ObjectName, TEXT_TYPE};
use process::small_file;

/// One Secret of a manifest.
pub struct Secret {
    origin: KeyOrigin,
    resource_version: Option<String>,
    uid: Option<String>,
    deleting: bool,
    finalizers: Vec<String>,
    owners: Vec<Owner>,
    kind: Option<String>,
    data: BTreeMap<String, FieldValue>,
    string_data: BTreeMap<String, FieldValue>,
}

impl Secret {
    pub fn origin(&self) -> &KeyOrigin {
        &self.origin
    }

    /// Whether it is being deleted, and only its finalizers keep it.
    pub fn is_being_deleted(&self) -> bool {
        self.deleting
    }

    /// Whether it has this finalizer.
    pub fn has_finalizer(&self, finalizer: &str) -> bool {
        self.finalizers.iter().any(|own| own == finalizer)
    }

    pub fn finalizers(&self) -> impl Iterator<Item = &str> {
        self.finalizers.iter().map(String::as_str)
    }

    /// Whether Kubernetes deletes this Secret together with that one.
    pub fn is_owned_by(&self, owner: &Secret) -> bool {
        self.owners.iter().any(|reference| reference.uid == owner.uid)
    }

    /// Whether it is a copy in which all values are text.
    pub fn is_text(&self) -> bool {
        self.kind.as_deref() == Some(TEXT_TYPE)
    }

    /// The API server's version of the Secret as it was read.
    pub fn resource_version(&self) -> Option<&str> {
        self.resource_version.as_deref()
    }

    /// The API server's unique id, which a later Secret of the same name does not share.
    pub fn uid(&self) -> Option<&str> {
        self.uid.as_deref()
    }

    /// Whether the field exists, with any value.
    pub fn has(&self, field: &str) -> bool {
        self.string_data.contains_key(field) || self.data.contains_key(field)
    }

    /// The decoded bytes of a field. Of a copy with text these are those of the original.
    pub fn field(&self, field: &'static str) -> Result<Option<Zeroizing<Vec<u8>>>, KeyError> {
        let not_text = || KeyError::NotText { origin: self.origin.clone(), field };
        if let Some(value) = self.string_data.get(field) {
            let text = value.text().ok_or_else(not_text)?;
            return Ok(Some(Zeroizing::new(text.as_bytes().to_vec())));
        }
        let Some(value) = self.data.get(field) else {
            return Ok(None);
        };
        let mut decoded = decode(value.text().ok_or_else(not_text)?);
        if self.is_text() || self.has_key_as_text() {
            decoded = decoded.and_then(|text| decode(std::str::from_utf8(&text).ok()?));
        }
        decoded.map(Some).ok_or_else(|| KeyError::Base64 { origin: self.origin.clone(), field })
    }

    /// Whether `key` has the base64 of a volume key, as in the Secret that a StorageClass names. The kubelet passes only text.
    fn has_key_as_text(&self) -> bool {
        let key = || decode(std::str::from_utf8(&decode(self.data.get("key")?.text()?)?).ok()?);
        key().is_some_and(|key| key.len() == crypto::xts::KEY_BYTES)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [redacted]", self.origin)
    }
}

/// Reads the Secrets of a manifest, and skips documents of other kinds. Lists, as `kubectl get` prints them, are
/// searched if no document is a Secret itself.
///
/// # Errors
///
/// [`KeyError`] when `content` is not a manifest or has no Secret. The message also mentions `raw_key_bytes`, the
/// length of a raw key.
pub fn parse(path: &Path, content: &[u8], raw_key_bytes: usize) -> Result<Vec<Secret>, KeyError> {
    let not_a_key =
        || KeyError::NotAKey { path: path.to_owned(), length_bytes: content.len(), expected_bytes: raw_key_bytes };
    let text = small_file::as_utf8(content);
    let text = std::str::from_utf8(&text).map_err(|_| not_a_key())?;
    let syntax = |(line, column)| KeyError::Syntax {
        path: path.to_owned(),
        length_bytes: content.len(),
        expected_bytes: raw_key_bytes,
        line,
        column,
        remedy: small_file::flaw_of_yaml(text, line).unwrap_or("correct it"),
    };
    let mut manifests: Vec<Manifest> = documents(text).map_err(syntax)?;
    let has_kind = |kind: &str| manifests.iter().any(|manifest| manifest.kind.as_deref() == Some(kind));
    if !has_kind("Secret") && (has_kind("List") || has_kind("SecretList")) {
        let lists: Vec<ListInFile> = documents(text).map_err(syntax)?;
        manifests = lists.into_iter().flat_map(ListInFile::into_items).collect();
        if manifests.is_empty() {
            return Err(KeyError::EmptyList { path: path.to_owned() });
        }
    }

    let mut secrets = Vec::new();
    let mut other_kind = None;
    for manifest in manifests {
        match manifest.kind.as_deref() {
            Some("Secret") => secrets.push(manifest.into_secret(path)),
            Some(kind) => other_kind = Some(printable(kind)),
            None => {}
        }
    }
    match (secrets.is_empty(), other_kind) {
        (false, _) => Ok(secrets),
        (true, Some(kind)) => Err(KeyError::WrongKind { path: path.to_owned(), kind }),
        (true, None) => Err(not_a_key()),
    }
}

/// Parses a Secret that an API server has sent. None if the answer is anything else.
pub fn parse_object(origin: KeyOrigin, content: &[u8]) -> Option<Secret> {
    let manifest: Manifest = serde_json::from_slice(content).ok()?;
    let is_secret = manifest.kind.as_deref() == Some("Secret");
    is_secret.then(|| manifest.with_origin(origin))
}

/// One page of a namespace's Secrets.
pub struct SecretPage {
    /// The Secrets whose names are valid.
    pub secrets: Vec<(ObjectName, Secret)>,
    /// The token that continues the list; empty on the last page.
    pub next: String,
}

/// Parses a list of Secrets that an API server has sent. None if the answer is anything else.
pub fn parse_page(namespace: &Namespace, content: &[u8]) -> Option<SecretPage> {
    let list: List = serde_json::from_slice(content).ok()?;
    if list.kind != "SecretList" {
        return None;
    }
    let named = list.items.into_iter().filter_map(|item| {
        let name: ObjectName = item.metadata.as_ref()?.name.as_deref()?.parse().ok()?;
        let secret = item.with_origin(KeyOrigin::cluster(namespace, &name));
        Some((name, secret))
    });
    Some(SecretPage { secrets: named.collect(), next: list.metadata.next })
}

/// A JSON merge patch (RFC 7386) that changes fields of a Secret and removes those with `None`. The API server applies
/// it only while the Secret is at `resource_version`. The caller holds a [`Wiping`](process::alloc::Wiping) guard.
pub fn merge_patch(resource_version: &str, fields: &[(&str, Option<&[u8]>)]) -> Vec<u8> {
    let data: BTreeMap<&str, Option<Zeroizing<String>>> = fields
        .iter()
        .map(|&(field, value)| (field, value.map(|value| Zeroizing::new(STANDARD.encode(value)))))
        .collect();
    let patch = Patch { metadata: PatchMetadata { resource_version }, data };
    serde_json::to_vec(&patch).expect("text by name is JSON")
}

/// The documents of a file that are not empty, or the line and column of the first error.
fn documents<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, (u64, u64)> {
    // JSON first: its parser borrows values from the file's own buffer and copies nothing.
    if let Ok(document) = serde_json::from_str::<Option<T>>(text) {
        return Ok(document.into_iter().collect());
    }
    let options = serde_saphyr::options! {
        // An excerpt for the error message could have a key in it.
        with_snippet: false,
        // YAML 1.2: `yes` and `no` are text.
        strict_booleans: true,
        // Python's PyYAML writes bytes as base64 with the tag `!!binary`.
        ignore_binary_tag_for_string: true,
        // `Fields` refuses a field that occurs twice. A label may.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        // For files with all objects of a cluster.
        budget: serde_saphyr::budget! { max_depth: 128, max_documents: 1 << 16 },
    };
    serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| error.location().map_or((1, 1), |location| (location.line(), location.column())))
}

/// A name or kind for an error message. Text that cannot be a name is left out: it may be a misplaced key.
fn printable(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    if name.len() <= NAME_LENGTH_MAX && name.chars().all(plain) { name.to_owned() } else { "(unprintable)".to_owned() }
}

/// Decodes standard base64, and ignores line breaks as Kubernetes does.
fn decode(text: &str) -> Option<Zeroizing<Vec<u8>>> {
    let mut compact = Zeroizing::new(Vec::with_capacity(text.len()));
    compact.extend(text.bytes().filter(|byte| !matches!(byte, b'\r' | b'\n')));
    let mut bytes = Zeroizing::new(vec![0; compact.len() / 4 * 3 + 3]);
    let length = STANDARD.decode_slice(&compact[..], &mut bytes).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

#[derive(serde::Serialize)]
struct Patch<'a> {
    metadata: PatchMetadata<'a>,
    #[serde(serialize_with = "as_text")]
    data: BTreeMap<&'a str, Option<Zeroizing<String>>>,
}

#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct PatchMetadata<'a> {
    resource_version: &'a str,
}

fn as_text<S: Serializer>(data: &BTreeMap<&str, Option<Zeroizing<String>>>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(data.iter().map(|(field, value)| (field, value.as_ref().map(|value| value.as_str()))))
}

#[derive(serde::Deserialize)]
struct List {
    kind: String,
    metadata: ListMetadata,
    items: Vec<Manifest>,
}

/// A document of a file that may be a list of objects.
#[derive(serde::Deserialize)]
struct ListInFile {
    kind: Option<String>,
    items: Option<Vec<Manifest>>,
}

impl ListInFile {
    fn into_items(self) -> Vec<Manifest> {
        let mut items = self.items.unwrap_or_default();
        // The API server leaves out the kind of each item.
        if self.kind.as_deref() == Some("SecretList") {
            for item in &mut items {
                item.kind = Some("Secret".to_owned());
            }
        }
        items
    }
}

#[derive(serde::Deserialize)]
struct ListMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Manifest {
    kind: Option<String>,
    #[serde(rename = "type")]
    secret_type: Option<String>,
    metadata: Option<Metadata>,
    #[serde(default)]
    data: Fields,
    #[serde(default)]
    string_data: Fields,
}

impl Manifest {
    fn into_secret(self, path: &Path) -> Secret {
        let metadata = self.metadata.as_ref();
        let name = metadata.and_then(|metadata| metadata.name.as_deref()).map(printable);
        let namespace = metadata.and_then(|metadata| metadata.namespace.as_deref()).map(printable);
        let origin = KeyOrigin::secret(path, namespace.as_deref(), name.as_deref());
        self.with_origin(origin)
    }

    fn with_origin(self, origin: KeyOrigin) -> Secret {
        let Metadata { resource_version, uid, deletion_timestamp, finalizers, owner_references, .. } =
            self.metadata.unwrap_or_default();
        let deleting = deletion_timestamp.is_some();
        let finalizers = finalizers.unwrap_or_default();
        let owners = owner_references.unwrap_or_default();
        let data = self.data.0;
        let string_data = self.string_data.0;
        Secret {
            origin,
            resource_version,
            uid,
            deleting,
            finalizers,
            owners,
            kind: self.secret_type,
            data,
            string_data,
        }
    }
}

#[derive(Default, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    resource_version: Option<String>,
    uid: Option<String>,
    deletion_timestamp: Option<String>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<Owner>>,
}

#[derive(serde::Deserialize)]
struct Owner {
    uid: Option<String>,
}

/// The fields of `data` or `stringData`. A field that occurs twice is an error: parsers differ in which one they use.
#[derive(Default)]
struct Fields(BTreeMap<String, FieldValue>);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Fields, D::Error> {
        struct FieldsVisitor;

        impl<'de> Visitor<'de> for FieldsVisitor {
            type Value = Fields;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("fields by name")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
                let mut fields = BTreeMap::new();
                while let Some((name, value)) = map.next_entry::<String, FieldValue>()? {
                    if fields.insert(name, value).is_some() {
                        return Err(de::Error::custom("a field is given twice"));
                    }
                }
                Ok(Fields(fields))
            }

            fn visit_unit<E: de::Error>(self) -> Result<Fields, E> {
                Ok(Fields::default())
            }
        }

        deserializer.deserialize_any(FieldsVisitor)
    }
}

/// The value of a field, still encoded.
enum FieldValue {
    Text(Zeroizing<String>),
    Other,
}

impl FieldValue {
    fn text(&self) -> Option<&str> {
        match self {
            FieldValue::Text(text) => Some(text),
            FieldValue::Other => None,
        }
    }
}

impl<'de> Deserialize<'de> for FieldValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<FieldValue, D::Error> {
        struct ValueVisitor;

        impl<'de> Visitor<'de> for ValueVisitor {
            type Value = FieldValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<FieldValue, E> {
                Ok(FieldValue::Text(Zeroizing::new(text.to_owned())))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<FieldValue, A::Error> {
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(FieldValue::Other)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<FieldValue, A::Error> {
                while seq.next_element::<IgnoredAny>()?.is_some() {}
                Ok(FieldValue::Other)
            }

            fn visit_unit<E: de::Error>(self) -> Result<FieldValue, E> {
                Ok(FieldValue::Other)
            }

            fn visit_bool<E: de::Error>(self, _: bool) -> Result<FieldValue, E> {
                Ok(FieldValue::Other)
            }

            fn visit_i64<E: de::Error>(self, _: i64) -> Result<FieldValue, E> {
                Ok(FieldValue::Other)
            }

            fn visit_u64<E: de::Error>(self, _: u64) -> Result<FieldValue, E> {
                Ok(FieldValue::Other)
            }

            fn visit_f64<E: de::Error>(self, _: f64) -> Result<FieldValue, E> {
                Ok(FieldValue::Other)
            }
        }

        deserializer.deserialize_any(ValueVisitor)
    }
}

const NAME_LENGTH_MAX: usize = 253;

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<Secret>, KeyError> {
        parse(Path::new("k.yaml"), text.as_bytes(), 64)
    }

    fn only(text: &str) -> Secret {
        let mut secrets = parsed(text).unwrap();
        assert_eq!(secrets.len(), 1);
        secrets.pop().unwrap()
    }

    #[test]
    fn yaml_and_json_parse_the_same() {
        let yaml = only("kind: Secret\nmetadata: {name: a, namespace: b}\ndata:\n  key: aGVsbG8=\n");
        let json = only(r#"{"kind":"Secret","metadata":{"name":"a","namespace":"b"},"data":{"key":"aGVsbG8="}}"#);
        for secret in [yaml, json] {
            assert_eq!(secret.field("key").unwrap().unwrap().as_slice(), b"hello");
            assert!(secret.field("iv").unwrap().is_none());
            assert_eq!(secret.origin().to_string(), "Secret b/a in k.yaml");
            assert_eq!(format!("{secret:?}"), "Secret b/a in k.yaml [redacted]");
        }
    }

    #[test]
    fn string_data_overrides_data() {
        let secret = only("kind: Secret\ndata: {key: aGVsbG8=, iv: aGVsbG8=}\nstringData: {key: \"w\\u00f6\"}\n");
        assert_eq!(secret.field("key").unwrap().unwrap().as_slice(), "wö".as_bytes());
        assert_eq!(secret.field("iv").unwrap().unwrap().as_slice(), b"hello");
    }

    #[test]
    fn base64_may_have_line_breaks_but_no_spaces_or_missing_padding() {
        let secret = only("kind: Secret\ndata:\n  key: |\n    aGVs\n    bG8=\n  iv: 'aGVs bG8='\n  vuk: aGVsbG8\n");
        assert_eq!(secret.field("key").unwrap().unwrap().as_slice(), b"hello");
        assert!(matches!(secret.field("iv"), Err(KeyError::Base64 { .. })));
        assert!(matches!(secret.field("vuk"), Err(KeyError::Base64 { .. })));
    }

    #[test]
    fn values_other_than_text_are_refused() {
        for value in ["12", "-1", "1.5", "true", "~", "[a]", "{a: b}"] {
            let secret = only(&format!("kind: Secret\ndata:\n  key: {value}\n"));
            let error = secret.field("key").unwrap_err();
            assert!(matches!(error, KeyError::NotText { .. }), "{value}: {error}");
        }
    }

    #[test]
    fn empty_documents_and_other_kinds_are_skipped() {
        let text = "---\n---\nkind: ConfigMap\ndata: {a: b}\n---\nkind: Secret\n---\nkind: Secret\ndata: ~\n";
        assert_eq!(parsed(text).unwrap().len(), 2);
        let error = parsed("kind: ConfigMap\ndata: {a: b}\n").unwrap_err();
        assert!(matches!(error, KeyError::WrongKind { ref kind, .. } if kind == "ConfigMap"), "{error}");
    }

    #[test]
    fn text_that_is_not_a_manifest_is_refused() {
        for text in ["", "---\n", "a: b", "{}"] {
            let error = parsed(text).unwrap_err();
            assert!(matches!(error, KeyError::NotAKey { .. }), "{text:?}: {error}");
        }
        for text in ["hello", "[1, 2]", "kind: [", "kind: Secret\ndata: 5", "kind: Secret\n\tdata: {}", "{\"kind\":"] {
            let error = parsed(text).unwrap_err();
            assert!(matches!(error, KeyError::Syntax { .. }), "{text:?}: {error}");
        }
        let error = parse(Path::new("k"), &[0xff; 63], 64).unwrap_err();
        assert!(matches!(error, KeyError::NotAKey { length_bytes: 63, expected_bytes: 64, .. }), "{error}");
    }

    #[test]
    fn manifests_of_other_programs_are_read() {
        let nested = format!("kind: Deployment\nspec: {}{}\n---\n", "[".repeat(100), "]".repeat(100));
        for text in [
            "kind: Secret\ndata:\n  key: !!binary aGVsbG8=\n",
            "kind: Secret\ndata:\n  key: !!binary |\n    aGVs\n    bG8=\n",
            "kind: Secret\nmetadata:\n  labels: {a: b, a: c}\ndata:\n  key: aGVsbG8=\n",
            &(nested + "kind: Secret\ndata:\n  key: aGVsbG8=\n"),
            &("kind: ConfigMap\n---\n".repeat(2000) + "kind: Secret\ndata:\n  key: aGVsbG8=\n"),
        ] {
            assert_eq!(
                only(text).field("key").unwrap().unwrap().as_slice(),
                b"hello",
                "{}",
                &text[..60.min(text.len())]
            );
        }
    }

    #[test]
    fn invisible_mistakes_are_named() {
        for (text, remedy) in [("kind:\u{a0}Secret\ndata: {}\n", "no-break space"), ("data:\n\tkey: a\n", "tabs")] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }

    #[test]
    fn duplicate_field_is_refused_with_its_line() {
        let error = parsed("kind: Secret\ndata:\n  key: YQ==\n  key: Yg==\n").unwrap_err();
        assert!(matches!(error, KeyError::Syntax { line: 3 | 4, .. }), "{error}");
    }

    #[test]
    fn errors_do_not_repeat_an_invalid_name() {
        let secret = only("kind: Secret\nmetadata: {name: \"c2VjcmV0/+==\"}\n");
        assert_eq!(secret.origin().to_string(), "Secret (unprintable) in k.yaml");
    }
}
