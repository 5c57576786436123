//! The `sealblk serve` processes of this node's volumes.
//!
//! Each volume gets a folder, which is a file system in memory:
//!
//! | file | contents |
//! | --- | --- |
//! | `volume` | the volume's id |
//! | `key` | the Secret with the volume's key, for a `serve` that has to be started again. It is never on a disk |
//! | `lock` | locked for as long as `serve` runs, because it is the process's standard input |
//! | `one-node` | for ReadWriteOnce: `take` until this node has claimed the volume, and then `keep` |
//! | `kind` | what pods get, unless that is the folder `pod` |
//! | `unstaged` | exists while the disk [stays only for the users of `disk.img`](unstage) |
//! | `moves` | the [addresses of nodes that have moved](Moves) |
//! | `log` | the log of `serve`, which the driver [copies to the journal](disk_log) |
//! | `pod` | the folder that pods see, which `serve` answers for: the volume as `disk.img`, and the socket `blk` |
//! | `blk` | a link to `pod/blk`. The sockets for administration are beside it |
//!
//! A volume whose pods get a [block device or a file system](super::devices) has no folder `pod`. Its `blk` is the socket
//! itself, and `device` leads to the block device.
//!
//! So a new process of the driver finds all that there is to know of a disk in its folder. `serve` does not end with
//! the driver that started it. If `serve` ends by itself, [`Disks::mend`] starts it again, and the guest's requests
//! wait meanwhile.
//!
//! Pods keep the folder `pod` when `serve` is killed, because the driver keeps the folder's [connection] open, too. In
//! the same way the driver keeps the [listener] of the socket `blk`. A new driver gets both from `serve`. If both
//! processes are killed at once, the pods of the volume have to be started again.
//!
//! No thread of the driver looks into `pod` while it has the volume's turn. The look could wait for a `serve` that
//! another thread needs the turn to start.
//!
//! After an upgrade of sealblk, [`Disks::upgrade`] starts a new `serve` that takes over from each old one. The new
//! process locks the file `lock.next` until the old one has ended.

mod bridge;
mod dead_mounts;
mod disk_log;
mod shutdown;
mod unstage;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use rustix::fs::{FlockOperation, flock};
use rustix::mount::{MountFlags, mount};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Status;

use super::mounts::{is_same, is_within, unmount_all};
use crate::notices::tag;
use crate::request::{BusyVolumes, of_device};
use device::fuse::connection::{self, AllowedUsers};
use device::vhost::listener;
use disk_log::DiskLog;
use process::durable::{Access, ReplaceError, replace_unsynced};
use process::locks::lock;
use process::log_limit::LogLimit;
use process::program;
use process::wait::{self, poll_until, try_poll_until};
use replication_io::transport::Moves;
use view_store::kubernetes::VolumeKind;

/// The disks of this node.
pub struct Disks {
    dir: PathBuf,
    /// The path of this process's program, as it was at the start.
    program: PathBuf,
    /// The options of `serve` that are the same for all volumes.
    options: Vec<OsString>,
    /// The processes that this driver has started, and has to reap.
    children: Mutex<Vec<Child>>,
    /// For each volume, the folder that pods see.
    folders: Mutex<HashMap<String, KeptFolder>>,
    /// The content of each file `moves`.
    moves: Mutex<String>,
    /// Limits warnings about failures that repeat every second.
    log_limit: LogLimit,
}

/// The handles that keep the folder that pods see alive while no `serve` runs.
struct KeptFolder {
    connection: OwnedFd,
    /// The listener of the socket in the folder. None until a `serve` has made that socket.
    listener: Option<UnixListener>,
}

/// The disk of one volume on this node. The volume need not be staged.
pub struct NodeDisk<'a> {
    disks: &'a Disks,
    volume: String,
    dir: PathBuf,
}

