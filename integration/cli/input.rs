//! Files and names as people and their programs write them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::process::Stdio;

use serde_json::Value;

use crate::Bench;

#[test]
fn list_in_json_has_a_folder_whose_name_is_not_utf8() {
    let bench = Bench::new();
    let mut create = bench.command("volume create --size 1M --no-encryption");
    assert!(create.arg(OsStr::from_bytes(b"m\xfcller")).output().unwrap().status.success());
    let list: Value = serde_json::from_slice(&bench.run("volume list . --json")).unwrap();
    assert_eq!(list[0]["dir"], "./m\u{fffd}ller");
}

#[test]
fn commands_take_a_folder_and_a_socket_whose_names_are_not_utf8() {
    let bench = Bench::new();
    let dir = OsStr::from_bytes(b"m\xfcller");
    let socket = OsStr::from_bytes(b"m\xfcller.sock");
    let run = |words: &str, path: &OsStr, more: &str| {
        let output = bench.command(words).arg(path).args(more.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    run("volume create", dir, "--size 1M --key file:key");
    run("volume resize", dir, "2M --key file:key");
    run("volume snapshot", dir, "first");
    run("volume export", dir, "image --key file:key");
    run("volume import", dir, "image --key file:key");

    let mut serve = bench.command("serve --key file:key");
    let mut serve = serve.arg(dir).arg("--socket").arg(socket).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(serve.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("ready: ")));
    let commands = [("volume status", socket), ("volume snapshots", socket), ("volume list", OsStr::new("."))];
    let outputs = commands.map(|(words, path)| bench.command(words).arg(path).arg("--json").output().unwrap());
    serve.kill().unwrap();
    serve.wait().unwrap();

    let [status, snapshots, list] = outputs.map(|output| serde_json::from_slice::<Value>(&output.stdout).unwrap());
    assert_eq!(status["device"]["size_bytes"], 2 << 20);
    assert_eq!(snapshots["snapshots"][0]["name"], "first");
    assert_eq!(list[0]["socket"], "./m\u{fffd}ller.sock");
    run("volume delete", dir, "--yes");
}

#[test]
fn disk_in_place_of_a_small_file_is_not_read() {
    let bench = Bench::new();
    bench.run("volume create disk --size 1M --key file:key");
    File::create(bench.path("large")).unwrap().set_len(64 << 20).unwrap();
    let parts = ["large", "it has more than"];
    bench.fails(2, "serve --config large", &parts);
    bench.fails(1, "volume export disk - --key kubernetes:a/b --kubeconfig large", &parts);

    let output = bench.command("replica clean").env("SEALBLK_DEFAULTS", "large").output().unwrap();
    bench.check_failure(&output, 2, "large defaults", &parts);
    let mut export = bench.command("volume export disk - --key kubernetes:a/b");
    let output = export.env("KUBECONFIG", "/dev/null:large").output().unwrap();
    bench.check_failure(&output, 1, "large KUBECONFIG", &parts);
}

#[test]
fn clone_and_parent_need_not_share_a_namespace_key() {
    let bench = Bench::new();
    bench.run("key generate --output namespace");
    bench.run("key generate --wrapped-only --namespace-key namespace --output wrapped");
    bench.run("key generate --output plain");
    bench.run("key generate --output other");
    bench.run("volume create first --size 1M --key file:wrapped --namespace-key file:namespace");
    bench.run("volume snapshot first s");
    let to_plain = "volume clone first@s second --key file:plain --source-key file:wrapped --namespace-key";
    bench.fails(1, &format!("{to_plain} file:other"), &["wrapped cannot be decrypted with this namespace key"]);
    bench.run(&format!("{to_plain} file:namespace"));
    bench.run("volume snapshot second s");
    bench.run("volume clone second@s third --key file:wrapped --source-key file:plain --namespace-key file:namespace");
    assert!(bench.run("volume export third - --key file:wrapped --namespace-key file:namespace") == vec![0; 1 << 20]);
}
