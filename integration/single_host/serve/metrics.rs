//! `sealblk metrics`, scraped by a real Prometheus; the alert rules and the dashboard in `deploy/monitoring`.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use support::configuration::Configuration;
use support::exporter::{Exporter, get};
use support::paths::repository;
use support::pattern::pattern;
use support::process::Process;
use support::served::{self, Served};
use support::volume::Volume;
use support::wait_until;

/// The metrics that only the controller of the CSI driver has.
const OF_CONTROLLER: [&str; 2] = ["sealblk_upkeep_leading", "sealblk_upkeep_unproven"];

#[test]
fn exporter_relays_the_metrics_of_a_collector_and_fails_without_one() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let folder = tempfile::TempDir::new().unwrap();
    let socket = folder.path().join("relay");
    let exporter = Exporter::start([Path::new("--from-socket"), &socket]);
    // The second collector finds the socket of the killed one.
    for _ in 0..2 {
        let (head, body) = get(exporter.address, "/metrics");
        assert!(head.contains(" 500 ") && body.contains("the collector on"), "{head}{body}");
        let mut command = Command::new(support::paths::sealblk_program());
        command.args(["metrics", "--to-socket"]).arg(&socket).arg(served.socket().parent().unwrap());
        let collector = Process::start("collector", folder.path(), &mut command);
        exporter.await_value("sealblk_volume_served", "", 1.0);
        collector.kill();
    }
}

