//! The records that a site keeps beside its views: its nodes, and the keys under its wrapping key.

use std::fs;
use std::process::Command;

use support::nodes::succeed;
use support::process::Process;

use crate::copies::{self, certify, start_replicas};
use crate::host::{Host, NODES, address};
use crate::making::{ENCRYPTED, Replicated, write_key};
use crate::with_each;

mod tier_host {
    use super::*;

    /// Upkeep finds the spare node only by its record, and has the volume's key only as a wrapped key.
    #[test]
    fn node_is_drained_by_stored_nodes_and_wrapped_key() {
        with_each("site", |host| {
            certify(host);
            start_replicas(host, &NODES);
            let upkeep = start_upkeep(host);
            succeed(&mut with_defaults(host, "node drain node-c"));
            drop(upkeep);
            host.stop_replicas();
            fs::remove_dir_all(host.path("tls")).expect("removing the certificates");
            copies::check(host, &["node-a", "node-b", "node-d"], "--key file:key.yaml");
        });
    }
}

/// Makes a site of four nodes, and a volume on three of them that is no host's disk.
pub fn make(host: &mut Host) {
    Replicated::start(host, ENCRYPTED, &[""; 3]).stop(host);
    host.start_replica("node-d");
    write_key(host, "wrapping.yaml", "");
    fs::write(host.path("defaults.yaml"), DEFAULTS).expect("writing the defaults");
    fs::write(host.path("replica.yaml"), "root: node-d\n").expect("writing the replica's settings");
    for node in NODES {
        succeed(&mut with_defaults(host, &format!("node add {node} {}", address(node))));
    }

    // Upkeep wraps the keys of its host's disks.
    let volume = host.volume();
    let folder = host.folder().display();
    let settings = format!("id: {volume}\nsocket: vm.sock\nroot: {folder}/node-d\nkey: file:{folder}/key.yaml\n");
    fs::create_dir(host.path("disks")).expect("a directory for settings");
    fs::write(host.path("disks/vm.yaml"), settings).expect("writing the disk's settings");
    let record = host.path(format!("views/keys/{volume}.json"));
    start_upkeep(host).await_that("has wrapped the key", |_| record.exists());
    fs::remove_file(host.path("disks/vm.yaml")).expect("removing the disk's settings");
}

fn start_upkeep(host: &Host) -> Process {
    let mut command = with_defaults(host, "upkeep --interval 500ms");
    command.arg("--settings").arg(host.folder()).arg("--metrics-dir").arg(host.scratch());
    Process::start("upkeep", host.scratch(), &mut command)
}

fn with_defaults(host: &Host, arguments: &str) -> Command {
    let mut command = host.command(arguments);
    command.env("SEALBLK_DEFAULTS", host.path("defaults.yaml"));
    command
}

/// Those of the spare node, which runs the repair because it receives the copy.
const DEFAULTS: &str = "\
view: file:views
tls-cert: tls/node-d/cert.pem
tls-key: tls/node-d/key.pem
tls-ca: tls/ca.pem
wrapping-key: wrapping.yaml
";
