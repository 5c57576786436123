//! What a single host says of its saved file is what that file opens.

use super::hosts::{A, B, Site};

#[test]
fn saved_file_opens_what_the_commands_say_and_nothing_that_was_erased() {
    let site = Site::boot();
    backup_from_before_the_file_is_opened_or_named(&site);
    file_is_refused_where_it_would_be_of_no_use(&site);
    key_on_a_stick_is_wrapped_only_on_request(&site);
    removed_disk_stays_in_its_backups_unless_it_is_erased(&site);
    typed_key_restores_all_disks_on_a_new_host(&site);
    disks_of_a_group_are_not_mixed_with_those_of_the_host(&site);
    earlier_file_opens_old_things_and_replaces_nothing(&site);
    file_with_a_passphrase_opens_only_with_it(&site);
}

fn backup_from_before_the_file_is_opened_or_named(site: &Site) {
    site.add_disk(A, "vm");
    site.run(A, "mkdir /backups /usb && sealblk backup create vm /backups && sealblk backup create vm /usb");
    let said = site.run(A, "mv /usb /unplugged && sealblk key save /root/first.key && mv /unplugged /usb");
    assert!(said.contains("It opens the backups in /backups.") && said.contains("not tried on the backups in /usb"));
    site.run(A, "sealblk backup verify /backups --wrapping-key /root/first.key");
}

fn file_is_refused_where_it_would_be_of_no_use(site: &Site) {
    assert!(site.fail(A, "sealblk key save /backups/saved.key").contains("is a backup target"));
    assert!(site.fail(A, "mkdir /media/usb && sealblk key save /media/usb/saved.key").contains("nothing is mounted"));
    site.run(A, "mount -t tmpfs none /media/usb && sealblk key save /media/usb/saved.key");
    assert!(site.fail(A, "sealblk key load /etc/sealblk/keys/vm.yaml").contains("key of a disk"));
    // Release 0.9.0 has written the keys of disks without their first line.
    assert!(site.fail(A, "sed 1d /etc/sealblk/keys/vm.yaml | sealblk key load -").contains("key of disk vm"));
}

fn key_on_a_stick_is_wrapped_only_on_request(site: &Site) {
    site.run(A, "sealblk key generate --output /srv/stick && sealblk disk add secret --size 4M --key file:/srv/stick");
    let restore = "rm -rf /srv/look && sealblk backup restore secret /backups --dir /srv/look";
    let has_record = "test -e /var/lib/sealblk/secret/wrapped-key.json";
    site.run(
        A,
        &format!("sealblk backup create secret /backups && sealblk key wrap && ! {has_record} && ! ({restore})"),
    );
    site.run(A, "cp /srv/stick /srv/second-stick");
    for arguments in [
        "/run/sealblk/secret /backups",
        "/var/lib/sealblk/secret /backups",
        "/var/lib/sealblk/secret /backups --key file:/srv/second-stick",
    ] {
        site.run(A, &format!("sealblk backup create {arguments} && ! ({restore})"));
    }
    assert!(site.run(A, "sealblk key save /root/first.key").contains("does NOT open the disks secret"));
    site.run(A, &format!("sealblk key wrap secret && {has_record} && {restore}"));
    let warns = || site.status(A)["remarks"].to_string().contains("sealblk key unwrap secret");
    assert!(!warns());

    // So release 0.9.0 has left it.
    site.run(A, "sed -i s/requested/unknown/ /var/lib/sealblk-keys/ledger.json");
    assert!(warns());
    site.run(A, "mv /srv/stick /srv/away && ! sealblk key unwrap secret && mv /srv/away /srv/stick");
    site.run(A, "sealblk key unwrap secret && sealblk backup create secret /backups && sealblk key wrap");
    site.run(A, &format!("! {has_record} && ! ({restore}) && {restore} --key file:/srv/stick"));
    site.run(A, "sealblk backup restore secret /backups --name again --key file:/srv/stick && sealblk key wrap");
    site.run(A, "test ! -e /etc/sealblk/keys/again.yaml && test ! -e /var/lib/sealblk/again/wrapped-key.json");
    assert!(site.run(A, "sealblk key unwrap secret").contains("wrapped for disk again"));
    site.run(A, "sealblk disk remove again --yes && sealblk disk snapshot secret@now");
    assert!(site.run(A, "sealblk disk add clone --from secret@now 2>&1").contains("also opens secret"));
    assert!(site.run(A, "sealblk key unwrap secret").contains("clone has this key"));
    site.run(A, "sealblk disk remove clone --yes");
    site.run(A, "sealblk backup verify /backups --wrapping-key /root/first.key");

    site.run(A, "sealblk backup restore vm /backups --name moved && mv /etc/sealblk/keys/moved.yaml /srv/moved");
    site.run(A, "sed -i 's,^key:.*,key: file:/srv/moved,' /etc/sealblk/disks/moved.yaml");
    assert!(site.run(A, "sealblk key unwrap moved").contains("Their key also opens the disk as it is now"));
    site.run(A, "sealblk disk remove moved --yes");
    site.run(A, "echo 'backup: /backups' >>/etc/sealblk/disks/secret.yaml && systemctl start sealblk-backup");
    site.await_well(&[A]);
    site.run(A, "mv /backups /away && sealblk key wrap secret; mv /away /backups && ! sealblk status");
    site.run(A, "sealblk key unwrap secret");
    site.run(A, "sed -i '/^backup:/s/:.*/: off/' /etc/sealblk/disks/secret.yaml");
    site.await_well(&[A]);
}

