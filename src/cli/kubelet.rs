//! Finds the credentials that a node of a cluster has: those of its kubelet, and its certificate.

use std::path::Path;

use tls::TlsPaths;

/// The kubelet's kubeconfig, if it is where a known distribution of Kubernetes keeps it.
pub fn kubeconfig() -> Option<&'static str> {
    KUBECONFIGS.into_iter().find(|path| Path::new(path).exists())
}

/// The certificate of the node's replica and driver, if this host has one.
pub fn node_certificate() -> Option<TlsPaths> {
    let dir = Path::new("/etc/sealblk/tls");
    let paths = TlsPaths { cert: dir.join("tls.crt"), key: dir.join("tls.key"), ca: dir.join("ca.crt"), crl: None };
    paths.cert.exists().then_some(paths)
}

pub const KUBECONFIG_OF_KUBEADM: &str = "/etc/kubernetes/kubelet.conf";
/// The kubelet's credentials: with kubeadm, RKE2, K3s, k0s and MicroK8s, and on GKE, EKS and AKS.
const KUBECONFIGS: [&str; 6] = [
    KUBECONFIG_OF_KUBEADM,
    "/var/lib/rancher/rke2/agent/kubelet.kubeconfig",
    "/var/lib/rancher/k3s/agent/kubelet.kubeconfig",
    "/var/lib/k0s/kubelet.conf",
    "/var/snap/microk8s/current/credentials/kubelet.config",
    "/var/lib/kubelet/kubeconfig",
];
