//! The module `cluster` of a program without that feature: it refuses every source in a cluster.

use crate::{Cluster, KeyError, KeySource, Namespace, NamespaceKeys, ObjectName, SourceError};
use cluster_names::WithoutCluster;
use crypto::xts::XtsKey;

/// An error of an API server. This program asks none.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {}

impl ClusterError {
    pub fn is_transient(&self) -> bool {
        match *self {}
    }

    pub fn is_no_secret(&self) -> bool {
        match *self {}
    }

    pub fn is_forbidden(&self) -> bool {
        match *self {}
    }
}

pub(super) fn parse_object(_: &str) -> Result<(Namespace, ObjectName), SourceError> {
    Err(REFUSAL)
}

pub(super) fn load_volume_key(_: &KeySource, _: Option<&KeySource>, _: &Cluster<'_>) -> Result<XtsKey, KeyError> {
    Err(REFUSAL.into())
}

pub(super) fn load_namespace_keys(_: &KeySource, _: &Cluster<'_>) -> Result<NamespaceKeys, KeyError> {
    Err(REFUSAL.into())
}

pub mod secret_of_volume {
    use super::{Cluster, KeyError, Namespace, ObjectName, REFUSAL, XtsKey};

    pub fn keep(
        _: (Namespace, ObjectName),
        _: std::collections::HashMap<String, String>,
        _: &Cluster<'_>,
    ) -> Result<XtsKey, KeyError> {
        Err(REFUSAL.into())
    }

    pub fn remove(_: (Namespace, ObjectName), _: &Cluster<'_>) -> Result<(), KeyError> {
        Err(REFUSAL.into())
    }
}

const REFUSAL: SourceError = SourceError::WithoutCluster(WithoutCluster);
