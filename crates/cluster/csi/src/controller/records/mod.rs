//! The recovery record that each copy of a PVC's volume has, and the cluster's wrapping key.
//!
//! A record describes the volume's objects, and is signed with the volume's key. Once a person has saved a wrapping key, the record also
//! has the volume's key in wrapped form. So the drives and that one file make a cluster's PVCs again.
//!
//! | file | contents |
//! | --- | --- |
//! | `description` | the objects of a volume |
//! | `record` | signs a description, and opens a record |
//! | `copies` | stores records on the nodes, and reads them |
//! | `history` | the bindings that etcd knows of |
//! | `holds` | the clones that the copies know of |
//! | `currency` | compares the records with a `Volume`, before a deletion or a backup |
//! | `saved_key` | the ConfigMap that says which wrapping key a person has saved |

pub mod copies;
mod currency;
mod description;
mod history;
mod holds;
mod record;
pub mod saved_key;

pub use currency::{NotCurrent, Witnesses};
pub use description::{Binding, Description, PersistentVolumeRecord, PvcRecord, RecoveryRequest, claim_reference};
pub use history::{BindingHistory, latest_binding};
pub use holds::{HoldsCheck, RecordedHolds, record_holds, restore_holds};
pub use record::{NewRecord, Record};

use view_store::kubernetes::{Mark, Marks, Spec, VolumeName};

/// Whether the copies of a volume get records. The volumes of release 0.3 and earlier have no Secret of their own.
pub fn has_records(name: &VolumeName, spec: &Spec, driver_namespace: &str) -> bool {
    spec.encrypted && spec.pvc.is_some() && name.namespace() == driver_namespace
}

/// Whether a volume's key may be wrapped. A key that a user has brought is wrapped only on request.
pub fn may_wrap(spec: &Spec, marks: &Marks) -> bool {
    spec.has_own_key || marks.is_set(Mark::WrapKey)
}

/// The name of the last PVC's Secret, if nothing watches that any more, and the end of that Secret may have shredded the volume.
///
/// Release 0.9.0 shreds without a mark, so only a mark shows that it has not.
pub fn secret_that_may_have_shredded<'a>(spec: &'a Spec, marks: &Marks) -> Option<&'a str> {
    let holder = spec.pvc.as_ref().filter(|holder| holder.namespace_uid.is_none())?;
    let secret = holder.secret_name.as_deref().unwrap_or_default();
    let is_kept = marks.get(Mark::Outlasted) == Some(secret) || marks.get(Mark::Shredded) == Some("false");
    (marks.is_set(Mark::Shredded) || !is_kept).then_some(secret)
}
