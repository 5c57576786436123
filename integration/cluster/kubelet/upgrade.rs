//! The manual's upgrade by Helm, with pods that run.

use support::helm::Helm;
use support::model::{BLOCK, Model};
use support::workload::{Load, Manner};
use support::{releases, wait_until};

use super::fixture::Fixture;
use super::host::run_isolated;
use super::node::{Node, PROGRAM};
use crate::kubernetes::commands::documented;
use crate::kubernetes::controller::SYSTEM;
use crate::kubernetes::replicas::REPLICAS;

mod tier_long {
    use super::*;

    #[test]
    fn helm_upgrades_the_last_release_under_a_writer() {
        run_isolated(|| {
            let fixture = Fixture::start_with(Some(&releases::program()));
            fixture.sidecars().provision(&fixture.claim("disk"));
            let disk = fixture.start_pod("machine", 0, "disk");
            let load = Load::start(&disk, Model::new((4 << 20) / BLOCK), Manner { seed: 68, depth: 1, reads: 50 });
            load.await_progress(100);
            let is_upgraded =
                |node: &Node| node.host.run(&format!("{PROGRAM} --version")).contains(env!("CARGO_PKG_VERSION"));
            assert!(!fixture.nodes.iter().any(is_upgraded));

            Helm::new(&fixture.cluster).run_documented(&documented("upgrade.md", "### With Helm"), &[]);
            for namespace in [SYSTEM, REPLICAS] {
                fixture.cluster.kubectl(&[
                    "-n",
                    namespace,
                    "rollout",
                    "status",
                    "deployment,daemonset",
                    "--timeout=400s",
                ]);
            }
            assert!(fixture.nodes.iter().all(is_upgraded));
            wait_until("all copies", || fixture.cluster.kubectl(&["get", "volumes", "-A"]).contains("3/3"));
            load.await_progress(100);
            load.finish();
        });
    }
}
