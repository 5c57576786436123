//! A host in a temporary directory, and the commands as an operator gives them.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use super::fake_systemd::FakeSystemd;
use crate::add::{AddRequest, Origin, add};
use crate::attach::{AttachRequest, Wanted, attach};
use crate::detach::{self, DetachRequest};
use crate::files::{fingerprint, key_in, source_of, write_key};
use crate::remove::{self, RemoveRequest};
use crate::systemd::State;
use crate::{Caller, DiskError, Host, Root, rekey, rename};
use keys::generate::new_volume_key;
use manager::installed::all_files;
use manager::operations::delete::{self, KeyUse};
use manager::operations::{Unwatched, Watcher, snapshots};
use manager::{Handle, SnapshotRef, VolumeOptions, settings};
use model::{DiskName, NewMember};
use replication_io::replica::{ReplicaServer, ReplicaSettings};
use tls::Reloading;
use tls::fixture::Fixture;

pub const SIZE_BYTES: u64 = 1 << 20;
/// The byte that [`World::with_disk`] writes to a disk.
pub const DATA: u8 = 7;

/// A host with the folders of the package.
pub struct World {
    pub host: Host,
    pub systemd: Arc<FakeSystemd>,
    site: Option<Site>,
    dir: PathBuf,
    _temporary: tempfile::TempDir,
}

/// A site whose only node is the host. Its replica ends when this is dropped.
struct Site {
    member: NewMember,
    _running: UnixStream,
    _tls: Fixture,
    _alone: MutexGuard<'static, ()>,
}

impl World {
    /// A host whose disks are in folders.
    pub fn alone() -> World {
        World::new(false)
    }

    /// A host whose disks have copies, and wrapped keys.
    pub fn in_site() -> World {
        let mut world = World::new(true);
        world.site = Some(Site::start(&world));
        world
    }

    fn new(has_defaults: bool) -> World {
        let temporary = tempfile::tempdir_in("/dev/shm").unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        for folder in ["etc/sealblk/disks", "etc/sealblk/keys", "var/lib/sealblk", "run/sealblk", "srv/views"] {
            fs::create_dir_all(dir.join(folder)).unwrap();
        }
        let root = Root::new(&dir);
        let mut options = VolumeOptions { root: Some(root.volumes()), ..VolumeOptions::default() };
        if has_defaults {
            options.defaults = Some(root.defaults());
        }
        let systemd = Arc::new(FakeSystemd::new(root.clone(), options.clone()));
        let host = Host { root, systemd: systemd.clone(), options };
        World { host, systemd, site: None, dir, _temporary: temporary }
    }

    /// Adds the disk `a`, and writes [`DATA`] to it.
    pub fn with_disk(self) -> World {
        self.add("a").unwrap();
        self.write("a", DATA);
        self
    }

    /// Takes a snapshot of the disk `a`, and adds its clone `c`.
    pub fn with_clone(self) -> World {
        snapshots::take(&self.volume("a"), &"v1".parse().unwrap()).unwrap();
        self.add_request(&self.clone_request()).unwrap();
        self
    }

