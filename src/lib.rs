//! The `sealblk` command: an encrypted disk for virtual machines, as a vhost-user-blk backend.
//!
//! One process serves one volume: it takes virtio-blk requests straight from guest memory, encrypts every sector with
//! AES-256-XTS, and stores only ciphertext, on one node or on several. Each room is a crate in a folder of its own, and uses only
//! crates below it in this table. **The key stops at [`volume`]: everything below it sees only ciphertext.**
//! `docs/architecture.md` follows a write and a read from top to bottom.
//!
//! | crate | contents |
//! | --- | --- |
//! | `cli`, in this crate | the command line: one file a subcommand |
//! | [`csi`] | the driver by which Kubernetes makes volumes and gives them to pods |
//! | [`health`] | measures and judges a host and its site, for `sealblk status` and for Prometheus |
//! | [`operator`] | gives PVCs in a Kubernetes cluster their keys, and protects these; signs the nodes' certificates |
//! | [`node_certificates`] | how the nodes of a Kubernetes cluster get their certificates |
//! | [`site_setup`] | makes hosts the nodes of a site, and looks after their etcd; prepares a host for an earlier release |
//! | [`host_disks`] | the life of a host's disk as a whole: its key file, volume, settings and service |
//! | [`upkeep`] | keeps the copies of all volumes complete: finds lost copies, and has them replaced |
//! | [`manager`] | finds, creates, clones and deletes volumes, and frees what no clone needs |
//! | [`backup`] | snapshots as ciphertext in a directory or in S3: stores, checks and prunes them |
//! | [`block_device`] | a served disk as a block device of the host, and the file system on that device |
//! | [`device`] | virtio-blk: requests, rings and their threads; the vhost-user session with the VMM; the volume as a file |
//! | `device_layout` | what a device shares with its driver and its front end: configuration, features, requests in flight |
//! | [`ownership`] | which process uses a volume: claims, standby, hand-over, growth |
//! | [`volume`] | a volume with its cipher: plaintext above, ciphertext below; image import and export |
//! | [`replication_io`] | volumes with copies: runs the state machines of [`replication`] on real sockets, disks and clocks |
//! | [`admin`] | the sockets on which other processes of the host ask for a disk's status, and change it |
//! | [`keys`] | reads keys from files and Kubernetes Secrets, and makes new ones |
//! | [`view_store`] | keeps a volume's view and changes it by compare-and-swap: in a folder, etcd or Kubernetes |
//! | [`disk_format`] | one copy on one disk: superblock, data file, region table, lock |
//! | [`replication`] | what a writer and a replica decide, without I/O |
//! | [`tls`] | the certificates of nodes, and the connections between them |
//! | [`model`] | the types that describe a volume: names, snapshots, origins and views |
//! | [`block_io`] | disk engines and request queues, with a disk's statistics and limits |
//! | [`crypto`], [`kubernetes`] | ciphers, and a client that knows nothing of volumes |
//! | [`cluster_names`] | how a Kubernetes cluster and its objects are named |
//! | [`process`] | what long-running processes share: allocator, sandbox, retries, log limits |
//! | [`build_info`] | the commit that the program is built from |
//!
//! The feature `cluster` is on by default. Without it the program has neither `csi`, `operator`, `node_certificates` nor
//! `kubernetes`, and files named `without_cluster` take the place of the modules that use them or etcd.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod cli;
#[cfg(any(test, feature = "testing"))]
#[path = "../fuzz/harness/mod.rs"]
pub mod fuzz;

pub use cli::run;
