//! Certificates and authorities are replaced while a volume is served, without an interruption. A node with a revoked
//! certificate is refused until it has a new one.

use std::fs;

use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan, name};
use support::timing::repeat_if_late;
use support::workload::{Load, Manner};

use crate::fixture::PAUSE_MAX;

mod tier_long {
    use super::*;

    #[test]
    fn certificate_renewal_and_revocation_under_load() {
        repeat_if_late(|timing| {
            let mut nodes = Nodes::start(&Plan { revocation: true, ..Plan::USUAL });
            let mut writer = nodes.serve(0, &[]);
            nodes.await_in_sync(0);
            let model = Model::new(Plan::USUAL.size_bytes as usize / BLOCK);
            let load = Load::start(&writer.socket, model, Manner::usual(30));
            load.await_progress(300);

            // All nodes get new certificates, and open connections continue.
            let number = nodes.status(0).view;
            let old = fs::read(nodes.path("pki/node-b/cert.pem")).unwrap();
            nodes.certify(&[0, 1, 2]);
            assert_ne!(fs::read(nodes.path("pki/node-b/cert.pem")).unwrap(), old);
            load.await_progress(1000);
            assert_eq!(nodes.status(0).view, number, "nobody has left");
            // New connections use them.
            nodes.kill_replica(2);
            nodes.await_out_of_sync(0, 2);
            nodes.start_replica(2);
            nodes.await_in_sync(0);
            assert!(writer.process.said().contains("reloaded the certificate"), "{}", writer.process.said());

            // The writer gets a revocation list with node-b's certificate and refuses node-b.
            nodes.kill_replica(1);
            nodes.await_out_of_sync(0, 1);
            nodes.revoke(0, &[1]);
            nodes.start_replica(1);
            writer.process.await_that("refuses a revoked certificate", |process| process.said().contains("revoked"));
            load.await_progress(1000);
            assert!(!nodes.status(0).members[1].connected);
            nodes.certify(&[1]);
            nodes.await_status(0, "node-b is back with another", |status| status.members[1].connected);
            nodes.await_in_sync(0);

            // A replica gets a revocation list with the writer's certificate.
            nodes.kill_replica(2);
            nodes.await_out_of_sync(0, 2);
            nodes.revoke(2, &[0]);
            nodes.start_replica(2);
            let replica = nodes.replica(2);
            replica.await_that("refuses a revoked certificate", |process| process.said().contains("revoked"));
            load.await_progress(1000);
            assert!(!nodes.status(0).members[2].connected);
            nodes.certify(&[0]);
            nodes.await_in_sync(0);
            timing.expect_below("the slowest request", load.longest(), PAUSE_MAX);
            load.finish();
            writer.process.terminate();
            nodes.assert_equal();
        });
    }

    /// As mounted in Kubernetes: one link to a folder replaces key and certificate at once. The authorities are in
    /// another folder.
    #[test]
    fn mounted_certificate_and_authority_replacement_under_load() {
        let mut nodes = Nodes::start(&Plan { mounted: true, ..Plan::USUAL });
        let mut writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let model = Model::new(Plan::USUAL.size_bytes as usize / BLOCK);
        let load = Load::start(&writer.socket, model, Manner::usual(31));
        load.await_progress(300);
        let view = nodes.status(0).view;
        assert!(nodes.replica(1).said().contains("threads engine"), "{}", nodes.replica(1).said());

        // All nodes get new certificates of the same authority. They replace every connection, and present the new
        // certificates.
        let all = [0, 1, 2];
        let reads = || writer.process.said().matches("reloaded the certificate").count();
        let renew = |pki: &str| {
            let read = reads();
            let old = nodes.connections(&writer);
            assert!(!old.is_empty());
            nodes.certify_from(pki, &all);
            all.iter().for_each(|&node| nodes.mount_certificate(node, pki));
            // Before this, connections with the previous certificate may still be opened.
            load.await_that("the writer has read its own", || reads() > read);
            load.await_that("the connections are others", || nodes.connections(&writer).is_disjoint(&old));
            for node in all {
                let new = fs::read_to_string(nodes.path(&format!("{pki}/{}/cert.pem", name(node)))).unwrap();
                load.await_that("it shows the new one", || nodes.shown_certificate(node).trim() == new.trim());
            }
            nodes.await_in_sync(0);
            assert_eq!(nodes.status(0).view, view, "nobody has left");
            load.await_progress(300);
        };
        renew("pki");

        // A new authority: first all nodes trust both, then they get its certificates, then they trust it alone.
        nodes.certify_from("other", &[0]);
        all.iter().for_each(|&node| nodes.mount_authorities(node, &["pki", "other"]));
        load.await_that("the writer trusts both", || reads() == 2);
        renew("other");
        all.iter().for_each(|&node| nodes.mount_authorities(node, &["other"]));
        load.await_that("the writer trusts one", || reads() == 4);
        load.await_progress(1000);
        nodes.await_in_sync(0);
        assert_eq!(nodes.status(0).view, view, "nobody has left");
        let said = writer.process.said();
        assert!(!said.contains("is no longer in sync"), "{said}");

        // A node with a certificate of the old authority is refused, with the reason.
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        nodes.mount_certificate(2, "pki");
        nodes.start_replica(2);
        writer.process.await_that("does not trust the first authority", |process| {
            process.said().contains("is from another authority")
        });
        assert!(!nodes.status(0).members[2].connected);
        nodes.mount_certificate(2, "other");
        nodes.await_in_sync(0);
        load.finish();
        writer.process.terminate();
        nodes.assert_equal();
    }
}
