//! Commands find a disk by its name, its folder and its socket alike.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use support::paths::sealblk_program;

use crate::{Bench, random};

#[test]
fn unrelated_folder_or_file_does_not_hide_a_disk() {
    let host = Host::with_disk("--size 1M");
    fs::create_dir(host.bench.path("vm-1")).unwrap();
    host.run("volume snapshot vm-1 beside-folder");
    host.run("volume export vm-1@beside-folder vm-1/backup.raw");
    fs::remove_dir_all(host.bench.path("vm-1")).unwrap();
    host.bench.write("vm-1", "notes");
    host.run("volume snapshot vm-1 beside-file");
    assert_eq!(host.snapshots("data"), ["beside-folder", "beside-file"]);
}

#[test]
fn folder_of_a_volume_comes_before_a_disk_of_its_name() {
    let host = Host::with_disk("--size 1M");
    host.run("volume create vm-1 --size 1M --key file:key");
    host.run("volume snapshot vm-1 here");
    assert_eq!(host.snapshots("./vm-1"), ["here"]);
    assert!(host.snapshots("data").is_empty());
}

#[test]
fn disk_has_the_subcommands_of_volume_and_snapshots_are_named_in_one_word() {
    let host = Host::with_disk("--size 1M");
    host.run("disk snapshot vm-1@monday");
    host.run("disk snapshot vm-1 tuesday");
    host.run("disk resize vm-1 2M");
    assert_eq!(host.run("disk info vm-1"), host.run("volume info data"));
    assert_eq!(host.run("disk list . --json"), host.run("volume list . --json"));
    host.run("disk revert vm-1 tuesday --discard");
    host.run("disk revert vm-1@monday --discard");
    host.run("disk delete-snapshot vm-1@monday");
    assert_eq!(host.snapshots("vm-1"), ["tuesday"]);
    host.bench.fails(2, "disk snapshot data", &["DISK@NAME", "sealblk disk snapshot --help"]);
    host.bench.fails(2, "disk delete data", &["did you mean 'remove'"]);
}

#[test]
fn disk_commands_say_disk_and_its_name_and_volume_commands_do_not() {
    let host = Host::with_disk("--size 1M");
    host.bench.write("other-key", random(64));
    let list = host.run("disk list .");
    assert!(list.starts_with("DISK ") && list.contains("\nvm-1 ") && list.ends_with("1 disk in .\n"), "{list}");
    assert!(host.run("volume list .").starts_with("VOLUME "));

    let export = "export vm-1 out --key file:other-key";
    host.fails(1, &format!("disk {export}"), "this is not the key of disk vm-1: ");
    host.fails(1, &format!("volume {export}"), "this is not the key of volume /");
    host.fails(1, "disk resize vm-1 512K", "the disk has 1 MiB");

    let status = host.command("disk status vm-1").output().unwrap();
    let said = String::from_utf8([status.stdout, status.stderr].concat()).unwrap();
    assert!(said.starts_with("disk          vm-1\nsize          1 MiB"), "{said}");
    assert!(said.contains("no virtual machine uses the disk vm-1"), "{said}");
}

#[test]
fn verb_behind_snapshot_gets_the_right_command_unless_a_disk_has_that_name() {
    let host = Host::with_disk("--size 1M");
    for line in ["list", "list vm-1", "list vm-1 --json"] {
        host.fails(2, &format!("disk snapshot {line}"), "did you mean 'sealblk disk snapshots DISK'?");
    }
    host.fails(2, "disk snapshot delete vm-1@a", "did you mean 'sealblk disk delete-snapshot DISK@NAME'?");

    let disks = host.bench.path("etc/sealblk/disks");
    fs::copy(disks.join("vm-1.yaml"), disks.join("list.yaml")).unwrap();
    host.run("disk snapshot list monday");
    host.run("disk snapshot vm-1 list");
    assert_eq!(host.snapshots("list"), ["monday", "list"]);
}

#[test]
fn clone_of_a_disk_without_a_snapshot_gets_the_right_commands() {
    let host = Host::with_disk("--size 1M");
    host.fails(2, "disk add vm-2 --from vm-1", "run `sealblk disk snapshot vm-1@NAME`");
}

#[test]
fn going_back_deletes_the_twins_of_a_served_disk_unless_its_marks_need_them() {
    let host = Host::with_disk("--size 1M");
    host.run("disk snapshot vm-1@monday");
    let server = host.serve("vm-1 --socket vm.sock");
    let twin = host.bench.path("data/layers/1.marks.twin");
    host.run("go-back 0.9.0");
    assert!(twin.exists());
    host.run("go-back 0.8.0");
    assert!(!twin.exists());

    drop(server);
    host.run("disk snapshot vm-1@tuesday");
    let marks = File::options().write(true).open(host.bench.path("data/layers/1.marks")).unwrap();
    marks.write_all_at(&[0x5a; 100], 0).unwrap();
    drop(marks);
    let refused = host.command("go-back 0.8.0").output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stdout).contains("FIRST have that file repaired"), "{refused:?}");
    host.run("go-back 0.8.0 --force");
    assert!(twin.exists());
    let _server = host.serve("vm-1 --socket vm.sock");
    host.run("disk snapshot vm-1@wednesday");
    host.run("go-back 0.8.0");
    assert!(!twin.exists());
}

