//! The simulator of families of clones, with views and holds in `Volume` objects.

use std::time::Duration;

use keys::Cluster;
use kubernetes::Access;
use manager::simulation::Stores;

use super::fixture::Fixture;
use crate::stories;

mod tier_long {
    use super::*;

    #[test]
    fn any_family_of_volume_objects_holds() {
        let fixture = Fixture::start_alone();
        let access = Access { kubeconfig: Some(fixture.cluster.admin_kubeconfig()), context: None };
        let cluster = Cluster { access, patience: Duration::from_secs(30), stop: None };
        let stores = Stores::Objects { cluster, namespace: fixture.namespace.clone() };
        stories::any_family_holds(stores);
    }
}
