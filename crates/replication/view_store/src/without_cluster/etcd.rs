//! The module `etcd` of a program without the feature `cluster`: it refuses the address of every etcd.

use std::convert::Infallible;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use uuid::Uuid;

use crate::ViewStore;
use crate::membership::Membership;
use crate::site::SiteStore;
use cluster_names::WithoutCluster;

/// The URLs of the members of an etcd. This type has no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints(Infallible);

impl Endpoints {
    pub fn have_ip_addresses(&self) -> bool {
        match self.0 {}
    }

    pub fn views(&self, _: EtcdTls, _: &str, _: Uuid, _: Duration) -> Box<dyn ViewStore> {
        match self.0 {}
    }

    pub fn membership(&self, _: EtcdTls, _: &str) -> Box<dyn Membership> {
        match self.0 {}
    }

    pub fn site(&self, _: EtcdTls, _: &str) -> Box<dyn SiteStore> {
        match self.0 {}
    }
}

impl FromStr for Endpoints {
    type Err = String;

    fn from_str(_: &str) -> Result<Endpoints, String> {
        Err(WithoutCluster.to_string())
    }
}

/// The certificates for connections to etcd.
pub struct EtcdTls {
    pub authorities: Option<PathBuf>,
    pub identity: Option<(PathBuf, PathBuf)>,
}
