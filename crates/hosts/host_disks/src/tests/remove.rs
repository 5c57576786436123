//! `disk remove`, killed, and with keys that have to stay.

use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{fs, thread};

use super::kill;
use super::world::{DATA, World, name};
use crate::DiskError;
use crate::add::AddRequest;
use crate::files::source_of;
use device::vhost::socket::{Socket, SocketPermissions};

fn remove(world: &World) -> Result<(), DiskError> {
    world.remove("a")
}

#[test]
fn killed_remove_of_a_folder_is_finished_by_the_same_command() {
    let mut kept_keys = 0;
    kill::at_each_point(
        || World::alone().with_disk().with_service_changes(),
        remove,
        |world| {
            let has_volume = world.has("var/lib/sealblk/a");
            if has_volume {
                assert_eq!(world.read("a"), DATA);
            }
            // A deleted folder looks like one on a drive that is not mounted, so its key stays.
            let keeps_key = !has_volume && world.key_file("a").exists();
            remove(world).unwrap();
            if keeps_key {
                fs::remove_file(world.key_file("a")).unwrap();
                kept_keys += 1;
            }
            world.assert_has_only(&[]);
        },
    );
    assert_eq!(kept_keys, 1);
}

#[test]
fn killed_remove_of_copies_is_finished_by_the_same_command() {
    kill::at_each_point(
        || World::in_site().with_disk(),
        remove,
        |world| {
            remove(world).unwrap();
            world.assert_has_only(&[]);
        },
    );
}

#[test]
fn live_copies_are_not_deleted_without_their_key() {
    let world = World::in_site().with_disk();
    fs::rename(world.key_file("a"), world.path("srv/key")).unwrap();
    assert!(remove(&world).is_err());
    fs::rename(world.path("srv/key"), world.key_file("a")).unwrap();
    assert_eq!(world.read("a"), DATA);
}

#[test]
fn remove_keeps_the_key_of_another_disk_and_the_data_of_a_clone() {
    let world = World::alone().with_disk().with_clone();
    let twin = AddRequest { key: Some(source_of(&world.key_file("a"))), ..world.request("twin") };
    world.add_request(&twin).unwrap();
    remove(&world).unwrap();
    world.assert_serves("twin", 0);
    world.assert_serves("c", DATA);
}

#[test]
fn remove_keeps_what_another_disk_names_by_a_misspelt_setting() {
    let world = World::alone().with_disk();
    let other = world.path("etc/sealblk/disks/other.yaml");
    fs::write(&other, format!("dri: {}\n", world.path("var/lib/sealblk/a").display())).unwrap();
    let refusal = remove(&world).unwrap_err().to_string();
    assert!(refusal.contains("disk other has the same volume"), "{refusal}");

    fs::write(&other, format!("dir: /srv/other\nkye: {}\n", source_of(&world.key_file("a")))).unwrap();
    remove(&world).unwrap();
    assert!(world.key_file("a").exists());
}

#[test]
fn key_file_goes_if_another_disk_has_the_key_in_its_own_file() {
    for world in [World::alone(), World::in_site()] {
        let world = world.with_disk();
        fs::copy(world.key_file("a"), world.key_file("b")).unwrap();
        let key = Some(source_of(&world.key_file("b")));
        world.add_request(&AddRequest { key, ..world.request("b") }).unwrap();
        world.remove("b").unwrap();
        world.assert_has_only(&["a"]);
        world.assert_serves("a", DATA);
    }
}

#[test]
fn disk_stays_while_its_machine_waits_for_a_slow_restart() {
    let world = World::alone().with_disk();
    let socket = world.host.root.socket(&name("a"));
    fs::create_dir_all(socket.parent().unwrap()).unwrap();
    let _listener = Socket::bind(&socket, SocketPermissions::default()).unwrap();
    let _machine = UnixStream::connect(&socket).unwrap();
    world.systemd.set_transition(Some("deactivating"));
    let systemd = world.systemd.clone();
    thread::spawn(move || {
        thread::sleep(Duration::from_secs(1));
        systemd.set_transition(Some("activating"));
    });
    let error = remove(&world).unwrap_err().to_string();
    assert!(error.contains("a virtual machine waits for its service"), "{error}");
    world.systemd.set_transition(None);
    world.assert_serves("a", DATA);
}
