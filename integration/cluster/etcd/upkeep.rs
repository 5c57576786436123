//! Upkeep on hosts whose views, nodes and wrapped keys are in etcd.

use std::process::Command;

use support::nodes::free_ports;
use support::pattern::pattern;
use support::process::Process;
use support::site::{COMPUTE, Site};
use support::wait_until;
use view_store::etcd::{Endpoints, EtcdTls};
use view_store::site::RecordKind;

/// The default of `--etcd-prefix`.
const PREFIX: &str = "/sealblk/views";

#[test]
fn copy_on_a_removed_node_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let urls: Vec<String> = free_ports(2).iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
    let (client, peer) = (&urls[0], &urls[1]);
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(folder.path().join("data"));
    command.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
    command.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
    command.args(["--initial-cluster", &format!("default={peer}"), "--logger", "zap"]);
    let mut etcd = Process::start("etcd", folder.path(), &mut command);
    etcd.await_line("serving client traffic");

    let mut site = Site::with_view(&format!("etcd:{client}"), "--interval 300ms");
    site.share_wrapping_key();
    for host in 0..4 {
        site.start_replica(host);
        site.enter(host);
    }
    let content = pattern(1, 1 << 20);
    let disk = site.create_with("vm", &content);
    site.install(0, &disk);
    site.start_upkeep(0);
    let mut store = client.parse::<Endpoints>().unwrap().site(EtcdTls { authorities: None, identity: None }, PREFIX);
    wait_until("the wrapped key", || store.get(RecordKind::Key, &disk.id).unwrap().is_some());

    site.kill(0);
    site.start_upkeep(3);
    site.run("node remove node-a --yes");
    site.await_all_on([1, 2, 3]);
    site.assert_has(COMPUTE, &disk, "", &content);
}
