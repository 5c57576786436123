//! Upkeep and orders borrow the volume of a host that seems dead. Its guest goes on over the same connection.

use rustix::process::Signal;
use support::clones::MIB;
use support::guest::{Guest, Options};
use support::model::BLOCK;
use support::request::{Layout, OK, Request};
use support::site::COMPUTE;
use support::wait_until;

use super::events::start;

mod tier_system {
    use super::*;

    #[test]
    fn snapshot_is_taken_after_a_host_has_died_in_writes() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disks = ["first", "second"].map(|name| site.create(name, MIB));
        for disk in &disks {
            let service = site.serve(0, disk);
            let mut guest = Guest::connect(&service.socket);
            let has_intents = |host| {
                let table = disk_format::RegionTableFile::peek(&site.copy(host, disk), disk.id.parse().unwrap());
                table.unwrap().is_some_and(|table| table.open_regions > 0)
            };
            wait_until("a stop in the middle of writes", || {
                service.process.signal(Signal::CONT);
                guest.write(0, &[1; BLOCK]);
                service.process.signal(Signal::STOP);
                (1..3).all(has_intents)
            });
            service.process.kill();
        }
        site.kill(0);
        // The replicas have seen that they have lost no write.
        site.volume("snapshot", &disks[0], "@crashed");

        // After a restart they cannot know, and the operator has to say that the host is gone.
        for host in 1..3 {
            site.kill(host);
            site.start_replica(host);
        }
        site.run("node remove node-a --yes");
        site.volume("snapshot", &disks[1], "@crashed");
        for disk in &disks {
            site.assert_has(COMPUTE, disk, "@crashed", &[vec![1; BLOCK], vec![0; MIB - BLOCK]].concat());
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn guest_of_a_frozen_service_goes_on_after_an_order_and_a_repair() {
        let mut site = start("--replace-after 1s");
        (0..4).for_each(|host| site.enter(host));
        // Only the first of these keeps a record of the requests in flight.
        let front_ends = [("recorded", Options::CLOUD_HYPERVISOR), ("unrecorded", Options::FIRECRACKER)];
        let mut machines = Vec::new();
        for (name, options) in front_ends {
            let disk = site.create(name, MIB);
            site.install(0, &disk);
            let service = site.serve(COMPUTE, &disk);
            let mut guest = Guest::connect_as(&service.socket, options);
            guest.stay();
            guest.write(0, &[1; BLOCK]);
            guest.done(0, &Request::flush());
            machines.push((disk, service, guest));
        }
        (0..3).for_each(|host| site.kill(host));
        let mut writes = Vec::new();
        for (_, service, guest) in &mut machines {
            let write = Request::write(BLOCK as u64, &[2; BLOCK]);
            writes.push(guest.submit(0, &write, &Layout::usual(&write)));
            guest.kick(0);
            wait_until("the write in flight", || process::probe::is_at_rest(service.process.pid()));
            service.process.signal(Signal::STOP);
        }
        (0..2).for_each(|host| site.boot(host));
        site.await_all_on([0, 1, 3]);

        for ((disk, service, guest), write) in machines.iter_mut().zip(writes) {
            site.volume("snapshot", disk, "@meanwhile");
            service.process.signal(Signal::CONT);
            assert_eq!(guest.finish(&write).status, OK);
            assert!(guest.read(0, 2 * BLOCK) == [[1; BLOCK], [2; BLOCK]].concat());
            service.process.await_line("the volume was only borrowed");
            assert!(!service.process.said().contains("has disconnected"), "{}", service.process.said());
        }
    }
}
