//! The pods and VMs that wait on a cluster's lost nodes.

use super::ReadError;
use super::report::{Kind, Report};
use upkeep::Waiting;

/// Adds a problem for each workload that waits, and for each lost node whose workloads are not known.
pub fn judge(waiting: Result<&Waiting, &ReadError>, report: &mut Report) {
    let waiting = match waiting {
        Ok(waiting) => waiting,
        Err(error) => {
            let remedy = "kubectl -n sealblk-system auth can-i get configmap/sealblk-waiting";
            return report.add(Kind::Unseen, "the pods of lost nodes", error, remedy);
        }
    };
    for workload in &waiting.workloads {
        report.add(Kind::NotServed, &workload.subject, &workload.description, &workload.remedy);
    }
    for node in &waiting.unseen_nodes {
        let description = "is not ready, and sealblk-csi has not reported which pods wait there";
        let remedy = "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi";
        report.add(Kind::Unseen, format!("node {node}"), description, remedy);
    }
}
