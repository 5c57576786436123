//! Backups to a real S3 server, SeaweedFS, over a line that throttles, fails and breaks.

mod database;
mod line;
mod objects;
mod server;
mod variables;

use std::time::{Duration, Instant};

use support::configuration::Configuration;
use support::nodes::{fail, succeed};
use support::pattern::pattern;
use support::served::Served;

use super::{CREATE, Disk, MIB};
use line::{Fault, Line, Request};
use server::Server;

mod tier_system {
    use super::*;

    #[test]
    fn bare_404_of_a_proxy_is_no_lost_piece_and_a_server_without_codes_works() {
        let mut disk = Disk::with_data();
        let server = Server::start(disk.volume.folder());
        let line = Line::start(server.port);
        disk.target = "s3://backups/site-a".to_owned();
        disk.variables = server::variables(line.port);
        let backup = disk.back_up();
        let outage = || {
            let mut began = None;
            move |request: &Request| {
                if request.has("/pieces/") && !request.has("/list") {
                    began.get_or_insert_with(Instant::now);
                }
                if began.is_some_and(|began| began.elapsed() < Duration::from_secs(2)) { BARE_404 } else { Fault::None }
            }
        };
        line.follow(outage());
        disk.assert_restores(&backup.name, &backup.content);
        line.follow(outage());
        disk.run("backup verify TARGET");

        // A prune asks for a mark that does not exist.
        line.follow(
            |request| if request.has(".protected") && !request.has("list-type") { BARE_404 } else { Fault::None },
        );
        disk.back_up();
        assert!(disk.run("backup prune TARGET --keep-last 1").contains("keeps 1 of 2"));

        line.follow(|_| BARE_404);
        assert!(fail(&mut disk.command("backup list TARGET")).contains("check AWS_ENDPOINT_URL"));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn backups_outlast_faults_of_the_line_and_long_lists() {
        let mut disk = Disk::new(Configuration::USUAL);
        let server = Server::start(disk.volume.folder());
        let line = Line::start(server.port);
        line.follow(every(4));
        disk.target = "s3://backups/site-a".to_owned();
        disk.variables = server::variables(line.port);
        disk.variables.push(("AWS_READ_TIMEOUT", "3s".to_owned()));
        let served = Served::start(&disk.volume);
        let mut guest = served.guest();
        disk.write(&mut guest, 0, &pattern(1, 12 * MIB));
        let first = disk.back_up();
        disk.write(&mut guest, MIB, &pattern(2, MIB));
        let second = disk.back_up();
        assert_eq!(second.read_bytes, MIB);
        disk.assert_restores(&first.name, &first.content);
        disk.run("backup prune TARGET --keep-last 1");
        disk.assert_restores("volume", &second.content);

        let refused = fail(disk.command(CREATE).env("AWS_SECRET_ACCESS_KEY", "wrong-secret"));
        assert!(refused.contains("403") && !refused.contains("wrong-secret"), "{refused}");
        let refused = fail(&mut disk.command("backup list s3://no-such-bucket"));
        assert!(refused.contains("NoSuchBucket"), "{refused}");
        assert_eq!(disk.snapshots().len(), 1);

        // A page of a list has 1000 objects. A prune that saw only the first page would leave pieces.
        line.follow(every(101));
        disk.run(&format!("volume resize volume {PARTS}G --key file:key"));
        drop(guest);
        let mut guest = served.guest();
        for part in 0..PARTS {
            guest.write(part << 30, &[1; 512]);
        }
        let large = disk.back_up();
        disk.run("backup verify TARGET");
        disk.run(&format!("backup delete {} TARGET", large.name));
        let listed = String::from_utf8(succeed(&mut server.request("backups?list-type=2")).stdout).unwrap();
        assert_eq!(
            listed.matches("<Key>site-a/").count(),
            3 + 2 + 5,
            "the packs, two maps, a claim, a mark, a list, a manifest and a check: {listed}"
        );
        disk.assert_restores("volume", &second.content);
    }
}

const BARE_404: Fault = Fault::Error(404, "");

/// A rule that has one of the faults in every so many requests.
fn every(period: usize) -> impl FnMut(&Request) -> Fault {
    let mut count = 0;
    move |_| {
        count += 1;
        if count % period == 0 { FAULTS[(count / period - 1) % FAULTS.len()] } else { Fault::None }
    }
}

const FAULTS: [Fault; 5] =
    [Fault::Error(503, "SlowDown"), Fault::AnswerLost, Fault::Error(500, ""), Fault::AnswerCut, Fault::Silence];
/// Each part has a pack and two maps.
const PARTS: u64 = 340;
