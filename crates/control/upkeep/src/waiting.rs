//! The pods and VMs that wait on the lost nodes of a cluster.

use serde::{Deserialize, Serialize};

/// What a cluster's controller has found on the nodes that are not ready.
#[derive(Debug, Default)]
pub struct Waiting {
    pub workloads: Vec<WaitingWorkload>,
    /// The lost nodes on which the controller has not reported.
    pub unseen_nodes: Vec<String>,
}

/// A pod or a VM that has a volume of sealblk, and stays on a lost node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingWorkload {
    /// The pod or the VM, such as `VM vms/debian`.
    pub subject: String,
    /// The node, and why the workload stays there.
    pub description: String,
    /// The command that lets the workload move, or that leads to the cause.
    pub remedy: String,
}
