//! The problems of a host's wrapping key, and the disks that the saved file would not bring back.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::findings::Findings;
use super::report::Kind;
use super::site::invitation;
use super::{answer_by, in_thread};
use disk_format::node_root::copy_dir;
use host_disks::Root;
use host_disks::wrapping::ledger::Ledger;
use keys::ring::KeyRing;
use manager::installed::DiskFile;
use manager::operations::backup::Schedule;
use manager::settings::Settings;
use manager::words::shell_word;
use manager::wrapped_keys::{self, folder, load_ring};
use manager::{VolumeOptions, defaults};
use site_setup::dump_file::DumpFile;
use site_setup::record::HostRecord;
use site_setup::{SiteFiles, rotate};
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteRecord, SiteStore};

/// Judges the keys of this host. The dump of etcd on its drive comes first, so that a silent etcd delays nothing.
pub fn judge(options: &VolumeOptions, disks: &[DiskFile], findings: &mut Findings) {
    let Ok(defaults) = options.defaults.as_deref().map(defaults::read).transpose() else { return };
    let defaults = defaults.unwrap_or_default();
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let root = Root::new("/");
    let files = SiteFiles::new(&root);
    let node = HostRecord::member(&files).ok().map(|record| record.node);
    let dump = if node.is_some() { dump_on_drive(&root) } else { Dump::default() };
    let disks: Vec<&DiskFile> = disks.iter().filter(|disk| !disk.is_read_only && disk.key_file().is_some()).collect();
    let should_have_key = node.is_some() && files.authority().exists();
    let file = defaults::wrapping_key_file(&defaults).or_else(|| should_have_key.then(|| files.wrapping_key()));
    let key_files = file.clone().into_iter().chain(disks.iter().filter_map(|disk| disk.key_file()));
    let are_keys_readable = super::lock::judge(&root, key_files, findings);
    if !are_keys_readable {
        return;
    }
    let Some(file) = file else {
        let remedy = node.as_ref().map_or_else(|| SAVE.to_owned(), |node| invitation(node, " --with-keys"));
        for disk in disks {
            if is_only_key(disk, &dump) {
                let description = "only this host has its key, as a host for storage only cannot share keys";
                findings.add(Kind::Certificate, format!("disk {}", disk.name), description, &remedy);
            } else if disk.replicated_id().is_none_or(|volume| dump.view(volume).is_none()) {
                findings.remark(
                    format!("disk {}", disk.name),
                    "needs its own key file after the loss of this host",
                    &remedy,
                );
            }
        }
        return;
    };
    let remedy = node.map_or_else(|| "sealblk check-config".to_owned(), |node| invitation(&node, ""));
    match load_ring(&file) {
        Err(error) if !file.exists() => _ = findings.add(Kind::Certificate, SUBJECT, error, remedy),
        Err(error) => _ = findings.add(Kind::Certificate, SUBJECT, error, move_aside(&file)),
        Ok(ring) if opens_no_disk(&ring, &dump) => {
            findings.add(Kind::Certificate, SUBJECT, "opens none of the site's disks", move_aside(&file));
        }
        Ok(ring) => {
            judge_other_hosts(&ring, &dump, findings);
            judge_folders(&ring, &disks, findings);
            judge_site(&ring, &root, options, &disks, dump, findings);
            judge_backups(&ring, &root, &defaults, &disks, findings);
        }
    }
}

/// This host's dump of etcd. It is empty if it cannot be read.
fn dump_on_drive(root: &Root) -> Dump {
    match DumpFile::read(&DumpFile::path(&root.replica_root())) {
        Ok(Some(file)) => file.dump,
        Ok(None) | Err(_) => Dump::default(),
    }
}

fn opens_no_disk(ring: &KeyRing, dump: &Dump) -> bool {
    let mut volumes = dump.records(RecordKind::Key).filter_map(|(name, _)| name.parse().ok()).peekable();
    volumes.peek().is_some() && !volumes.any(|volume| opens(ring, dump, volume))
}

fn judge_other_hosts(ring: &KeyRing, dump: &Dump, findings: &mut Findings) {
    if let Some(node) = rotate::nodes_with_other_keys(dump.clone(), ring).first() {
        let remedy = "sealblk key load - --replace    # with the saved file, on the host whose key is wrong";
        findings.add(Kind::Certificate, SUBJECT, format!("differs from that of {node}"), remedy);
    } else if !ring.earlier.is_empty() {
        let description = "its rotation has not ended, so some disks or backups may need the earlier file";
        findings.add(Kind::Certificate, SUBJECT, description, "sealblk key rotate");
    }
}

fn judge_folders(ring: &KeyRing, disks: &[&DiskFile], findings: &mut Findings) {
    for disk in disks.iter().filter(|disk| !disk.is_replicated()) {
        // Another finding names a folder that cannot be read.
        if let Some(dir) = disk.dir.as_deref().filter(|dir| disk_format::is_volume(dir))
            && matches!(folder::get_unless_foreign(ring, dir), Ok(None))
        {
            findings.add(Kind::Certificate, format!("disk {}", disk.name), NOT_OPENED, WRAP);
        }
    }
}

