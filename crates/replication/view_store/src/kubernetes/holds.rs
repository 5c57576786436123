//! The holds on a `Volume`: an annotation for each clone.
//!
//! Nodes can read annotations and cannot change them, and programs of earlier versions leave them alone. A label lets
//! the CSI driver list the volumes that have some.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use uuid::Uuid;

use super::object::Conversation;
use super::{ClusterVolume, Spec, TRIES_MAX};
use crate::{RecordDamage, ViewStoreError, block_on};
use disk_format::holds::Hold;
use kubernetes::RequestError;

/// The label of a volume with holds.
pub(super) const HELD_LABEL: &str = "sealblk.io/has-clones";

impl ClusterVolume {
    pub(super) fn holds(&self) -> Result<Vec<Hold>, ViewStoreError> {
        let damaged = |name: &str| self.damaged(RecordDamage::Field { what: format!("annotation {name} is no hold") });
        let annotations = self.get()?.annotations;
        let holds = annotations.iter().filter(|(name, _)| name.starts_with(PREFIX));
        holds.map(|(name, text)| Hold::parse(text.as_bytes()).map_err(|_| damaged(name))).collect()
    }

    /// This needs an administrator's rights.
    pub(super) fn add_hold(&self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.change_metadata(&json!({"labels": {HELD_LABEL: "true"}, "annotations": {name(hold.clone): hold.render()}}))
    }

    /// Returns false without an administrator's rights.
    pub(super) fn remove_hold(&self, clone: Uuid) -> Result<bool, ViewStoreError> {
        let patch = json!({"annotations": {name(clone): null}});
        let removed =
            block_on(async { Conversation::open(&self.access, &self.name).await?.change_metadata(&patch).await });
        match removed {
            Ok(Err(error)) if matches!(error.request(), Some(RequestError::Forbidden { .. })) => Ok(false),
            removed => self.changed(removed).map(|()| true),
        }
    }

    /// Removes this volume's hold on its parent, before its object goes: nothing could tell later that the hold is
    /// over. The spec names the parent also when the view no longer does.
    pub(super) fn let_parent_go(&self, spec: &Spec, id: Uuid) -> Result<(), ViewStoreError> {
        let parent = spec.source.as_ref().and_then(|source| source.snapshot.split_once('@')?.0.parse().ok());
        let Some(parent) = parent.map(|name| ClusterVolume { name, ..self.clone() }) else { return Ok(()) };
        match parent.remove_hold(id) {
            Ok(true) | Err(ViewStoreError::NotFound { .. }) => {}
            Ok(false) => {
                log::warn!(
                    "{0} may keep space: have an administrator run `sealblk disk gc kubernetes:{0} --drop-hold {id}`",
                    parent.name
                )
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes the label, unless there is a hold.
    pub fn unlabel(&self) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let object = self.get()?;
            if object.annotations.keys().any(|name| name.starts_with(PREFIX)) {
                return Ok(());
            }
            let patch = json!({"resourceVersion": object.resource_version, "labels": {HELD_LABEL: null}});
            match block_on(async { Conversation::open(&self.access, &self.name).await?.change_metadata(&patch).await })
            {
                Ok(Err(error)) if matches!(error.request(), Some(RequestError::Conflict { .. })) => {}
                changed => return self.changed(changed),
            }
        }
        Err(self.busy())
    }

    pub(super) fn change_metadata(&self, patch: &Value) -> Result<(), ViewStoreError> {
        self.changed(block_on(async {
            Conversation::open(&self.access, &self.name).await?.change_metadata(patch).await
        }))
    }
}

/// The holds among the annotations of a `Volume`, as far as they can be read.
pub(super) fn among(annotations: &BTreeMap<String, String>) -> Vec<Hold> {
    let holds = annotations.iter().filter(|(name, _)| name.starts_with(PREFIX));
    holds.filter_map(|(_, text)| Hold::parse(text.as_bytes()).ok()).collect()
}

fn name(clone: Uuid) -> String {
    format!("{PREFIX}{clone}")
}

const PREFIX: &str = "clones.sealblk.io/";