    /// Gives the service of the disk `a` a setting, as `systemctl edit` does.
    pub fn with_service_changes(self) -> World {
        let dir = self.host.root.service_changes(&name("a"));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("override.conf"), "[Service]\nNice=3\n").unwrap();
        self
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.dir.join(relative)
    }

    pub fn has(&self, relative: &str) -> bool {
        self.path(relative).exists()
    }

    pub fn members(&self) -> Vec<NewMember> {
        self.site.iter().map(|site| site.member.clone()).collect()
    }

    /// The request for an empty disk.
    pub fn request(&self, disk: &str) -> AddRequest {
        AddRequest {
            name: name(disk),
            size_bytes: Some(SIZE_BYTES),
            origin: None,
            source_key: None,
            sector_size: None,
            has_checksums: None,
            device: None,
            may_overwrite_device: false,
            key: None,
            class: None,
            socket_group: None,
            copies: None,
            members: self.members(),
            failure_mode: None,
        }
    }

    /// The request for the disk `c`, a clone of the folder `a`.
    pub fn clone_request(&self) -> AddRequest {
        let parent = match self.site {
            Some(_) => self.volume("a").id().unwrap().to_string().into(),
            None => self.host.root.folder(&name("a")),
        };
        let snapshot = SnapshotRef { disk: parent.into(), name: "v1".parse().unwrap() };
        let source_key = Some(source_of(&self.key_file("a")));
        AddRequest { origin: Some(Origin::Snapshot(snapshot)), source_key, ..self.request("c") }
    }

    pub fn add(&self, disk: &str) -> Result<(), DiskError> {
        self.add_request(&self.request(disk))
    }

    pub fn add_request(&self, request: &AddRequest) -> Result<(), DiskError> {
        add(&self.host, request, &Silent).map(drop)
    }

    pub fn remove(&self, disk: &str) -> Result<(), DiskError> {
        let request = RemoveRequest { name: name(disk), keep_key: false, keep_volume: false, erases: false };
        remove::plan(&self.host, &request)?.carry_out(&Silent)
    }

    pub fn attach(&self, disk: &str) -> Result<(), DiskError> {
        let volume = Wanted::Name(name(disk));
        let request = AttachRequest { volume, name: None, key: None, no_encryption: false, socket_group: None };
        attach(&self.host, &request).map(drop)
    }

    pub fn detach(&self, disk: &str) -> Result<(), DiskError> {
        let request = DetachRequest { name: name(disk), keep_key: false, may_lose_old_keys: true };
        detach::plan(&self.host, &request)?.removal.carry_out(&Silent)
    }

    pub fn relocate(&self, disk: &str) -> Result<(), DiskError> {
        crate::relocate::relocate(&self.host, &name(disk), model::DriveClass::DEFAULT, &Silent).map(drop)
    }

    pub fn rename(&self, old: &str, new: &str) -> Result<(), DiskError> {
        rename::rename(&self.host, &name(old), &name(new)).map(drop)
    }

    pub fn rekey(&self, disk: &str) -> Result<(), DiskError> {
        let rekeyed = rekey::prepare(&self.host, &name(disk))?.carry_out(&Silent)?;
        assert!(rekeyed.remains.is_none(), "{:?}", rekeyed.remains);
        Ok(rekeyed.started?)
    }

    pub fn cancel_rekey(&self, disk: &str) -> Result<(), DiskError> {
        rekey::cancel(&self.host, &name(disk)).map(drop)
    }

    pub fn volume(&self, disk: &str) -> Handle {
        self.host.volume_of(&self.host.read_disk(&name(disk)).unwrap()).unwrap()
    }

    pub fn write(&self, disk: &str, byte: u8) {
        write_first_sector(&self.volume(disk), byte);
    }

    /// Reads the first byte of a disk, by its settings.
    pub fn read(&self, disk: &str) -> u8 {
        let mut sector = [0; 512];
        let finished = self.volume(disk).read_content(|content| content.read(0, &mut sector)).unwrap();
        finished.outcome.unwrap();
        finished.released.unwrap();
        sector[0]
    }

    pub fn key_file(&self, disk: &str) -> PathBuf {
        self.host.root.key_file(&name(disk))
    }

    /// The fingerprint of the key in a disk's usual key file.
    pub fn key_of(&self, disk: &str) -> Option<[u8; 32]> {
        key_in(&self.key_file(disk)).as_ref().map(fingerprint)
    }

    /// Checks that a disk has this content, and a service that runs and is enabled.
    #[track_caller]
    pub fn assert_serves(&self, disk: &str, byte: u8) {
        assert_eq!(self.host.service(&name(disk)).state().unwrap(), State { is_enabled: true, is_active: true });
        assert_eq!(self.read(disk), byte);
    }

    /// Checks that the host has the settings, keys, volumes and services of these disks, and nothing else.
    #[track_caller]
    pub fn assert_has_only(&self, disks: &[&str]) {
        let mut expected = Vec::new();
        for disk in disks {
            expected.push(format!("disks/{disk}.yaml"));
            expected.push(format!("keys/{disk}.yaml"));
            if self.site.is_some() {
                let id = self.volume(disk).id().unwrap();
                expected.push(format!("volumes/{id}"));
                expected.push(format!("wrapped/{id}.json"));
            } else {
                expected.push(format!("volumes/{disk}"));
            }
        }
        expected.sort();
        assert_eq!(self.files(), expected);
        assert_eq!(self.systemd.disks_with_service(), disks);
    }

    /// Lists all that commands have made, sorted.
    pub fn files(&self) -> Vec<String> {
        let mut files = Vec::new();
        let mut list = |label: &str, folder: &str, fits: fn(&Path) -> bool| {
            for file in all_files(&self.path(folder)).unwrap() {
                if fits(&file) {
                    files.push(format!("{label}/{}", file.file_name().unwrap().display()));
                }
            }
        };
        list("disks", "etc/sealblk/disks", |_| true);
        list("keys", "etc/sealblk/keys", |_| true);
        list("journal", "etc/sealblk/unfinished", |_| true);
        list("units", "etc/systemd/system", |_| true);
        list("wrapped", "srv/views/keys", |file| file.extension() == Some("json".as_ref()));
        // The replica has files of its own there.
        list("volumes", "var/lib/sealblk", |file| file.is_dir() || file.is_symlink());
        if self.has("etc/sealblk/unfinished") {
            files.push("journal".to_owned());
        }
        files.sort();
        files
    }
}

