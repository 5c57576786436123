//! A volume as the file `disk.img`, for programs that know images and no vhost-user: `qemu-img`, `dd`, and the importer
//! of KubeVirt.
//!
//! A folder is mounted by FUSE, and this process answers what the kernel asks about it. The file is the volume itself,
//! so what a program writes there is encrypted like a guest's writes. The file has no cache here: a guest sees at once
//! what a program has written, and the other way round.
//!
//! | module | contents |
//! | --- | --- |
//! | [`connection`] | mounts the folder, and lets another process go on answering |
//! | [`directory`] | the folder: its names, sizes and permissions |
//! | [`requests`] | the kernel's requests about it |
//! | [`content`] | the bytes of the file: any range, on a volume with sectors |
//! | [`metadata`] | the size, blocks and time of the file, by which programs decide what to skip |
//! | [`small_writes`], [`read_ahead`] | join small writes and reads that follow each other |
//!
//! Invariants: a guest and a program never use the volume at the same time ([`ownership::service`]). No thread that
//! answers the kernel touches the mounted folder itself, as it would wait for its own answer.

pub mod connection;
mod content;
pub mod directory;
mod metadata;
mod read_ahead;
mod requests;
mod small_writes;
