//! A bucket keeps the contract of `Objects`, whatever the line and the server do.

use std::thread;
use std::time::Duration;

use backup::variables::{Variable, open_bucket};
use backup::{BackupError, Objects, Spool};
use support::nodes::succeed;
use support::pattern::pattern;
use support::timing::repeat_if_late;

use super::MIB;
use super::line::{Fault, Line};
use super::server::{self, Server};

mod tier_system {
    use super::*;

    /// The stories share one server, because its start takes seconds. Each has its own line and prefix.
    #[test]
    fn bucket_keeps_the_contract_of_a_store() {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(folder.path());
        let stories: [(&str, Story); 8] = [
            ("passing", passing_faults_are_repeated),
            ("silence", silence_ends_a_request),
            ("slow", upload_that_flows_is_not_ended),
            ("errors", final_errors_have_their_kind),
            ("checksums", uploads_have_a_checksum_unless_the_server_refuses_it),
            ("large", large_object_goes_in_parts),
            ("pages", list_goes_on_with_the_page_that_broke_off),
            ("strays", stray_keys_do_not_fail_a_list),
        ];
        thread::scope(|scope| {
            for (prefix, story) in stories {
                let site = Site { server: &server, line: Line::start(server.port), prefix };
                thread::Builder::new().name(prefix.to_owned()).spawn_scoped(scope, move || story(&site)).unwrap();
            }
        });
    }
}

fn passing_faults_are_repeated(site: &Site) {
    let bucket = site.open(&[]);
    let content = pattern(1, 100_000);
    for fault in [Fault::Error(400, "RequestTimeout"), Fault::Error(409, "OperationAborted"), Fault::AnswerLost] {
        site.line.once("put ", fault);
        bucket.put("a/b", &content.clone().into()).unwrap();
        site.line.once("get ", fault);
        assert!(read(&*bucket, "a/b") == content);
        site.line.once("delete ", fault);
        bucket.delete("a/b").unwrap();
        site.line.once("list-type", fault);
        assert!(names(&*bucket, "a/").is_empty());
    }
    // Only the checksum protects a body that is not signed.
    site.line.once("put ", Fault::Flip);
    site.open(&[("AWS_UNSIGNED_PAYLOAD", "true")]).put("a/b", &content.clone().into()).unwrap();
    site.line.once("get ", Fault::AnswerCut);
    assert!(read(&*bucket, "a/b") == content);
    site.line.once("list-type", Fault::Error(200, "InternalError"));
    assert_eq!(names(&*bucket, "a/"), ["a/b"]);
}

fn silence_ends_a_request(site: &Site) {
    let bucket = site.open(&[("AWS_READ_TIMEOUT", "1s")]);
    let content = pattern(1, MIB);
    site.line.once("put ", Fault::Silence);
    bucket.put("a/b", &content.clone().into()).unwrap();
    site.line.once("get ", Fault::AnswerStalls);
    assert!(read(&*bucket, "a/b") == content);
    site.line.once("list-type", Fault::AnswerStalls);
    assert_eq!(names(&*bucket, "a/"), ["a/b"]);
}

fn upload_that_flows_is_not_ended(site: &Site) {
    repeat_if_late(|timing| {
        site.line.always("put ", Fault::Slow);
        site.open(&[("AWS_READ_TIMEOUT", "2s")]).put("a/b", &pattern(1, MIB).into()).unwrap();
        if site.line.count("put ") > 1 {
            timing.note_late("the upload was ended");
        }
    });
    // Behind a proxy with a buffer, the flow cannot be seen.
    site.line.always("put ", Fault::Delay(Duration::from_millis(600)));
    site.open(&[("AWS_READ_TIMEOUT", "400ms")]).put("a/c", &small()).unwrap();
}

fn final_errors_have_their_kind(site: &Site) {
    let bucket = site.open(&[]);
    bucket.put("a/b", &small()).unwrap();
    assert!(bucket.get("a/b", small().length_bytes()).is_ok());
    assert!(matches!(bucket.get("a/b", small().length_bytes() - 1), Err(BackupError::Damaged { .. })));
    assert!(matches!(bucket.get("a/c", u64::MAX), Err(BackupError::Missing { .. })));
    bucket.delete("a/c").unwrap();

    site.line.always("put ", Fault::Error(403, "QuotaExceeded"));
    assert!(matches!(bucket.put("a/c", &small()), Err(BackupError::Full { .. })));
    site.line.always("put ", Fault::Error(403, "AccessDenied"));
    assert!(matches!(bucket.put("a/c", &small()), Err(BackupError::Refused { .. })));
    site.line.always("get ", Fault::Error(403, "InvalidObjectState"));
    assert!(matches!(bucket.get("a/b", u64::MAX), Err(BackupError::Unreadable { .. })));
    site.line.always("", Fault::Error(404, "NoSuchBucket"));
    assert!(matches!(bucket.get("a/b", u64::MAX), Err(BackupError::Target { .. })));
    assert!(matches!(bucket.delete("a/b"), Err(BackupError::Target { .. })));

    site.line.follow(|_| Fault::None);
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        let stranger = site.open(&[(name, "wrong")]);
        for outcome in [stranger.get("a/b", u64::MAX).map(drop), stranger.put("a/c", &small())] {
            let error = outcome.unwrap_err();
            assert!(matches!(error, BackupError::Target { .. }) && error.to_string().contains(name), "{error}");
        }
    }
}

