//! The loss of single objects.

use serde_json::{Value, json};
use support::wait_until;

use super::run::Run;
use super::step::{Object, Pvc, name_of, namespace_of};
use crate::csi::platform::SECRET_NAME;
use crate::csi::sidecars::text;
use crate::kubernetes::controller::SYSTEM;

impl Run<'_> {
    pub fn lose(&mut self, pvc: Pvc, object: Object) {
        let cluster = self.platform.cluster;
        let volume = self.disk(pvc).volume.name.clone();
        let of_pvc = || self.remove(namespace_of(pvc), &self.secret_of(pvc));
        let of_volume = || self.remove(SYSTEM, &format!("secret/{volume}"));
        match object {
            Object::SecretOfPvc => of_pvc(),
            Object::SecretOfVolume => of_volume(),
            Object::BothSecrets => {
                of_pvc();
                of_volume();
            }
            Object::NamespaceKey => self.remove(namespace_of(pvc), "secret/storageos-namespace-key"),
            Object::Volume => self.remove(SYSTEM, &format!("volumes.sealblk.io/{volume}")),
            Object::PersistentVolume => self.remove("", &format!("pv/{volume}")),
            Object::WrappingKey => {
                let deletion = ["-n", SYSTEM, "delete", "secret/sealblk-wrapping-key", "--wait=false"];
                wait_until("the guard", || {
                    !cluster.try_kubectl(&[&deletion[..], &["--dry-run=server"]].concat()).status.success()
                });
                cluster.patch(
                    SYSTEM,
                    "secret/sealblk-wrapping-key",
                    &json!({"data": null, "metadata": {"annotations": {"sealblk.io/replace-key": volume}}}),
                );
            }
            Object::Bookkeeping => _ = cluster.kubectl(&["-n", SYSTEM, "delete", "configmaps,leases", "--all"]),
        }
        self.platform.touch((namespace_of(pvc), &name_of(pvc)));
    }

    pub fn restore_objects(&mut self, pvc: Pvc) {
        let cluster = self.platform.cluster;
        let volume = self.disk(pvc).volume.name.clone();
        let secret = self.secret_of(pvc);
        let mut places = vec![
            (SYSTEM, format!("volumes.sealblk.io/{volume}")),
            (SYSTEM, format!("secret/{volume}")),
            (namespace_of(pvc), format!("{secret}-text")),
            (namespace_of(pvc), secret),
        ];
        places.retain(|(namespace, what)| cluster.exists(namespace, what));
        let saved: Vec<Value> =
            places.iter().map(|(namespace, what)| as_restored(cluster.get(namespace, what))).collect();
        places.iter().for_each(|(namespace, what)| self.remove(namespace, what));
        for object in saved {
            // The controller may have made a Secret again.
            let created = cluster.try_with_manifest("create", &object.to_string());
            assert!(created.status.success() || object["kind"] == "Secret", "{created:?}");
        }
        self.platform.touch((namespace_of(pvc), &name_of(pvc)));
    }

    /// The Secret that a PVC names, as `secret/NAME`.
    pub fn secret_of(&self, pvc: Pvc) -> String {
        let claim = self.platform.cluster.get(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
        format!("secret/{}", text(&claim["metadata"]["annotations"][SECRET_NAME]))
    }

    /// Deletes an object by force, if it exists.
    pub fn remove(&self, namespace: &str, what: &str) {
        let cluster = self.platform.cluster;
        let namespace = if namespace.is_empty() { "default" } else { namespace };
        cluster.kubectl(&["-n", namespace, "delete", what, "--wait=false", "--ignore-not-found"]);
        // An object without finalizers is gone by now.
        cluster.try_kubectl(&[
            "-n",
            namespace,
            "patch",
            what,
            "--type=merge",
            "-p",
            r#"{"metadata": {"finalizers": null}}"#,
        ]);
    }
}

/// An object as a backup tool creates it.
fn as_restored(mut object: Value) -> Value {
    object.as_object_mut().expect("an object").remove("status");
    let metadata = object["metadata"].as_object_mut().expect("metadata");
    metadata.retain(|field, _| ["name", "namespace", "labels", "annotations"].contains(&field.as_str()));
    object
}
