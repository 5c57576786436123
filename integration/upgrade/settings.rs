//! Settings files, as of the services of the package.

use std::fs;

use support::guest::Guest;
use support::process::Process;

use crate::content::{self, Content};
use crate::host::{Host, NODES};
use crate::making::{ENCRYPTED, Replicated};
use crate::with_each;

mod tier_host {
    use super::*;

    #[test]
    fn settings_files_with_every_option() {
        with_each("settings", |host| {
            host.run(&format!("tls bootstrap tls --node {}", NODES.join(" --node ")));
            host.run("check-config replica.yaml disks/vm-1.yaml disks/vm-2.yaml");
            read_by_settings(host);
        });
    }
}

/// Makes settings with every option that a version has, and serves the disks by them.
pub fn make(host: &mut Host) {
    Replicated::start(host, ENCRYPTED, &["", ""]).stop(host);
    host.stop_replicas();
    host.run("volume create volume --size 1M --key file:key.yaml");
    fs::create_dir(host.path("disks")).expect("a directory for settings");
    let write = |name: &str, text: &str| fs::write(host.path(name), text).expect("writing settings");
    write("disks/vm-1.yaml", VM_1);
    write("disks/vm-2.yaml", &VM_2.replace("VOLUME", &host.volume()));
    write("replica.yaml", REPLICA);
    read_by_settings(host);
}

/// Serves both disks, and reads the one with copies.
fn read_by_settings(host: &mut Host) {
    host.start_replica("node-b");
    let start = |command: &str| {
        let name = command.replace(['/', ' '], "-");
        Process::start(&name, &host.path("disks"), &mut host.command(command))
    };
    let mut replica = start("replica --config replica.yaml");
    replica.await_line("listening on ");
    for disk in ["vm-1", "vm-2"] {
        let (mut process, socket) =
            (start(&format!("serve --config disks/{disk}.yaml")), host.path(format!("{disk}.sock")));
        process.await_line("ready");
        let mut guest = Guest::connect(&socket);
        match disk {
            "vm-1" => assert_eq!(content::disk_bytes(&guest), 1 << 20),
            _ => Content::load(&host.path("guest")).check(&mut guest),
        }
        drop(guest);
        process.terminate();
    }
    host.stop_replicas();
    replica.terminate();
}

const VM_1: &str = "\
dir: volume
socket: vm-1.sock
socket-group: root
socket-mode: 0660
serial: disk-1
read-only: false
on-full: suspend
discard-granularity: 32K
iops: 1000
iops-burst: 3000
bandwidth: 100M
bandwidth-burst: 200M
burst-time: 30s
key: file:key.yaml
queues: 4
engine: auto
poll-us: 20
stop-timeout: 30s
no-sandbox: false
";
const VM_2: &str = "\
id: VOLUME
root: node-a
view: file:views
socket: vm-2.sock
key: file:key.yaml
node: node-a
take-over: false
peer-timeout: 5s
below-min: error
scrub-every: 7d
scrub-rate: 8M
scrub-repair: true
resync-rate-min: 8M
resync-rate-max: 500M
tls-cert: tls/node-a/cert.pem
tls-key: tls/node-a/key.pem
tls-ca: tls/ca.pem
";
const REPLICA: &str = "\
root: node-a
listen: 127.0.0.1:7420
node: node-a
engine: threads
write-behind: 2M
no-sandbox: false
tls-cert: tls/node-a/cert.pem
tls-key: tls/node-a/key.pem
tls-ca: tls/ca.pem
";