fn removed_disk_stays_in_its_backups_unless_it_is_erased(site: &Site) {
    for disk in ["removed", "erased"] {
        site.add_disk(A, disk);
        let back_up = format!("sealblk backup create {disk} /backups");
        site.run(A, &format!("{back_up} && sealblk disk rekey {disk} --yes && sleep 1 && {back_up}"));
    }
    let said = site.run(A, "sealblk disk remove removed --yes");
    assert!(said.contains("backups   in /backups, /usb stay") && said.contains("removed.old-"));
    assert!(site.status(A)["remarks"].to_string().contains("shred -u /etc/sealblk/keys/removed.old-"));

    // A new disk gets the name of the removed one.
    site.run(A, "sealblk disk add removed --size 4M");
    assert!(site.run(A, "sealblk disk remove removed --erase --yes").contains("STAYS, as it may be of another disk"));

    assert!(site.fail(A, "mv /usb /unplugged && sealblk disk remove erased --erase --yes").contains("--forget /usb"));
    assert!(site.run(A, "sealblk key rotate --forget /usb").contains("no rotation is under way"));
    site.run(A, "sealblk disk rename erased renamed");
    assert_eq!(site.run(A, "sealblk disk remove renamed --erase --yes").matches("lose their wrapped key").count(), 2);
    site.run(A, "sealblk key wrap && ! ls /etc/sealblk/keys | grep erased");
    site.await_well(&[A]);
}

fn typed_key_restores_all_disks_on_a_new_host(site: &Site) {
    site.run(A, "scp -qr /backups 10.0.0.2:/");
    let saved = site.run(A, "cat /root/first.key");
    let id = saved.split([' ', '.']).nth(4).unwrap();
    assert!(site.fail(B, "sealblk backup restore vm /backups").contains(&format!("wrapping key {id}, saved on 20")));
    let typed = saved.lines().find(|line| line.contains("SEALBLK1")).unwrap()[2..].to_lowercase();

    site.run(B, "ssh 10.0.0.1 cat /root/first.key >/srv/first.key && chmod 600 /srv/first.key");
    site.run(B, "sealblk backup restore vm /backups --wrapping-key /srv/first.key --dir /srv/look");
    site.run(B, "sealblk disk export /srv/look /srv/look.raw --key file:/srv/first.key");
    site.run(B, "timeout 2 sealblk serve /srv/look --socket /run/look --key file:/srv/first.key; [ $? = 124 ]");
    site.run(B, "mkdir /srv/again && sealblk backup create /srv/look /srv/again --key file:/srv/first.key");
    site.run(B, "sealblk backup restore look /srv/again --key file:/srv/first.key --dir /srv/second-look");
    site.run(B, "sealblk disk export /srv/second-look - --key file:/srv/first.key | cmp - /srv/look.raw");
    site.run(
        B,
        "sealblk disk attach /srv/second-look --key file:/srv/first.key && sealblk disk remove second-look --yes",
    );

    assert!(site.fail(B, &format!("echo {} | sealblk key load -", &typed[..64])).contains("mistyped or cut short"));
    site.run(B, &format!("echo {typed} | sealblk key load - && sealblk disk export /srv/look - >/dev/null"));
    site.run(B, "sealblk backup restore --all /backups");
    assert_eq!(site.run(B, "ls /etc/sealblk/disks | grep yaml$"), "removed.yaml\nvm.yaml\n");
    site.assert_has_data(B, "vm");
    site.assert_has_data(B, "removed");
    assert!(site.run(B, "sealblk backup restore --all /backups").contains("left out vm: this host has that disk"));

    site.run(B, "sealblk disk add twin --size 4M && sealblk backup create twin /backups");
    site.run(A, "sealblk disk add twin --size 4M && mkdir /second && sealblk backup create twin /second");
    site.run(A, "sleep 1 && sealblk backup create twin /second && sealblk disk remove twin --erase --yes");
    site.run(A, "scp -qr /second/*-*-* 10.0.0.2:/backups/");
    assert!(
        site.fail(B, "sealblk backup restore --all /backups").contains("may be of another disk with the same name")
    );
}

