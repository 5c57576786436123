//! The module `kubernetes` of a program without the feature `cluster`: it refuses the name of every `Volume`.
//!
//! [`VolumeName`] has no value here, and so [`ClusterVolume`] has none. Their methods are those that `manager` and the
//! command line call. The callers compile unchanged, and the compiler proves that no call happens.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use uuid::Uuid;

pub use crate::spec::{BelowMinimum, Holder, KeyPlace, Limits, ReplicasLabel, Size, Source, Spec, VolumeKind};

use crate::{ViewStore, ViewStoreError};
use cluster_names::name::{Namespace, ObjectName};
use cluster_names::{Access, WithoutCluster};
use model::{DriveClass, NewMember, NodeName, View};

/// The name of a `Volume` of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeName(Infallible);

impl VolumeName {
    pub fn namespace(&self) -> &str {
        match self.0 {}
    }

    pub fn parts(&self) -> (Namespace, ObjectName) {
        match self.0 {}
    }
}

impl FromStr for VolumeName {
    type Err = WithoutCluster;

    fn from_str(_: &str) -> Result<VolumeName, WithoutCluster> {
        Err(WithoutCluster)
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {}
    }
}

/// A `Volume` object, and how to reach it.
pub struct ClusterVolume {
    pub name: VolumeName,
    pub access: Access,
    pub timeout: Duration,
}

impl ClusterVolume {
    pub fn views(&self, _: Uuid) -> Box<dyn ViewStore> {
        match self.name.0 {}
    }

    pub fn find(&self) -> Result<Option<Found>, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn of_pvc(&self) -> Result<Option<ClusterVolume>, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn read(&self) -> Result<(Spec, Option<View>), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn spec(&self) -> Result<Spec, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn volume_id(&self) -> Result<Option<Uuid>, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn create(&self, _: &Spec) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn protect(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn withdraw(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn delete(&self, _: Uuid) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn unlabel(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn keep_for_snapshots(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn declare_member(&self, _: &NewMember) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn order_address(&self, _: &NodeName) -> Result<Option<String>, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn is_of_driver(&self, _: Uuid) -> Result<bool, ViewStoreError> {
        match self.name.0 {}
    }

    pub fn ask_for(&self, _: Option<usize>, _: Option<DriveClass>) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn adopt_members(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }

    pub fn adopt_failure_mode(&self) -> Result<(), ViewStoreError> {
        match self.name.0 {}
    }
}

/// A `Volume` object as it was found.
pub struct Found {
    pub uid: Uuid,
    pub spec: Spec,
}
