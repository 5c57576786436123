//! `sealblk node rebalance` gives new nodes their share of the copies.

use std::fs;

use support::clones::MIB;
use support::model::{BLOCK, Model};
use support::nodes::{assert_equal, fail, name};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;
use support::workload::{Load, Manner};

/// Three nodes with three idle disks, and a fourth node without copies. No upkeep runs yet.
fn start() -> (Site, Vec<Disk>) {
    let mut site = Site::new("--interval 300ms");
    for host in 0..4 {
        site.start_replica(host);
        site.enter(host);
    }
    let disks: Vec<Disk> = (0..3).map(|seed| site.create_with(&format!("vm-{seed}"), &pattern(seed, MIB))).collect();
    for disk in &disks {
        site.install(COMPUTE, disk);
    }
    (site, disks)
}

fn copies_on(site: &Site, host: usize) -> usize {
    let volumes = site.volumes();
    let copies = volumes.iter().flat_map(|volume| volume["copies"].as_array().unwrap());
    copies.filter(|copy| copy["node"] == name(host)).count()
}

fn stored_moves(site: &Site) -> usize {
    fs::read_dir(site.path("views/moves")).map_or(0, Iterator::count)
}

mod tier_system {
    use super::*;

    #[test]
    fn new_nodes_get_their_share_while_a_guest_writes() {
        let (mut site, disks) = start();
        for host in 4..6 {
            site.start_replica(host);
            site.enter(host);
        }
        let served = site.create("served", 8 * MIB);
        let service = site.serve(0, &served);
        let load = Load::start(&service.socket, Model::new(8 * MIB / BLOCK), Manner { depth: 1, ..Manner::usual(1) });
        load.await_progress(100);
        let listed = site.run("node rebalance --dry-run");
        assert!(listed.starts_with("FROM ") && stored_moves(&site) == 0, "{listed}");

        // The moves outlive the command, which then goes on with them.
        site.run("node rebalance --no-wait");
        assert_eq!(stored_moves(&site), 6);
        site.start_upkeep(0);
        site.start_upkeep(COMPUTE);
        let mut rebalance = site.begin(COMPUTE, "node rebalance");
        assert!(rebalance.await_end().success(), "{}", rebalance.said());

        assert_eq!([0, 1, 2, 3, 4, 5].map(|host| copies_on(&site, host)), [2; 6]);
        wait_until("the end of the records", || stored_moves(&site) == 0);
        assert!(site.run("node rebalance").starts_with("nothing to move"));
        load.await_progress(100);
        load.finish();
        service.process.terminate();
        let volumes = site.volumes();
        let copies = &volumes.iter().find(|volume| volume["name"] == "served").unwrap()["copies"];
        let hosts = (0..6).filter(|host| copies.as_array().unwrap().iter().any(|copy| copy["node"] == name(*host)));
        let folders: Vec<_> = hosts.map(|host| site.copy(host, &served)).collect();
        assert_eq!(folders[0], site.copy(0, &served), "the serving host keeps its copy");
        assert_equal(&folders[0], [folders[1].clone(), folders[2].clone()]);
        for (seed, disk) in (0..).zip(&disks) {
            site.assert_has(COMPUTE, disk, "", &pattern(seed, MIB));
        }
    }

    #[test]
    fn rebalance_waits_for_a_node_that_is_away_and_can_be_stopped() {
        let (mut site, _) = start();
        site.kill(3);
        assert!(fail(&mut site.command(COMPUTE, "node rebalance")).contains("node node-d does not list its copies"));
        site.start_replica(3);
        site.run("node rebalance --no-wait");
        site.kill(3);
        site.start_upkeep(COMPUTE);
        let mut rebalance = site.begin(COMPUTE, "node rebalance");
        rebalance.await_line("waiting for node node-d");

        site.run("node rebalance --stop");
        assert!(!rebalance.await_end().success());
        assert!(rebalance.said().contains("2 moves did not take place"), "{}", rebalance.said());
        assert_eq!([0, 1, 2, 3].map(|host| copies_on(&site, host)), [3, 3, 3, 0]);
    }
}
