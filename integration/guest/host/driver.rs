//! The CSI driver as a service of a Kubernetes node, which the driver's pod installs there.

use std::fs::{self, File};
use std::io::Write;

use support::paths::sealblk_program;
use support::wait_until;

use super::{Host, PACKAGES};

/// The kubelet's. No server answers there.
const KUBECONFIG: &str = "\
apiVersion: v1
kind: Config
current-context: node
clusters: [{name: node, cluster: {server: 'https://127.0.0.1:1'}}]
contexts: [{name: node, context: {cluster: node, user: node}}]
users: [{name: node, user: {token: none}}]
";

mod tier_system {
    use super::*;

    #[test]
    fn pod_installs_driver_on_its_node_and_upgrades_it() {
        let host = Host::boot("debian-host", PACKAGES);
        fs::create_dir(host.path("image")).unwrap();
        fs::copy(sealblk_program(), host.path("image/sealblk")).unwrap();
        host.run("/image/sealblk tls bootstrap /etc/sealblk/pki --node node-a");
        host.run("mkdir /etc/sealblk/tls && cd /etc/sealblk/pki/node-a && cp ca.pem ../../tls/ca.crt");
        host.run("cd /etc/sealblk/pki/node-a && cp cert.pem ../../tls/tls.crt && cp key.pem ../../tls/tls.key");
        fs::create_dir_all(host.path("var/lib/rancher/rke2/agent")).unwrap();
        host.write("var/lib/rancher/rke2/agent/kubelet.kubeconfig", KUBECONFIG);
        // As the container sees the node: its files, and none of its processes.
        host.run("mkdir /node && mount --rbind / /node");
        let install = || host.run("unshare --pid --fork --mount-proc /image/sealblk csi install /node");
        let driver = || host.run("systemctl show --property MainPID --value sealblk-csi").trim().to_owned();
        let program = || host.run(&format!("readlink /proc/{}/exe", driver()));
        let inode = || host.run("stat --format %i /opt/sealblk/bin/sealblk");
        let await_socket = || {
            wait_until("the driver's socket", || host.path("var/lib/kubelet/plugins/csi.sealblk.io/csi.sock").exists())
        };

        assert_eq!(install(), "the node runs the driver of this image\n");
        await_socket();
        assert_eq!(program(), "/opt/sealblk/bin/sealblk\n");
        assert_eq!(host.run("systemctl is-enabled sealblk-csi"), "enabled\n");
        assert_eq!(host.run("readlink /usr/local/bin/sealblk"), "/opt/sealblk/bin/sealblk\n");

        // The same image leaves the program alone, so that no disk is handed over for nothing.
        let before = inode();
        install();
        assert_eq!(inode(), before);
        File::options()
            .append(true)
            .open(host.path("image/sealblk"))
            .unwrap()
            .write_all(b"of another version")
            .unwrap();
        let old = driver();
        install();
        assert_ne!(inode(), before);
        assert_ne!(driver(), old);
        assert_eq!(program(), "/opt/sealblk/bin/sealblk\n");

        // As on GKE, only some directories allow programs.
        host.run("mount -t tmpfs -o noexec tmpfs /mnt");
        assert!(host.fail("/image/sealblk csi install / --program-dir /mnt/bin").contains("the Helm value programDir"));
        host.run("/image/sealblk csi install / --program-dir /home/kubernetes/bin/ --kubelet-dir /data/kubelet");
        wait_until("another socket", || host.path("data/kubelet/plugins/csi.sealblk.io/csi.sock").exists());
        assert_eq!([program(), host.run("readlink /usr/local/bin/sealblk")], ["/home/kubernetes/bin/sealblk\n"; 2]);

        // As on Talos.
        host.run("mkdir -p /bare/etc && mount -t tmpfs -o ro tmpfs /bare/etc");
        assert!(host.fail("/image/sealblk csi prepare /bare").contains("this node cannot run sealblk"));
        assert!(host.fail("/image/sealblk csi install /bare").contains("the node has no systemd"));

        fs::create_dir(host.path("etc/kubernetes")).unwrap();
        host.write("etc/kubernetes/kubelet.conf", KUBECONFIG);
        host.install_package();
        assert_eq!(install(), "the node runs the driver of the package sealblk, which the node has\n");
        assert_eq!(program(), "/usr/bin/sealblk\n");
        assert_eq!(host.run("ls /usr/local/bin"), "");
        assert_eq!(host.run("systemctl is-enabled sealblk-csi"), "enabled\n");

        let output = host.command("/image/sealblk csi install /nowhere").output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && text.contains("cannot use /nowhere as the node's root directory"),
            "{text}"
        );
    }
}
