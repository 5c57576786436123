//! A served disk as a block device of this host, and the file system on that device.
//!
//! ```text
//! file system -> loop device -> FUSE file -> bridge -> vhost-user -> sealblk serve
//! `------------- the kernel ------------'
//! ```
//!
//! The **bridge** is a process without a key, which takes the place of a virtual machine. So `sealblk serve` treats a
//! block device like any guest, and can be killed or upgraded under it. `docs/decisions/0060-block-devices.md` has the
//! reasons.
//!
//! | module | contents |
//! | --- | --- |
//! | [`bridge`] | passes the kernel's requests to `sealblk serve` |
//! | [`mapping`] | how other processes find the device of a bridge, and end it |
//! | [`loop_device`] | the kernel's loop devices |
//! | [`file_system`] | formats, checks, mounts and grows ext4 and XFS |
//! | [`freeze`] | keeps the file systems of a device still for a snapshot |
//! | [`partitions`] | finds the file systems on a guest's disk |
//! | [`mounts`] | the table of mounts |
//! | [`fstab`] | the table of what should be mounted |
//! | [`mount_point`] | keeps files out of the folder under a mount |
//! | [`users`] | finds the processes that keep a device in use |
//! | [`release`] | ends those processes and their mounts, when the host shuts down |
//! | [`udev`] | keeps the host from interpreting what a tenant has written |
//! | [`tools`] | runs the host's programs, such as `mkfs.ext4` |

pub mod bridge;
mod error;
pub mod file_system;
pub mod freeze;
pub mod fstab;
mod lock_file;
pub mod loop_device;
pub mod mapping;
pub mod mount_point;
pub mod mounts;
pub mod partitions;
pub mod release;
pub mod tools;
pub mod udev;
pub mod users;

pub use error::DeviceError;