#[test]
fn prometheus_scrapes_every_metric_that_rules_and_dashboard_use() {
    let parent = tempfile::Builder::new().prefix("a\"} b\\c\nd").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let volume = Volume::create_in(parent.path(), Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    (0..50).for_each(|round| guest.write(round * 4096, &pattern(round, 4096)));

    // Only a host of a site has the metrics of upkeep. This is what an upkeep that has ended long ago leaves behind.
    let sockets = served.socket().parent().expect("its directory");
    let summary = r#"{"time_s": 1000, "is_halted": false, "nodes": [], "volumes": []}"#;
    fs::write(sockets.join(".upkeep-summary"), summary).expect("the summary");
    let member = serde_json::json!({"name": "a", "votes": true, "answers": true, "alarms": 0});
    // The exporter takes this state only while it is less than a minute from now.
    let etcd = serde_json::json!({"time_s": admin::snapshots::now_s() + 50, "has_majority": true, "members": [member]});
    fs::write(sockets.join(".etcd-state"), etcd.to_string()).expect("the state of etcd");
    let unit = serde_json::json!({"duty": "nightly-backups", "is_running": true});
    let disk = serde_json::json!({"name": "vm-2", "volume": null, "is_overdue": false});
    let duties = serde_json::json!({"time_s": admin::snapshots::now_s(), "units": [unit], "unreached": [disk]});
    fs::write(sockets.join(".duties"), duties.to_string()).expect("the duties");
    let backups = r#"[{"name": "vm-1", "volume": null, "newest_s": 1000, "has_failed": false}]"#;
    fs::write(volume.folder().join(".backups"), backups).expect("the record of backups");
    fs::write(sockets.join("vm-1.device.lock"), "").expect("the record of a killed bridge");

    let exporter = Exporter::start([sockets, volume.folder()]);
    let address = exporter.address;
    let (head, text) = get(address, "/metrics");
    assert!(head.contains("200 OK") && head.contains("application/openmetrics-text"), "{head}");
    assert!(get(address, "/").0.contains("404"));
    let exported: BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    for file in ["alerts.yaml", "dashboard.json"] {
        let text = fs::read_to_string(monitoring(file)).expect(file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let mut used = words.filter(|word| word.starts_with("sealblk_") && !OF_CONTROLLER.contains(word)).peekable();
        assert!(used.peek().is_some(), "{file} uses no metrics");
        for name in used {
            let suffixes = ["_total", "_bucket", "_sum", "_count", ""];
            let family = suffixes.iter().filter_map(|suffix| name.strip_suffix(suffix));
            assert!(
                family.into_iter().any(|name| exported.contains(name)),
                "{file} uses {name}, which is not in\n{text}"
            );
        }
    }

    let folder = tempfile::tempdir().expect("a directory");
    let rules = monitoring("alerts.yaml");
    let checked = Command::new("promtool").args(["check", "rules"]).arg(&rules).output().expect("promtool");
    assert!(checked.status.success(), "{checked:?}");
    let configuration = format!(
        "global: {{scrape_interval: 1s}}\nrule_files: ['{}']\nscrape_configs:\n- job_name: sealblk\n  static_configs: \
         [{{targets: ['{address}']}}]\n",
        rules.display()
    );
    fs::write(folder.path().join("prometheus.yml"), configuration).expect("the configuration");
    let listen = free_address();
    let prometheus = Command::new("prometheus")
        .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
        .arg(format!("--web.listen-address={listen}"))
        .current_dir(folder.path())
        .stderr(Stdio::null())
        .spawn();
    let _prometheus = Running(prometheus.expect("starting prometheus"));
    let query = "/api/v1/query?query=sealblk_volume_request_duration_seconds_count%7Boperation%3D%22write%22%7D";
    let count = || {
        TcpStream::connect(listen).ok()?;
        let answer: Value = serde_json::from_str(&get(listen, query).1).ok()?;
        let result = &answer["data"]["result"][0];
        assert_eq!(Path::new(result["metric"]["name"].as_str()?), volume.directory(), "the label is escaped");
        result["value"][1].as_str()?.parse::<u64>().ok()
    };
    wait_until("the guest's writes in Prometheus", || count() == Some(50));
    drop(exporter);
}

#[test]
fn disk_whose_process_has_died_is_expected_and_not_served() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let sockets = served.socket().parent().unwrap().to_owned();
    let exporter = Exporter::start([sockets.as_path()]);
    let name = label("name", volume.directory());
    exporter.await_value("sealblk_volume_served", &name, 1.0);
    served.kill();
    let scrape = exporter.await_value("sealblk_volume_served", &name, 0.0);
    assert_eq!(scrape.values("sealblk_volume_expected", &name), [1.0]);
    // A new exporter knows only the socket.
    Exporter::start([sockets.as_path()]).await_value("sealblk_volume_served", &label("name", served.socket()), 0.0);

    let again = served.start_again(&volume);
    exporter.await_value("sealblk_volume_served", &name, 1.0);
    again.terminate().assert_clean();
    exporter.await_that("no disk", |scrape| scrape.values("sealblk_volume_expected", "").is_empty());
}

#[test]
fn only_volumes_with_settings_or_socket_are_expected() {
    let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [running, stopped, kept] = [(); 3].map(|()| Volume::create_in(root.path(), Configuration::USUAL, SIZE));
    let snapshot = root.path().join("snapshot");
    assert!(Command::new("cp").arg("--archive").arg(running.directory()).arg(&snapshot).status().unwrap().success());
    let served = Served::start(&running);
    let settings = tempfile::tempdir().unwrap();
    let disks = settings.path().join("disks");
    fs::create_dir(&disks).unwrap();
    let write = |name: &str, dir: &Path, socket: &Path| {
        fs::write(disks.join(name), format!("dir: {}\nsocket: {}\n", dir.display(), socket.display())).unwrap();
    };
    let unmounted = root.path().join("unmounted");
    write("running.yaml", running.directory(), served.socket());
    write("stopped.yaml", stopped.directory(), &root.path().join("stopped.sock"));
    write("unmounted.yaml", &unmounted, &root.path().join("unmounted.sock"));
    write("kept.yaml.off", kept.directory(), &root.path().join("kept.sock"));
    fs::write(disks.join("broken.yaml"), "dir").unwrap();
    let misspelt = disks.join("stopped.yaml");
    fs::write(&misspelt, fs::read_to_string(&misspelt).unwrap() + "backups: /srv/backups\n").unwrap();

    let exporter = Exporter::start([root.path(), Path::new("--settings"), settings.path()]);
    let scrape = exporter.await_that("every answer in time", |scrape| {
        !scrape.0.contains("timeout") && scrape.values("sealblk_volume_served", "").contains(&1.0)
    });
    let disks_of_host: [(&Path, f64, f64); 5] = [
        (running.directory(), 1.0, 1.0),
        (stopped.directory(), 0.0, 1.0),
        (&unmounted, 0.0, 1.0),
        (kept.directory(), 0.0, 0.0),
        (&snapshot, 0.0, 0.0),
    ];
    for (dir, is_served, is_expected) in disks_of_host {
        let values =
            ["sealblk_volume_served", "sealblk_volume_expected"].map(|one| scrape.values(one, &label("name", dir)));
        assert_eq!(values, [[is_served], [is_expected]], "{}\n{}", dir.display(), scrape.0);
    }
    assert_eq!(scrape.values("sealblk_volume_served", "").len(), disks_of_host.len(), "{}", scrape.0);
    assert_eq!(scrape.values("sealblk_path_unreadable", ""), [1.0, 1.0]);
    assert_eq!(scrape.values("sealblk_path_unreadable", &label("path", &misspelt)), [1.0]);
    assert_eq!(scrape.values("sealblk_path_unreadable", &label("path", &disks.join("broken.yaml"))), [1.0]);
    let [free, size] =
        ["sealblk_filesystem_free_bytes", "sealblk_filesystem_size_bytes"].map(|one| scrape.values(one, ""));
    let status = rustix::fs::statvfs(root.path()).unwrap();
    assert_eq!(size, [(status.f_blocks * status.f_frsize) as f64]);
    assert!(0.0 < free[0] && free[0] < size[0], "{free:?}");
}

/// As in a cluster, the socket is a link into a folder for which the process answers.
#[test]
fn process_that_hangs_is_reported_and_hides_no_other_disk() {
    let [hanging, healthy] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    let sockets = tempfile::tempdir().unwrap();
    let (socket, mount) = (sockets.path().join("a"), sockets.path().join("pod"));
    fs::create_dir(&mount).unwrap();
    let _unmount = Unmount(&mount);
    let mut process =
        Process::start("a", hanging.folder(), served::command(&hanging, &socket).arg("--mount").arg(&mount));
    process.await_line("ready");
    fs::remove_file(&socket).unwrap();
    std::os::unix::fs::symlink("pod/blk", &socket).unwrap();
    let exporter = Exporter::start([sockets.path()]);
    let name = label("name", hanging.directory());
    exporter.await_value("sealblk_volume_served", &name, 1.0);

    process.signal(Signal::STOP);
    let _other = Process::start("b", healthy.folder(), &mut served::command(&healthy, &sockets.path().join("b")));
    let scrape = exporter.await_that("one disk that hangs, and one that answers", |scrape| {
        scrape.values("sealblk_volume_unanswered", &format!("{name},reason=\"timeout\"")) == [1.0]
            && scrape.values("sealblk_volume_served", &label("name", healthy.directory())) == [1.0]
    });
    assert!(scrape.values("sealblk_volume_served", &name).is_empty(), "{}", scrape.0);
    process.signal(Signal::CONT);
    exporter.await_value("sealblk_volume_served", &name, 1.0);
}

#[test]
fn two_processes_of_one_volume_give_the_series_of_the_one_with_the_guest() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let both = [(); 2].map(|()| Served::start(&volume));
    let exporter = Exporter::start(both.iter().map(|served| served.socket().parent().unwrap()));
    for (writes, served) in (1..).zip(&both) {
        let mut guest = served.guest();
        (0..writes).for_each(|round| guest.write(0, &pattern(round, 4096)));
        exporter.await_value("sealblk_volume_request_duration_seconds_count", "operation=\"write\"", writes as f64);
    }
}

fn label(name: &str, path: &Path) -> String {
    format!("{name}=\"{}\"", path.display())
}

struct Unmount<'a>(&'a Path);

impl Drop for Unmount<'_> {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.0, rustix::mount::UnmountFlags::DETACH);
    }
}

/// Killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port")
}

fn monitoring(file: &str) -> PathBuf {
    repository().join("deploy/monitoring").join(file)
}

const SIZE: u64 = 16 << 20;
