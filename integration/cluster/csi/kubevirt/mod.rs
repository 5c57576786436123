//! KubeVirt's VMs on a lost node, and with hotplugged disks. The tests do what KubeVirt 1.9 does.

mod fencing;
mod hotplug;
pub mod objects;
