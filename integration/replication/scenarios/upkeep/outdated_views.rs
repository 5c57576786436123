//! A volume is deleted after a restore of the views, and a node that those do not name has the origin of a clone.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use model::{View, ViewNumber};
use support::clones::MIB;
use support::guest::Guest;
use support::nodes::{fail, name, succeed};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::{PATIENCE, wait_until};
use view_store::{FileViews, ViewStore};

use super::events::{idle_disk, start, stored_view};

mod tier_system {
    use super::*;

    #[test]
    fn later_copy_outlasts_a_deletion_that_finds_no_copy() {
        let mut story = Story::until_restore();
        story.check_deletion_is_refused();
        story.delete_without_new_node();
        story.recover_clone();
    }

    #[test]
    fn later_copy_outlasts_a_deletion_that_finds_an_old_copy_with_higher_view_numbers() {
        let mut story = Story::until_restore();
        story.site.kill(NEW_NODE);
        let old_copy = story.site.copy(story.old_node, &story.parent);
        copy_folder(&story.site.path("old-copy"), &old_copy);
        while view_number(&story.site, &story.parent) <= story.later_view {
            story.site.import(&story.parent, &pattern(3, MIB));
        }
        story.site.boot(NEW_NODE);
        story.check_deletion_is_refused();
        story.delete_without_new_node();
        story.recover_clone();
    }

    #[test]
    fn writer_whose_view_has_the_number_of_an_unseen_deletion_brings_its_volume_back_whole() {
        let mut site = start("");
        let disk = disk_with_one_copy(&site);
        let mut views = FileViews::new(&site.path("views"), disk.id.parse().unwrap(), PATIENCE);
        let outdated = views.read().unwrap();
        move_to_new_node(&site, &disk);
        let service = site.serve(NEW_NODE, &disk);
        let mut guest = Guest::connect(&service.socket);
        guest.write(0, &pattern(2, MIB));
        guest.flush();
        site.kill(NEW_NODE);
        let served = views.read().unwrap().number;

        fs::remove_file(view_file(&site, &disk)).unwrap();
        views.create(&View { number: ViewNumber(served.0 - 1), ..outdated }).unwrap();
        site.volume("delete", &disk, " --yes");
        assert_eq!(views.read().unwrap().number, served);
        guest.write(0, &pattern(3, MIB));
        guest.flush();
        succeed(&mut site.command(NEW_NODE, &format!("volume snapshot {} later", service.socket.display())));
        drop(guest);
        service.process.terminate();

        site.boot(NEW_NODE);
        succeed(&mut site.command(NEW_NODE, &format!("replica clean {} --yes", name(NEW_NODE))));
        site.assert_has(COMPUTE, &disk, "", &pattern(3, MIB));
    }

    #[test]
    fn hold_of_a_clone_stays_that_has_lost_only_its_view() {
        let site = start("");
        let parent = disk_with_one_copy(&site);
        site.volume("snapshot", &parent, "@v1");
        let clone = site.clone_of(&parent, "vm");
        site.volume("snapshot", &clone, "@used");
        fs::remove_file(view_file(&site, &clone)).unwrap();

        let refused =
            fail(&mut site.volume_command(COMPUTE, "gc", &parent, &format!(" --drop-hold {} --yes", clone.id)));

        let remedy = refused.split('`').nth(1).and_then(|line| line.strip_prefix("sealblk ")).expect(&refused);
        site.run(&format!("{remedy} --yes"));
        site.assert_has(COMPUTE, &clone, "", &pattern(1, MIB));
    }
}

struct Story {
    site: Site,
    parent: Disk,
    clone: Disk,
    old_node: usize,
    /// The number of the parent's view before the restore.
    later_view: u64,
}

impl Story {
    /// After a backup of the views, the parent's only copy moves, and gets a snapshot and a clone.
    fn until_restore() -> Story {
        let site = start("");
        let parent = disk_with_one_copy(&site);
        let old_node = holders(&site, &parent)[0];
        let outdated = fs::read(view_file(&site, &parent)).unwrap();
        copy_folder(&site.copy(old_node, &parent), &site.path("old-copy"));

        move_to_new_node(&site, &parent);
        site.import(&parent, &pattern(2, MIB));
        site.volume("snapshot", &parent, "@v1");
        let clone = site.clone_of(&parent, "vm");
        site.volume("snapshot", &clone, "@used");
        let later_view = view_number(&site, &parent);

        fs::write(view_file(&site, &parent), outdated).unwrap();
        fs::remove_file(view_file(&site, &clone)).unwrap();
        fs::remove_dir_all(view_file(&site, &parent).with_extension("holds")).unwrap();
        Story { site, parent, clone, old_node, later_view }
    }

    fn check_deletion_is_refused(&self) {
        let refused = fail(&mut self.site.volume_command(COMPUTE, "delete", &self.parent, " --yes"));
        assert!(refused.contains("is outdated, so nothing was deleted"), "{refused}");
    }

    fn delete_without_new_node(&mut self) {
        self.site.kill(NEW_NODE);
        self.site.volume("delete", &self.parent, " --yes");
        self.site.boot(NEW_NODE);
        let remedy = format!("sealblk disk recover {}", self.parent.id);
        let status = || self.site.command_as_installed(COMPUTE, "status").output().unwrap().stdout;
        wait_until("the later copy in the status", || String::from_utf8_lossy(&status()).contains(&remedy));
        let cleaned = succeed(&mut self.site.command(NEW_NODE, &format!("replica clean {} --yes", name(NEW_NODE))));
        assert_eq!(holders(&self.site, &self.parent), [NEW_NODE], "{cleaned:?}");
    }

    fn recover_clone(&self) {
        let Story { site, parent, clone, .. } = self;
        site.run(&format!("disk recover {} --yes", parent.id));
        site.run(&format!("disk recover --id {} --yes", clone.id));
        site.assert_has(COMPUTE, clone, "", &pattern(2, MIB));
        site.volume("delete", parent, " --yes");
        site.assert_has(COMPUTE, clone, "", &pattern(2, MIB));
        wait_until("the deletion", || {
            site.volume_command(COMPUTE, "delete", clone, " --yes").status().unwrap().success()
        });
        wait_until("the end of the parent", || holders(site, parent).is_empty());
    }
}

/// Enters the nodes, and makes the disk `golden`.
fn disk_with_one_copy(site: &Site) -> Disk {
    (0..4).for_each(|host| site.enter(host));
    let disk = idle_disk(site, "golden", &pattern(1, MIB));
    succeed(&mut site.command_as_installed(COMPUTE, "disk set golden --copies 1"));
    wait_until("one copy", || holders(site, &disk).len() == 1);
    disk
}

fn move_to_new_node(site: &Site, disk: &Disk) {
    let words = format!("disk move golden {} {}", name(holders(site, disk)[0]), name(NEW_NODE));
    succeed(&mut site.command_as_installed(COMPUTE, &words));
    wait_until("the move", || holders(site, disk) == [NEW_NODE]);
}

fn view_file(site: &Site, disk: &Disk) -> PathBuf {
    site.path(&format!("views/{}.json", disk.id))
}

fn holders(site: &Site, disk: &Disk) -> Vec<usize> {
    (0..4).filter(|host| site.copy(*host, disk).exists()).collect()
}

fn view_number(site: &Site, disk: &Disk) -> u64 {
    stored_view(site, disk)["number"].as_u64().unwrap()
}

fn copy_folder(from: &Path, to: &Path) {
    succeed(Command::new("cp").arg("--archive").args([from, to]));
}

const NEW_NODE: usize = 3;
