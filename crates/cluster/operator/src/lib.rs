//! The operator, which a Kubernetes cluster runs once as `sealblk controller`.
//!
//! It gives a key to every PVC that asks for encryption, and protects the key while the PVC exists. It also tells
//! KubeVirt which disks of a virtual machine are sealblk's, and signs the nodes' certificates with
//! [`node_certificates`]. It makes no volumes: the CSI driver does that, in another process.
//!
//! A module uses only modules below it in this table.
//!
//! | module | contents |
//! | --- | --- |
//! | [`process`] | starts and stops everything below |
//! | `reconciler` | compares each PVC with what it should have, and repairs that |
//! | `own_key` | gives a PVC the key that it names, or a new one |
//! | `earlier` | gives a PVC the key of a volume of version 0.3 or earlier |
//! | `binding` | gives a PVC the key of the volume that it is bound to |
//! | `shredding` | deletes the key of a retained volume when the tenant has deleted the PVC's Secret |
//! | `last_key` | keeps the key of an earlier version's volume until that volume is deleted |
//! | `clean_up` | removes finalizers whose PVCs are gone |
//! | `guard` | keeps the definition of a `Volume` while there are volumes |
//! | `context` | what all comparisons share |
//! | `pvcs`, `volumes` | the watched PVCs and `Volume` objects |
//! | `volume_keys`, `protection` | the Secrets with the keys; their finalizers and labels |
//! | [`admission`] | the webhook: refuses new PVCs that ask for something impossible, and hands other reviews on |
//! | `provisioning` | makes a PVC's volume wait for the PVC's key |
//! | `key_place` | names the volume's Secret in a new PersistentVolume |
//! | `migrations` | refuses live migrations that would fail because of a disk |
//! | `evictions` | holds the eviction of a storage node's guard that does not run |
//! | `namespace_keys` | refuses a change that would drop a namespace's key |
//! | `key_bindings` | keeps the operator's rights in a namespace that is being deleted |
//! | `machines` | names sealblk's disks on virtual machines of KubeVirt |
//! | `review`, `server`, [`certificate`] | the format of reviews, their HTTPS server, and its certificate |
//! | `classes`, `encryption` | whether a PVC or its StorageClass asks for encryption |
//! | `failure` | why a comparison has failed |
//! | `pvc` | what one PVC says about its key |

pub mod admission;
mod binding;
pub mod certificate;
mod classes;
mod clean_up;
mod context;
mod earlier;
mod encryption;
mod evictions;
mod failure;
mod guard;
mod key_bindings;
mod key_place;
mod last_key;
mod machines;
mod migrations;
mod namespace_keys;
mod own_key;
pub mod process;
mod protection;
mod provisioning;
mod pvc;
mod pvcs;
mod reconciler;
mod review;
mod server;
mod shredding;
mod volume_keys;
mod volumes;
