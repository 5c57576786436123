//! The package's timer backs a disk up, and one command restores it on a host that has only the key.

use support::guest::Guest;
use support::pattern::pattern;

use super::Host;

mod tier_system {
    use super::*;

    #[test]
    fn service_backs_a_disk_up_and_one_command_restores_it() {
        let host = Host::with_package();
        host.run("mkdir /srv/backups && sealblk disk add vm-1 --size 64M");
        host.run("echo 'backup: /srv/backups' >> /etc/sealblk/disks/vm-1.yaml");
        host.run("echo 'backup-keep: daily=7,weekly=4' >> /etc/sealblk/defaults.yaml");
        host.run("sealblk check-config && systemctl reload sealblk@vm-1 && systemctl is-active sealblk-backup.timer");
        let data = pattern(1, 65536);
        let mut guest = Guest::connect(&host.path("run/sealblk/vm-1"));
        guest.write(5 << 20, &data);
        host.run("systemctl start sealblk-backup || { journalctl -u sealblk-backup >&2; false; }");
        guest.write(0, &data);
        assert!(guest.read(5 << 20, data.len()) == data);
        drop(guest);

        let said = host.run("sealblk go-back 0.9.0 --dry-run 2>&1");
        assert!(said.contains("restores no backup") && said.contains("/srv/backups --disk vm-1"), "{said}");

        // sealblk reads `backup.env`, because systemd would log a wrong line with its secret.
        host.run("echo 'set AWS_SECRET_ACCESS_KEY=hush' > /etc/sealblk/backup.env");
        let journal = host.run("systemctl start sealblk-backup && journalctl --sync && journalctl");
        assert!(journal.contains("sealblk/backup.env") && !journal.contains("hush"), "{journal}");
        host.run("rm /etc/sealblk/backup.env");

        // The service makes the snapshot's files itself now, and the disk's service has to open them.
        host.run("systemctl stop sealblk@vm-1 && systemctl start sealblk-backup && systemctl start sealblk@vm-1");
        assert!(Guest::connect(&host.path("run/sealblk/vm-1")).read(5 << 20, data.len()) == data);
        host.await_no_machine("vm-1");
        host.run("cp /etc/sealblk/keys/vm-1.yaml /root/saved.yaml");
        let restore = "sealblk backup restore vm-1 /srv/backups --key file:/root/saved.yaml";
        assert!(host.fail(restore).contains("--name"));
        host.run("sealblk disk remove vm-1 --yes && rm -f /etc/sealblk/keys/*");

        host.run("cp -a /srv/backups /srv/damaged && rm /srv/damaged/*/pieces/*/*.pack");
        host.fail(&restore.replace("/srv/backups", "/srv/damaged"));
        let status = host.run("sealblk status; true");
        assert!(status.contains("restore has not ended") && !status.contains("disk attach"), "{status}");
        let attach = "sealblk disk attach /var/lib/sealblk/.vm-1.restoring --name half --key file:/root/saved.yaml";
        assert!(host.fail(attach).contains("its restore has not ended"));

        assert!(host.run(restore).contains("disk vm-1 is served on /run/sealblk/vm-1"));
        assert!(Guest::connect(&host.path("run/sealblk/vm-1")).read(5 << 20, data.len()) == data);
    }
}
