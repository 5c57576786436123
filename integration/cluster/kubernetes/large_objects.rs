//! The controller watches claims of all tenants, and certificate signing requests of all nodes. Each can be as large as the API
//! server allows. If that filled the controller's memory, one tenant would keep all others from getting keys.

use std::fs;

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::wait_until;
use tempfile::TempDir;
use tls::authority::SigningRequest;

use super::controller::{Controller, claim};
use super::node_certificates::{NODE_ACCOUNT, options, signing_request};
use super::replicas::REPLICAS;
use super::tenant::assert_success;

mod tier_long {
    use super::*;

    #[test]
    fn large_claims_and_requests_do_not_fill_the_controllers_memory() {
        let cluster = Cluster::start(&[]);
        let mut controller = Controller::start(&cluster, &options());
        controller.remove_replica();
        let namespace = cluster.namespace("large");
        // As much as annotations may have.
        let metadata = json!({ "annotations": { "note": "x".repeat(250_000) } });
        let claims: Vec<_> =
            (0..CLAIMS).map(|number| claim(&namespace, &format!("disk-{number}"), &metadata, None)).collect();
        for claims in claims.chunks(CLAIMS / 5) {
            assert_success(&cluster.try_with_manifest("create", &list_of(claims)));
        }
        // From a node that was taken over.
        let (_, request) = SigningRequest::create("node-a").expect("a request");
        let request = request + &"\n".repeat(1_000_000);
        let requests = vec![signing_request(&json!({ "generateName": "large-" }), request.as_bytes()); REQUESTS];
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let manifest = folder.path().join("requests.json");
        fs::write(&manifest, list_of(&requests)).expect("writing a manifest");
        let node = cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, "node-a");
        let manifest = manifest.to_str().expect("a path in UTF-8");
        assert_success(&cluster.try_kubectl_as(&node, &["create", "-f", manifest]));

        controller.add_replica();
        controller.claim(&controller.namespace("other"), "disk");
        // It has read all of them before it answers the first.
        wait_until("an answer to a request", || controller.log().contains("denied certificate signing request"));
        let status = fs::read_to_string(format!("/proc/{}/status", controller.replicas()[0].program.pid()));
        let status = status.expect("the controller's status");
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("its memory");
        let peak_kib: u32 = peak.trim().trim_end_matches(" kB").parse().expect("a number");
        println!("peak: {peak_kib} KiB");
        assert!(peak_kib < MEMORY_KIB_MAX, "the controller needed {peak_kib} KiB");
    }
}

fn list_of(objects: &[Value]) -> String {
    json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string()
}

const CLAIMS: usize = 150;
const REQUESTS: usize = 50;
/// Half of the limit in `deploy/controller.yaml`.
const MEMORY_KIB_MAX: u32 = 128 << 10;
