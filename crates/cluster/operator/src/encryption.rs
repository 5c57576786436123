//! Decides whether a PVC asks for encryption, and in which form its Secret stores the key.
//!
//! The PVC's labels count first, then the parameters of its StorageClass. Without either, the volume is not encrypted.
//! A PVC of another provisioner is accepted as it is, unless a label asks for encryption: the user would not get it, so
//! the PVC is refused.

use std::collections::BTreeMap;

use keys::names::{CSI_DRIVER, ENCRYPTION, KEY_FORM, KEY_FORM_CLEAR, KEY_FORM_WRAPPED};

/// The fields of a StorageClass that the operator needs.
#[derive(Clone, Debug, Default)]
pub struct Class {
    pub name: String,
    pub provisioner: String,
    pub parameters: BTreeMap<String, String>,
}

/// The form in which a volume's Secret stores its key.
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

impl Storage {
    /// Whether sealblk's CSI driver makes the volume.
    pub fn is_of_driver(&self) -> bool {
        matches!(self, Storage::Class(class) if class.provisioner == CSI_DRIVER)
    }

    /// Whether the class asks for a file system, by today's parameter or by the older `fsType`.
    pub fn names_file_system(&self) -> bool {
        let Storage::Class(class) = self else { return false };
        let is_type = |name: &str| name.trim_start_matches("csi.storage.k8s.io/").eq_ignore_ascii_case("fstype");
        class.parameters.iter().any(|(name, value)| is_type(name) && !value.is_empty())
    }
}

/// Why a PVC is refused. A guess at what the PVC means could leave a volume unencrypted.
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

/// Returns the form of the key that a PVC with these labels asks for. `None` if its volume is not encrypted.
///
/// sealblk encrypts the volumes of `provisioners`.
pub fn requested_form(
    labels: &BTreeMap<String, String>,
    storage: &Storage,
    provisioners: &[String],
) -> Result<Option<Form>, EncryptionError> {
    let our_class = match storage {
        Storage::Class(class) if provisioners.contains(&class.provisioner) => Some(class),
        _ => None,
    };
    let Some(encryption) = Setting::find(ENCRYPTION, labels, our_class) else { return Ok(None) };
    let Some(is_encrypted) = parse_bool(encryption.value) else { return Err(encryption.invalid(BOOLEANS)) };
    if !is_encrypted {
        if let Some(class) = our_class
            && class.provisioner == CSI_DRIVER
            && labels.contains_key(ENCRYPTION)
        {
            return Err(EncryptionError::AlwaysEncrypted { class: class.name.clone() });
        }
        return Ok(None);
    }
    match storage {
        Storage::Class(class) if our_class.is_none() => {
            return Err(EncryptionError::NotOurs { class: class.name.clone(), provisioner: class.provisioner.clone() });
        }
        Storage::Unknown(class) => return Err(EncryptionError::UnknownClass { class: class.clone() }),
        Storage::Class(_) | Storage::Existing => {}
    }
    let Some(form) = Setting::find(KEY_FORM, labels, our_class) else { return Ok(Some(Form::Clear)) };
    match form.value {
        KEY_FORM_CLEAR => Ok(Some(Form::Clear)),
        KEY_FORM_WRAPPED => Ok(Some(Form::Wrapped)),
        _ => Err(form.invalid(FORMS)),
    }
}

/// A label of a PVC, or a parameter of its StorageClass.
struct Setting<'a> {
    name: &'static str,
    value: &'a str,
    /// Where the setting was found, in the words of an error.
    place: String,
}

impl<'a> Setting<'a> {
    /// Looks among the PVC's labels first, and then among the parameters of the class.
    fn find(name: &'static str, labels: &'a BTreeMap<String, String>, class: Option<&'a Class>) -> Option<Self> {
        if let Some(value) = labels.get(name) {
            return Some(Setting { name, value, place: "the PVC's label".to_owned() });
        }
        let class = class?;
        let value = class.parameters.get(name)?;
        Some(Setting { name, value, place: format!("the parameter of StorageClass {},", class.name) })
    }

    fn invalid(self, allowed: &'static str) -> EncryptionError {
        EncryptionError::Value { place: self.place, name: self.name, value: self.value.to_owned(), allowed }
    }
}

/// Parses the spellings of Go's `strconv.ParseBool`.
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
