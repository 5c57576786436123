//! Decides whether a PVC asks for encryption, and in which form its Secret has the key.
//!
//! The PVC's labels come first, then the parameters of its StorageClass. Without either, the volume is not encrypted.
//! PVCs whose volumes another provisioner makes are accepted as they are, unless a label asks for encryption: the user
//! would not get it, so the PVC is refused.

use std::collections::BTreeMap;

use keys::names::{CSI_DRIVER, ENCRYPTION, KEY_FORM, KEY_FORM_CLEAR, KEY_FORM_WRAPPED};

/// The fields of a StorageClass that the controller needs.
#[derive(Clone, Debug, Default)]
pub struct Class {
    pub name: String,
    pub provisioner: String,
    pub parameters: BTreeMap<String, String>,
}

/// The form in which a volume's Secret has its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// In the clear and wrapped, as StorageOS does.
    Clear,
    /// Wrapped under the namespace's key only.
    Wrapped,
}

/// The origin of a PVC's volume.
#[derive(Clone, Debug)]
pub enum Storage {
    /// The volume exists: the PVC has an empty class name.
    Existing,
    /// A provisioner makes it for this class.
    Class(Class),
    /// The class does not exist yet, so its provisioner is unknown. The text says so in errors.
    Unknown(String),
}

/// Why a PVC is refused. To guess what it means could leave a volume in the clear.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    #[error("{place} `{name}` is `{value}`, which is none of {allowed}: correct it")]
    Value {
        place: String,
        /// The label's or parameter's name.
        name: &'static str,
        value: String,
        allowed: &'static str,
    },
    #[error(
        "the PVC asks for encryption by its label `{ENCRYPTION}`, but sealblk does not encrypt volumes of StorageClass {class}, whose provisioner is {provisioner}: choose another class, or see `sealblk controller --provisioner`"
    )]
    NotOurs { class: String, provisioner: String },
    #[error(
        "the PVC wants no encryption by its label `{ENCRYPTION}`, and StorageClass {class} has only encrypted volumes: remove the label, or choose another class"
    )]
    AlwaysEncrypted { class: String },
    #[error("the PVC asks for encryption by its label `{ENCRYPTION}`, and {class}: create the class before the PVC")]
    UnknownClass { class: String },
}

/// The form of the key that a PVC with these labels asks for. None if its volume is not encrypted. sealblk encrypts the
/// volumes of `provisioners`.
pub fn requested_form(
    labels: &BTreeMap<String, String>,
    storage: &Storage,
    provisioners: &[String],
) -> Result<Option<Form>, EncryptionError> {
    let ours = match storage {
        Storage::Class(class) if provisioners.contains(&class.provisioner) => Some(class),
        _ => None,
    };
    let label = |name| value(labels, name, "label", None);
    let parameter = |name| ours.and_then(|class| value(&class.parameters, name, "parameter", Some(&class.name)));
    let Some((place, text)) = label(ENCRYPTION).or_else(|| parameter(ENCRYPTION)) else {
        return Ok(None);
    };
    let bad = |place, name, value, allowed| EncryptionError::Value { place, name, value, allowed };
    if !parse_bool(&text).ok_or_else(|| bad(place, ENCRYPTION, text, BOOLEANS))? {
        return match ours.filter(|class| class.provisioner == CSI_DRIVER && labels.contains_key(ENCRYPTION)) {
            Some(class) => Err(EncryptionError::AlwaysEncrypted { class: class.name.clone() }),
            None => Ok(None),
        };
    }
    match storage {
        Storage::Class(class) if ours.is_none() => {
            let (class, provisioner) = (class.name.clone(), class.provisioner.clone());
            return Err(EncryptionError::NotOurs { class, provisioner });
        }
        Storage::Unknown(class) => return Err(EncryptionError::UnknownClass { class: class.clone() }),
        Storage::Class(_) | Storage::Existing => {}
    }
    match label(KEY_FORM).or_else(|| parameter(KEY_FORM)) {
        None => Ok(Some(Form::Clear)),
        Some((_, text)) if text == KEY_FORM_CLEAR => Ok(Some(Form::Clear)),
        Some((_, text)) if text == KEY_FORM_WRAPPED => Ok(Some(Form::Wrapped)),
        Some((place, text)) => Err(bad(place, KEY_FORM, text, FORMS)),
    }
}

fn value(map: &BTreeMap<String, String>, name: &str, kind: &str, class: Option<&str>) -> Option<(String, String)> {
    let place = match class {
        Some(class) => format!("the {kind} of StorageClass {class},"),
        None => format!("the PVC's {kind}"),
    };
    map.get(name).map(|text| (place, text.clone()))
}

