//! Sound copies leave their drive.

use std::time::{Duration, Instant};

use admin::client::change;
use admin::messages::{AdminRequest, MemberRepair};
use support::rot::flip;

use super::*;

mod tier_system {
    use super::*;

    #[test]
    fn order_that_is_early_or_late_takes_no_copy_out_of_sync() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("");
        let _first = a.plug(&site, A);
        let running = Running::on(&site, 0, "vm");
        let _second = b.plug(&site, B);
        let from = await_drive(&site, A, |_| true).id;
        let order = AdminRequest::Repair(MemberRepair::Renew {
            node: "node-c".parse().unwrap(),
            from,
            others_min: 2,
            to: None,
        });
        let refusal = || change(&running.service.socket, &order).unwrap_err().to_string();
        assert!(refusal().contains("it is not lost"));
        set_state(&site, A, DriveState::Draining);
        await_on(&site, &[&running.disk], B);
        assert!(refusal().contains("has left that drive"));
        running.finish(&site);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn root_is_drained_onto_a_drive_with_snapshots_a_clone_and_the_last_good_block() {
        let a = Drive::new();
        let site = start("");
        let parent = idle_disk(&site, "parent");
        site.volume("snapshot", &parent, " v1");
        let clone = site.clone_of(&parent, "clone");
        let service = site.serve(NODE, &clone);
        support::clones::assert_reads(&mut support::guest::Guest::connect(&service.socket), &content());
        let load = GentleLoad::start(&service.socket);
        let rotten = idle_disk(&site, "rotten");
        for host in [0, 1] {
            flip(&site.copy(host, &rotten).join("data"), 8192);
        }
        let _mounted = a.plug(&site, A);

        set_state(&site, "root", DriveState::Draining);
        await_drive(&site, "root", |root| root.copies + root.former_copies == 0);
        await_on(&site, &[&parent, &clone, &rotten], A);
        site.assert_has(NODE, &rotten, "", &content());
        site.assert_has(NODE, &parent, "@v1", &content());
        let descriptors = || fs::read_dir(format!("/proc/{}/fd", service.process.pid())).unwrap().flatten();
        let is_deleted_copy = |file: PathBuf| file.to_string_lossy().contains("/.new-");
        wait_until("the clone to close its parent", || {
            !descriptors().any(|open| open.path().read_link().is_ok_and(is_deleted_copy))
        });
        load.finish();
        site.run(&format!("volume scrub {}", service.socket.display()));
    }

    #[test]
    fn drain_outlasts_a_kill_at_each_step() {
        let [a, b] = [Drive::new(), Drive::new()];
        let mut site = start("");
        let _first = a.plug(&site, A);
        let mut running = Running::on(&site, 0, "vm");
        let _second = b.plug(&site, B);
        for step in ["comparing the copies", "it is made anew on another drive", "has made its copy anew"] {
            for (from, to, kills_writer) in [(A, B, true), (B, A, false)] {
                let count = |running: &Running| running.service.process.said().matches(step).count();
                let before = count(&running);
                set_state(&site, to, DriveState::Active);
                set_state(&site, from, DriveState::Draining);
                // A comparison holds for the next renewal, too.
                let deadline = Instant::now() + support::PATIENCE;
                while count(&running) == before && !is_on(&site, &running.disk, to) {
                    assert!(Instant::now() < deadline, "{step}");
                    std::thread::sleep(Duration::from_millis(1));
                }
                site.kill(NODE);
                if kills_writer {
                    running.service.process.kill();
                    running.service = site.serve(0, &running.disk);
                }
                site.boot(NODE);
                await_on(&site, &[&running.disk], to);
                await_drive(&site, from, |drive| drive.former_copies == 0);
                running.load.await_progress();
            }
        }
        running.finish(&site);
    }
}
