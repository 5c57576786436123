//! CDI and KubeVirt make machines from a golden image. These stories make the same objects in the same order as the checks of
//! kubevirt-storage-checkup, CDI's `pkg/controller/clone` and KubeVirt's `pkg/virt-controller/watch/clone`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;
use std::time::Instant;

use csi::messages::*;
use serde_json::{Value, json};
use support::loopback::SmallMemory;
use support::pattern::pattern;
use support::wait_until;

use super::client::Client;
use super::fixture::Fixture;
use super::platform::{Platform, SECRET_NAME, SECRET_NAMESPACE};
use super::sidecars::Volume;
use super::snapshot_objects::{define_snapshots, delete, key, restore, take};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{deployed, succeed};

mod tier_long {
    use super::*;

    #[test]
    fn machines_are_made_from_golden_images() {
        let mut fixture = Fixture::start();
        // A volume is made only on nodes with room for all of it.
        let _room = [0, 1, 2].map(|node| {
            fixture.cluster.kill_replica(node);
            let room = SmallMemory::mount(fixture.cluster.copies(node), 200 << 30);
            fixture.cluster.start_replica(node);
            room
        });
        fixture.start_node(0);
        define_snapshots(&fixture.cluster.cluster);
        let platform = Platform::start(&fixture);
        // Alone, as it prints a time.
        large_image_is_read_at_once(&platform);
        platform.tell(&[
            ("storage_checkup_boots_ten_machines", storage_checkup_boots_ten_machines),
            ("restored_machine_is_cloned_again", restored_machine_is_cloned_again),
            ("namespace_goes_with_disk_snapshot_and_clone", namespace_goes_with_disk_snapshot_and_clone),
        ]);
    }
}

fn large_image_is_read_at_once(platform: &Platform<'_>) {
    const GIB: u64 = 1 << 30;
    let (fixture, images) = (platform.fixture, platform.controller.namespace("images"));
    let (image, piece) = (fixture.path("large.img"), pattern(1, 16 << 20));
    let file = File::create(&image).unwrap();
    file.set_len(100 * GIB).unwrap();
    (0..64).for_each(|index| file.write_all_at(&piece, index * (3 * GIB / 2)).unwrap());
    let size = json!({"requests": {"storage": "100Gi"}});
    let one_copy = json!({"labels": {"storageos.com/replicas": "0"}});
    let golden =
        platform.sidecars().provision(&platform.claim((&images, "golden"), &one_copy, &json!({"resources": size})));
    succeed(fixture.administer("import").arg(format!("kubernetes:{}", golden.id)).arg(&image));
    let (content, _) = take(platform, (&images, "golden"), &golden);

    let began = Instant::now();
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "golden"});
    let claim = platform.claim((&images, "vm"), &Value::Null, &json!({"resources": size, "dataSource": source}));
    let volume = platform.sidecars().provision(&claim);
    let bound = began.elapsed();
    let node = stage(platform, &volume);
    let (disk, mut sector) = (fixture.disks(0)[0].join("pod/disk.img"), [0; 512]);
    File::open(&disk).unwrap().read_exact_at(&mut sector, 0).unwrap();
    println!(
        "a clone of 100 GiB with 1 GiB of data: bound after {bound:.1?}, sector 0 read after {:.1?}",
        began.elapsed()
    );
    assert_eq!(sector, piece[..512]);

    let copy = fixture.path("copy.img");
    succeed(Command::new("cp").arg("--sparse=always").args([&disk, &copy]));
    succeed(Command::new("qemu-img").args(["compare", "-f", "raw", "-F", "raw"]).args([&image, &copy]));
    [image, copy].iter().for_each(|file| fs::remove_file(file).unwrap());
    node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&volume.id));
    remove(platform, (&images, "golden"), &golden);
    delete(platform, (&images, "golden"), &content);
    remove(platform, (&images, "vm"), &volume);
    assert!(fixture.copies().is_empty());
}

