//! How long a guest waits while `sealblk disk rekey` gives its disk a new key, for a volume in one folder and for one with
//! three copies. The disk is on a booted host with the package, which also has the three replicas and the views. Needs root.
//!
//! One guest connects again at once, as Cloud Hypervisor and the bridge of a mapped disk do. The other is Linux in QEMU
//! with `reconnect=1`. A plain restart of the service shows what a guest would wait without the switch.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 10 | changes of key in a row |
//!
//! Fails if a request takes a second or more. QEMU's own delay of a second does not count.

#[path = "../harness/mod.rs"]
mod harness;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use support::gentle_load::GentleLoad;
use support::host::{Host, PACKAGES, copy_package_to};
use support::machine::{Machine, RunningMachine, Start};
use support::wait_until;

use harness::setting::number;
use harness::statistics::Spread;
use harness::{Outcome, machine};

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("rekey: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Whether the target was reached.
fn run() -> Outcome<bool> {
    let rounds = number("ROUNDS", 10.0, 1.0, 1000.0)? as usize;
    let host = boot();
    println!("{rounds} changes of key in a row; {}, Linux {}", machine::processor(), machine::kernel());
    println!("\n{:32} {:>24}   {:>24}", "slowest request, ms", "in a change of key", "in a restart");
    let mut is_reached = true;
    for Disk { name, label, options } in DISKS {
        host.run(&format!("sealblk disk add {name} --size 1G {options}"));
        host.run(&format!("head --bytes 8M /dev/urandom | sealblk disk import {name} - --raw"));
        for FrontEnd { label: front_end, delay_ms, start } in FRONT_ENDS {
            let mut guest = start(&host.path(&format!("run/sealblk/{name}")));
            let mut measure = |command: String| {
                let work = || {
                    host.run(&command);
                    wait_until("the guest", || {
                        host.run(&format!("sealblk disk status {name} --json")).contains("keeps_requests")
                    });
                };
                Spread::of((0..rounds).map(|_| guest.slowest_request_ms(&work)))
            };
            let rekey = measure(format!("sealblk disk rekey {name} --yes"));
            let restart = measure(format!("systemctl restart sealblk@{name}"));
            println!(
                "{:32} {:>24}   {:>24}",
                format!("{label}, {front_end}"),
                format!("{rekey:.0}"),
                format!("{restart:.0}")
            );
            is_reached &= rekey.max - delay_ms < TARGET_MS;
            guest.finish();
        }
    }
    Ok(compare_sizes(&host, rounds) && is_reached)
}

/// Times the change of key for the same data in a small and a large disk. Returns whether the size hardly matters.
fn compare_sizes(host: &Host, rounds: usize) -> bool {
    println!("\n256 MiB of data: the time in a disk of 1 TiB, as a multiple of that in one of 10 GiB");
    let mut is_reached = true;
    for Disk { name, label, options } in DISKS {
        let [small, large] = [10, 1024].map(|gib| {
            host.run(&format!("sealblk disk add {name}-{gib} --size {gib}G {options}"));
            host.run(&format!("head --bytes 256M /dev/urandom | sealblk disk import {name}-{gib} - --raw"));
            format!("sealblk disk rekey {name}-{gib} --yes")
        });
        let seconds = |command: &str| {
            let began = Instant::now();
            host.run(command);
            began.elapsed().as_secs_f64()
        };
        let ratio = Spread::of((0..rounds).map(|_| seconds(&large) / seconds(&small)));
        println!("{label:32} {ratio:.2}");
        is_reached &= ratio.median <= 2.0;
    }
    is_reached
}

/// Boots a host with the package and three replicas.
fn boot() -> Host {
    let host = Host::boot("debian-host", PACKAGES);
    copy_package_to(&host.path("sealblk.deb"));
    host.run("dpkg --install /sealblk.deb && echo g kvm - | systemd-sysusers -");
    host.run(SITE);
    host
}

struct Disk {
    name: &'static str,
    label: &'static str,
    /// For `disk add`.
    options: &'static str,
}

struct FrontEnd {
    label: &'static str,
    /// How long the front end waits before it connects again.
    delay_ms: f64,
    /// Starts a guest on a socket.
    start: fn(&Path) -> Box<dyn Writer>,
}

/// A guest that writes all the time.
trait Writer {
    /// How long the slowest request has taken while some work was done.
    fn slowest_request_ms(&mut self, work: &dyn Fn()) -> f64;

    fn finish(self: Box<Self>);
}

impl Writer for GentleLoad {
    fn slowest_request_ms(&mut self, work: &dyn Fn()) -> f64 {
        self.longest();
        work();
        self.await_progress();
        self.longest().as_secs_f64() * 1000.0
    }

    fn finish(self: Box<Self>) {
        GentleLoad::finish(*self);
    }
}

impl Writer for RunningMachine {
    fn slowest_request_ms(&mut self, work: &dyn Fn()) -> f64 {
        self.answer_to("round", "begin");
        self.asked("end");
        work();
        self.answer("now");
        self.ok("slowest").parse::<f64>().expect("microseconds") / 1000.0
    }

    fn finish(mut self: Box<Self>) {
        self.answer_to("round", "none");
        self.done();
    }
}

fn start_qemu(socket: &Path) -> Box<dyn Writer> {
    let mut machine = Machine { disk: socket, queues: 1, start: Start::Kernel, job: include_str!("latency.sh") }.boot();
    machine.booted();
    Box::new(machine)
}

const DISKS: [Disk; 2] = [
    Disk { name: "folder", label: "one folder", options: "--no-copies" },
    Disk {
        name: "copies",
        label: "3 copies",
        options: "--member node-a=127.0.0.1:7420 --member node-b=127.0.0.1:7421 --member node-c=127.0.0.1:7422",
    },
];

const FRONT_ENDS: [FrontEnd; 2] = [
    FrontEnd { label: "connects at once", delay_ms: 0.0, start: |socket| Box::new(GentleLoad::start(socket)) },
    FrontEnd { label: "QEMU", delay_ms: 1000.0, start: start_qemu },
];

const SITE: &str = r#"set -e; cd /srv
mkdir views b c
# The root is an overlay, whose holes sealblk does not trust.
mkdir -p /var/lib/sealblk a
cp -a /var/lib/sealblk/. a
mount --bind a /var/lib/sealblk
sealblk tls bootstrap tls --node node-a --node node-b --node node-c
printf '%s\n' 'view: file:/srv/views' 'tls-cert: /srv/tls/node-a/cert.pem' 'tls-key: /srv/tls/node-a/key.pem' \
    'tls-ca: /srv/tls/ca.pem' >/etc/sealblk/defaults.yaml
printf '%s\n' 'root: /var/lib/sealblk' 'listen: 127.0.0.1:7420' >/etc/sealblk/replica.yaml
sealblk key save /srv/saved.key
systemctl start sealblk-replica
start() {
    systemd-run --property Type=notify sealblk replica --root /srv/$1 --listen 127.0.0.1:$2 \
        --tls-cert /srv/tls/node-$1/cert.pem --tls-key /srv/tls/node-$1/key.pem --tls-ca /srv/tls/ca.pem
}
start b 7421
start c 7422"#;

const TARGET_MS: f64 = 1000.0;
