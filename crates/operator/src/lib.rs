//! `sealblk controller`, which a Kubernetes cluster runs once: it gives every PVC that asks for encryption a key, and
//! protects the key while the PVC exists. It also tells KubeVirt which disks of a virtual machine are sealblk's, and signs
//! the nodes' certificates, with [`node_certificates`].
//!
//! It makes no volumes: that is the service Controller of the CSI driver, in another process.
//!
//! | module | contents |
//! | --- | --- |
//! | [`process`] | starts and stops everything below |
//! | [`reconciler`] | compares each PVC with what it should have, and mends that |
//! | [`pvc`] | what a PVC says about its key |
//! | [`volumes`] | `Volume` objects, and which PVC has one |
//! | [`binding`] | gives a PVC the key of the volume that it is bound to |
//! | [`earlier`] | the same for volumes of earlier versions |
//! | [`classes`], [`encryption`] | whether a PVC or its StorageClass asks for encryption |
//! | [`volume_keys`] | the Secrets with the keys |
//! | [`protection`] | their finalizers and labels |
//! | [`last_key`] | keeps the key of an earlier version's volume until that is deleted |
//! | [`shredding`] | deletes the key of a retained volume when its tenant has deleted theirs |
//! | [`guard`] | keeps the definition of a `Volume` while there are any |
//! | [`clean_up`] | removes what no PVC leads to any more |
//! | [`admission`] | refuses new PVCs that ask for something impossible |
//! | [`provisioning`] | has a PVC's volume wait for the PVC's key |
//! | [`key_place`] | has a new PersistentVolume name the Secret beside its `Volume` |
//! | [`machines`] | names sealblk's disks on virtual machines of KubeVirt |
//! | [`migrations`] | refuses the live migration of a machine that runs on `disk.img` |
//! | [`server`], [`certificate`] | the HTTPS server for such reviews, and its certificate |

pub mod admission;
pub mod binding;
pub mod certificate;
pub mod classes;
pub mod clean_up;
pub mod earlier;
pub mod encryption;
pub mod guard;
pub mod key_place;
pub mod last_key;
pub mod machines;
pub mod migrations;
pub mod process;
pub mod protection;
pub mod provisioning;
pub mod pvc;
pub mod reconciler;
pub mod server;
pub mod shredding;
pub mod volume_keys;
pub mod volumes;
