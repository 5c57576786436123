//! The origin of a new clone.
//!
//! Its record lies on nodes that must not learn a key, and others may be able to change it. So the secret is wrapped under the
//! clone's key, with a context that says what the origin is: a record that names another one does not unwrap.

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

/// What a clone is made of.
pub struct NewOrigin {
    source: OriginSource,
    size_bytes: u64,
    sector_size: SectorSize,
    secret: Secret,
    /// Of the image, or of the parent if it is in one folder.
    path: Option<PathBuf>,
}

pub(super) enum Secret {
    /// The parent's.
    Key(XtsKey),
    /// By this the image is recognized.
    Digest([u8; 32]),
}

impl NewOrigin {
    /// A snapshot, which was opened with `key`. `disk` names its volume for people, and `object` in a cluster.
    pub fn of_snapshot(content: &SnapshotContent, key: XtsKey, disk: &str, object: Option<String>) -> NewOrigin {
        let volume = content.volume();
        let snapshot = content.snapshot();
        let below = content.sectors.origin().and_then(|origin| match origin.source() {
            OriginSource::Parent(parent) => origin.status().map(|_| parent.depth),
            OriginSource::Image(_) => None,
        });
        let disk = (disk.len().saturating_sub(NAME_BYTES_MAX)..).find_map(|start| disk.get(start..)).unwrap_or(disk);
        let parent = Parent {
            volume: volume.id(),
            object,
            layer: snapshot.layer,
            taken_s: snapshot.taken_s,
            name: format!("{disk}@{}", snapshot.name),
            depth: below.unwrap_or(0).saturating_add(1),
        };
        NewOrigin {
            source: OriginSource::Parent(parent),
            size_bytes: snapshot.size_bytes,
            sector_size: volume.superblock().sector_size,
            secret: Secret::Key(key),
            path: volume.location().folder().and_then(|dir| dir.canonicalize().ok()),
        }
    }

    /// An image in a file. With `raw` its bytes are the disk, whatever their format. `node` is this one, for a replicated clone.
    pub fn of_image(
        path: &Path,
        raw: bool,
        sector_size: SectorSize,
        node: Option<NodeName>,
    ) -> Result<Self, ImageError> {
        let unread = |source| ImageError::Read { path: path.to_owned(), source };
        // A link such as `latest.qcow2` may be turned to another image.
        let resolved = path.canonicalize().map_err(unread)?;
        // A clone in one folder finds its image by a link. A replicated one has only the text of its record.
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

    /// Whether the clone is to be filled before it is used.
    pub fn is_too_deep(&self) -> bool {
        matches!(&self.source, OriginSource::Parent(parent) if parent.is_too_deep())
    }

    /// The record for the new volume `id`.
    ///
    /// # Errors
    ///
    /// [`VolumeError::Unfit`] for a volume that cannot be a clone of it.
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
        let mut record =
            Origin { source, size_bytes, filled_bytes: 0, committed: Default::default(), wrapped: String::new() };
        let secret: &[u8] = match &self.secret {
            Secret::Key(key) => key.bytes(),
            Secret::Digest(digest) => digest,
        };
        let wrapped = Wrapping { key, volume: id, context: &context(&record) }.wrap(secret);
        record.wrapped = wrapped.iter().map(|byte| format!("{byte:02x}")).collect();
        if record.is_valid(creation.size_bytes) { Ok(record) } else { Err(unfit("that path is too long".to_owned())) }
    }
}

impl Secret {
    pub(super) fn unwrap(record: &Origin, id: Uuid, key: &XtsKey) -> Option<Secret> {
        let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        let wrapped: Vec<u8> = record.wrapped.as_bytes().chunks(2).map(byte).collect::<Option<_>>()?;
        let secret = Wrapping { key, volume: id, context: &context(record) }.unwrap(&wrapped)?;
        match record.source {
            OriginSource::Parent(_) => XtsKey::from_bytes(&secret).ok().map(Secret::Key),
            OriginSource::Image(_) => secret[..].try_into().ok().map(Secret::Digest),
        }
    }
}

/// Part of the disk format.
fn context(Origin { source, size_bytes, .. }: &Origin) -> Vec<u8> {
    let what = match source {
        OriginSource::Parent(Parent { volume, layer, taken_s, .. }) => format!("parent {volume} {layer} {taken_s}"),
        OriginSource::Image(ImageFile { path, raw, .. }) => {
            format!("image {} {path}", if *raw { "raw" } else { "qcow2" })
        }
    };
    format!("{size_bytes} {what}").into_bytes()
}

/// Of a longer name the end is kept.
const NAME_BYTES_MAX: usize = 400;
