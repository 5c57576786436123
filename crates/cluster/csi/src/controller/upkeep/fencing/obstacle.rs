//! Why a workload stays on its lost node, and what a person can do about that.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::LABEL;

/// Why a workload stays on its lost node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("too many nodes have vanished at once, so the fault may be in the network")]
    ManyLost,
    #[error("the node's replica still answers")]
    ReplicaAnswers,
    #[error("the copies of PVC {0} still hear from the node")]
    StillServed(String),
    #[error("PVC {0} has too few copies in sync on other nodes")]
    TooFewCopies(String),
    #[error("a request of sealblk-csi to the API server has failed")]
    RequestFailed,
    #[error("the pod does not have the label {LABEL}=true")]
    NotLabelled,
    #[error("the pod has no controller, which would start it on another node")]
    NoController,
    #[error("PVC {0} is not sealblk's, so the node may still write to it")]
    ForeignPvc(String),
    #[error("the pod was put on the node after the loss")]
    HasComeLater,
    #[error("the pod is deleted, and a finalizer holds it")]
    Finalizer,
}

impl Obstacle {
    /// Whether the obstacle may go away at any moment, without a person.
    pub fn may_pass(&self) -> bool {
        use Obstacle::{ManyLost, ReplicaAnswers, RequestFailed, StillServed, TooFewCopies};
        matches!(self, ManyLost | ReplicaAnswers | StillServed(_) | TooFewCopies(_) | RequestFailed)
    }

    /// The command that lets the pod move, or that leads to the cause.
    pub fn remedy(&self, pod: &Pod, node: &str) -> String {
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        match self {
            Obstacle::ManyLost => "kubectl get nodes    # check the network of those that are not ready".to_owned(),
            Obstacle::ReplicaAnswers | Obstacle::StillServed(_) => {
                format!("systemctl status kubelet    # on {node}, which still runs")
            }
            Obstacle::TooFewCopies(pvc) => format!(
                "sealblk disk status {namespace}/{pvc}    # bring {node} back, or another node whose copy is away"
            ),
            Obstacle::RequestFailed => {
                "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi".to_owned()
            }
            Obstacle::NotLabelled => format!("kubectl -n {namespace} label pod {name} --overwrite {LABEL}=true"),
            Obstacle::NoController => {
                format!("kubectl -n {namespace} delete pod {name} --force    # then create it again")
            }
            Obstacle::ForeignPvc(_) => {
                format!("kubectl taint node {node} {OUT_OF_SERVICE}    # only after you have switched {node} off")
            }
            Obstacle::HasComeLater | Obstacle::Finalizer => format!("kubectl -n {namespace} get pod {name} -o yaml"),
        }
    }
}

/// The taint for which Kubernetes removes all pods of a node, and detaches their volumes.
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";
