//! The simulator of families of clones, with views and holds in etcd.

use std::sync::Arc;
use std::time::Duration;

use manager::simulation::{Nodes, Replicated, Stores, live};
use view_store::EtcdViews;

use super::fixture::Fixture;

mod tier_long {
    use super::*;

    #[test]
    fn any_family_with_views_in_etcd_holds() {
        let fixture = Fixture::start();
        let endpoints = fixture.endpoints();
        let tls = fixture.tls(0);
        let timeout = Duration::from_secs(30);
        let stores = Stores::Views(Arc::new(move |id| {
            Box::new(EtcdViews::new(endpoints.clone(), tls.clone(), "/tests", id, timeout))
        }));
        let events = live(&Replicated::new(Nodes::start(), stores), SEED, ROUNDS);
        assert!(events.len() >= 3, "too little has happened: {events:?}");
    }
}

const SEED: u64 = 1;
const ROUNDS: usize = 14;