#[test]
fn served_disk_without_a_machine_is_found_by_folder_socket_and_name() {
    for argument in ["data", "vm.sock", "vm-1"] {
        let host = Host::with_disk("--from image");
        let _server = host.serve("vm-1 --socket vm.sock");
        host.run(&format!("volume set {argument} --iops 5"));
        host.run(&format!("volume snapshot {argument} first"));
        host.run(&format!("volume fill {argument}"));

        let status: Value = serde_json::from_str(&host.run("volume status vm.sock --json")).unwrap();
        assert_eq!(status["device"]["limits"]["iops"], 5, "{argument}");
        assert_eq!(status["device"]["origin"], Value::Null, "{argument}");
        fs::rename(host.bench.path("image"), host.bench.path("moved")).unwrap();
        host.run(&format!("volume export {argument}@first out"));
        assert!(host.bench.read("out") == host.bench.read("moved"), "{argument}");
    }
}

#[test]
fn socket_leads_to_its_folder_without_a_settings_file() {
    let host = Host::with_disk("--from image");
    fs::remove_file(host.bench.path("etc/sealblk/disks/vm-1.yaml")).unwrap();
    let _server = host.serve("data --socket vm.sock --key file:key");
    host.run("volume fill vm.sock --key file:key");
    assert_eq!(host.bench.info("data")["origin"], Value::Null);
    assert_eq!(host.bench.info("vm.sock"), host.bench.info("data"));
}

#[test]
fn commands_for_a_folder_work_with_wrong_defaults() {
    let host = Host::with_disk("--size 1M");
    host.bench.write("etc/sealblk/defaults.yaml", "nonsense");
    host.run("volume create other --size 1M --key file:key");
    host.run("volume delete other --yes");
    host.run("volume export vm-1 out");
    let _server = host.serve("data --socket vm.sock --key file:key");
    host.run("volume status vm.sock");
    let output = host.command("replica clean").output().unwrap();
    host.bench.check_failure(&output, 2, "replica clean", &["/etc/sealblk/defaults.yaml"]);
}

#[test]
fn help_begins_with_disk_add_and_has_one_name_for_a_disk() {
    let bench = Bench::new();
    let help = |command: &str| String::from_utf8(bench.run(&format!("{command} --help"))).unwrap();
    assert!(help("").starts_with("sealblk disk add "));
    assert!(help("key").starts_with("sealblk key save "));
    assert!(help("disk resize").starts_with("Make a disk larger"));
    let volume = help("volume");
    assert!(volume.contains("\n  create ") && !volume.contains("\n  salvage "), "{volume}");
    let lists = volume + &help("disk");
    let listed = lists.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let subcommands: Vec<&str> = listed.filter(|word| word.starts_with(char::is_alphabetic)).collect();
    assert!(subcommands.contains(&"salvage"), "{lists}");
    for subcommand in subcommands {
        // The first three take folders, or nothing. The others are no subcommands of `volume`.
        let others = ["create", "list", "help", "add", "print", "remove", "map", "unmap", "rekey", "attach", "detach"];
        if others.contains(&subcommand) {
            continue;
        }
        let text = help(&format!("volume {subcommand}"));
        let usage = text.lines().find(|line| line.starts_with("Usage: ")).unwrap();
        assert!(usage.contains("<DISK") || usage.contains("[DISK"), "{usage}");
    }
}

/// A host with an `/etc` of its own, in which the disk `vm-1` has the folder `data` and the socket `vm.sock`.
pub struct Host {
    pub bench: Bench,
}

/// A running `sealblk serve`.
struct Server(Child);

impl Host {
    /// `options` are those of `volume create`. They may name the file `image`.
    pub fn with_disk(options: &str) -> Host {
        let bench = Bench::new();
        bench.write("image", random(1 << 20));
        bench.run(&format!("volume create data {options} --key file:key"));
        fs::create_dir_all(bench.path("etc/sealblk/disks")).unwrap();
        let [dir, socket, key] = ["data", "vm.sock", "key"].map(|name| bench.path(name).display().to_string());
        bench.write("etc/sealblk/disks/vm-1.yaml", format!("dir: {dir}\nsocket: {socket}\nkey: file:{key}\n"));
        Host { bench }
    }

    /// The command with arguments separated by spaces. It needs root.
    fn command(&self, arguments: &str) -> Command {
        let mut command = self.enter(sealblk_program());
        command.args(arguments.split_whitespace());
        command
    }

    /// A program on this host, which sees none of the machine's own volumes.
    pub fn enter(&self, program: &str) -> Command {
        let script = r#"mount --bind etc /etc && mount -t tmpfs none /var/lib && exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, "sh", program]);
        command.current_dir(self.bench.path("")).env_remove("SEALBLK_DEFAULTS").stdin(Stdio::null());
        command
    }

    pub fn run(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn fails(&self, status: i32, arguments: &str, part: &str) {
        let output = self.command(arguments).output().unwrap();
        self.bench.check_failure(&output, status, arguments, &[part]);
    }

    fn snapshots(&self, disk: &str) -> Vec<String> {
        let list: Value = serde_json::from_str(&self.run(&format!("volume snapshots {disk} --json"))).unwrap();
        list["snapshots"].as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().to_owned()).collect()
    }

    /// Starts `sealblk serve`, and waits until it is ready.
    fn serve(&self, arguments: &str) -> Server {
        let mut server = Server(self.command(&format!("serve {arguments}")).stderr(Stdio::piped()).spawn().unwrap());
        let mut log = BufReader::new(server.0.stderr.as_mut().unwrap());
        let mut said = String::new();
        while !said.contains("ready: ") {
            assert!(log.read_line(&mut said).unwrap() > 0, "serve {arguments}: {said}");
        }
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
