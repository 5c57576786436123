use super::*;
use crate::image::content::{DataFile, VolumeContent};
use crate::{Creation, Volume, VolumeError};
use disk_format::{LockMode, SectorSize};
use model::{ImageFile, Layer};

/// The wrapped secrets are part of the disk format. These were made with the package `cryptography` of Python.
#[test]
fn secret_unwraps_only_with_the_record_that_it_was_made_for() {
    let (key, id) = (XtsKey::from_bytes(&Vec::from_iter(0..64)).unwrap(), Uuid::from_bytes([7; 16]));
    let of_parent = Origin { wrapped: OF_PARENT.to_owned(), ..Origin::example(4096) };
    let image =
        |path: &str, raw| OriginSource::Image(ImageFile { path: path.to_owned(), node: None, raw, nanoseconds: None });
    let of_image = Origin { source: image("/a", true), wrapped: OF_IMAGE.to_owned(), ..Origin::example(4096) };
    assert_eq!(parent_key(&of_parent, id, &key).unwrap().bytes()[..], Vec::from_iter(64..128));
    assert!(matches!(Secret::unwrap(&of_image, id, &key), Some(Secret::Digest(digest)) if digest == [9; 32]));

    let parent = of_parent.parent().unwrap();
    let other = |parent| Origin { source: OriginSource::Parent(parent), ..of_parent.clone() };
    for forged in [
        other(Parent { volume: id, ..parent.clone() }),
        other(Parent { layer: Layer(8), ..parent.clone() }),
        other(Parent { taken_s: 2, ..parent.clone() }),
        Origin { size_bytes: 512, ..of_parent.clone() },
        Origin { source: image("/etc/shadow", true), ..of_image.clone() },
        Origin { source: image("/a", false), ..of_image.clone() },
        Origin { wrapped: "ä".repeat(40), ..of_image.clone() },
    ] {
        assert!(Secret::unwrap(&forged, id, &key).is_none(), "{forged:?}");
    }
    assert!(parent_key(&of_parent, Uuid::nil(), &key).is_none());
}

#[test]
fn image_that_ends_within_a_sector_is_followed_by_zeros() {
    let (folder, key) = (tempfile::tempdir().unwrap(), XtsKey::generate().unwrap());
    let (image, dir) = (folder.path().join("image"), folder.path().join("disk"));
    std::fs::write(&image, [5; 4608]).unwrap();
    let origin = NewOrigin::of_image(&image, true, SectorSize::Bytes4096, None).unwrap();
    let create = |size_bytes| {
        let creation = Creation { size_bytes, sector_size: SectorSize::Bytes4096, device: None };
        Volume::create_clone(&dir, Uuid::new_v4(), creation, Some(&key), &origin)
    };
    assert!(matches!(create(4096), Err(VolumeError::Unfit { .. })));
    create(1 << 20).unwrap();
    let volume = Volume::open(&dir, Some(&key), LockMode::Shared).unwrap();
    let (mut content, mut read) = (DataFile::read_only(&volume).unwrap(), [1; 16384]);
    content.read(0, &mut read).unwrap();
    assert!(read[..4608] == [5; 4608] && holes::is_zero(&read[4608..]));
    assert_eq!([0, 8192].map(|at| content.next_data(at, 1 << 20).unwrap()), [0, 1 << 20]);
}

const OF_PARENT: &str = "3c75505641d69112849222bb320c5bc69bd7a1204693d0793f07d5ce19c52b3a71f49a72\
                         5333c196f1e8935d129ad16726135a5124e1c0f1010c5fe366fee3d58154cdb43e5915fb";
const OF_IMAGE: &str = "6ac84cc87d9f0106dd68c7971b45bc124ce4a3a6a3235b1dfac8dbe62903c3133cf85cf423643468";
