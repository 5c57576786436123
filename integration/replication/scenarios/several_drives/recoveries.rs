//! `sealblk disk recover` finds what is left of a disk.

use support::guest::Guest;

use super::*;

fn with_only_a_former_copy(check: impl Fn(&Site, &Disk)) {
    let [a, b] = [Drive::new(), Drive::new()];
    let mut site = start("--replace-after 1s");
    let first = a.plug(&site, A);
    let disk = idle_disk(&site, "vm");
    let _second = b.plug(&site, B);
    drop(first);
    await_on(&site, &[&disk], B);
    for host in 0..3 {
        site.kill(host);
        fs::remove_file(site.copy(host, &disk).join("data")).unwrap();
    }
    (0..3).for_each(|host| site.boot(host));
    let _returned = a.plug(&site, A);
    await_drive(&site, A, |drive| drive.former_copies == 1);
    check(&site, &disk);
}

mod tier_system {
    use super::*;

    #[test]
    fn copy_of_a_removed_member_outlasts_a_clean_and_brings_the_disk_back() {
        let mut site = start("");
        let disk = site.create_with("vm", &content());
        assert!(site.run("disk recover vm").contains("Nothing to recover"));
        let service = site.serve(0, &disk);
        site.kill(NODE);
        site.run(&format!("volume remove-member {} node-c", service.socket.display()));
        drop(service);
        site.kill(0);
        site.kill(1);
        site.boot(NODE);
        assert!(site.run("replica clean node-c --given-up --yes").contains("this may be the last one"));

        assert!(refusal(&site, "disk recover vm --yes").contains("waiting is better, as node-a, node-b may come back"));
        assert!(refusal(&site, "disk recover vm --give-up").contains("confirm with --yes"));
        let plan = site.run("disk recover vm --give-up --yes");
        let chosen = plan.lines().find(|line| line.ends_with("GOES ON")).unwrap();
        assert!(chosen.contains("node-c") && chosen.contains("last write 2"), "{plan}");
        site.assert_has(NODE, &disk, "", &content());

        site.volume("resize", &disk, " 2M");
        site.volume("snapshot", &disk, " since");
        site.volume("snapshot", &disk, &format!(" snapshot-{}", disk.id));
        site.boot(0);
        let plan = site.run("disk recover vm --node node-a --yes");
        assert!(plan.contains(&format!("LOST, too: since, snapshot-{}.\nTheir VolumeSnapshots", disk.id)), "{plan}");
        assert!(plan.contains("its earlier size of 1 MiB"), "{plan}");
        assert!(plan.lines().any(|line| line.starts_with("  node-a") && line.ends_with("GOES ON")), "{plan}");
    }

    #[test]
    fn given_up_copy_outlasts_the_deletion_of_its_volume_for_a_clone() {
        let mut site = start("");
        let disk = idle_disk(&site, "vm");
        site.kill(NODE);
        let later = pattern(2, MIB);
        site.import(&disk, &later);
        site.volume("snapshot", &disk, " v1");
        let clone = site.clone_anywhere(&disk, "clone");
        (0..2).for_each(|host| site.kill(host));
        // Upkeep would set the given-up copies aside at some time, for new ones.
        site.start_replica(NODE);
        site.run("disk recover vm --give-up --yes");
        (0..2).for_each(|host| site.start_replica(host));
        let warning = "that a given-up copy may still have: clone.";
        assert!(site.run("disk recover vm").contains(warning));

        site.volume("delete", &disk, " --yes");
        assert!(site.run("replica clean node-a --yes").contains("no copy can be deleted"));
        let plan = site.run(&format!("disk recover {} --node node-a --yes", disk.id));
        assert!(plan.contains("come back: v1.") && plan.contains("comes back for its clones"), "{plan}");
        site.assert_has(COMPUTE, &clone, "", &later);
    }

