//! systemd keeps the listener of a disk, for a front end that connects again at once and gives up after a reset, as Cloud
//! Hypervisor does.

use std::os::unix::net::UnixStream;

use support::guest::Guest;
use support::message::Wire;
use support::pattern::pattern;
use support::wait_until;

use super::Host;

#[test]
fn front_end_is_neither_refused_nor_reset_while_the_service_restarts() {
    let host = Host::with_package();
    host.run("sealblk disk add vm-1 --size 16M");
    let socket = host.path("run/sealblk/vm-1");
    let mut guest = Guest::connect(&socket);
    guest.write(0, &pattern(1, 4096));
    let restart = "systemctl restart --no-block sealblk@vm-1";
    let kill = "systemctl kill --signal KILL sealblk@vm-1";
    let reload_and_kill = format!("systemctl reload sealblk@vm-1 && {kill}");
    for command in [restart, kill, &reload_and_kill, restart] {
        host.run(command);
        Wire::beside(&guest.frontend).wait_for_close();
        Wire::connect_once(&socket).assert_answered();
        guest.reconnect(&socket);
        assert!(guest.read(0, 4096) == pattern(1, 4096), "{command}");
    }

    // The connection waits for as long as the disk cannot be served.
    host.run(&format!("mv /etc/sealblk/keys/vm-1.yaml / && {kill}"));
    Wire::beside(&guest.frontend).wait_for_close();
    let waiting = Wire::connect_once(&socket);
    let tries = || host.run("journalctl -u sealblk@vm-1").matches("cannot read key file").count();
    wait_until("several starts", || tries() >= 3);
    host.run("mv /vm-1.yaml /etc/sealblk/keys");
    waiting.assert_answered();
    guest.reconnect(&socket);

    // A stop refuses the front end, which then finds the socket of a later start.
    host.run("systemctl stop --no-block sealblk@vm-1");
    Wire::beside(&guest.frontend).wait_for_close();
    assert!(UnixStream::connect(&socket).is_err());
    host.run("systemctl stop sealblk@vm-1 && systemctl start sealblk@vm-1");
    guest.reconnect(&socket);
    assert!(guest.read(0, 4096) == pattern(1, 4096));
    drop(guest);

    // A restart applies new settings of the socket.
    let change = |script: &str| {
        host.run(&format!("sed -i '{script}' /etc/sealblk/disks/vm-1.yaml && systemctl restart sealblk@vm-1"));
    };
    change("/^socket-group:/d");
    assert_eq!(host.run("stat -c '%G %a' /run/sealblk/vm-1"), "root 700\n");
    change("s|^socket:.*|socket: /run/sealblk/other|");
    assert!(UnixStream::connect(&socket).is_err());
    host.run(kill);
    Wire::connect_once(&host.path("run/sealblk/other")).assert_answered();
}
