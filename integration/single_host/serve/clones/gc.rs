//! `sealblk volume gc` for volumes in folders.

use std::fs;
use std::process::Command;

use serde_json::json;
use support::clones::{assert_reads, change, golden};
use support::nodes::{fail, succeed};

use super::Host;

fn gc(host: &Host, words: &str) -> String {
    String::from_utf8(succeed(&mut host.volume(&format!("gc {words}"))).stdout).unwrap()
}

fn id_of(host: &Host, volume: &str) -> String {
    host.json(&format!("info {volume}"))["id"].as_str().unwrap().to_owned()
}

#[test]
fn hold_of_a_lost_clone_is_dropped_only_on_request() {
    let host = Host::with_golden(512);
    assert_eq!(gc(&host, "golden"), "there is nothing to free\n");
    host.clone("golden", "vm");
    host.clone("golden", "lost");
    let vm = id_of(&host, "vm");
    let lost = id_of(&host, "lost");
    fs::remove_dir_all(host.path("lost")).unwrap();
    host.delete("golden");
    let kept = host.volumes().remove(0);

    let (served, mut guest) = host.serve("vm", &[]);
    let mut content = golden();
    change(&mut guest, &mut content, 1);
    let said = gc(&host, &kept);
    assert!(said.contains("/vm, which is not filled yet") && said.contains("/lost, which is not found"), "{said}");
    assert!(said.contains(&format!("sealblk disk gc {kept} --drop-hold {lost}")), "{said}");
    assert!(fail(&mut host.volume(&format!("gc {kept} --drop-hold {vm} --yes"))).contains("still reads the snapshot"));
    assert!(fail(&mut host.volume(&format!("gc {kept} --drop-hold {lost}"))).contains("--yes"));
    change(&mut guest, &mut content, 2);
    assert_reads(&mut guest, &content);
    drop(guest);
    served.terminate();

    host.run("vm", "fill vm");
    let report = host.json(&format!("gc {kept}"));
    let clone = json!({"volume": lost, "name": host.path("lost"), "state": "not-found"});
    let snapshot = json!({"name": "v1", "deleted": true, "temporary": false, "clones": [clone]});
    assert_eq!(report[0]["kept_snapshots"], json!([snapshot]));
    assert!(gc(&host, &format!("{kept} --drop-hold {lost} --yes")).contains("destroyed the volume"));
    assert_eq!(host.volumes(), ["vm"]);
    host.assert_has("vm", &content);
}

#[test]
fn deletion_of_a_clone_that_has_crashed_is_finished_with_its_parent() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    host.delete("golden");
    // The first step of a deletion.
    fs::rename(host.path("vm/volume.json"), host.path("vm/volume.json.deleted")).unwrap();
    assert!(gc(&host, "vm").contains("destroyed the volume"));
    assert!(host.volumes().is_empty());
}

#[test]
fn backup_of_a_parent_keeps_the_snapshot_that_its_clone_will_need_after_a_restore() {
    let host = Host::with_golden(512);
    host.clone("golden", "vm");
    host.run("golden", "delete-snapshot golden v1");
    succeed(Command::new("cp").arg("-a").args([host.path("golden"), host.path("backup")]));
    assert!(gc(&host, "backup").contains("which is not filled yet"));

    fs::remove_dir_all(host.path("golden")).unwrap();
    fs::rename(host.path("backup"), host.path("golden")).unwrap();
    host.assert_has("vm", &golden());
}

#[test]
fn mistyped_volume_is_an_error() {
    assert!(fail(&mut Host::new().volume("gc goldn")).contains("goldn"));
}