impl Site {
    fn start(world: &World) -> Site {
        // The commands of one process claim volumes by one socket.
        static ALONE: Mutex<()> = Mutex::new(());
        let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        let root = &world.host.root;
        let tls = Fixture::create();
        let paths = tls.node("node-a");
        let wrapping_key = world.path("srv/wrapping-key.yaml");
        write_key(&world.host.root, &wrapping_key, &new_volume_key().unwrap()).unwrap();
        let line = |setting: &str, path: &Path| settings::line(setting, &path.display().to_string());
        let mut defaults = settings::line("view", &source_of(&world.path("srv/views")));
        defaults += &line("tls-cert", &paths.cert);
        defaults += &line("tls-key", &paths.key);
        defaults += &line("tls-ca", &paths.ca);
        defaults += &line("wrapping-key", &wrapping_key);
        fs::write(root.defaults(), defaults).unwrap();
        fs::write(root.replica_file(), line("root", &root.volumes())).unwrap();

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let certificate = Reloading::open(paths).unwrap();
        let copies = root.volumes();
        let (ours, theirs) = UnixStream::pair().unwrap();
        thread::spawn(move || {
            ReplicaServer::start(copies, listener, certificate, ReplicaSettings::default())?.serve(theirs.as_fd())
        });
        let member = NewMember { node: "node-a".parse().unwrap(), address, zone: None };
        Site { member, _running: ours, _tls: tls, _alone: alone }
    }
}

/// The [`Caller`] that shows nothing.
pub struct Silent;

impl Caller for Silent {
    fn progress(&self) -> Box<dyn Watcher> {
        Box::new(Unwatched)
    }

    fn check_device(&self, _device: &Path, _dir: &Path) -> Result<(), DiskError> {
        Ok(())
    }

    fn delete_volume(&self, volume: &Handle, key_use: KeyUse) -> Result<(), DiskError> {
        delete::prepare(volume, key_use)?.carry_out()?;
        Ok(())
    }
}

pub fn write_first_sector(volume: &Handle, byte: u8) {
    let finished = volume.write_content(|claimed| claimed.content().write(0, &mut [byte; 512])).unwrap();
    finished.outcome.unwrap();
    finished.released.unwrap();
}

pub fn name(text: &str) -> DiskName {
    text.parse().unwrap()
}
