//! A site of four booted hosts, set up and repaired by the commands of the manual. The gate has the story of this file.

mod addresses;
mod any_etcd;
mod certificates;
mod classes;
mod drives;
mod etcd;
mod etcd_audit;
mod hosts;
mod key_recovery;
mod key_servers;
mod keys;
mod libvirt;
mod lock;
mod nodes;
mod power;
mod proofs;
mod recovery;
mod rekey;
mod right_disk;
mod saved_file;
mod setup;
mod status;
mod trust;
mod upgrade;

use std::time::{Duration, Instant};

use super::copies::{THREE_HOSTS, blocks};
use hosts::{A, B, C, D, Site, patiently};

#[test]
fn site_is_set_up_in_five_commands_and_survives_the_loss_of_its_first_host() {
    let mut site = Site::boot();
    let [setup] = blocks(THREE_HOSTS, "Set up the site");
    assert_eq!(setup.matches("sealblk ").count(), 5);
    setup.lines().for_each(|command| _ = site.run(A, command));
    assert_eq!(site.voters(A), "node-a node-b node-c");
    site.add_disk(A, "vm");
    // This leaves the disk's service on standby.
    site.run(A, "sealblk disk add imported --size 4M && echo image | sealblk disk import imported - --raw");
    // An export on another host does not make the disk that host's.
    site.run(C, "sealblk disk attach vm && sealblk disk export vm - >/dev/null && sealblk disk detach vm");
    site.await_well(&[A]);

    site.hosts[A].cut_power();
    remedies_of_the_status_mend_the_loss(&site);
    site.assert_has_data(B, "vm");
    assert_eq!(site.hosts[B].run("sealblk disk export imported - | head -c 6"), "image\n");
}

fn remedies_of_the_status_mend_the_loss(site: &Site) {
    patiently("status within five seconds", || {
        let begun = Instant::now();
        site.fail(B, "sealblk status");
        begun.elapsed() < Duration::from_secs(5)
    });
    site.run(B, &site.remedy(B, "sealblk disk attach --from node-a"));
    site.remedy(B, "sealblk node remove node-a");
    assert!(site.run(B, "sealblk node remove node-a --yes").contains("etcd votes on node-b, node-c."));
    site.run(B, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.await_well(&[B, C, D]);
    assert_eq!(site.voters(D), "node-b node-c node-d");
    site.hosts[D].run("test ! -e /etc/sealblk/wrapping-key.yaml && test ! -e /etc/sealblk/authority");
    assert!(site.fail(D, "sealblk site invite node-e 10.0.0.5").contains("cannot make certificates"));
}
