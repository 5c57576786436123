//! Builds the origin record of a new clone, and encrypts the secret in it.
//!
//! The record is stored on nodes that must not learn any key, and others may be able to change it. So the secret is
//! encrypted with the clone's key, and bound to a description of the origin: a record that was altered to name another
//! origin does not decrypt.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::image::ImageError;
use crate::image::content::VolumeContent;
use crate::image::file::FileDisk;
use crate::snapshot::SnapshotContent;
use crate::{Creation, VolumeError};
use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use disk_format::SectorSize;
use model::{ImageFile, NodeName, Origin, OriginSource, Parent};

/// The snapshot or image from which a new clone is to be made.
pub struct NewOrigin {
    source: OriginSource,
    size_bytes: u64,
    sector_size: SectorSize,
    secret: Secret,
    /// The path of the image, or of the folder of a parent without copies.
    path: Option<PathBuf>,
}

/// What a clone needs to know to read its origin. It is stored encrypted, as [`Origin::wrapped`].
pub(super) enum Secret {
    /// The key of the parent.
    Key(XtsKey),
    /// The digest by which the image is recognized.
    Digest([u8; 32]),
}

impl NewOrigin {
    /// Describes a snapshot as an origin.
    ///
    /// `key` is the key with which the snapshot was opened. `disk` is the parent's name for display, and `object` its
    /// Kubernetes object, if it has one.
    pub fn of_snapshot(content: &SnapshotContent, key: XtsKey, disk: &str, object: Option<String>) -> NewOrigin {
        let volume = content.volume();
        let snapshot = content.snapshot();
        let disk = last_bytes(disk, NAME_BYTES_MAX);
        let parent = Parent {
            volume: volume.id(),
            object,
            layer: snapshot.layer,
            taken_s: snapshot.taken_s,
            name: format!("{disk}@{}", snapshot.name),
            depth: depth_of(content).saturating_add(1),
        };
        NewOrigin {
            source: OriginSource::Parent(parent),
            size_bytes: snapshot.size_bytes,
            sector_size: volume.superblock().sector_size,
            secret: Secret::Key(key),
            path: volume.location().folder().and_then(|dir| dir.canonicalize().ok()),
        }
    }

    /// Describes an image file as an origin.
    ///
    /// With `raw`, the bytes of the file are the disk even if they look like another format. `node` is the name of this
    /// node if the clone is replicated.
    pub fn of_image(
        path: &Path,
        raw: bool,
        sector_size: SectorSize,
        node: Option<NodeName>,
    ) -> Result<Self, ImageError> {
        let unread = |source| ImageError::Read { path: path.to_owned(), source };
        // A link such as `latest.qcow2` may be turned to another image.
        let resolved = path.canonicalize().map_err(unread)?;
        // A clone without copies finds its image by a symbolic link. A replicated clone has only the path in its
        // record, as text.
        if node.is_some() && resolved.to_str().is_none() {
            return Err(ImageError::PathNotText { path: resolved });
        }
        let disk = FileDisk::open(path, raw, sector_size)?;
        disk.await_next_second()?;
        let image = ImageFile {
            path: resolved.display().to_string(),
            node,
            raw: disk.is_raw(),
            nanoseconds: Some(disk.nanoseconds()),
        };
        Ok(NewOrigin {
            source: OriginSource::Image(image),
            size_bytes: disk.size_bytes().next_multiple_of(sector_size.bytes().into()),
            sector_size,
            secret: Secret::Digest(disk.digest()),
            path: Some(resolved),
        })
    }

    pub fn source(&self) -> &OriginSource {
        &self.source
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn sector_size(&self) -> SectorSize {
        self.sector_size
    }

    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns true if the clone would have so many ancestors that it must be filled before it is used.
    pub fn is_too_deep(&self) -> bool {
        matches!(&self.source, OriginSource::Parent(parent) if parent.is_too_deep())
    }

    /// Builds the record for the new volume `id`, whose key is `key`.
    ///
    /// Fails with [`VolumeError::Unfit`] if such a volume cannot be a clone of this origin.
    pub fn record(&self, id: Uuid, creation: Creation<'_>, key: Option<&XtsKey>) -> Result<Origin, VolumeError> {
        let unfit = |reason: String| VolumeError::Unfit { origin: self.source.to_string(), reason };
        let key = key.ok_or_else(|| unfit("it would not be encrypted: give it a key".to_owned()))?;
        if creation.size_bytes < self.size_bytes {
            return Err(unfit(format!(
                "it would be smaller: give it {} or more",
                block_io::size::exact(self.size_bytes)
            )));
        }
        if creation.sector_size != self.sector_size || creation.device.is_some() {
            return Err(unfit("it would have another sector size, or be on a device".to_owned()));
        }
        let source = self.source.clone();
        let size_bytes = self.size_bytes;
        let mut record = Origin {
            source,
            size_bytes,
            filled_bytes: 0,
            committed: Default::default(),
            wrapped: String::new(),
            is_dropped: false,
        };
        let secret: &[u8] = match &self.secret {
            Secret::Key(key) => key.bytes(),
            Secret::Digest(digest) => digest,
        };
        let wrapped = Wrapping { key, volume: id, context: &context(&record) }.wrap(secret);
        record.wrapped = wrapped.iter().map(|byte| format!("{byte:02x}")).collect();
        if !record.is_valid(creation.size_bytes) {
            return Err(unfit("that path is too long".to_owned()));
        }
        Ok(record)
    }
}

impl Secret {
    /// Decrypts the secret in the record of the clone `id`. Returns `None` if the id, the key or the record is wrong.
    pub(super) fn unwrap(record: &Origin, id: Uuid, key: &XtsKey) -> Option<Secret> {
        let mut wrapped = Vec::new();
        for digits in record.wrapped.as_bytes().chunks(2) {
            let digits = str::from_utf8(digits).ok()?;
            wrapped.push(u8::from_str_radix(digits, 16).ok()?);
        }
        let secret = Wrapping { key, volume: id, context: &context(record) }.unwrap(&wrapped)?;
        match record.source {
            OriginSource::Parent(_) => XtsKey::from_bytes(&secret).ok().map(Secret::Key),
            OriginSource::Image(_) => secret[..].try_into().ok().map(Secret::Digest),
        }
    }
}

/// The number of ancestors that a read of this snapshot may have to pass. 0 unless its volume is an unfilled clone of a
/// snapshot.
fn depth_of(content: &SnapshotContent) -> u8 {
    let Some(origin) = content.sectors.origin() else { return 0 };
    match origin.source() {
        OriginSource::Parent(parent) if origin.is_needed() => parent.depth,
        _ => 0,
    }
}

/// The longest end of `text` that has at most `bytes_max` bytes.
fn last_bytes(text: &str, bytes_max: usize) -> &str {
    let mut start = text.len().saturating_sub(bytes_max);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    &text[start..]
}

/// The description of the origin to which the encrypted secret is bound. It is part of the disk format, and must not
/// change.
fn context(record: &Origin) -> Vec<u8> {
    let Origin { source, size_bytes, .. } = record;
    let what = match source {
        OriginSource::Parent(Parent { volume, layer, taken_s, .. }) => format!("parent {volume} {layer} {taken_s}"),
        OriginSource::Image(ImageFile { path, raw, .. }) => {
            format!("image {} {path}", if *raw { "raw" } else { "qcow2" })
        }
    };
    format!("{size_bytes} {what}").into_bytes()
}

/// The longest name of a parent that a record stores. Of a longer name, the end is kept.
const NAME_BYTES_MAX: usize = 400;
