//! The package's service `sealblk-metrics`.

use support::exporter::Scrape;
use support::host::PACKAGES;
use support::wait_until;

use super::Host;
use super::SETTINGS;

#[test]
fn exporter_of_package_sees_disks_and_replica_but_no_keys() {
    let host = Host::boot("debian-host", PACKAGES);
    host.install_package();
    host.run("echo g kvm - | systemd-sysusers -");
    host.run("sealblk key generate --output /etc/sealblk/keys/vm-1.yaml");
    for name in ["vm-1", "kept"] {
        host.run(&format!(
            "sealblk volume create /var/lib/sealblk/{name} --size 64M --key file:/etc/sealblk/keys/vm-1.yaml"
        ));
    }
    host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
    host.write("etc/sealblk/replica.yaml", "root: /var/lib/sealblk\n");
    host.write("etc/default/sealblk-metrics", "LISTEN=127.0.0.1:9999\n");
    // The exporter starts before any disk has made the folder of the sockets.
    host.run("rmdir /run/sealblk");
    host.run("systemctl enable --now sealblk-metrics");
    host.run("systemctl start sealblk@vm-1");
    assert_eq!(host.run("ls /usr/share/sealblk"), "alerts.yaml\ndashboard.json\nseal-with-vault\n");

    let await_values = |metric: &str, labels: &str, values: &[f64]| {
        let request = r"exec 3<>/dev/tcp/127.0.0.1/9999; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3";
        wait_until(metric, || {
            let output = host.enter("bash").args(["-c", request]).output().unwrap();
            Scrape(String::from_utf8(output.stdout).unwrap()).values(metric, labels) == values
        });
    };
    await_values("sealblk_volume_served", "/vm-1", &[1.0]);
    await_values("sealblk_volume_expected", "/kept", &[0.0]);
    await_values("sealblk_replica_running", "", &[0.0]);
    await_values("sealblk_path_unreadable", "", &[]);
    let said = host.run("! runuser -u nobody -- sealblk volume list 2>&1");
    assert!(said.contains("may not see /run/sealblk/vm-1, /var/lib/sealblk"), "{said}");
    host.run("systemctl stop sealblk@vm-1");
    await_values("sealblk_volume_served", "/vm-1", &[0.0]);
    await_values("sealblk_volume_expected", "/vm-1", &[1.0]);

    let process = || host.run("systemctl show --property MainPID --value sealblk-metrics").trim().to_owned();
    let before = process();
    let seen = host.run(&format!("cd /proc/{before}/root && echo etc/* etc/sealblk/* var/lib/*"));
    assert_eq!(seen, "etc/sealblk etc/sealblk/disks etc/sealblk/replica.yaml var/lib/sealblk\n");
    host.run(&format!("test -e /run/systemd/private && ! test -e /proc/{before}/root/run/systemd/private"));
    assert!(!host.run(&format!("cat /proc/{before}/status")).contains("Uid:\t0\t"));
    host.install_package();
    assert_ne!(process(), before, "an upgrade restarts the exporter");
}
