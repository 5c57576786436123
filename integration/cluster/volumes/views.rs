//! The promises of a view store, for views in the status of a `Volume`, also when other clients change the object.

use std::time::Duration;

use kubernetes::Access;
use model::ViewNumber;
use serde_json::{Value, json};
use support::views::{ID, assert_one_swaps, damage, swap_through, view};
use uuid::Uuid;
use view_store::kubernetes::ClusterVolume;
use view_store::{KubernetesViews, RecordDamage, Swap, ViewStore, ViewStoreError};

use super::fixture::{Fixture, VOLUME};

fn views(fixture: &Fixture) -> KubernetesViews {
    let access = Access { kubeconfig: Some(fixture.cluster.admin_kubeconfig()), context: None };
    let name = format!("{}/{VOLUME}", fixture.namespace).parse().expect("a name");
    KubernetesViews::new(ClusterVolume { name, access, timeout: Duration::from_secs(5) }, ID)
}

/// Replaces the status as an administrator.
pub fn replace_status(fixture: &Fixture, change: impl FnOnce(&mut Value)) {
    let mut object = fixture.object();
    change(&mut object["status"]);
    let path = format!("/apis/sealblk.io/v1alpha1/namespaces/{}/volumes/{VOLUME}/status", fixture.namespace);
    let output = fixture.cluster.feed(&["replace", "--raw", &path, "-f", "-"], &object.to_string());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn view_changes_by_compare_and_swap() {
    let fixture = Fixture::start();
    let mut store = views(&fixture);
    assert!(matches!(store.create(&view(1)), Err(ViewStoreError::NotFound { .. })));
    fixture.cluster.apply(&fixture.manifest().to_string());
    assert!(matches!(store.load(), Err(ViewStoreError::NotFound { .. })));
    store.create(&view(1)).expect("the first view");
    assert!(matches!(store.create(&view(1)), Err(ViewStoreError::Exists { .. })));
    assert_eq!(store.load().expect("the view"), view(1));

    let mut other = views(&fixture);
    assert_eq!(other.swap(ViewNumber(1), &view(2)).expect("a swap"), Swap::Stored);
    assert_eq!(store.swap(ViewNumber(1), &view(2)).expect("a swap"), Swap::Conflict(view(2)));
    // A change of another field does not make a swap fail.
    let label = ["-n", &fixture.namespace, "label", "volumes.sealblk.io", VOLUME, "rack=7"];
    fixture.cluster.kubectl(&label);
    assert_eq!(store.swap(ViewNumber(2), &view(3)).expect("a swap"), Swap::Stored);
    assert!(matches!(store.swap(ViewNumber(3), &view(3)), Err(ViewStoreError::NotNext { .. })));

    // Of many concurrent swaps one succeeds.
    assert_one_swaps(|| views(&fixture), 3);
}

#[test]
fn view_restored_from_backup_is_detected() {
    let fixture = Fixture::start();
    fixture.cluster.apply(&fixture.manifest().to_string());
    let mut store = views(&fixture);
    store.create(&view(7)).expect("a view");

    let backup = fixture.object()["status"].clone();
    assert_eq!(store.swap(ViewNumber(7), &view(8)).expect("a swap"), Swap::Stored);
    replace_status(&fixture, |status| *status = backup.clone());
    let went_back = RecordDamage::WentBack { seen: ViewNumber(8), found: ViewNumber(7) };
    assert_eq!(damage(store.swap(ViewNumber(7), &view(8))), went_back);
    assert_eq!(damage(store.load()), went_back);

    let mut store = views(&fixture);
    store.load().expect("the view");
    replace_status(&fixture, |status| status["view"]["volume"] = Uuid::nil().to_string().into());
    assert_eq!(damage(store.load()), RecordDamage::OtherVolume { found: Uuid::nil() });
    replace_status(&fixture, |status| status["view"]["members"][1]["node"] = "node-a".into());
    assert_eq!(damage(store.load()), RecordDamage::Impossible);
    replace_status(&fixture, |status| status["view"]["members"][0]["incarnation"] = json!("nonsense"));
    assert!(matches!(damage(store.load()), RecordDamage::Field { .. }));
    replace_status(&fixture, |status| *status = backup);
    store.load().expect("the view");

    fixture.cluster.kubectl(&["-n", &fixture.namespace, "delete", "volumes.sealblk.io", VOLUME]);
    assert!(matches!(store.load(), Err(ViewStoreError::NotFound { .. })));
    fixture.cluster.apply(&fixture.manifest().to_string());
    assert_eq!(damage(store.swap(ViewNumber(7), &view(8))), RecordDamage::OtherObject);
}

#[test]
fn swap_outcome_without_api_server() {
    let fixture = Fixture::start_alone();
    fixture.cluster.apply(&fixture.manifest().to_string());
    let mut store = views(&fixture);
    store.create(&view(1)).expect("a view");
    fixture.cluster.stop_api_server();
    let error = store.swap(ViewNumber(1), &view(2)).expect_err("there is no server");
    assert!(matches!(error, ViewStoreError::Unavailable { .. }), "{error}");
    fixture.cluster.start_api_server();
    assert_eq!(store.swap(ViewNumber(1), &view(2)).expect("a swap"), Swap::Stored);

    swap_through(&mut store, 2, || {
        std::thread::sleep(Duration::from_millis(50));
        fixture.cluster.pause_store(Duration::from_secs(5));
    });
}
