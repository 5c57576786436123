use rustix::fs::SeekFrom;

use super::*;
use crate::image::content::{DataFile, Served, VolumeContent as _};
use crate::image::{Image, ImportOptions, export, import};

const MIB: u64 = 1 << 20;

/// A disk whose storage has a key and a file of its own. Who looks for the sectors in the volume's folder finds none.
#[test]
fn all_readers_and_writers_of_a_disk_ask_its_storage() {
    let folder = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
    let path = |name: &str| folder.path().join(name);
    let creation = Creation { size_bytes: SIZE_BYTES, sector_size: SectorSize::Bytes512, device: None };
    let [disk, other] = [("disk", XtsKey::generate().unwrap()), ("storage", key())].map(|(name, key)| {
        Volume::create(&path(name), creation, Some(&key)).unwrap();
        once_free(|| Volume::open(&path(name), Some(&key), LockMode::Exclusive))
    });
    let volume = Arc::new(Volume { storage: other.storage.clone(), ..disk });
    let attachment = Arc::new(Attachment::new(volume.clone(), block_io::EngineKind::Threads, false).unwrap());

    let mut guest = attachment.queue(8).unwrap();
    let mut expected = vec![0; SIZE_BYTES as usize];
    expected[4 << 20..5 << 20].copy_from_slice(&pattern(1 << 20, 1));
    write(&mut guest, 4 * MIB, &mut pattern(1 << 20, 1), &[]);
    guest.flush(1);
    done(&mut guest);

    let mut program = Served::new(attachment).unwrap();
    let mut read_by_program = vec![1; SIZE_BYTES as usize];
    program.read(0, &mut read_by_program).unwrap();
    assert!(read_by_program == expected);
    let places = [SeekFrom::Data(0), SeekFrom::Hole(4 * MIB), SeekFrom::Data(5 * MIB)];
    assert_eq!(places.map(|place| program.seek(place).ok()), [Some(4 * MIB), Some(5 * MIB), None]);

    let mut offline = DataFile::read_only(&volume).unwrap();
    assert_eq!([0, 5 * MIB].map(|at| offline.next_data(at, SIZE_BYTES).unwrap()), [4 * MIB, SIZE_BYTES]);
    let image = Image::new(fs::File::create(path("image")).unwrap(), &path("image"));
    export(&mut offline, image, false, &mut |_| {}).unwrap();
    assert!(fs::read(path("image")).unwrap() == expected);

    assert!((MIB..2 * MIB).contains(&volume.allocated_bytes().unwrap()));
    assert!(volume.paths().contains(&path("storage/data")));
    assert!(volume.is_stored_in(&fs::File::open(path("storage/data")).unwrap()).unwrap());

    fs::write(path("image"), pattern(3 << 20, 2)).unwrap();
    let image = Image::new(fs::File::open(path("image")).unwrap(), &path("image"));
    drop((guest, program));
    import(&mut DataFile::writable(&volume).unwrap(), image, &ImportOptions::default(), &mut |_| {}).unwrap();
    let attachment = Arc::new(Attachment::new(volume.clone(), block_io::EngineKind::Threads, false).unwrap());
    let mut guest = attachment.queue(8).unwrap();
    assert!(read(&mut guest, 0, 3 << 20, &[]) == pattern(3 << 20, 2));

    let mut sealed = fs::read(path("storage/data")).unwrap();
    Xts::new(&key()).unwrap().decrypt(&mut sealed[..3 << 20], 512, 0);
    assert!(sealed[..3 << 20] == pattern(3 << 20, 2));
    assert!(fs::read(path("disk/data")).unwrap().iter().all(|&byte| byte == 0));
}