    #[test]
    fn filled_volume_keeps_its_parent_for_a_clone_of_its_given_up_copy() {
        let mut site = start("");
        let parent = site.create_with("parent", &content());
        site.volume("snapshot", &parent, " v1");
        let disk = site.clone_anywhere(&parent, "vm");
        site.volume("delete", &parent, " --yes");
        // The copy that is salvaged has been in sync, but drops out before its first checkpoint.
        site.volume("snapshot", &disk, " early");
        site.kill(NODE);
        write_block(&site, &disk, 0, &content()[..4096]);
        site.volume("snapshot", &disk, " v1");
        let clone = site.clone_anywhere(&disk, "clone");
        (0..2).for_each(|host| site.kill(host));
        site.start_replica(NODE);
        site.run(&format!("disk recover {} --give-up --yes", disk.id));
        (0..2).for_each(|host| site.start_replica(host));

        site.volume("fill", &disk, "");
        site.volume("gc", &parent, "");
        let said = site.run(&format!("disk gc {} {}", disk.id, disk.key_option()));
        assert!(said.contains("clone clone waits for a snapshot"), "{said}");
        let service = site.serve(NODE, &disk);
        site.run(&format!("volume set {} --name renamed", service.socket.display()));
        service.process.terminate();
        site.run(&format!("disk recover {} --node node-a --yes", disk.id));
        site.assert_has(COMPUTE, &clone, "", &content());
        assert!(site.run("disk list --all").contains("renamed"));
    }

    #[test]
    fn clone_that_gives_up_its_origin_keeps_what_its_parent_has_written() {
        let site = start("");
        let ancestor = site.create_with("ancestor", &pattern(1, 2 * MIB));
        site.volume("snapshot", &ancestor, " v1");
        let parent = site.clone_anywhere(&ancestor, "parent");
        write_block(&site, &parent, MIB as u64, &pattern(2, 4096));
        site.volume("snapshot", &parent, " v1");
        let clone = site.clone_anywhere(&parent, "clone");
        fs::remove_file(site.path("views").join(format!("{}.json", ancestor.id))).unwrap();

        site.volume("fill", &clone, " --without-origin --yes");
        let mut left = vec![0; 2 * MIB];
        left[MIB..][..4096].copy_from_slice(&pattern(2, 4096));
        site.assert_has(COMPUTE, &clone, "", &left);
    }

    #[test]
    fn writes_that_a_recovery_has_given_up_outlast_new_copies_on_their_nodes() {
        let mut site = start("");
        let disk = idle_disk(&site, "vm");
        site.kill(NODE);
        let later = pattern(2, MIB);
        site.import(&disk, &later);
        site.volume("snapshot", &disk, " late");
        fs::create_dir(site.path("backups")).unwrap();
        site.run(&format!("backup create {} backups {}", disk.id, disk.key_option()));
        (0..2).for_each(|host| site.kill(host));
        site.boot(NODE);
        site.run("disk recover vm --give-up --yes");
        (0..2).for_each(|host| site.boot(host));
        let said = site.run("disk recover vm --target backups");
        assert!(said.contains("add --node node-a") && said.contains("sealblk backup restore"), "{said}");

        let service = site.serve(0, &disk);
        site.run(&format!("volume set {} --copies 3", service.socket.display()));
        site.await_all_on([0, 1, 2]);
        site.run(&format!("volume snapshot {} since", service.socket.display()));
        service.process.terminate();
        site.assert_has(0, &disk, "", &content());
        assert!(site.run("disk recover vm").contains("To go back to the former copy on node-b"));
        site.run(&format!("drive recall {} --root node-a --yes", disk.id));
        let plan = site.run("disk recover vm --node node-a --yes");
        assert!(
            plan.contains("These snapshots are LOST, too: since.\nThese snapshots come back: late, backup-"),
            "{plan}"
        );
        site.assert_has(0, &disk, "", &later);
        site.await_all_on([0, 1, 2]);
        site.kill(0);
        site.assert_has(NODE, &disk, "@late", &later);
    }

    #[test]
    fn former_copy_is_recalled_when_all_other_copies_are_gone() {
        with_only_a_former_copy(|site, disk| {
            assert!(refusal(site, "disk recover vm --yes").contains("give this command on node-c"));
            let plan = site.run("disk recover vm --yes --root node-c");
            assert!(plan.contains("is RECALLED") && plan.contains("With the former copy, writes after 2"), "{plan}");
            site.assert_has(NODE, disk, "", &content());
            let service = site.serve(NODE, disk);
            site.run(&format!("volume set {} --copies 3", service.socket.display()));
            site.await_all_on([0, 1, 2]);
        });
    }

