//! The promises of a view store, for views in the status of a `Volume`, also when other clients change the object.

use std::time::Duration;

use kubernetes::Access;
use model::ViewNumber;
use serde_json::{Value, json};
use support::views::{ID, damage, swap_through, view};
use uuid::Uuid;
use view_store::kubernetes::ClusterVolume;
use view_store::{KubernetesViews, RecordDamage, ViewStore, ViewStoreError};

use super::fixture::{Fixture, STOPPED, VOLUME};
use crate::stories;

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
    assert!(matches!(views(&fixture).create(&view(1)), Err(ViewStoreError::NotFound { .. })));
    fixture.cluster.apply(&fixture.manifest().to_string());
    let label = ["-n", &fixture.namespace, "label", "volumes.sealblk.io", VOLUME, "rack=7"];
    stories::view_changes_by_compare_and_swap(|| views(&fixture), || _ = fixture.cluster.kubectl(&label));
}

#[test]
fn view_restored_from_backup_is_detected() {
    let fixture = Fixture::start();
    fixture.cluster.apply(&fixture.manifest().to_string());
    let mut store = views(&fixture);
    store.create(&view(7)).expect("a view");

    let backup = fixture.object()["status"].clone();
    let restore = || replace_status(&fixture, |status| *status = backup.clone());
    stories::view_restored_from_backup_is_detected(&mut store, restore);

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
    let mut fixture = Fixture::start_alone();
    fixture.cluster.apply(&fixture.manifest().to_string());
    let mut store = views(&fixture);
    stories::swap_fails_cleanly_without_store(&mut fixture, &mut store, STOPPED);

    swap_through(&mut store, 2, || {
        std::thread::sleep(Duration::from_millis(50));
        fixture.cluster.pause_store(Duration::from_secs(5));
    });
}