/// Judges the records of this host's replicated disks and of its copies. The store is asked only for those that the dump lacks.
fn judge_site(
    ring: &KeyRing,
    root: &Root,
    options: &VolumeOptions,
    disks: &[&DiskFile],
    mut dump: Dump,
    findings: &mut Findings,
) {
    let unopened = |dump: &Dump| -> Vec<(&DiskFile, Uuid)> {
        let replicated = disks.iter().filter_map(|&disk| Some((disk, disk.replicated_id()?)));
        replicated.filter(|&(_, volume)| !opens(ring, dump, volume)).collect()
    };
    if unopened(&dump).is_empty() && unopened_copies(ring, root, &dump).is_empty() {
        return;
    }
    let options = options.clone();
    let answer = in_thread(move || ask_store(&options));
    // Another finding names a store that does not answer.
    let Some(stored) = answer_by(&answer, Instant::now() + STORE_TIME).flatten() else { return };
    for record in stored.keys {
        let _ = dump.put(RecordKind::Key, &record.name, &record.content);
    }
    findings.unopened = unopened_copies(ring, root, &dump).iter().map(Uuid::to_string).collect();
    for (disk, volume) in unopened(&dump) {
        if !stored.volumes.contains(&volume) {
            continue;
        }
        let remedy = match (dump.record(RecordKind::Key, &volume.to_string()), &disk.key) {
            (Some(_), Some(key)) => format!("sealblk disk attach {} --key {}", disk.name, shell_word(key)),
            _ => WRAP.to_owned(),
        };
        findings.add(Kind::Certificate, format!("disk {}", disk.name), NOT_OPENED, remedy);
    }
}

/// The encrypted volumes with a copy on this host whose keys the ring does not find in the dump.
fn unopened_copies(ring: &KeyRing, root: &Root, dump: &Dump) -> Vec<Uuid> {
    let dir = root.replica_root();
    let is_encrypted = |volume: &Uuid| {
        disk_format::read_superblock(&copy_dir(&dir, *volume)).is_ok_and(|found| found.key_check.is_some())
    };
    let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    let volumes = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    volumes.filter(|&volume| !opens(ring, dump, volume)).filter(is_encrypted).collect()
}

/// What the site's store has now.
struct Stored {
    keys: Vec<SiteRecord>,
    /// The volumes that are not deleted.
    volumes: Vec<Uuid>,
}

fn ask_store(options: &VolumeOptions) -> Option<Stored> {
    let mut store = wrapped_keys::site_of(options).ok()??;
    let keys = store.list(RecordKind::Key).ok()?;
    let views = store.views().ok()?.views;
    let volumes = views.iter().filter(|view| !view.is_deleted()).map(|view| view.volume).collect();
    Some(Stored { keys, volumes })
}

fn judge_backups(ring: &KeyRing, root: &Root, defaults: &Settings, disks: &[&DiskFile], findings: &mut Findings) {
    if !defaults::allows_keys_in_backups(defaults) {
        for disk in disks.iter().filter(|disk| matches!(Schedule::of(disk, defaults), Ok(Some(_)))) {
            let remedy = format!("save {}", root.keys().display());
            findings.remark(
                format!("disk {}", disk.name),
                "its backups need its own key file: `backup-keys` is off",
                remedy,
            );
        }
        return;
    }
    let Ok(entries) = Ledger::of(root).read() else { return };
    for target in entries.targets_behind(ring.id()) {
        findings.remark(format!("backup target {}", target.place), "its earlier backups may lack their keys", WRAP);
    }
}

fn opens(ring: &KeyRing, dump: &Dump, volume: Uuid) -> bool {
    dump.record(RecordKind::Key, &volume.to_string()).is_some_and(|record| ring.open(volume, record.as_bytes()).is_ok())
}

/// Whether an encrypted disk of the site has no wrapped key.
fn is_only_key(disk: &DiskFile, dump: &Dump) -> bool {
    let Some(volume) = disk.replicated_id() else { return false };
    dump.view(volume).is_some() && dump.record(RecordKind::Key, &volume.to_string()).is_none()
}

fn move_aside(file: &Path) -> String {
    let file = shell_word(&file.display().to_string());
    format!("mv --backup=numbered {file} {file}.wrong    # then run `sealblk status` again")
}

const SUBJECT: &str = "the wrapping key";
pub const NOT_OPENED: &str = "the saved wrapping key would not bring it back";
const SAVE: &str = "sealblk key save /run/sealblk.key    # and move that file elsewhere";
const WRAP: &str = "sealblk key wrap";
/// How long the store may take to answer.
const STORE_TIME: Duration = Duration::from_secs(1);
