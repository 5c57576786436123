//! Freezes the file systems of a KubeVirt guest through its agent, by the subresources of its VirtualMachineInstance.
//!
//! See `docs/freeze.md` in KubeVirt's repository.

use std::time::{Duration, Instant};

use serde_json::json;

use super::objects::Objects;
use keys::{Namespace, ObjectName};
use kubernetes::RequestError;

/// A guest that is frozen until this is dropped. If this process is killed, KubeVirt thaws the guest by itself.
pub(super) struct FrozenGuest<'a> {
    objects: &'a Objects,
    namespace: &'a Namespace,
    name: &'a ObjectName,
    since: Instant,
}

impl<'a> FrozenGuest<'a> {
    /// Returns `None` for a VM that is off, is paused, or has no agent. Its backup is as after a power cut.
    /// Also returns `None` for a guest that another program has frozen, whose freeze a thaw would end.
    pub fn freeze(objects: &'a Objects, namespace: &'a Namespace, name: &'a ObjectName) -> Option<FrozenGuest<'a>> {
        if is_frozen(objects, namespace, name) {
            return None;
        }
        let limit = json!({"unfreezeTimeout": format!("{}s", FROZEN_TIME_MAX.as_secs())});
        match objects.put(&path_of(namespace, name, "freeze"), &limit) {
            Ok(()) => return Some(FrozenGuest { objects, namespace, name, since: Instant::now() }),
            Err(RequestError::NotFound { .. } | RequestError::NoSuchKind { .. }) => {}
            Err(error @ RequestError::Forbidden { .. }) => {
                log::warn!("VM {namespace}/{name} is not frozen: {error}. Apply deploy/tools of this release");
            }
            Err(error) => {
                log::warn!("VM {namespace}/{name} is not frozen, as it may be paused or lack an agent: {error}")
            }
        }
        None
    }
}

impl Drop for FrozenGuest<'_> {
    fn drop(&mut self) {
        let FrozenGuest { objects, namespace, name, since } = self;
        if since.elapsed() > FROZEN_TIME_MAX {
            log::warn!(
                "VM {namespace}/{name} may have thawed before its snapshots: its backup is as after a power cut"
            );
        }
        if let Err(error) = objects.put(&path_of(namespace, name, "unfreeze"), &json!({})) {
            log::warn!("VM {namespace}/{name} stays frozen for up to {} s: {error}", FROZEN_TIME_MAX.as_secs());
        }
    }
}

/// Whether the agent says that the guest is frozen. The freeze reports an agent that does not answer.
fn is_frozen(objects: &Objects, namespace: &Namespace, name: &ObjectName) -> bool {
    let info = objects.get_once(&path_of(namespace, name, "guestosinfo"));
    info.is_ok_and(|info| info["fsFreezeStatus"] == "frozen")
}

fn path_of(namespace: &Namespace, name: &ObjectName, action: &str) -> String {
    format!("/apis/subresources.kubevirt.io/v1/namespaces/{namespace}/virtualmachineinstances/{name}/{action}")
}

/// Windows gives a freeze up after ten seconds.
const FROZEN_TIME_MAX: Duration = Duration::from_secs(5);
