//! `sealblk volume status` of a volume that no virtual machine uses.

use serde_json::Value;

use crate::Bench;

#[test]
fn status_warns_of_a_cluster_that_it_cannot_ask_without_a_certificate() {
    let bench = Bench::new();
    let output = bench.command("status --json .").env("KUBECONFIG", "/nonexistent").output().unwrap();
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(status["remarks"].as_array().unwrap().iter().any(|remark| remark["code"] == "cluster-unasked"), "{status}");
}

#[test]
fn status_of_unused_volume_says_what_there_is_and_fails() {
    let bench = Bench::new();
    bench.run("volume create disk --size 10G --key file:key");
    let info = bench.info("disk");
    let shown = |arguments| {
        let output = bench.command(arguments).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{error}");
        assert!(error.contains("no virtual machine uses the volume disk"), "{error}");
        String::from_utf8(output.stdout).unwrap()
    };
    let id = info["id"].as_str().unwrap();
    let expected = format!(
        "volume        disk ({id})\nsize          10 GiB, encrypted, 0 bytes used on disk\nVM            none\n\
         checksums     on, for all data\n"
    );
    let text = shown("volume status disk");
    let (facts, proofs) = text.split_once("\n\n").unwrap();
    assert_eq!(format!("{facts}\n"), expected);
    let rows = proofs.lines().filter(|line| !line.starts_with(' '));
    let answers: Vec<&str> = rows.flat_map(|row| row.split_whitespace().take(2)).collect();
    assert_eq!(answers.join(" "), "served warning copies proven data proven key warning backup unneeded");
    for arguments in ["volume status disk --json", "volume status disk --json --watch"] {
        assert_eq!(serde_json::from_str::<Value>(&shown(arguments)).unwrap()["unused"], info);
    }
}
