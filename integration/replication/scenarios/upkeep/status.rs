//! `sealblk status` on one host sees the problems that only another host knows.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use support::guest::Guest;
use support::nodes::succeed;
use support::site::{COMPUTE, Site};
use support::wait_until;

fn status(site: &Site) -> Value {
    let [run, settings] = [site.run_dir(COMPUTE), site.settings(COMPUTE)];
    let words = format!("status --json {} --settings {}", run.display(), settings.display());
    let output = site.command(COMPUTE, &words).output().unwrap();
    let status: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(status["ok"], output.status.success());
    status
}

/// Each problem as its subject and its remedy, except for a lack of space on the machine that runs the test.
fn problems(site: &Site) -> Vec<String> {
    let status = status(site);
    let problems = status["problems"].as_array().unwrap().iter().filter(|problem| problem["kind"] != "space");
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    problems.map(|problem| format!("{}: {}", text(&problem["subject"]), text(&problem["remedy"]))).collect()
}

/// Waits until the problems begin with these texts. An overloaded machine may miss the command's time limit.
fn await_problems(site: &Site, expected: &[&str]) {
    wait_until(&format!("the problems {expected:?}"), || {
        let found = problems(site);
        println!("{found:?}");
        found.len() == expected.len() && found.iter().zip(expected).all(|(found, start)| found.starts_with(start))
    });
}

#[test]
fn status_reports_the_disks_and_backups_of_other_hosts_and_hosts_that_it_cannot_ask() {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.start_replica(host);
        site.enter(host);
    }
    fs::remove_file(site.settings(COMPUTE).join("replica.yaml")).unwrap();
    (0..2).for_each(|host| site.start_upkeep(host));
    await_problems(&site, &["upkeep on node-c: systemctl restart sealblk-upkeep    # on node-c"]);
    site.start_upkeep(2);
    await_problems(&site, &[]);

    let disk = site.create("vm", 1 << 20);
    site.install(1, &disk);
    await_problems(&site, &["disk vm on node-b: systemctl start sealblk@vm    # on node-b"]);
    // The settings on node-b are now those of a disk that another host serves.
    let _service = site.serve(0, &disk);
    await_problems(&site, &[]);

    let record = json!([{"name": "vm", "volume": disk.id, "newest_s": 1, "has_failed": false}]);
    fs::write(site.run_dir(0).join(".backups"), record.to_string()).unwrap();
    // The disk has no schedule yet, so the record is that of an earlier one.
    await_problems(&site, &[]);
    let file = site.install(0, &disk);
    fs::write(&file, fs::read_to_string(&file).unwrap() + "\nbackup: /srv\n").unwrap();
    await_problems(&site, &["disk vm on node-a: systemctl start sealblk-backup"]);
}

#[test]
fn status_reports_the_disk_of_a_drained_host_that_has_died() {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    fs::remove_file(site.settings(COMPUTE).join("replica.yaml")).unwrap();
    let disk = site.create("vm", 1 << 20);
    site.boot(3);
    site.enter(3);
    site.run("node drain node-d");
    site.install(3, &disk);
    let service = site.serve(3, &disk);
    Guest::connect(&service.socket).write(0, &[1; 4096]);
    await_problems(&site, &[]);
    drop(service);
    site.kill(3);
    await_problems(&site, &["disk vm: sealblk disk attach --from node-d"]);
}

#[test]
fn list_and_completion_know_the_disks_and_nodes_of_other_hosts() {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    let disk = site.create("vm", 1 << 20);
    let await_vm = |host, expected: &str| {
        wait_until(&format!("the VM {expected} in the list"), || {
            let list = succeed(&mut site.command_as_installed(host, "disk list --all")).stdout;
            let list = String::from_utf8(list).unwrap();
            println!("{list}");
            let words: Vec<&str> = list.lines().nth(1).unwrap().split_whitespace().collect();
            list.starts_with("DISK ") && words[..4] == ["vm", "1", "MiB", expected]
        });
    };
    await_vm(1, "-");
    let service = site.serve(0, &disk);
    let mut guest = Guest::connect(&service.socket);
    guest.write(0, &[1; 4096]);
    let status: Value =
        serde_json::from_str(&site.run(&format!("disk status {} --json", service.socket.display()))).unwrap();
    for host in [0, 1] {
        await_vm(host, status["device"]["machine"]["name"].as_str().unwrap());
    }

    site.volume("snapshot", &disk, "@monday");
    for (line, expected) in
        [("disk attach v", "vm\n"), ("disk revert v", "vm@monday\n"), ("node drain node-b", "node-b\n")]
    {
        wait_until(line, || {
            let mut completion = site.command(COMPUTE, &format!("-- sealblk {line}"));
            succeed(completion.env("SEALBLK_COMPLETE", "fish")).stdout == expected.as_bytes()
        });
    }
}

#[test]
fn status_fails_if_all_copies_have_gone_back_behind_the_view() {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    fs::remove_file(site.settings(COMPUTE).join("replica.yaml")).unwrap();
    let disk = site.create_with("vm", &[1; 1 << 20]);
    let with_stopped_hosts = |site: &mut Site, script: &str| {
        for host in 0..3 {
            site.kill(host);
        }
        for host in 0..3 {
            let saved = site.path(&format!("saved-{host}"));
            succeed(Command::new("sh").args(["-ec", script, "sh"]).arg(site.copy(host, &disk)).arg(saved));
            site.boot(host);
        }
        fs::remove_file(site.settings(COMPUTE).join("replica.yaml")).ok();
    };
    with_stopped_hosts(&mut site, r#"cp -a "$1" "$2""#);
    for byte in [2, 3] {
        site.import(&disk, &[byte; 1 << 20]);
        // The view notes the copies' checkpoint when they are opened anew.
        with_stopped_hosts(&mut site, "true");
    }
    await_problems(&site, &[]);
    with_stopped_hosts(&mut site, r#"rm -r "$1" && mv "$2" "$1""#);
    await_problems(&site, &["disk vm: sealblk disk recover vm"]);
}

#[test]
fn status_fails_while_a_writer_outlives_a_recovery() {
    let mut site = Site::new("--interval 300ms");
    for host in 0..3 {
        site.boot(host);
        site.enter(host);
    }
    fs::remove_file(site.settings(COMPUTE).join("replica.yaml")).unwrap();
    let disk = site.create("vm", 1 << 20);
    let service = site.serve(0, &disk);
    let mut guest = Guest::connect(&service.socket);
    guest.write(0, &[1; 4096]);
    guest.flush();
    for file in fs::read_dir(site.path("views")).unwrap().map(|entry| entry.unwrap().path()) {
        if file.is_file() && file.to_string_lossy().contains(&disk.id) {
            fs::remove_file(file).unwrap();
        }
    }
    site.run(&format!("volume restore-view --id {} --member node-b --yes", disk.id));
    await_problems(&site, &["disk vm: shut its VM down"]);
    drop(guest);
    drop(service);
    let _service = site.serve(0, &disk);
    await_problems(&site, &[]);
}
