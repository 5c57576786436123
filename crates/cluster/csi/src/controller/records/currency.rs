//! Asks the copies whether a `Volume` is current, before its PVC decides over the data. Upkeep would find that out too late.

use tonic::Status;

use super::{BindingHistory, copies, has_records};
use crate::controller::ControllerService;
use crate::request::of_store;
use manager::in_cluster;
use model::{Member, NewMember};
use replication_io::transport::OpenError;
use view_store::ViewStoreError;
use view_store::kubernetes::{Found, Mark, VolumeName};

/// Why the PVC of a volume may not be its last one.
#[derive(Debug, thiserror::Error)]
pub enum NotCurrent {
    #[error("its copies know of later changes of its PVC than etcd does: see `sealblk site recover`")]
    Behind {
        /// The PVC that the copies know, as `NAMESPACE/NAME`. `None` if the volume was released at last, and not retained.
        pvc: Option<String>,
    },
    #[error("a copy that is away may know of a later PVC: {0}")]
    Silent(#[source] Box<OpenError>),
    #[error(transparent)]
    Unread(#[from] ViewStoreError),
}

/// The copies that have to answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Witnesses {
    Any,
    /// All but those on nodes that are gone, for a step that cannot be undone.
    All,
}

impl ControllerService {
    /// Fails if upkeep has found a later PVC on the copies. This asks no node, as a frozen guest may be waiting.
    pub(in crate::controller) fn check_has_not_moved(&self, name: &VolumeName) -> Result<(), Status> {
        let found = in_cluster(name, &self.cluster).find().map_err(of_store)?;
        let Some(pvc) = found.and_then(|found| found.marks.get(Mark::MovedTo).map(str::to_owned)) else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!(
            "volume {name} is not copied: {}",
            NotCurrent::Behind { pvc: Some(pvc) }
        )))
    }

    /// Fails if the volume has had another PVC or reclaim policy than etcd knows, as after a restore of etcd.
    pub(in crate::controller) fn check_binding_is_current(
        &self,
        name: &VolumeName,
        witnesses: Witnesses,
    ) -> Result<(), NotCurrent> {
        let object = in_cluster(name, &self.cluster);
        let Some(Found { spec, view: Some(view), .. }) = object.find()? else { return Ok(()) };
        if !has_records(name, &spec, self.namespace.as_str()) || view.is_kept {
            return Ok(());
        }
        let mut views = object.views(view.volume);
        let members: Vec<NewMember> =
            view.present().filter(|member| !views.is_gone(&member.node)).map(Member::as_new).collect();
        let mut records = Vec::new();
        let mut silences = Vec::new();
        for answer in copies::read_each(view.volume, &members, &self.tls.current()) {
            match answer {
                Ok(record) => records.extend(record),
                Err(error) if error.is_not_understood() || matches!(error, OpenError::Refused { .. }) => {}
                Err(error) => silences.push(error),
            }
        }
        if (witnesses == Witnesses::All || silences.len() == members.len())
            && let Some(silence) = silences.pop()
        {
            return Err(NotCurrent::Silent(Box::new(silence)));
        }
        // Upkeep counts a change in the object first, so the object is read last.
        let Some(history) = object.find()?.map(|found| BindingHistory::of(&found.marks)) else { return Ok(()) };
        let Some(later) = history.deciding(&records).filter(|binding| !history.knows(binding.number)) else {
            return Ok(());
        };
        let last_holder = if later.is_retained() { later.last_holder(&records) } else { None };
        let pvc = later.pvc_name().or(last_holder.map(|holder| format!("{}/{}", holder.namespace, holder.name)));
        Err(NotCurrent::Behind { pvc })
    }
}
