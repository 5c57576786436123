//! What the survey and the comparison find in a real etcd with several members.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, Permission, TlsOptions};
use rustix::process::Signal;
use view_store::dump::Dump;
use view_store::etcd::{Endpoints, EtcdTls};
use view_store::membership::{Agreement, Membership};

use support::nodes::{LocalNodes, PKI, free_ports, name};
use support::process::Process;
use support::wait_until;

#[test]
fn moved_learner_lacks_its_vote_and_one_voter_outvotes_nobody() {
    let mut etcd = Etcd::of_voters(1);
    assert!(matches!(etcd.compare(), Agreement::Equal));
    let mut members = etcd.membership();
    members.add_learner(&etcd.peer_url(1)).unwrap();
    etcd.start_member(2, "existing");
    etcd.await_answers();
    etcd.fill();
    etcd.assert_equal_under_load();
    etcd.damage(0, b'1');
    assert!(matches!(etcd.compare(), Agreement::Split));

    let learner = members.survey().unwrap().members.remove(1);
    assert!(!learner.votes && !learner.lacks_vote);
    members.set_peer_url(learner.id, &learner.peer_url).unwrap();
    // A recent etcd goes on listing the member as a learner.
    wait_until("only the first member has a vote", || members.survey().unwrap().voters().count() == 1);
    assert!(members.survey().unwrap().members[0].has_vote());
}

mod tier_long {
    use super::*;

    #[test]
    fn only_a_member_that_a_majority_contradicts_is_outvoted() {
        let etcd = Etcd::of_voters(3);
        etcd.fill();
        etcd.assert_equal_under_load();
        etcd.allow_only_the_prefix();
        assert!(matches!(etcd.compare(), Agreement::Equal));
        etcd.damage(1, b'1');
        assert!(matches!(etcd.compare(), Agreement::Outvoted(names) if names == [name(1)]));

        let survey = etcd.membership().survey().unwrap();
        etcd.members[1].signal(Signal::STOP);
        let begun = Instant::now();
        assert!(matches!(etcd.membership().compare(&survey), Agreement::Unknown(_)));
        assert!(begun.elapsed() < Duration::from_secs(2));
        assert!(matches!(etcd.compare(), Agreement::Equal));
        etcd.members[1].signal(Signal::CONT);
        etcd.await_answers();

        etcd.damage(2, b'2');
        assert!(matches!(etcd.compare(), Agreement::Split));
    }
}

/// The members of an etcd. Fields are dropped in this order: processes first.
struct Etcd {
    members: Vec<Process>,
    nodes: LocalNodes,
    /// Two for each member.
    ports: Vec<u16>,
}

impl Etcd {
    fn of_voters(count: usize) -> Etcd {
        let mut etcd = Etcd { members: Vec::new(), nodes: LocalNodes::new(1), ports: free_ports(6) };
        etcd.nodes.certify(PKI, [name(0), "etcd,127.0.0.1".to_owned()]);
        (0..count).for_each(|_| etcd.start_member(count, "new"));
        etcd.await_answers();
        etcd
    }

    /// Starts the next one of `count` members.
    fn start_member(&mut self, count: usize, state: &str) {
        let member = self.members.len();
        let client = self.client_url(member);
        let peer = self.peer_url(member);
        let all: Vec<String> = (0..count).map(|other| format!("{}={}", name(other), self.peer_url(other))).collect();
        let mut command = Command::new("etcd");
        command
            .args(["--name", &name(member), "--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &all.join(","), "--initial-cluster-state", state])
            .args(["--cert-file", "pki/etcd/cert.pem", "--key-file", "pki/etcd/key.pem"])
            .args(["--client-cert-auth", "--trusted-ca-file", "pki/ca.pem"]);
        self.members.push(self.nodes.start(&format!("etcd-{member}"), &mut command));
    }

    fn await_answers(&self) {
        wait_until("all members answer", || {
            let survey = self.membership().survey();
            survey.is_ok_and(|survey| survey.has_majority && survey.members.iter().all(|member| member.answers))
        });
    }

    /// Stores as much as 400 disks have, and the value that is to be damaged.
    fn fill(&self) {
        let mut dump = Dump::default();
        dump.entries.extend((0..800).map(|key| (format!("key-{key}"), "x".repeat(700))));
        dump.entries.insert("a".to_owned(), VALUE.to_owned());
        self.membership().database().load(&dump).unwrap();
    }

    /// Compares the members while a client writes and compacts.
    fn assert_equal_under_load(&self) {
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                self.with_client(async |client| {
                    for round in 0..400 {
                        let revision =
                            client.put("/site/busy", round.to_string(), None).await?.header().unwrap().revision();
                        if round % 40 == 0 {
                            client.compact(revision, None).await?;
                        }
                    }
                    Ok(())
                });
            });
            while !writer.is_finished() {
                assert!(matches!(self.compare(), Agreement::Equal));
            }
        });
    }

    fn allow_only_the_prefix(&self) {
        self.with_client(async |client| {
            for user in ["root", &name(0)] {
                client.user_add(user, "made-up", None).await?;
                client.role_add(user).await?;
                client.user_grant_role(user, user).await?;
            }
            client.role_grant_permission(name(0), Permission::read_write("/site/").with_prefix()).await?;
            client.auth_enable().await.map(drop)
        });
    }

    /// Overwrites one byte of the value in the database of a running member.
    fn damage(&self, member: usize, byte: u8) {
        let path = self.nodes.path(&format!("{}.etcd/member/snap/db", name(member)));
        let file = File::options().write(true).open(&path).unwrap();
        for (found, offset) in fs::read(&path).unwrap().windows(VALUE.len()).zip(0..) {
            if found == VALUE.as_bytes() {
                file.write_all_at(&[byte], offset).unwrap();
            }
        }
    }

    fn compare(&self) -> Agreement {
        let survey = self.membership().survey().unwrap();
        let begun = Instant::now();
        let agreement = self.membership().compare(&survey);
        println!("{agreement:?} after {:.0?}", begun.elapsed());
        agreement
    }

    fn membership(&self) -> Box<dyn Membership> {
        let endpoints: Endpoints = self.client_url(0).parse().unwrap();
        let [ca, cert, key] = ["ca", "cert", "key"].map(|file| self.nodes.path(&format!("pki/{}/{file}.pem", name(0))));
        endpoints.membership(EtcdTls { authorities: Some(ca), identity: Some((cert, key)) }, "/site")
    }

    fn with_client(&self, requests: impl AsyncFnOnce(&mut Client) -> Result<(), etcd_client::Error>) {
        let read = |file| fs::read(self.nodes.path(&format!("pki/{}/{file}.pem", name(0)))).unwrap();
        let identity = Identity::from_pem(read("cert"), read("key"));
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(read("ca"))).identity(identity);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let options = ConnectOptions::new().with_tls(tls);
            let mut client = Client::connect([self.client_url(0)], Some(options)).await.unwrap();
            requests(&mut client).await.unwrap();
        });
    }

    fn client_url(&self, member: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports[2 * member])
    }

    fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[2 * member + 1])
    }
}

const VALUE: &str = "the-right-value";
