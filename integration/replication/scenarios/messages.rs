//! What operators read while copies are added and after a failover: progress, and no error that is over or known.

use std::fs;
use std::process::Command;

use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, name};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use vhost::vhost_user::VhostUserFrontend;

const SPARE: Plan = Plan { nodes: 2, spares: 1, ..Plan::USUAL };

mod tier_long {
    use super::*;

    #[test]
    fn added_member_has_no_errors_in_status_and_log() {
        let mut nodes = Nodes::start(&SPARE);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let (node_c, before) = (nodes.member(2), writer.process.said().len());
        // The writer's first session races with the creation of the copy.
        for _ in 0..5 {
            nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
            nodes.volume(0, "remove-member", &[&name(2)]).unwrap();
            nodes.kill_replica(2);
            fs::remove_dir_all(nodes.copy(2)).unwrap();
            nodes.start_replica(2);
        }
        let said = &writer.process.said()[before..];
        assert!(!said.contains("no copy of") && !said.contains("no longer in sync: it was removed"), "{said}");

        // The errors of a lost copy are not those of the next one on that node.
        nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        nodes.volume(0, "remove-member", &[&name(2)]).unwrap();
        nodes.start_replica(2);
        nodes.volume(0, "add-member", &[&node_c, "--wait"]).unwrap();
        let status = nodes.status(0);
        assert_eq!(status.present().find(|member| member.node == name(2)).unwrap().trouble, None);
        writer.process.terminate();
    }

    #[test]
    fn add_member_logs_progress_without_a_terminal() {
        let mut nodes = Nodes::start(&SPARE);
        let writer = nodes.serve(0, &["--resync-rate-max", "256K", "--resync-rate-min", "256K"]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        (0..64).for_each(|mib| guest.write(mib << 20, &pattern(mib, 1 << 20)));
        let mut add = Command::new(sealblk_program());
        add.args(["volume", "add-member", "--wait"]).arg(&writer.socket).arg(nodes.member(2));
        let mut add = Process::start("add-member", &nodes.path(""), &mut add);
        add.await_line("sealblk: resync of node-c: ");
        add.kill();
        drop(guest);
        writer.process.terminate();
    }

    #[test]
    fn stale_machine_that_reconnects_is_logged_once() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let first = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut stale = Guest::connect(&first.socket);
        stale.stay();
        stale.write(0, &[1; BLOCK]);
        first.process.kill();
        let mut second = nodes.serve(1, &[]);
        Guest::connect(&second.socket).write(0, &[2; BLOCK]);
        second.process.await_line("has disconnected");
        let mut third = nodes.serve(0, &[]);
        for _ in 0..5 {
            stale.set_up_again(&third.socket);
            assert!(stale.frontend.set_vring_enable(0, true).is_err());
            stale.open(&second.socket);
        }
        drop(stale);

        // A machine that is served is logged as ever.
        Guest::connect(&third.socket).write(0, &[3; BLOCK]);
        third
            .process
            .await_that("has logged two machines", |process| process.said().matches("has disconnected").count() >= 2);
        let said = third.process.said();
        let lines =
            ["has connected", "refused the virtual machine: another virtual machine has changed", "has disconnected"];
        assert_eq!(lines.map(|line| said.matches(line).count()), [2, 1, 2], "{said}");
        third.process.terminate();
        second.process.terminate();
    }
}
