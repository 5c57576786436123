//! The work of upkeep that the controller offers to the nodes, in the [notices](crate::notices).

use k8s_openapi::ByteString;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use admin::messages::MemberRepair;
use upkeep::{Leftover, LeftoverKind, Step, Task};

/// All work that should begin now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredOffers", into = "StoredOffers")]
pub struct UpkeepOffers {
    pub tasks: Vec<TaskOffer>,
    pub leftovers: Vec<LeftoverOffer>,
}

/// A task for the node that it names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskOffer {
    pub task: Task,
    /// The name of the `Volume`, as `NAMESPACE/NAME`.
    pub object: String,
    /// `None` if the task is for the volume's writer.
    pub permit: Option<OfferedPermit>,
}

/// What a [`Permit`](replication_io::permit::Permit) has beyond the task's volume and node. It is no secret, because
/// only that node's certificate can use it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OfferedPermit {
    pub expires_s: u64,
    pub signature: ByteString,
}

/// A copy that its node should delete.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeftoverOffer {
    pub leftover: Leftover,
    /// The name of the `Volume`. `None` if the volume was destroyed.
    pub object: Option<String>,
}

/// The offers as the notices have them.
///
/// A driver up to 0.8.0 drops all offers if it cannot read one of them, and takes each leftover for its node's present
/// copy. So the offers that it does not know are in lists that it does not read.
#[derive(Serialize, Deserialize)]
struct StoredOffers {
    tasks: Vec<TaskOffer>,
    leftovers: Vec<LeftoverOffer>,
    #[serde(default, deserialize_with = "readable")]
    newer_tasks: Vec<TaskOffer>,
    #[serde(default, deserialize_with = "readable")]
    newer_leftovers: Vec<LeftoverOffer>,
}

impl From<UpkeepOffers> for StoredOffers {
    fn from(offers: UpkeepOffers) -> StoredOffers {
        let (tasks, newer_tasks) = offers.tasks.into_iter().partition(|offer| is_known_to_all(&offer.task.step));
        let (leftovers, newer_leftovers) =
            offers.leftovers.into_iter().partition(|offer| offer.leftover.kind == LeftoverKind::Copy);
        StoredOffers { tasks, leftovers, newer_tasks, newer_leftovers }
    }
}

impl From<StoredOffers> for UpkeepOffers {
    fn from(stored: StoredOffers) -> UpkeepOffers {
        UpkeepOffers {
            tasks: [stored.tasks, stored.newer_tasks].concat(),
            leftovers: [stored.leftovers, stored.newer_leftovers].concat(),
        }
    }
}

/// Whether the driver of 0.8.0 can read a step.
fn is_known_to_all(step: &Step) -> bool {
    use MemberRepair::{Abandon, Readdress, Recreate, Replace};
    matches!(
        step,
        Step::CatchUp(_)
            | Step::Scrub { .. }
            | Step::Members(Replace(_) | Recreate { .. } | Abandon { .. } | Readdress { .. })
    )
}

/// Reads a list, and leaves out the entries that only a later release knows.
fn readable<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Vec<T>, D::Error> {
    let entries = Vec::<Value>::deserialize(deserializer)?;
    Ok(entries.into_iter().filter_map(|entry| serde_json::from_value(entry).ok()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn new_kinds_of_offers_are_kept_from_older_drivers_and_unknown_ones_are_passed_over() {
        let task = |step: Value| {
            let task = json!({"volume": Uuid::nil(), "step": step, "runner": {"writer": "a"}, "failures": 0});
            json!({"task": task, "object": "system/pvc-1", "permit": null})
        };
        let leftover =
            |kind: &str| json!({"leftover": {"node": "a", "volume": Uuid::nil(), "kind": kind}, "object": null});
        let catch_up = task(json!({"catch-up": "a"}));
        let compare = task(json!(Step::Members(MemberRepair::Compare { node: "a".parse().unwrap() })));
        let read = json!({
            "tasks": [catch_up], "newer_tasks": [task(json!("unknown")), compare],
            "leftovers": [leftover("copy")], "newer_leftovers": [leftover("unknown"), leftover("link")],
        });
        let written = json!({
            "tasks": [catch_up], "newer_tasks": [compare],
            "leftovers": [leftover("copy")], "newer_leftovers": [leftover("link")],
        });
        assert_eq!(json!(UpkeepOffers::deserialize(&read).unwrap()), written);
        let of_older_controller = json!({"tasks": [catch_up], "leftovers": []});
        assert_eq!(UpkeepOffers::deserialize(&of_older_controller).unwrap().tasks.len(), 1);
    }
}
