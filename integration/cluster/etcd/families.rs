//! The simulator of families of clones, with views and holds in etcd.

use std::sync::Arc;
use std::time::Duration;

use manager::simulation::Stores;
use view_store::EtcdViews;

use super::fixture::Fixture;
use crate::stories;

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
        stories::any_family_holds(stores);
    }
}
