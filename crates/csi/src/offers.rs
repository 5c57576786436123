//! The work of upkeep that the controller offers to the nodes, in the [notices](crate::notices).

use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};

use manager::upkeep::{Leftover, Task};

/// All work that should begin now.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