    #[test]
    fn disk_gives_its_name_to_its_restore_only_when_no_copy_can_return() {
        let mut site = start("");
        let disk = site.create_with("vm", &content());
        fs::create_dir(site.path("backups")).unwrap();
        site.run(&format!("backup create {} backups {}", disk.id, disk.key_option()));
        (0..3).for_each(|host| site.kill(host));
        for host in [0, 1] {
            fs::remove_dir_all(site.copy(host, &disk)).unwrap();
            site.boot(host);
        }
        let restore = format!("backup restore vm backups --copies 2 --no-service --root node-a {}", disk.key_option());
        assert!(refusal(&site, &restore).contains("has that name"));
        assert!(refusal(&site, "disk recover vm --target backups").contains("The best that is left is the backup"));

        site.run("node remove node-c --yes");
        site.run(&restore);
        site.await_listed("vm-lost-");
        site.boot(NODE);
        site.run(&format!("volume snapshot vm@new --root node-c {}", disk.key_option()));
        let lost_view = fs::read_to_string(site.path(&format!("views/{}.json", disk.id))).unwrap();
        assert!(!lost_view.contains("\"new\""), "the name has led to the lost volume");
        site.assert_has(NODE, &disk, "", &content());
    }

    #[test]
    fn clone_without_copies_is_not_called_sound_without_its_parent() {
        let site = Site::new("");
        site.run("volume create ./parent --size 1M --key file:key");
        site.run("volume snapshot ./parent@v1 --key file:key");
        site.run("key generate --output other");
        site.run("volume clone ./parent@v1 ./child --key file:other --source-key file:key");
        assert!(site.run("volume recover ./child").contains("Nothing to recover"));
        fs::remove_dir_all(site.path("parent")).unwrap();
        assert!(refusal(&site, "volume recover ./child").contains("cannot read its origin"));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn former_copy_is_recalled_when_the_view_is_gone_too() {
        with_only_a_former_copy(|site, disk| {
            fs::remove_file(site.path(&format!("views/{}.json", disk.id))).unwrap();
            site.run("disk recover vm --yes --root node-c");
            site.assert_has(NODE, disk, "", &content());
        });
    }

    #[test]
    fn former_copy_prevails_over_an_older_copy_that_knows_no_later_view() {
        let mut site = start("");
        let disk = site.create_with("vm", &pattern(9, MIB));
        site.kill(0);
        site.import(&disk, &content());
        site.kill(1);
        site.kill(NODE);
        fs::remove_dir_all(site.copy(1, &disk)).unwrap();
        fs::rename(site.copy(NODE, &disk), site.root(NODE).join(format!(".former-{}-1", disk.id))).unwrap();
        fs::remove_file(site.path(&format!("views/{}.json", disk.id))).unwrap();
        (0..3).for_each(|host| site.boot(host));
        site.run("disk recover vm --yes --root node-c");
        site.assert_has(NODE, &disk, "", &content());
    }

    #[test]
    fn lost_view_is_found_by_the_name_in_the_copies_once_all_answer() {
        let mut site = start("");
        let disk = site.create_with("vm", &content());
        site.kill(0);
        fs::remove_file(site.path(&format!("views/{}.json", disk.id))).unwrap();
        assert!(refusal(&site, "disk recover vm --yes").contains("waiting is better, as node-a may come back"));
        site.boot(0);
        assert!(site.run("disk recover vm --yes").contains("in sync: node-a, node-b, node-c"));
        site.assert_has(0, &disk, "", &content());
    }

    #[test]
    fn backup_of_another_disk_with_the_same_name_is_not_proposed() {
        let mut site = start("");
        let other = site.create_with("vm", &content());
        fs::create_dir(site.path("backups")).unwrap();
        site.run(&format!("backup create {} backups {}", other.id, other.key_option()));
        site.volume("delete", &other, " --yes");
        fs::remove_file(site.path("key-vm")).unwrap();
        site.create_with("vm", &content());
        (0..3).for_each(|host| site.kill(host));
        assert!(refusal(&site, "disk recover vm --target backups --give-up --yes").contains("with --backup-of"));
        let chosen = format!("disk recover vm --target backups --backup-of {}", other.id);
        assert!(refusal(&site, &chosen).contains("The best that is left is the backup"));
    }
}

fn write_block(site: &Site, disk: &Disk, offset: u64, block: &[u8]) {
    let service = site.serve(0, disk);
    let mut guest = Guest::connect(&service.socket);
    guest.write(offset, block);
    guest.flush();
    drop(guest);
    service.process.terminate();
}

/// All that a command says which has to fail.
fn refusal(site: &Site, words: &str) -> String {
    let output = site.command(COMPUTE, words).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}