impl Disks {
    /// Makes the folder `dir` if it is missing. Each `serve` gets these `options`.
    pub fn new(dir: PathBuf, options: Vec<OsString>) -> io::Result<Disks> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        Ok(Disks {
            dir,
            program: std::env::current_exe()?,
            options,
            children: Mutex::default(),
            folders: Mutex::default(),
            moves: Mutex::default(),
            log_limit: LogLimit::new(5, MINUTE),
        })
    }

    pub fn disk(&self, volume: &str) -> NodeDisk<'_> {
        // The path of a socket is limited to 108 bytes, which a volume's id may exceed.
        NodeDisk { disks: self, volume: volume.to_owned(), dir: self.dir.join(tag(volume)) }
    }

    /// Replaces each `serve` that runs another program file than this process does.
    pub fn upgrade(&self, pending: &BusyVolumes) {
        for volume in self.volumes() {
            let _turn = loop {
                match pending.try_enter(&volume) {
                    Some(turn) => break turn,
                    None => wait::pause(POLL_INTERVAL),
                }
            };
            let disk = self.disk(&volume);
            if !disk.is_served() {
                continue;
            }
            if let Err(error) = disk.keep_folder() {
                log::warn!("{}", error.message());
            }
            let Some(process) = disk.process() else { continue };
            let program = format!("/proc/{}/exe", process.as_raw_nonzero());
            if is_same(Path::new(&program), &self.program) {
                continue;
            }
            match disk.replace() {
                Ok(()) => log::info!("volume {volume} is served by the new version of sealblk"),
                Err(error) => log::warn!("volume {volume} is still served by another version: {}", error.message()),
            }
        }
    }

    /// Starts each `serve` again that has ended by itself, and forwards the logs of all.
    pub fn mend(&self, pending: &BusyVolumes) {
        lock(&self.children).retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        for volume in self.volumes() {
            // A call that has the turn may be about to end this disk.
            let Some(_turn) = pending.try_enter(&volume) else { continue };
            let disk = self.disk(&volume);
            disk.log().forward();
            disk.thaw_if_abandoned();
            let mended = if disk.is_served() { disk.keep_folder() } else { disk.start_again() };
            if let Err(error) = mended
                && let Some(held_back) = self.log_limit.allow()
            {
                log::warn!("{}{held_back}", error.message());
            }
        }
    }

    /// Tells all disks the new addresses of nodes.
    pub fn tell_moves(&self, moves: &Moves) {
        let mut text = lock(&self.moves);
        *text = serde_json::json!(moves).to_string();
        for volume in self.volumes() {
            if let Err(error) = self.disk(&volume).write(MOVES, &text) {
                log::warn!("volume {volume} does not learn the new addresses of nodes: {error}");
            }
        }
    }

    /// The folder that contains one folder for each disk.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The ids of the volumes that have a folder.
    pub fn volumes(&self) -> Vec<String> {
        let folders = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        folders.filter_map(|folder| fs::read_to_string(folder.path().join(VOLUME)).ok()).collect()
    }
}

