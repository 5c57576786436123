//! What waits for a node that does not answer, and what does not.

use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::administrator::printed;
use super::run::play_and;
use super::step::Step::{Create, SaveKey};
use super::step::{Form, Policy};
use crate::csi::fixture::Fixture;
use crate::csi::platform::Platform;
use crate::kubernetes::controller::await_key;
use crate::volumes::fixture::{NODES, succeed};

mod tier_long {
    use super::*;

    #[test]
    fn rotation_waits_for_a_node_until_its_node_is_deleted() {
        play_and(&[SaveKey, Create(0, Form::Clear, Policy::Delete)], |run| {
            run.platform.fixture.cluster.signal_replica(2, Signal::KILL);
            let output = run.tools(&["key", "rotate", "--yes"]).arg(run.story.path("new.key")).output().unwrap();
            let said = printed(&output);
            assert!(!output.status.success() && said.contains("It opens 1 volume on the drives"), "{said}");

            run.platform.cluster.kubectl(&["delete", "node/node-c"]);
            let said = printed(&succeed(&mut run.tools(&["key", "rotate"])));
            assert!(said.contains("Destroy the earlier file"), "{said}");
        });
    }

    #[test]
    fn pvc_from_before_an_outage_waits_for_the_nodes_that_could_have_all_its_copies() {
        let mut fixture = Fixture::start();
        let namespace = fixture.cluster.namespace.clone();
        let claim = |platform: &Platform<'_>, name: &str, replicas: &str| {
            let labels = json!({"labels": {"storageos.com/replicas": replicas}});
            platform.claim((&namespace, name), &labels, &Value::Null);
            await_key(platform.cluster, &namespace, name)
        };
        let platform = Platform::start_for_all_namespaces(&fixture);
        let single = claim(&platform, "single", "0");
        let double = claim(&platform, "double", "1");
        drop(platform);
        sleep(AGE_IN_A_BACKUP);
        fixture.cluster.kill_replica(2);
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.start_controller();

        let platform = Platform::start_for_all_namespaces(&fixture);
        let refused = platform.sidecars().try_create(&single).expect_err("an empty volume");
        assert!(refused.message().contains("waits some minutes for all drives of node-c"), "{refused}");
        platform.sidecars().try_create(&double).expect("a node that answers would have a copy");
        // A PVC has its time of creation in whole seconds.
        sleep(Duration::from_secs(1));
        let younger = claim(&platform, "younger", "0");
        sleep(AGE_IN_A_BACKUP);
        platform.sidecars().try_create(&younger).expect("no backup of etcd has this PVC");
    }
}

/// A PVC of this age may have come from a backup of etcd.
const AGE_IN_A_BACKUP: Duration = Duration::from_secs(4);
