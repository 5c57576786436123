//! The settings of upkeep: files that their services would refuse, and the folders to which they confine the process.

use std::fs;

use manager::settings_edit::{self, Change};
use support::clones::MIB;
use support::escape::assert_no_escape;
use support::nodes::succeed;
use support::pattern::pattern;
use support::site::{COMPUTE, Site};
use support::wait_until;

use super::events::idle_disk;

#[test]
fn upkeep_does_not_act_on_settings_with_a_mistake() {
    let mut site = Site::new("--interval 300ms");
    (0..3).for_each(|host| site.start_replica_without_upkeep(host));
    let disk = idle_disk(&site, "vm", &pattern(1, MIB));
    let file = site.install(COMPUTE, &disk);
    fs::write(&file, fs::read_to_string(&file).unwrap() + "read_only: true\n").unwrap();
    site.start_upkeep(COMPUTE);
    let mistake = format!("a disk gets no upkeep: {}, line 5: unexpected argument '--read_only'", file.display());
    site.upkeep(COMPUTE).await_line(&mistake);

    let replica = site.settings(COMPUTE).join("replica.yaml");
    let root = site.path("no-replica-here");
    fs::write(&replica, format!("root: {}\nlisten: nowhere\n", root.display())).unwrap();
    site.upkeep(COMPUTE).await_line(&format!("upkeep waits: {}, line 2: invalid value", replica.display()));
}

#[test]
fn taken_over_upkeep_runs_no_program_and_changes_no_other_file() {
    let mut site = Site::new("--interval 300ms");
    let other = tempfile::tempdir().unwrap();
    fs::create_dir(other.path().join("volume")).unwrap();
    fs::write(other.path().join("volume/data"), "").unwrap();
    site.start_upkeep_taken_over(COMPUTE, other.path());
    let reads = ["read /etc/shadow", "read /etc/shadow by io_uring", "read another volume"];
    let connects = ["connect to a server", "listen", "connect to a process"];
    assert_no_escape(site.upkeep(COMPUTE), other.path(), &[reads, connects].concat());
}

#[test]
fn upkeep_follows_its_defaults_to_a_folder_outside_of_its_sandbox() {
    let mut site = Site::new("--interval 300ms");
    site.boot(0);
    site.enter(0);
    site.upkeep(0).await_line("taking orders");
    let views = tempfile::tempdir().unwrap();
    let defaults = site.settings(0).join("defaults.yaml");
    let change = Change::set("view", format!("file:{}", views.path().display()));
    settings_edit::rewrite(&defaults, &[change]).unwrap();
    succeed(&mut site.command(0, &format!("node add node-a {}", site.address(0))));
    site.upkeep(0).await_line("starting again");
    let has_address = || fs::read_dir(views.path().join("hosts")).is_ok_and(|mut records| records.next().is_some());
    wait_until("the host's address in the new folder", has_address);
}