impl NodeDisk<'_> {
    /// Whether the disk has a folder on this node.
    pub fn is_staged(&self) -> bool {
        self.dir.join(VOLUME).exists()
    }

    /// What pods get of the volume.
    pub fn kind(&self) -> VolumeKind {
        let word = fs::read_to_string(self.dir.join(KIND)).unwrap_or_default();
        VolumeKind::ALL.into_iter().find(|kind| kind.name() == word).unwrap_or_default()
    }

    /// The folder that pods see.
    pub fn published(&self) -> PathBuf {
        self.dir.join("pod")
    }

    /// The socket on which `serve` answers requests. The virtual machine's socket would do, too, but a look at it hangs
    /// while no `serve` runs.
    pub fn admin_socket(&self) -> PathBuf {
        self.dir.join("blk.writer")
    }

    fn socket(&self) -> PathBuf {
        self.dir.join("blk")
    }

    /// Whether a process serves the disk.
    #[expect(clippy::disallowed_methods, reason = "a lock means nothing after a reboot")]
    pub fn is_served(&self) -> bool {
        if !self.is_locked(LOCK) && self.is_locked(NEXT_LOCK) {
            // The process that took over is the only one now.
            let _ = fs::rename(self.dir.join(NEXT_LOCK), self.dir.join(LOCK));
        }
        self.is_locked(LOCK)
    }

    /// Starts `serve` with the key in this manifest. With `one_node`, that process ends if another node serves the
    /// volume, and never takes the volume back from another node.
    pub fn serve(&self, key: &[u8], kind: VolumeKind, one_node: bool) -> Result<(), Status> {
        self.prepare(key, kind, one_node).map_err(|source| self.failed("prepare", &source))?;
        self.start()
    }

    /// Waits until a virtual machine can connect.
    ///
    /// INTERNAL, with the last line of the log, if `serve` ends. DEADLINE_EXCEEDED if `serve` takes long and goes on.
    pub fn await_socket(&self) -> Result<(), Status> {
        let is_ready = || {
            if self.is_ready() {
                return Ok(true);
            }
            if self.is_served() {
                return Ok(false);
            }
            Err(Status::internal(format!("volume {} cannot be served: {}", self.volume, self.log().last_words())))
        };
        if !try_poll_until(POLL_INTERVAL, START_TIME_MAX, is_ready)? {
            let what = format!("volume {} is not ready yet ({}): try again", self.volume, self.log().last_words());
            return Err(Status::deadline_exceeded(what));
        }
        // If this fails, `Disks::mend` tries again and logs the reason.
        let _ = self.keep_folder();
        if self.is_awaited() { self.keep() } else { Ok(()) }
    }

    /// Forbids later processes to take the volume from another node.
    pub fn keep(&self) -> Result<(), Status> {
        self.write(ONE_NODE, KEEP).map_err(|source| self.failed("keep", &source))
    }

    /// Whether the volume is for one node at a time.
    pub fn is_for_one_node(&self) -> bool {
        self.dir.join(ONE_NODE).exists()
    }

    /// Whether the volume is for one node, and this node has yet to claim it.
    pub fn is_awaited(&self) -> bool {
        fs::read_to_string(self.dir.join(ONE_NODE)).is_ok_and(|word| word == TAKE)
    }

    /// Starts a new `serve` that claims the volume again, after another node has served it. The pods that have used the
    /// volume here before keep a folder or a device that no longer answers.
    pub fn take_again(&self) -> Result<(), Status> {
        self.mapping().abandon().map_err(of_device)?;
        self.end_process()?;
        self.write(ONE_NODE, TAKE).map_err(|source| self.failed("prepare", &source))?;
        self.start()
    }

    /// Ends `serve`, which first makes everything durable, and removes the disk's folder. DEADLINE_EXCEEDED if `serve`
    /// does not end in time.
    pub fn end(&self) -> Result<(), Status> {
        // Without the key, nothing starts `serve` again.
        let _ = fs::remove_file(self.key());
        self.end_process()?;
        self.log().forward();
        match self.remove_folder() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failed("remove", &error)),
            _ => Ok(()),
        }
    }

    fn remove_folder(&self) -> io::Result<()> {
        unmount_all(&self.published())?;
        unmount_all(&self.dir)?;
        fs::remove_dir(&self.dir)
    }

    /// Ends `serve`, and with it the folder that pods see.
    fn end_process(&self) -> Result<(), Status> {
        // Another process may take over meanwhile. Each process gets one signal.
        let mut signalled = None;
        let has_ended = poll_until(POLL_INTERVAL, END_TIME_MAX, || {
            if !self.is_served() {
                return true;
            }
            if let Some(process) = self.process()
                && signalled != Some(process)
                && kill_process(process, Signal::TERM).is_ok()
            {
                signalled = Some(process);
            }
            false
        });
        if !has_ended {
            let what = format!("volume {} is still written to ({}): try again", self.volume, self.log().last_words());
            return Err(Status::deadline_exceeded(what));
        }
        lock(&self.disks.folders).remove(&self.volume);
        Ok(())
    }

    /// Replaces a file in the disk's folder atomically.
    fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let fill = |file: &mut File| file.write_all(text.as_bytes());
        replace_unsynced(&self.dir, name, Access::AtMost(0o644), fill).map_err(ReplaceError::into_source)
    }

    /// The file with the volume's key.
    pub(super) fn key(&self) -> PathBuf {
        self.dir.join("key")
    }

    /// Makes the folder, or uses what an interrupted call has left.
    fn prepare(&self, key: &[u8], kind: VolumeKind, one_node: bool) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        if !self.dir.join(VOLUME).exists() {
            unmount_all(&self.dir)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
            // Linux before 6.4 cannot keep a file system in memory from being swapped out.
            let mount = |options| mount("tmpfs", &self.dir, "tmpfs", flags, options);
            mount(c"mode=0700,size=4M,nr_inodes=64,noswap").or_else(|_| mount(c"mode=0700,size=4M,nr_inodes=64"))?;
            if kind.is_disk() {
                fs::create_dir(self.published())?;
                symlink("pod/blk", self.socket())?;
            } else {
                self.write(KIND, kind.name())?;
            }
            if one_node {
                self.write(ONE_NODE, TAKE)?;
            }
            fs::write(self.dir.join(VOLUME), &self.volume)?;
        }
        self.write(MOVES, &lock(&self.disks.moves))?;
        let _ = fs::remove_file(self.key());
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.key())?;
        file.write_all(key)
    }

    /// Starts another process in the place of one that has ended by itself. A process that was killed while it served is
    /// replaced at once, and any other after [`RESTART_PAUSE`].
    fn start_again(&self) -> Result<(), Status> {
        let must_pause = !self.is_ready() && self.has_started_within(RESTART_PAUSE);
        if !self.key().exists() || must_pause {
            return Ok(());
        }
        if let Some(held_back) = self.disks.log_limit.allow() {
            let volume = &self.volume;
            let words = self.log().last_words();
            log::warn!("the process that served volume {volume} has ended ({words}) and is started again{held_back}");
        }
        self.start()
    }

    /// Whether the last process was started within this time.
    fn has_started_within(&self, time: Duration) -> bool {
        let started = fs::metadata(self.dir.join(LOCK)).and_then(|lock| lock.modified());
        started.is_ok_and(|started| started.elapsed().is_ok_and(|age| age < time))
    }

    /// Starts `serve`. No other process may serve the disk.
    fn start(&self) -> Result<(), Status> {
        let _ = fs::remove_file(self.dir.join(READY));
        if !self.kind().is_disk() {
            return self.spawn(LOCK, |command| {
                command.stdout(Stdio::null());
            });
        }
        let folder = self.connect().map_err(|source| self.failed("mount", &source))?;
        self.spawn(LOCK, |command| {
            command.stdout(folder.connection);
            if let Some(kept) = folder.listener {
                listener::pass(kept, command);
            }
        })
    }

    /// Returns new handles of the folder that pods see, for a new process. Mounts the folder if the driver keeps none.
    fn connect(&self) -> io::Result<KeptFolder> {
        let mut folders = lock(&self.disks.folders);
        if !folders.contains_key(&self.volume) {
            // No process keeps an earlier mount alive.
            if let Err(error) = self.note_dead_mounts() {
                log::warn!("{}", error.message());
            }
            unmount_all(&self.published())?;
            let connection = connection::mount(&self.published(), AllowedUsers::Everyone)?;
            folders.insert(self.volume.clone(), KeptFolder { connection, listener: None });
        }
        let kept = &folders[&self.volume];
        let listener = kept.listener.as_ref().map(UnixListener::try_clone).transpose()?;
        match connection::another(kept.connection.as_fd()) {
            Ok(connection) => Ok(KeptFolder { connection, listener }),
            Err(error) => {
                // The next attempt mounts the folder anew.
                folders.remove(&self.volume);
                Err(error)
            }
        }
    }

    /// Gets handles of the folder that pods see, and of the listener in it, so that both outlive `serve`. The handles
    /// come from `serve`, because an earlier driver may have mounted the folder.
    fn keep_folder(&self) -> Result<(), Status> {
        if !self.kind().is_disk() {
            return Ok(());
        }
        let mut folders = lock(&self.disks.folders);
        if let Some(kept) = folders.get(&self.volume)
            && (kept.listener.is_some() || !self.is_ready())
        {
            return Ok(());
        }
        let Some(process) = self.process() else { return Ok(()) };
        let kept = match folders.entry(self.volume.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let connection =
                    connection::of_process(process).map_err(|source| self.failed("keep the directory of", &source))?;
                entry.insert(KeptFolder { connection, listener: None })
            }
        };
        if self.is_ready() {
            let found = listener::of_process(process, |file| is_within(&self.published(), file));
            kept.listener = Some(found.map_err(|source| self.failed("keep the socket of", &source))?);
        }
        Ok(())
    }

    /// Whether the present process has made its sockets.
    fn is_ready(&self) -> bool {
        self.dir.join(READY).exists()
    }

    /// Starts a process that takes over from the present one. If that fails, the present process goes on.
    fn replace(&self) -> Result<(), Status> {
        self.spawn(NEXT_LOCK, |command| {
            command.arg("--replace").stdout(Stdio::null());
        })?;
        let has_ended = || {
            if !self.is_locked(LOCK) {
                return Ok(true);
            }
            if self.is_locked(NEXT_LOCK) { Ok(false) } else { Err(Status::internal(self.log().last_words())) }
        };
        if !try_poll_until(POLL_INTERVAL, END_TIME_MAX, has_ended)? {
            return Err(Status::deadline_exceeded("the old process has not ended yet"));
        }
        if self.is_served() { Ok(()) } else { Err(Status::internal(self.log().last_words())) }
    }

    /// Starts a `serve` that locks the file `lock_name` until it ends. `complete` adds to its command.
    fn spawn(&self, lock_name: &str, complete: impl FnOnce(&mut Command)) -> Result<(), Status> {
        // The last line of the log must not come from an earlier process. A process that still runs goes on writing.
        self.log().empty();
        let failed = |source| self.failed("serve", &source);
        let mut command = self.command(lock_name).map_err(failed)?;
        complete(&mut command);
        let child = command.spawn().map_err(failed)?;
        lock(&self.disks.children).push(child);
        Ok(())
    }

    /// The command for `serve`, with the locked file `lock_name` as its standard input.
    fn command(&self, lock_name: &str) -> io::Result<Command> {
        let log = self.log().open()?;
        let locked = File::create(self.dir.join(lock_name))?;
        flock(&locked, FlockOperation::NonBlockingLockExclusive)?;
        locked.set_modified(SystemTime::now())?;
        let mut key_source = OsString::from("file:");
        key_source.push(self.key());

        let mut command = program::command(&self.disks.program);
        command.args(["serve", "--volume", &format!("kubernetes:{}", self.volume)]);
        command.arg("--socket").arg(self.socket());
        if self.kind().is_disk() {
            // QEMU runs as another user than this process. The folder keeps all others out.
            command.args(["--socket-mode", "666"]);
            command.args(["--mounted", "--mount"]).arg(self.published());
        }
        command.arg("--key").arg(key_source);
        command.arg("--moves").arg(self.dir.join(MOVES));
        if let Ok(word) = fs::read_to_string(self.dir.join(ONE_NODE)) {
            command.arg(format!("--one-node={word}"));
        }
        command.args(&self.disks.options);
        // `serve` is not the service that systemd has started, and must not notify systemd.
        command.env_remove("NOTIFY_SOCKET");
        command.stdin(locked).stderr(log).process_group(0);
        Ok(command)
    }

    /// Whether a process has locked this file.
    fn is_locked(&self, name: &str) -> bool {
        let Ok(file) = File::open(self.dir.join(name)) else { return false };
        let taken = flock(&file, FlockOperation::NonBlockingLockExclusive);
        // Closing the file may not unlock it: another thread may have copied the descriptor into a new process.
        let _ = flock(&file, FlockOperation::Unlock);
        taken.is_err()
    }

    /// The process that serves the disk, which has the lock file as its standard input.
    fn process(&self) -> Option<Pid> {
        let mut processes = fs::read_dir("/proc").ok()?.flatten();
        let holder = processes.find(|process| is_same(&process.path().join("fd/0"), &self.dir.join(LOCK)));
        Pid::from_raw(holder?.file_name().to_str()?.parse().ok()?)
    }

    fn log(&self) -> DiskLog<'_> {
        DiskLog { volume: &self.volume, dir: &self.dir }
    }

    fn failed(&self, action: &str, source: &io::Error) -> Status {
        Status::internal(format!("cannot {action} volume {} in {}: {source}", self.volume, self.dir.display()))
    }
}

const VOLUME: &str = "volume";
const KIND: &str = "kind";
const ONE_NODE: &str = "one-node";
const TAKE: &str = "take";
const KEEP: &str = "keep";
const MOVES: &str = "moves";
const LOCK: &str = "lock";
const NEXT_LOCK: &str = "lock.next";
/// The last socket that `serve` makes.
const READY: &str = "blk.replace";
/// How long a call waits for `serve` to start. It is less than the two minutes that a kubelet gives a call.
const START_TIME_MAX: Duration = Duration::from_secs(90);
/// How long a call waits for `serve` to end. It is more than the `--stop-timeout` of `serve`.
const END_TIME_MAX: Duration = Duration::from_secs(90);
const MINUTE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest time between the starts of two processes, if the first could not serve the volume.
const RESTART_PAUSE: Duration = Duration::from_secs(5);
