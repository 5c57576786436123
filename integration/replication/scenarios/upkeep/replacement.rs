//! All nodes of a site are replaced one by one, under volumes of every kind.

use std::fs;

use support::clones::{MIB, assert_reads};
use support::guest::Guest;
use support::model::{BLOCK, Model};
use support::nodes::{Writer, assert_equal, name};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;
use support::workload::{Load, Manner};

mod tier_long {
    use super::*;

    /// Without a wrapping key, the host with the disks does all repairs.
    #[test]
    fn all_nodes_are_drained_and_removed_one_by_one() {
        let mut site = Site::new("--interval 500ms");
        let volumes = Volumes::create(&mut site, COMPUTE);
        let plain = site.create_unencrypted("plain", &content(9));
        start_upkeep(&mut site);

        let mut drain = site.begin(COMPUTE, "node drain node-a");
        drain.await_line("idle: no node can take a new copy");
        drain.kill();
        assert!(site.run("node list").lines().any(|line| line.contains(" draining ") && line.ends_with(" 7")));
        for (old, new) in [(0, 3), (1, 4), (2, 5)] {
            site.boot(new);
            site.enter(new);
            let mut drain = site.begin(COMPUTE, &format!("node drain {}", name(old)));
            assert!(drain.await_end().success(), "{}", drain.said());
            let listed = site.run("volume list --all");
            assert!(listed.ends_with("7 volumes, 0 incomplete\n"), "{listed}");
            assert!(site.volumes().iter().all(|volume| !volume["copies"].to_string().contains(&name(old))), "{listed}");
            wait_until("the deletion of the old copies", || count_copies(&site, old) == 0);
            site.kill(old);
            assert!(site.run(&format!("node remove {} --yes", name(old))).contains("a member of 0 volumes"));
        }
        site.await_all_on([3, 4, 5]);
        volumes.check(&site);
        site.assert_has(3, &plain, "", &content(9));
    }

    /// The idle disks are those of the first node that dies. Their keys survive only as wrapped keys.
    #[test]
    fn all_nodes_die_one_by_one() {
        let mut site = Site::new("--interval 500ms --replace-after 1s");
        site.share_wrapping_key();
        let volumes = Volumes::create(&mut site, 0);
        start_upkeep(&mut site);
        // The deleted parent has no disk. The key of its clone leads to its key.
        let records = || fs::read_dir(site.path("views/keys")).into_iter().flatten().flatten();
        wait_until("the wrapped keys", || {
            records().filter(|file| file.path().extension().unwrap() == "json").count() == 5
        });

        site.kill(0);
        let listed = site.run("volume list --all");
        let line_of =
            |name: &str| listed.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{listed}"));
        assert!(line_of("parent (deleted) ").contains(" 2/3 "), "{listed}");
        assert!(line_of("clone ").contains("node-a does not answer; the origin has 2 of 3 copies"), "{listed}");
        assert!(listed.ends_with("6 volumes, 6 incomplete\n") && !listed.contains("under way"), "{listed}");
        for old in 0..3 {
            site.boot(old + 3);
            site.enter(old + 3);
            if old > 0 {
                site.kill(old);
            }
            site.await_all_on([old + 1, old + 2, old + 3]);
        }
        volumes.check(&site);
    }
}

/// One volume of each kind, with copies on the hosts 0, 1 and 2.
struct Volumes {
    /// The guest of `served`.
    load: Load,
    served: Disk,
    served_by: Writer,
    /// The service of a disk that an import has left on standby.
    on_standby: Writer,
    idle: Disk,
    with_snapshots: Disk,
    /// Its parent is deleted.
    clone: Disk,
}

impl Volumes {
    /// `home` is the host that has the settings of the disks that no service runs for.
    fn create(site: &mut Site, home: usize) -> Volumes {
        for host in 0..3 {
            site.start_replica(host);
            site.enter(host);
        }
        let idle = site.create_with("idle", &content(1));
        let with_snapshots = site.create_with("snapshots", &content(2));
        site.volume("snapshot", &with_snapshots, " v1");
        site.import(&with_snapshots, &content(3));
        let parent = site.create_with("parent", &content(4));
        site.volume("snapshot", &parent, " v1");
        let clone = site.clone_of(&parent, "clone");
        site.volume("delete", &parent, " --yes");
        for disk in [&idle, &with_snapshots, &clone] {
            site.install(home, disk);
        }

        let imported = site.create("imported", SIZE);
        let mut on_standby = site.serve(COMPUTE, &imported);
        assert_reads(&mut Guest::connect(&on_standby.socket), &vec![0; SIZE]);
        let status = format!("volume status {}", on_standby.socket.display());
        wait_until("no machine", || site.run(&status).contains("none is connected"));
        site.import(&imported, &content(5));
        on_standby.process.await_line("standby");

        let served = site.create("served", SIZE);
        let served_by = site.serve(COMPUTE, &served);
        let load = Load::start(&served_by.socket, Model::new(SIZE / BLOCK), Manner { depth: 1, ..Manner::usual(1) });
        load.await_progress(100);
        Volumes { load, served, served_by, on_standby, idle, with_snapshots, clone }
    }

    /// Checks every sector, when all copies are on the hosts 3, 4 and 5.
    fn check(self, site: &Site) {
        self.load.await_progress(100);
        self.load.finish();
        self.served_by.process.terminate();
        for disk in [&self.served, &self.idle] {
            assert_equal(&site.copy(3, disk), [site.copy(4, disk), site.copy(5, disk)]);
        }
        assert_reads(&mut Guest::connect(&self.on_standby.socket), &content(5));
        site.assert_has(COMPUTE, &self.idle, "", &content(1));
        // A host with a copy reads a snapshot from that copy.
        for host in 3..6 {
            site.assert_has(host, &self.with_snapshots, "@v1", &content(2));
        }
        site.assert_has(COMPUTE, &self.with_snapshots, "", &content(3));
        site.assert_has(COMPUTE, &self.clone, "", &content(4));
    }
}

fn start_upkeep(site: &mut Site) {
    for host in [0, 1, 2, COMPUTE] {
        site.start_upkeep(host);
    }
}

/// Data in both regions of a disk, and a hole between them.
fn content(seed: u64) -> Vec<u8> {
    [pattern(seed, MIB), vec![0; SIZE - 2 * MIB], pattern(100 + seed, MIB)].concat()
}

fn count_copies(site: &Site, host: usize) -> usize {
    fs::read_dir(site.root(host)).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

const SIZE: usize = 8 * MIB;