fn disks_of_a_group_are_not_mixed_with_those_of_the_host(site: &Site) {
    site.run(B, "mkdir /groups && sealblk disk add base --size 4M && sealblk disk add log --size 4M");
    site.run(B, "sealblk backup create base log /groups && sealblk disk rename base system && sleep 1");
    site.run(B, "sealblk backup create system log /groups && sealblk disk remove log --yes");
    assert!(site.fail(B, "sealblk backup restore log /groups --group").contains("this host has a disk system"));

    site.run(B, "rm $(grep -lr '\"name\": *\"log\"' /groups/*/backups | sort | tail -n 1 | sed 's/[.][^/]*$//')*");
    assert!(site.fail(B, "sealblk backup restore --all /groups").contains("this host has the disk system of its VM"));
    site.run(B, "sealblk disk remove system --yes && sealblk backup restore --all /groups");
    site.run(B, "sealblk disk info system && sealblk backup restore --all /groups");

    site.run(B, "mkdir /rekeyed && sealblk backup create system log /rekeyed && sealblk disk rekey system --yes");
    site.run(B, "sleep 1 && sealblk backup create system /rekeyed");
    site.run(B, "sealblk disk remove system --yes && sealblk disk remove log --yes");
    assert!(
        site.run(B, "sealblk backup restore --all /rekeyed 2>&1").contains("from another instant than the disk system")
    );
    assert!(site.run(B, "sealblk go-back 0.9.0 --dry-run 2>&1; true").contains("has made in /rekeyed"));
}

fn earlier_file_opens_old_things_and_replaces_nothing(site: &Site) {
    site.run(A, "sealblk backup restore vm /backups --dir /srv/restored");
    site.run(A, "sealblk backup restore vm /backups --wrapping-key /root/first.key --dir /srv/by-file");
    assert!(site.fail(A, "sealblk disk remove vm --erase --yes").contains("the volume in /srv/"));
    site.run(A, "sealblk volume rename /srv/by-file /srv/renamed && rm -r /srv/look");
    site.run(A, "echo no | script -qec 'sealblk key rotate /root/second.key' /dev/null; test -s /root/second.key");
    let said = site.run(A, "sealblk key rotate");
    assert!(said.contains("has NOT begun") && !said.contains("Destroy"), "{said}");
    let said = site.run(A, "cp -r /backups /copy && sealblk key rotate /root/second.key --yes");
    assert!(said.contains("--forget /srv/look") && !said.contains("Destroy"), "{said}");
    assert!(site.run(A, "sealblk key rotate --forget /srv/look").contains("Destroy"));
    site.run(A, "sealblk disk export /srv/restored - >/dev/null && sealblk disk export /srv/renamed - >/dev/null");
    let restore = "sealblk backup restore vm /copy --name old";
    site.fail(A, restore);
    assert!(site.fail(A, "sealblk key load /root/first.key --replace").contains("has had the key"));
    site.run(A, &format!("sealblk key load /root/first.key && {restore} && sealblk key wrap"));
    site.assert_has_data(A, "old");
    site.run(A, "sealblk backup verify /copy --disk vm --wrapping-key /root/second.key");
    site.run(A, "sealblk backup verify /backups --disk vm --wrapping-key /root/second.key");
    site.fail(A, "sealblk backup verify /backups --disk vm --wrapping-key /root/first.key");
    assert!(site.fail(A, "sealblk disk remove old --erase --yes").contains("disk vm has the same key"));
    assert!(site.run(A, "sealblk disk rekey old --yes").contains("ALSO THE KEY of disk vm"));
}

fn file_with_a_passphrase_opens_only_with_it(site: &Site) {
    site.run(A, "echo 'correct horse' >/run/right && echo horse >/run/wrong");
    site.run(A, "SEALBLK_PASSPHRASE_FILE=/run/right sealblk key save /root/sealed.key --passphrase");
    site.run(A, "head -n 1 /root/sealed.key | grep 'BEGIN AGE' && ! grep -i -e sealblk -e key: /root/sealed.key");
    let verify = "sealblk backup verify /backups --disk vm --wrapping-key /root/sealed.key";
    assert!(site.fail(A, &format!("SEALBLK_PASSPHRASE_FILE=/run/wrong {verify}")).contains("does not open"));
    site.run(A, &format!("script -qec '{verify}' /dev/null </run/right"));
}
