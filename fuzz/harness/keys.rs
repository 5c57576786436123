//! Untrusted bytes as a key file, a Secret, a page of Secrets, or a PVC.

use std::error::Error;
use std::path::Path;

use super::cluster::error::PvcName;
use super::cluster::session::secret_of_answer;
use super::locked::{self, LockedFile};
use super::names::{KEY_FIELD, Namespace, ObjectName};
use super::{KeyOrigin, manifest, namespace_keys, secret, volume_key};
use crypto::xts::XtsKey;
use process::alloc::Wiping;

/// Opens `bytes` as a key file and as an API server's answer. Accepts them if they hold a key or name a Secret. Asserts
/// that a Secret holds one key, however it is opened, and that every Secret of a page has a valid name.
pub fn open(bytes: &[u8]) -> bool {
    let _wiping = Wiping::start();
    let path = Path::new("key");
    let namespace = checked(namespace_keys(path, bytes));
    let key = checked(volume_key(path, bytes, None));
    let unwrapped = namespace.as_ref().and_then(|keys| checked(volume_key(path, bytes, Some(keys))));
    if let (Some(key), Some(unwrapped)) = (&key, &unwrapped) {
        assert!(key.bytes() == unwrapped.bytes(), "a Secret holds two keys");
    }
    let is_file = key.is_some() || unwrapped.is_some() || namespace.is_some();
    is_file | is_locked(bytes) | is_answer(bytes).unwrap_or(false)
}

/// Opens `bytes` as a locked file, and as the recovery file of a host key.
fn is_locked(bytes: &[u8]) -> bool {
    let host_key = XtsKey::from_bytes(&Vec::from_iter(0..64)).expect("a good key");
    let plain = checked(LockedFile::parse(bytes)).and_then(|file| checked(file.open_with(&host_key)));
    plain.is_some() | locked::key_in_text(bytes).is_some()
}

fn is_answer(bytes: &[u8]) -> Option<bool> {
    let (vms, disk): (Namespace, ObjectName) = ("vms".parse().ok()?, "disk".parse().ok()?);
    let object = manifest::parse_object(KeyOrigin::cluster(&vms, &disk), bytes);
    let opened = object.is_some_and(|object| {
        let keys = checked(secret::open_namespace_keys(&object));
        checked(secret::open_volume_key(&object, keys.as_ref())).is_some() || keys.is_some()
    });
    let page = manifest::parse_page(&vms, bytes);
    let listed = page.is_some_and(|page| {
        for (name, secret) in &page.secrets {
            assert_eq!(name.as_str().parse(), Ok(name.clone()));
            let _ = (secret::has_wrapping(secret), secret::is_wrapped(secret), checked(secret.field(KEY_FIELD)));
        }
        !page.secrets.is_empty()
    });
    let pvc = PvcName { namespace: vms, name: disk };
    let named = secret_of_answer(pvc, bytes).and_then(checked);
    Some(opened || listed || named.is_some())
}

/// Asserts that an error is one line.
fn checked<T, E: Error>(result: Result<T, E>) -> Option<T> {
    let text = result.as_ref().err().map(E::to_string).unwrap_or_default();
    assert!(!text.contains(char::is_control), "{text:?} is not one line");
    result.ok()
}