fn uploads_have_a_checksum_unless_the_server_refuses_it(site: &Site) {
    site.open(&[]).put("a/b", &small()).unwrap();
    assert_eq!(site.line.count("signedheaders=content-md5;"), site.line.count("put "));
    assert_eq!(site.line.count("x-amz-checksum"), 0);
    site.open(&[("AWS_CHECKSUM_ALGORITHM", "sha256")]).put("a/b", &small()).unwrap();
    assert!(site.line.count("x-amz-checksum-sha256: ") > 0);

    let bucket = site.open(&[]);
    site.line.always("content-md5", Fault::Error(501, "NotImplemented"));
    bucket.put("a/c", &small()).unwrap();
    bucket.put("a/d", &small()).unwrap();
    assert_eq!(site.line.count("content-md5: "), 1, "the refusal is remembered");
}

fn large_object_goes_in_parts(site: &Site) {
    let bucket = site.open(&[]);
    let content = pattern(1, MIB + 1).repeat(9);
    let spool = Spool::from(content.clone());
    site.line.always("partnumber=2", Fault::Error(507, ""));
    assert!(matches!(bucket.put("a/b", &spool), Err(BackupError::Full { .. })));
    let uploads = String::from_utf8(succeed(&mut site.server.request("backups?uploads=")).stdout).unwrap();
    assert!(!uploads.contains("<Upload>"), "{uploads}");

    // Only the last step has the upload's id as its first parameter.
    site.line.once("?uploadid=", Fault::AnswerLost);
    bucket.put("a/b", &spool).unwrap();
    assert!(site.line.count("partnumber=2") > 0);
    assert_eq!(site.line.count("content-md5: "), site.line.count("put "));
    assert!(read(&*bucket, "a/b") == content);

    site.line.always("post ", Fault::Error(501, "NotImplemented"));
    bucket.put("a/c", &spool).unwrap();
    assert_eq!(names(&*bucket, "a/"), ["a/b", "a/c"]);
}

fn list_goes_on_with_the_page_that_broke_off(site: &Site) {
    // curl makes one request for each number. A page has 1000 objects.
    let mut curl = site.server.request("backups/pages/a/[1000-2001]");
    succeed(curl.args(["--request", "PUT"]));
    site.line.once("continuation-token", Fault::AnswerCut);
    let expected: Vec<String> = (1000..=2001).map(|number| format!("a/{number}")).collect();
    assert!(names(&*site.open(&[]), "a/") == expected);
    assert_eq!(site.line.count("list-type"), 3);
}

fn stray_keys_do_not_fail_a_list(site: &Site) {
    let bucket = site.open(&[]);
    bucket.put("a/b", &small()).unwrap();
    for key in ["a/tab%09", "a/folder/", "line%0A/b"] {
        assert!(site.server.put(&format!("backups/strays/{key}")), "{key}");
    }
    assert_eq!(names(&*bucket, "a/"), ["a/b"]);
    assert_eq!(bucket.directories().unwrap(), ["a"]);
}

type Story = fn(&Site);

/// What one story works with.
struct Site<'a> {
    server: &'a Server,
    line: Line,
    prefix: &'static str,
}

impl Site<'_> {
    /// Opens the story's prefix through the line, with further variables.
    fn open(&self, further: &[(&str, &str)]) -> Box<dyn Objects + Send> {
        let usual = server::variables(self.line.port);
        let mut variables: Vec<Variable> = usual.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        variables.extend(further.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
        open_bucket("backups", self.prefix, &variables).unwrap()
    }
}

fn small() -> Spool {
    b"small".to_vec().into()
}

fn read(bucket: &dyn Objects, name: &str) -> Vec<u8> {
    bucket.get(name, u64::MAX).unwrap().to_bytes().unwrap().into()
}

fn names(bucket: &dyn Objects, directory: &str) -> Vec<String> {
    let mut names = Vec::new();
    let listed = bucket.list(directory, &mut |object| {
        names.push(object.name.to_owned());
        Ok(())
    });
    listed.unwrap();
    names
}
