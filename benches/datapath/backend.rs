//! Makes, fills and starts the back ends.
//!
//! The speed of a file depends on its place on the disk and on earlier writes there, by half and more. So all back ends
//! share one file through hard links, and a server runs only while it is measured. Only LUKS, which has a header, needs a
//! file of its own.
//!
//! `qemu-storage-daemon` has three I/O engines. Which of them is the fastest depends on the file system and on the format
//! of the image, so each is tried on the filled image first.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::daemon;
use super::harness::fio::{self, Fio};
use super::harness::load::{self, Sample};
use super::harness::scratch::{Program, Scratch, finish};
use super::harness::sealblk::Sealblk;
use super::harness::workload::Workload;
use super::harness::{Outcome, listening, machine};
use super::peer::Peer;
use super::setting::Setting;
use super::workload::WORKLOADS;

#[derive(Clone, Debug)]
pub struct Kind {
    /// `BACKENDS` selects by it.
    pub id: &'static str,
    pub name: &'static str,
    make: Make,
}

#[derive(Clone, Debug)]
enum Make {
    /// Without `binary`, the program of this build.
    Sealblk {
        encrypted: bool,
        binary: Option<PathBuf>,
    },
    /// The crate `vhost-user-backend`.
    Daemon,
    Qsd {
        luks: bool,
    },
    Fio,
    Peer(Peer),
}

/// Ratios compare the first with the others.
pub const KINDS: [Kind; 6] = [
    Kind { id: DEFAULT_DISK, name: "sealblk", make: Make::Sealblk { encrypted: true, binary: None } },
    Kind {
        id: "sealblk-plain",
        name: "sealblk, not encrypted",
        make: Make::Sealblk { encrypted: false, binary: None },
    },
    Kind { id: DAEMON, name: "vhost-user-backend", make: Make::Daemon },
    Kind { id: "qsd-luks", name: "QSD, LUKS", make: Make::Qsd { luks: true } },
    Kind { id: "qsd-raw", name: "QSD, raw", make: Make::Qsd { luks: false } },
    Kind { id: "fio", name: "fio, raw file", make: Make::Fio },
];

impl Kind {
    /// Another build of sealblk, with encryption.
    pub fn baseline(index: usize, binary: &Path) -> Self {
        let make = Make::Sealblk { encrypted: true, binary: Some(binary.to_owned()) };
        let name = format!("baseline {}", binary.display());
        // Leaked: there are few, and the program needs them until its end.
        Self { id: format!("baseline-{index}").leak(), name: name.leak(), make }
    }

    pub fn peer(peer: Peer) -> Self {
        // Leaked, as the names of baselines are.
        let name = peer.name.clone().leak();
        Self { id: name, name, make: Make::Peer(peer) }
    }

    pub fn is_peer(&self) -> bool {
        matches!(self.make, Make::Peer(_))
    }

    /// Whether it works on the shared file.
    pub fn shares_the_disk(&self) -> bool {
        !matches!(self.make, Make::Qsd { luks: true })
    }
}

/// A back end with a filled disk.
pub struct Backend {
    pub kind: Kind,
    /// How it does its I/O.
    pub how: String,
    size: u64,
    running: Running,
}

enum Running {
    Server(Server),
    Fio(Fio),
    Peer { peer: Peer, file: PathBuf },
}

/// How to start a program that serves a disk.
struct Server {
    id: &'static str,
    program: PathBuf,
    arguments: Vec<OsString>,
    socket: PathBuf,
    folder: PathBuf,
    package: &'static str,
    /// The folder of a volume with sums, which the other back ends outdate by their writes.
    summed: Option<PathBuf>,
}

impl Backend {
    pub fn start_all(scratch: &Scratch, setting: &Setting) -> Outcome<Vec<Self>> {
        fs::write(scratch.path().join("key"), (0..64).collect::<Vec<u8>>())?;
        let disk = scratch.path().join("disk");
        if setting.backends.iter().any(Kind::shares_the_disk) {
            eprintln!("  filling {} MiB in {}", setting.size >> 20, scratch.place().display());
            fio::fill(&disk, setting.size, !scratch.tmpfs, scratch.path())?;
        }
        setting.backends.iter().map(|kind| Self::start(kind, &disk, scratch, setting)).collect()
    }