/// A DataImportCron keeps the image as a snapshot, and deletes the claim that it has imported it to. Then a newer image comes.
fn storage_checkup_boots_ten_machines(platform: &Platform<'_>) {
    let read = |file| -> Value { serde_saphyr::from_str(&fs::read_to_string(deployed(file)).unwrap()).unwrap() };
    assert_eq!(read("kubevirt/storage-profile.yaml")["spec"]["cloneStrategy"], "snapshot");
    assert_eq!(read("kubevirt/images-as-snapshots.yaml")["spec"]["dataImportCronSourceFormat"], "snapshot");
    let images = &platform.controller.namespace("images");
    let import = |name, number| {
        let imported = platform.disk((images, name), &Value::Null, number);
        let (content, _) = take(platform, (images, name), &imported);
        remove(platform, (images, name), &imported);
        (imported, content)
    };
    let (imported, old) = import("fedora-1", 1);
    let names: Vec<String> = (0..10).map(|number| format!("vm-{number}")).collect();
    let machines: Vec<Volume> = thread::scope(|scope| {
        let make = |name| scope.spawn(move || restore(platform, (images, name), &Value::Null, "fedora-1"));
        names
            .iter()
            .map(String::as_str)
            .map(make)
            .collect::<Vec<_>>()
            .into_iter()
            .map(|made| made.join().unwrap())
            .collect()
    });
    import("fedora-2", 2);
    delete(platform, (images, "fedora-1"), &old);
    platform.assert_has((images, "current"), &restore(platform, (images, "current"), &Value::Null, "fedora-2"), 2);

    let mut keys: Vec<String> = machines.iter().map(|volume| key(platform, volume)).collect();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 10);
    thread::scope(|scope| machines.iter().for_each(|volume| _ = scope.spawn(|| stage(platform, volume))));
    for disk in platform.fixture.disks(0) {
        assert!(fs::read(disk.join("pod/disk.img")).unwrap() == pattern(1, 1 << 20));
    }
    let node = Client::new(&platform.fixture.path("node-0.sock"));
    for (name, volume) in names.iter().zip(&machines) {
        node.succeed::<()>("Node/NodeUnstageVolume", &platform.fixture.unstage_request(&volume.id));
        remove(platform, (images, name), volume);
    }
    await_gone(platform, &imported);
}

/// A VirtualMachineClone is a snapshot and a restore, which copies the claim's annotations. Then it deletes its snapshot.
fn restored_machine_is_cloned_again(platform: &Platform<'_>) {
    let vms = &platform.controller.namespace("vms");
    let mut last = ("original", platform.disk((vms, "original"), &Value::Null, 3));
    for name in ["restored", "cloned"] {
        let secret = platform.assert_has((vms, last.0), &last.1, 3);
        let (content, _) = take(platform, (vms, last.0), &last.1);
        let copied = json!({"annotations": {SECRET_NAME: secret, SECRET_NAMESPACE: vms}});
        let clone = restore(platform, (vms, name), &copied, last.0);
        assert_ne!(key(platform, &clone), key(platform, &last.1));
        delete(platform, (vms, last.0), &content);
        remove(platform, (vms, last.0), &last.1);
        platform.delete(vms, &format!("secret/{secret}"));
        last = (name, clone);
    }
    platform.assert_has((vms, last.0), &last.1, 3);
    take(platform, (vms, last.0), &last.1);
}

/// The sidecars make all their calls at once then.
fn namespace_goes_with_disk_snapshot_and_clone(platform: &Platform<'_>) {
    let (vms, driver) = (&platform.controller.namespace("vms"), platform.fixture.controller());
    let disk = platform.disk((vms, "disk"), &Value::Null, 4);
    take(platform, (vms, "disk"), &disk);
    let source = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "disk"}});
    let clone = platform.sidecars().provision(&platform.claim((vms, "clone"), &Value::Null, &source));
    let restored = restore(platform, (vms, "restored"), &Value::Null, "disk");
    platform.assert_has((vms, "clone"), &clone, 4);
    let snapshot =
        DeleteSnapshotRequest { snapshot_id: driver.snapshots(&disk.id, "").remove(0), ..Default::default() };
    platform.cluster.kubectl(&["delete", "namespace", vms, "--wait=false"]);
    thread::scope(|scope| {
        [&disk, &clone, &restored]
            .into_iter()
            .for_each(|volume| _ = scope.spawn(|| platform.sidecars().delete(volume)));
        wait_until("the snapshot's end", || driver.call::<()>("Controller/DeleteSnapshot", &snapshot).is_ok());
    });
    [&disk, &clone, &restored].into_iter().for_each(|volume| await_gone(platform, volume));
}

fn stage(platform: &Platform<'_>, volume: &Volume) -> Client {
    let (fixture, secrets) = (platform.fixture, platform.sidecars().secrets(SYSTEM, &volume.name));
    let node = Client::new(&fixture.path("node-0.sock"));
    node.succeed::<()>(
        "Node/NodeStageVolume",
        &NodeStageVolumeRequest { secrets, ..fixture.stage_request(&volume.id) },
    );
    node
}

fn remove(platform: &Platform<'_>, (namespace, name): (&str, &str), volume: &Volume) {
    platform.delete(namespace, &format!("pvc/{name}"));
    platform.sidecars().delete(volume);
}

fn await_gone(platform: &Platform<'_>, volume: &Volume) {
    let exists = |kind| platform.cluster.exists(SYSTEM, &format!("{kind}/{}", volume.name));
    wait_until("the end of the volume and its key", || !exists("volumes.sealblk.io") && !exists("secret"));
}
