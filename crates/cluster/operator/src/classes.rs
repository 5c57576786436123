//! Finds the StorageClass of a PVC by the rules of Kubernetes.

use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use crate::encryption::{Class, Storage};
use keys::ObjectName;

/// Finds where the volume of a PVC with this class name comes from. An empty name means that the volume exists
/// already. Without a name, the default class counts.
pub async fn storage(client: &Client, name: Option<&str>) -> Result<Storage, kube::Error> {
    let Some(name) = name else {
        return match default(client).await? {
            Some(class) => Ok(Storage::Class(class)),
            None => Ok(Storage::Unknown("there is no default StorageClass".to_owned())),
        };
    };
    if name.is_empty() {
        return Ok(Storage::Existing);
    }
    // The name goes into the path of a request. It may come from an annotation, which the API server does not check.
    if name.parse::<ObjectName>().is_err() {
        return Ok(Storage::Unknown("the name of its StorageClass is none".to_owned()));
    }
    match Api::<StorageClass>::all(client.clone()).get_opt(name).await? {
        Some(found) => Ok(Storage::Class(class(found))),
        None => Ok(Storage::Unknown(format!("there is no StorageClass {name}"))),
    }
}

/// Finds the default class. If there are several, the newest counts, and among those of the same second the first by
/// name. That is the rule of Kubernetes since 1.26.
async fn default(client: &Client) -> Result<Option<Class>, kube::Error> {
    let classes = Api::<StorageClass>::all(client.clone()).list(&ListParams::default()).await?;
    let mut defaults: Vec<_> = classes.items.into_iter().filter(is_default).collect();
    defaults.sort_by(|one, other| {
        let newest_first = other.creation_timestamp().cmp(&one.creation_timestamp());
        newest_first.then_with(|| one.name_any().cmp(&other.name_any()))
    });
    Ok(defaults.into_iter().next().map(class))
}

fn is_default(class: &StorageClass) -> bool {
    DEFAULT_ANNOTATIONS.iter().any(|&name| class.annotations().get(name).is_some_and(|value| value == "true"))
}

fn class(class: StorageClass) -> Class {
    Class { name: class.name_any(), provisioner: class.provisioner, parameters: class.parameters.unwrap_or_default() }
}

const DEFAULT_ANNOTATIONS: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