    fn start(kind: &Kind, disk: &Path, scratch: &Scratch, setting: &Setting) -> Outcome<Self> {
        eprintln!("  starting {}", kind.name);
        let size = setting.size;
        let this = &Sealblk::under_test()?.path;
        let (running, how) = match &kind.make {
            Make::Sealblk { encrypted, binary } => {
                let binary = binary.as_deref().unwrap_or(this);
                (sealblk(kind.id, binary, *encrypted, disk, scratch, setting)?, setting.sealblk_args.join(" "))
            }
            Make::Daemon => {
                let Running::Server(server) = sealblk(kind.id, this, true, disk, scratch, setting)? else {
                    return Err("sealblk is a server".into());
                };
                let volume = scratch.path().join(kind.id);
                let arguments = daemon::arguments(&volume, &server.socket, &scratch.path().join("key"));
                (Running::Server(Server { program: std::env::current_exe()?, arguments, ..server }), String::new())
            }
            Make::Qsd { luks } => Image::create(kind.id, *luks, disk, scratch, size)?.start_best(size)?,
            Make::Fio => {
                let fio = Fio::new(vec![disk.to_owned()], size, !scratch.tmpfs, scratch.path())?;
                let how = fio.how();
                (Running::Fio(fio), how)
            }
            Make::Peer(peer) => (Running::Peer { peer: peer.clone(), file: disk.to_owned() }, String::new()),
        };
        Ok(Self { kind: kind.clone(), how, size, running })
    }

    pub fn run(&self, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        self.running.run(self.size, workload, seconds)
    }
}

impl Running {
    fn run(&self, size: u64, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        match self {
            Self::Server(server) => server.run(size, workload, seconds),
            Self::Fio(fio) => fio.run(workload, seconds),
            Self::Peer { peer, file } => peer.run(file, size, workload, seconds),
        }
    }
}

impl Server {
    fn fill(&self, size: u64) -> Outcome<()> {
        let program = self.start()?;
        load::fill(&self.socket, size).map_err(|error| program.told(error))?;
        program.stop()
    }

    fn run(&self, size: u64, workload: &Workload, seconds: f64) -> Outcome<Sample> {
        // A write of whole blocks compares no sum.
        if let Some(volume) = self.summed.as_ref().filter(|_| !workload.write) {
            renew_sums(volume)?;
        }
        let program = self.start()?;
        let sample = load::run(&self.socket, size, workload, seconds, || machine::cpu_seconds(program.id()))
            .map_err(|error| program.told(error))?;
        program.stop()?;
        Ok(sample)
    }

    fn start(&self) -> Outcome<Program> {
        // qemu-storage-daemon leaves its socket behind.
        let _ = fs::remove_file(&self.socket);
        let mut command = Command::new(&self.program);
        // Without a line for every connection.
        command.args(&self.arguments).env("RUST_LOG", "error");
        listening::start(self.id, command, &self.socket, &self.folder, self.package)
    }
}

fn renew_sums(volume: &Path) -> Outcome<()> {
    for state in ["off", "on"] {
        let mut set = Command::new(Sealblk::under_test()?.path);
        finish(set.args(["volume", "set", "--sums", state]).arg(volume), "none: build sealblk")?;
    }
    Ok(())
}

fn sealblk(
    id: &'static str,
    binary: &Path,
    encrypted: bool,
    disk: &Path,
    scratch: &Scratch,
    setting: &Setting,
) -> Outcome<Running> {
    let volume = scratch.path().join(id);
    let key = match encrypted {
        true => vec!["--key".to_owned(), format!("file:{}", scratch.path().join("key").display())],
        false => vec!["--no-encryption".to_owned()],
    };
    let size = setting.size.to_string();
    let mut create = Command::new(binary);
    create.args(["volume", "create"]).arg(&volume).args(["--size", &size, "--sector-size", "512"]).args(&key);
    finish(&mut create, "none: build sealblk")?;
    let data = volume.join("data");
    fs::remove_file(&data)?;
    fs::hard_link(disk, &data)?;
    let summed = disk_format::sums::has_sums(&volume)?.then(|| volume.clone());
    summed.as_deref().map(renew_sums).transpose()?;
    let socket = scratch.path().join(format!("{id}.sock"));
    let mut arguments: Vec<OsString> = vec!["serve".into(), volume.into(), "--socket".into(), socket.clone().into()];
    arguments.extend(key.iter().chain(&setting.sealblk_args).map(Into::into));
    Ok(Running::Server(Server {
        id,
        program: binary.to_owned(),
        arguments,
        socket,
        folder: scratch.path().to_owned(),
        package: "none: build sealblk",
        summed,
    }))
}

