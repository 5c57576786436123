//! Names of namespaces and objects, by Kubernetes' own rules.
//!
//! A valid name contains no character that is special in a URL, so a request's path needs no escaping.

use std::fmt;
use std::str::FromStr;

/// The name of a namespace: a DNS label (RFC 1123).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Namespace(String);

/// The name of an object, such as a Secret, a PVC or a `Volume`: a DNS subdomain (RFC 1123).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObjectName(String);

impl Namespace {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl ObjectName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Namespace {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Namespace, NameError> {
        let fits = text.len() <= LABEL_LENGTH_MAX && is_label(text);
        if fits { Ok(Namespace(text.to_owned())) } else { Err(NameError::Namespace) }
    }
}

impl FromStr for ObjectName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<ObjectName, NameError> {
        let fits = text.len() <= SUBDOMAIN_LENGTH_MAX && text.split('.').all(is_label);
        if fits { Ok(ObjectName(text.to_owned())) } else { Err(NameError::Object) }
    }
}

impl fmt::Display for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A name that Kubernetes would not accept. The error does not repeat the text, which may be a key that was pasted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Not the name of a namespace.
    #[error(
        "not the name of a namespace: use 1 to 63 lower-case letters, digits and `-`, with a letter or digit at both ends"
    )]
    Namespace,
    /// Not the name of an object.
    #[error(
        "not the name of a Secret or PVC: use 1 to 253 lower-case letters, digits, `-` and `.`, with a letter or digit at both ends of every part"
    )]
    Object,
    /// Not a PVC name that is also valid as the value of a label.
    #[error(
        "not the name of a PVC that a label can carry: use 1 to 63 lower-case letters, digits, `-` and `.`, with a letter or digit at both ends of every part"
    )]
    Pvc,
}

/// Whether `text` consists of lower-case letters, digits and `-`, with a letter or digit at both ends. The length is
/// not checked: Kubernetes does not limit the length of a label within a subdomain.
fn is_label(text: &str) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.chars().all(|c| alphanumeric(c) || c == '-') && text.starts_with(alphanumeric) && text.ends_with(alphanumeric)
}

/// The longest DNS label, and the longest value of a Kubernetes label.
pub const LABEL_LENGTH_MAX: usize = 63;
/// The longest DNS subdomain, and the longest name of an object.
pub const SUBDOMAIN_LENGTH_MAX: usize = 253;

/// The name of the CSI driver, which storage classes have as their provisioner.
pub const CSI_DRIVER: &str = "csi.sealblk.io";

/// The namespace in which `deploy/` installs the controllers. The controllers keep the volumes of PVCs there.
pub const SYSTEM_NAMESPACE: &str = "sealblk-system";

/// Returns `SYSTEM_NAMESPACE` as a `Namespace`.
pub fn system_namespace() -> Namespace {
    SYSTEM_NAMESPACE.parse().expect("the constant is the name of a namespace")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_that_kubernetes_takes() {
        for text in ["a", "vms", "a-b", "1234", &"a".repeat(63)] {
            assert_eq!(text.parse::<Namespace>().unwrap().as_str(), text);
            assert_eq!(text.parse::<ObjectName>().unwrap().as_str(), text);
        }
        for text in ["", "A", "a_b", "-a", "a-", "a/b", "a b", "ä", "a\n", "..", "%2e"] {
            assert_eq!(text.parse::<Namespace>(), Err(NameError::Namespace), "{text:?}");
            assert_eq!(text.parse::<ObjectName>(), Err(NameError::Object), "{text:?}");
        }
        for text in ["a.b", &"a".repeat(64), &"a".repeat(253)] {
            assert!(text.parse::<Namespace>().is_err(), "{text:?}");
            assert!(text.parse::<ObjectName>().is_ok(), "{text:?}");
        }
        for text in ["a..b", ".a", "a.", "a.-b", &"a".repeat(254)] {
            assert_eq!(text.parse::<ObjectName>(), Err(NameError::Object), "{text:?}");
        }
    }
}
