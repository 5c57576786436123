//! The simulator of families of clones, with views and holds in `Volume` objects.

use std::time::Duration;

use keys::Cluster;
use kubernetes::Access;
use manager::simulation::{Nodes, Replicated, Stores, live};

use super::fixture::Fixture;

mod tier_long {
    use super::*;

    #[test]
    fn any_family_of_volume_objects_holds() {
        let fixture = Fixture::start_alone();
        let access = Access { kubeconfig: Some(fixture.cluster.admin_kubeconfig()), context: None };
        let cluster = Cluster { access, patience: Duration::from_secs(30), stop: None };
        let stores = Stores::Objects { cluster, namespace: fixture.namespace.clone() };
        let events = live(&Replicated::new(Nodes::start(), stores), SEED, ROUNDS);
        assert!(events.len() >= 3, "too little has happened: {events:?}");
    }
}

const SEED: u64 = 1;
const ROUNDS: usize = 14;
