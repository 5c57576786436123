//! Makes the clones that a version leaves behind.
//!
//! Each clone has a snapshot of its own, `monday`. The files `guest` and `guest-at-monday` say what the clone and that snapshot hold. The
//! clone's key is `clone.yaml`, and the parent's is `key.yaml`. In a folder, the clone is `volume`, and the parent `parent`.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use support::wait_until;

use super::{ENCRYPTED, REGION, Replicated, connect, make_folder, write_key};
use crate::content::Content;
use crate::copies::KEY;
use crate::host::{Host, Views, tls};

/// A clone of a parent that is deleted, and kept for the clone.
pub fn in_folder_of_deleted_parent(host: &mut Host) {
    clone_in_folder(host);
    host.run("volume delete parent --yes");
}

/// A clone whose process was killed during the fill. The parent's snapshot is deleted, and kept for the clone.
pub fn in_folder_half_filled(host: &mut Host) {
    clone_in_folder(host);
    host.run("volume delete-snapshot parent v1");
    fill_half(host, "volume", |host| read_json(&host.path("volume/volume.json"))["layers"][0]["origin"].take());
}

/// A disk that still reads the raw image `image.raw`.
pub fn in_folder_of_image(host: &mut Host) {
    make_parent_in_folder(host);
    host.run(&format!("volume export parent image.raw {KEY}"));
    host.run("volume delete parent --yes");
    // The clone notes when the image was changed, and an archive keeps only whole seconds.
    let image = File::open(host.path("image.raw")).expect("the image");
    image.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000)).expect("the time of the image");
    host.run(&format!("volume create volume --from image.raw {CLONE_KEY}"));
    write_to_clone(host, "volume", "volume");
}

/// As [`in_folder_of_deleted_parent`], with three copies of each volume.
pub fn with_copies_of_deleted_parent(host: &mut Host) {
    let parent = clone_with_copies(host);
    host.run(&format!("volume delete {parent} --yes {KEY} {}", copies_options(host)));
}

/// As [`in_folder_half_filled`], with three copies of each volume.
pub fn with_copies_half_filled(host: &mut Host) {
    let parent = clone_with_copies(host);
    host.run(&format!("volume delete-snapshot {parent} v1 {KEY} {}", copies_options(host)));
    let place = format!("{} {}", host.on("node-a"), tls("node-a"));
    fill_half(host, &place, |host| {
        let mut record = read_json(&host.path(format!("views/{}.json", host.volume())));
        record["view"]["origin"].take()
    });
}

fn make_parent_in_folder(host: &mut Host) {
    host.move_to_fixed_place();
    write_key(host, "key.yaml", "");
    write_key(host, "clone.yaml", "");
    make_folder(host, KEY, KEY);
    fs::rename(host.path("volume"), host.path("parent")).expect("moving the directory");
}

fn clone_in_folder(host: &mut Host) {
    make_parent_in_folder(host);
    host.run("volume snapshot parent v1");
    host.run(&format!("volume clone parent@v1 volume {CLONE_KEY} --source-key file:key.yaml"));
    write_to_clone(host, "volume", "volume");
}

/// Makes a parent and its clone, and turns the host to the clone. Returns the argument that names the parent.
fn clone_with_copies(host: &mut Host) -> String {
    Replicated::start(host, ENCRYPTED, &[""; 3]).stop(host);
    write_key(host, "clone.yaml", "");
    fs::write(host.path("parent-id"), host.volume()).expect("a note of the id");
    let parent = host.argument();
    let options = copies_options(host);
    host.run(&format!("volume snapshot {parent} v1 {KEY} {options}"));
    let new = if matches!(host.views, Views::Kubernetes(_)) { "kubernetes:vms/clone" } else { "vm" };
    host.run(&format!("volume clone {parent}@v1 {new} {CLONE_KEY} --source-key file:key.yaml {options}"));
    host.turn_to_clone();
    let place = format!("{} {}", host.on("node-a"), tls("node-a"));
    let copy = format!("node-a/{}", host.volume());
    write_to_clone(host, &place, &copy);
    parent
}

/// The options of a command on `node-a` that names a volume with copies by [`Host::argument`].
pub fn copies_options(host: &Host) -> String {
    let views = match &host.views {
        Views::Kubernetes(options) => options.clone(),
        _ => host.view(),
    };
    format!("{views} --root node-a {}", tls("node-a"))
}

/// Writes over data and over holes of the origin and frees some of its data, before and after a snapshot. `place` is the clone as
/// arguments of `serve`.
fn write_to_clone(host: &mut Host, place: &str, folder: &str) {
    let served = host.serve(&format!("{place} {CLONE_KEY} {WITHOUT_FILL}"));
    let mut guest = connect(&served);
    let mut content = Content::load(&host.path("guest"));
    content.write(&mut guest, 4096, 512);
    content.write(&mut guest, 2 * REGION, 512);
    content.discard(&mut guest, 1 << 20, 512);
    host.run(&format!("volume snapshot {folder} monday"));
    content.save(&host.path("guest-at-monday"));
    content.write(&mut guest, 3584, 1024);
    content.zero(&mut guest, REGION, 512);
    guest.flush();
    content.check(&mut guest);
    drop(guest);
    served.stop();
    content.save(&host.path("guest"));
}

/// Fills slowly, and kills the process after its first note of progress. `origin` reads the clone's record of its origin.
fn fill_half(host: &mut Host, place: &str, origin: fn(&Host) -> Value) {
    let slowly = "--fill-after 0s --resync-rate-max 64K --resync-rate-min 64K";
    let served = host.serve(&format!("{place} {CLONE_KEY} {slowly}"));
    let _guest = connect(&served);
    wait_until("a note of the fill", || origin(host)["filled_bytes"] != 0);
    served.process.kill();
    let origin = origin(host);
    let filled_bytes = origin["filled_bytes"].as_u64().expect("the clone still has an origin");
    assert!(filled_bytes < origin["size_bytes"].as_u64().expect("a size"), "{origin}");
}

fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).expect("a record")).expect("a record in JSON")
}

pub const CLONE_KEY: &str = "--key file:clone.yaml";
/// The option of `serve` by which no fill begins, however slow a test is.
pub const WITHOUT_FILL: &str = "--fill-after 1h";
