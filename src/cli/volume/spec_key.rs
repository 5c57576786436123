//! The key of a cluster's volume, whose place the spec of its `Volume` object can name.

use std::os::fd::BorrowedFd;

use crate::cli::{CliError, KeyArgs};
use crypto::xts::XtsKey;
use keys::KeySource;
use view_store::kubernetes::{KeyPlace, Spec, VolumeName};

/// Loads the key from the place that the command line names, or else the spec.
pub fn spec_key(
    volume: &VolumeName,
    spec: &Spec,
    key: &KeyArgs,
    stop: Option<BorrowedFd<'_>>,
) -> Result<Option<XtsKey>, CliError> {
    let wrong = |what: &str| CliError::Spec { volume: volume.clone(), what: what.to_owned() };
    if !spec.encrypted {
        return match key.is_key() {
            true => Err(wrong("it is not encrypted: leave --key out")),
            false => Ok(None),
        };
    }
    if key.is_no_encryption() {
        return Err(wrong("it is encrypted: leave --no-encryption out"));
    }
    if key.is_key() {
        return key.load_unless(stop);
    }
    let named = |name: &str| format!("{}/{name}", volume.namespace());
    let source = match &spec.key {
        Some(KeyPlace::SecretName(name)) => format!("kubernetes:{}", named(name)),
        Some(KeyPlace::PvcName(name)) => format!("pvc:{}", named(name)),
        None => return Err(wrong("it is encrypted, but its spec names no key: add `spec.key`, or give --key")),
    };
    key.load_from(&source.parse()?, stop).map(Some)
}

/// What the spec can say of the key. One outside the volume's namespace has to be named on the command line each time.
pub fn key_place(volume: &VolumeName, source: Option<KeySource>) -> Option<KeyPlace> {
    match source {
        Some(KeySource::Kubernetes { namespace, name }) if namespace.as_str() == volume.namespace() => {
            Some(KeyPlace::SecretName(name.as_str().to_owned()))
        }
        Some(KeySource::Pvc { namespace, name }) if namespace.as_str() == volume.namespace() => {
            Some(KeyPlace::PvcName(name.as_str().to_owned()))
        }
        _ => None,
    }
}