/// The spellings of Go's `strconv.ParseBool`.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

const BOOLEANS: &str = "true, false, and the other spellings of Go's ParseBool";
const FORMS: &str = "clear and wrapped";

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn class(provisioner: &str, parameters: &[(&str, &str)]) -> Storage {
        Storage::Class(Class { name: "c".into(), provisioner: provisioner.into(), parameters: map(parameters) })
    }

    fn decide(labels: &[(&str, &str)], storage: &Storage) -> Result<Option<Form>, EncryptionError> {
        requested_form(&map(labels), storage, &["ours".to_owned()])
    }

    #[test]
    fn booleans_are_spelled_as_in_go() {
        let plain = class("ours", &[]);
        for text in ["1", "t", "T", "TRUE", "true", "True"] {
            assert_eq!(decide(&[(ENCRYPTION, text)], &plain), Ok(Some(Form::Clear)), "{text}");
        }
        for text in ["0", "f", "F", "FALSE", "false", "False"] {
            assert_eq!(decide(&[(ENCRYPTION, text)], &plain), Ok(None), "{text}");
        }
        for text in ["", "yes", "on", "tRUE", "true ", "2"] {
            assert!(decide(&[(ENCRYPTION, text)], &plain).is_err(), "{text}");
            assert!(decide(&[], &class("ours", &[(ENCRYPTION, text)])).is_err(), "{text}");
        }
    }

    #[test]
    fn label_wins_over_class_parameter() {
        let encrypted = class("ours", &[(ENCRYPTION, "true"), (KEY_FORM, "wrapped")]);
        assert_eq!(decide(&[], &encrypted), Ok(Some(Form::Wrapped)));
        assert_eq!(decide(&[(ENCRYPTION, "false")], &encrypted), Ok(None));
        assert_eq!(decide(&[(KEY_FORM, "clear")], &encrypted), Ok(Some(Form::Clear)));
        let plain = class("ours", &[(ENCRYPTION, "nonsense")]);
        assert_eq!(decide(&[(ENCRYPTION, "true")], &plain), Ok(Some(Form::Clear)));
    }

    #[test]
    fn volumes_of_driver_are_always_encrypted() {
        let class =
            Class { name: "c".into(), provisioner: CSI_DRIVER.into(), parameters: map(&[(ENCRYPTION, "true")]) };
        let storage = Storage::Class(class);
        let decide = |labels| requested_form(&map(labels), &storage, &[CSI_DRIVER.to_owned()]);
        assert_eq!(decide(&[]), Ok(Some(Form::Clear)));
        assert_eq!(decide(&[(ENCRYPTION, "false")]), Err(EncryptionError::AlwaysEncrypted { class: "c".into() }));
    }

    #[test]
    fn foreign_provisioner_is_refused_only_if_a_label_asks_for_encryption() {
        for text in ["true", "nonsense"] {
            let foreign = class("theirs", &[(ENCRYPTION, text)]);
            assert_eq!(decide(&[], &foreign), Ok(None));
            assert_eq!(decide(&[(ENCRYPTION, "false")], &foreign), Ok(None));
            assert!(matches!(decide(&[(ENCRYPTION, "true")], &foreign), Err(EncryptionError::NotOurs { .. })));
        }
    }

    #[test]
    fn existing_volume_is_encrypted_if_a_label_asks_for_it() {
        assert_eq!(decide(&[], &Storage::Existing), Ok(None));
        let labels = [(ENCRYPTION, "true"), (KEY_FORM, "wrapped")];
        assert_eq!(decide(&labels, &Storage::Existing), Ok(Some(Form::Wrapped)));
    }

    #[test]
    fn encryption_with_a_missing_class_is_refused() {
        let unknown = Storage::Unknown("there is no StorageClass c".into());
        assert_eq!(decide(&[], &unknown), Ok(None));
        assert_eq!(decide(&[(ENCRYPTION, "false")], &unknown), Ok(None));
        assert!(matches!(decide(&[(ENCRYPTION, "true")], &unknown), Err(EncryptionError::UnknownClass { .. })));
    }

    #[test]
    fn invalid_value_error_names_its_place() {
        let error = decide(&[], &class("ours", &[(ENCRYPTION, "yes")])).unwrap_err().to_string();
        for part in ["StorageClass c", "storageos.com/encryption", "`yes`"] {
            assert!(error.contains(part), "{error}");
        }
        let labels = [(ENCRYPTION, "true"), (KEY_FORM, "both")];
        let error = decide(&labels, &Storage::Existing).unwrap_err().to_string();
        assert!(error.contains("sealblk.io/key-form") && error.contains("`both`"), "{error}");
    }
}