/// An image that `qemu-storage-daemon` serves.
struct Image<'a> {
    id: &'static str,
    luks: bool,
    path: PathBuf,
    folder: &'a Path,
}

impl<'a> Image<'a> {
    fn create(id: &'static str, luks: bool, disk: &Path, scratch: &'a Scratch, size: u64) -> Outcome<Self> {
        let mut path = disk.to_owned();
        if luks {
            path = scratch.path().join(id);
            let create = || {
                let options = "key-secret=s,cipher-alg=aes-256,cipher-mode=xts,ivgen-alg=plain64,iter-time=500";
                let mut command = Command::new("qemu-img");
                command.args(["create", "-q", "--object", SECRET, "-f", "luks", "-o", options]);
                finish(command.arg(&path).arg(size.to_string()), "qemu-utils")
            };
            // qemu-img sometimes fails to time its key derivation; another try succeeds.
            let mut result = create();
            for _ in 1..TRIES {
                result = result.or_else(|_| create());
            }
            result?;
        }
        Ok(Self { id, luks, path, folder: scratch.path() })
    }

    /// Fills the image and selects the fastest engine.
    fn start_best(&self, size: u64) -> Outcome<(Running, String)> {
        if self.luks {
            self.server(ENGINES[0]).fill(size)?;
        }
        let mut scores = ENGINES.map(|engine| (engine, 1.0));
        // In turn, because the speed of the machine drifts.
        for _ in 0..TRIALS {
            for (engine, score) in &mut scores {
                *score *= trial(&self.server(engine), size).unwrap_or_else(|error| {
                    eprintln!("  {}: no {engine}: {error}", self.id);
                    0.0
                });
            }
        }
        let (engine, score) = scores.into_iter().max_by(|one, other| one.1.total_cmp(&other.1)).unwrap_or_default();
        if score == 0.0 {
            return Err(format!("{}: no engine works", self.id).into());
        }
        Ok((Running::Server(self.server(engine)), engine.to_owned()))
    }

    fn server(&self, engine: &str) -> Server {
        let socket = self.folder.join(format!("{}.sock", self.id));
        let path = self.path.display();
        let file = format!("driver=file,node-name=file,filename={path},cache.direct=on,{engine}");
        let format = match self.luks {
            true => "driver=luks,file=file,node-name=disk,key-secret=s",
            false => "driver=raw,file=file,node-name=disk",
        };
        let address = format!("addr.type=unix,addr.path={}", socket.display());
        let export = format!("vhost-user-blk,id=e,node-name=disk,{address},writable=on,num-queues={QUEUES}");
        let arguments = ["--object", SECRET, "--blockdev", &file, "--blockdev", format, "--export", &export];
        Server {
            id: self.id,
            program: "qemu-storage-daemon".into(),
            arguments: arguments.iter().map(Into::into).collect(),
            socket,
            folder: self.folder.to_owned(),
            package: "qemu-system-common",
            summed: None,
        }
    }
}

/// The product of the rates of a few workloads.
fn trial(server: &Server, size: u64) -> Outcome<f64> {
    let mut product = 1.0;
    for workload in WORKLOADS.iter().filter(|workload| TRIED.contains(&workload.id)) {
        product *= server.run(size, workload, TRIAL_SECONDS)?.operations;
    }
    Ok(product)
}

/// The id of sealblk with default settings.
pub const DEFAULT_DISK: &str = "sealblk-xts";
/// The id of the back end on a ready-made daemon.
pub const DAEMON: &str = "daemon";
const SECRET: &str = "secret,id=s,data=benchmark";
/// The first works everywhere.
const ENGINES: [&str; 3] = ["aio=threads", "aio=native", "aio=io_uring"];
const TRIED: [&str; 3] = ["randread-32", "randwrite-32", "seqread-16"];
const TRIALS: usize = 3;
const TRIAL_SECONDS: f64 = 0.2;
const TRIES: usize = 5;
const QUEUES: usize = 2;
