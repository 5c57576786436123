//! `sealblk disk rename`, also when it is killed.

use support::guest::Guest;
use support::wait_until;

use super::Host;
use super::lookalikes::MEMBERS;

#[test]
fn disk_is_renamed_with_its_files_and_service_while_its_clone_runs() {
    let host = Host::with_package();
    let before = host.everything();
    host.add_with_content("golden", "", "image");
    host.run("sealblk volume snapshot golden@v1 && sealblk disk add vm-7 --from golden@v1");
    host.run("mkdir /etc/systemd/system/sealblk@golden.service.d");
    host.write("etc/systemd/system/sealblk@golden.service.d/override.conf", "[Service]\nNice=3\n");
    let mut guest = Guest::connect(&host.path("run/sealblk/vm-7"));
    guest.write(4096, &[1; 4096]);
    assert_eq!(guest.read(0, 512)[..7], *b"image\n\0");

    assert!(host.fail("sealblk disk rename vm-7 mail").contains("uses it: shut that down first"));
    assert!(host.fail("sealblk disk rename golden vm-7").contains("vm-7 exists"));
    assert!(host.fail("sealblk disk rename golden a.writer").contains("choose another name"));
    assert!(host.fail("sealblk volume rename /var/lib/sealblk/golden /srv/x").contains("sealblk disk rename golden"));
    let said = host.run("sealblk volume rename golden debian");
    assert!(said.contains("socket    /run/sealblk/debian"), "{said}");
    assert!(!host.everything().contains("golden"), "{}", host.everything());
    assert_eq!(
        host.run("systemctl is-enabled sealblk@debian; systemctl show --value -p Nice sealblk@debian"),
        "enabled\n3\n"
    );
    host.run("sealblk check-config && test -S /run/sealblk/debian");

    // The clone's service finds its parent under the new name, and releases it there.
    host.run("sealblk volume delete-snapshot debian@v1 && sealblk volume fill vm-7");
    wait_until("the end of the snapshot", || host.run("sealblk volume snapshots debian") == "no snapshots\n");
    assert_eq!(guest.read(0, 512)[..7], *b"image\n\0");
    guest.write(8192, &[2; 4096]);
    assert!(guest.read(4096, 8192) == [[1; 4096], [2; 4096]].concat());
    drop(guest);
    wait_until("no machine", || host.run("sealblk volume status vm-7").contains("none is connected"));
    host.run("sealblk disk remove vm-7 --yes && sealblk disk remove debian --yes");
    assert_eq!(host.everything(), before);
}

#[test]
fn killed_rename_of_a_disk_is_finished_by_the_same_command() {
    let host = Host::with_package();
    host.add_with_content("a", "", "image");
    host.run("sealblk volume snapshot a@v1 && sealblk disk add clone --from a@v1");
    let before = host.everything();
    let mut interruptions = 0;
    for call in 1.. {
        if !host.is_killed_at("fsync", call, "sealblk disk rename a b") {
            break;
        }
        assert_eq!(host.content("clone"), "image\n", "call {call}");
        if host.path("etc/sealblk/unfinished/a.json").exists() {
            interruptions += 1;
            assert!(host.fail("sealblk disk add b --size 1M").contains("`sealblk disk rename a b` has not ended"));
            host.run("sealblk volume rename a b");
        } else if host.path("etc/sealblk/disks/a.yaml").exists() {
            host.run("sealblk disk rename a b");
        }
        host.run("systemctl is-active sealblk@b && sealblk check-config");
        assert_eq!(host.content("b"), "image\n", "call {call}");
        host.run("sealblk disk rename b a");
        // The clone's new process opens its admin socket a moment after the end of the reload.
        wait_until("the admin socket", || host.path("run/sealblk/clone.writer").exists());
        assert_eq!(host.everything(), before, "call {call}");
    }
    assert!(interruptions > 10, "only {interruptions} points were tried");
}

#[test]
fn disk_with_copies_is_renamed_in_its_view_too() {
    let host = Host::with_replicas();
    let before = host.everything();
    host.add_with_content("s", MEMBERS, "image");
    assert!(host.run("sealblk disk rename s mail").contains("on other hosts"));
    host.run("grep -q '\"mail\"' /srv/views/*.json && systemctl is-active sealblk@mail");
    assert_eq!(host.content("mail"), "image\n");
    host.run("sealblk disk remove mail --yes");
    assert_eq!(host.everything(), before);
}
