//! Keys, views and volumes in real cluster services: a Kubernetes API server with RBAC on, and etcd.

mod csi;
mod etcd;
mod image;
mod kubelet;
mod kubernetes;
mod stories;
mod volumes;
