//! Runs a test in a network of its own, to which it can connect nodes.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use support::cluster::binary;
use support::host::{PACKAGES, make_debian};
use support::images::Images;
use support::paths::this_test;

/// Runs the body of the calling test in a process whose network ends with it.
pub fn run_isolated(test: fn()) {
    if env::var_os(INSIDE).is_some() {
        return test();
    }
    // There is no way to download them inside.
    binary("kubelet");
    support::helm::program();
    Images::get();
    make_debian("debian-host", PACKAGES);
    let mut inside = Command::new("setpriv")
        .args(["--pdeathsig", "KILL", "unshare", "--net", "sh", "-ec", NETWORK])
        .arg(env::current_exe().expect("this program"))
        .args(["--exact", &this_test(), "--nocapture"])
        .env(INSIDE, "1")
        .stdout(Stdio::piped())
        .spawn()
        .expect("running setpriv (Debian package util-linux)");
    // Each line is passed on at once, so that a test that hangs shows its last step.
    let mut has_passed = false;
    for line in BufReader::new(inside.stdout.take().expect("a pipe")).lines() {
        let line = line.expect("a line of text");
        println!("{line}");
        has_passed |= line.contains("1 passed");
    }
    let status = inside.wait().expect("the end of the test");
    assert!(status.success() && has_passed, "the test has ended with {status}");
}

/// The variable that tells the test that it is inside.
const INSIDE: &str = "SEALBLK_TEST_INSIDE";
/// The second address is that of the API server's Service. Without a hardware address of its own, the bridge would change it
/// with each node.
const NETWORK: &str = r#"
ip link set lo up
ip link add nodes address 02:00:00:00:00:01 type bridge
ip address add 10.245.0.1/24 dev nodes
ip address add 10.0.0.1 dev nodes
ip link set nodes up
echo 1 >/proc/sys/net/ipv4/ip_forward
exec "$0" "$@"
"#;
