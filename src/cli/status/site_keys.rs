//! The problems of a host's wrapping key, and of disks whose key would die with their host.

use std::path::Path;

use super::findings::Findings;
use super::report::Kind;
use super::site::invitation;
use crate::cli::disk::host::this_host;
use crate::cli::shell_word;
use keys::wrapped::WrappedKey;
use manager::installed::DiskFile;
use manager::wrapped_keys::load_wrapping_key;
use manager::{VolumeOptions, defaults};
use site_setup::SiteFiles;
use site_setup::dump_file::DumpFile;
use site_setup::record::HostRecord;
use view_store::dump::Dump;
use view_store::site::RecordKind;

/// Judges the keys of this host by the dump of etcd on its drive, so that a silent etcd delays nothing.
pub fn judge(options: &VolumeOptions, disks: &[DiskFile], findings: &mut Findings) {
    let Some(Ok(defaults)) = options.defaults.as_deref().map(defaults::read) else { return };
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let root = this_host().root;
    let files = SiteFiles::new(&root);
    let node = HostRecord::member(&files).ok().map(|record| record.node);
    let dump = DumpFile::read(&DumpFile::path(&root.replica_root())).ok().flatten().map(|file| file.dump);
    let dump = dump.filter(|_| node.is_some()).unwrap_or_default();
    let file = defaults::wrapping_key_file(&defaults);
    let file = file.or_else(|| (node.is_some() && files.authority().exists()).then(|| files.wrapping_key()));
    let Some(file) = file else {
        let Some(node) = node else { return };
        for disk in disks.iter().filter(|disk| is_only_key(disk, &dump)) {
            let description = "only this host has its key, as a host for storage only cannot share keys";
            findings.add(
                Kind::Certificate,
                format!("disk {}", disk.name),
                description,
                invitation(&node, " --with-keys"),
            );
        }
        return;
    };
    let remedy = node.map_or_else(|| "sealblk check-config".to_owned(), |node| invitation(&node, ""));
    match load_wrapping_key(file.clone()) {
        Err(error) if !file.exists() => _ = findings.add(Kind::Certificate, SUBJECT, error, remedy),
        Err(error) => _ = findings.add(Kind::Certificate, SUBJECT, error, move_aside(&file)),
        Ok(key) => {
            let opens = |(volume, record): (&str, &str)| {
                let record = WrappedKey::parse(record.as_bytes()).ok().zip(volume.parse().ok());
                record.is_some_and(|(record, volume)| record.open(&key, volume).is_ok())
            };
            if dump.records(RecordKind::Key).next().is_some() && !dump.records(RecordKind::Key).any(opens) {
                findings.add(Kind::Certificate, SUBJECT, "opens none of the site's disks", move_aside(&file));
            }
        }
    }
}

/// Whether an encrypted disk of the site has no wrapped key.
fn is_only_key(disk: &DiskFile, dump: &Dump) -> bool {
    let Some(volume) = disk.replicated_id().filter(|_| disk.key_file().is_some()) else { return false };
    dump.view(volume).is_some() && dump.record(RecordKind::Key, &volume.to_string()).is_none()
}

fn move_aside(file: &Path) -> String {
    let file = shell_word(&file.display().to_string());
    format!("mv --backup=numbered {file} {file}.wrong    # then run `sealblk status` again")
}

const SUBJECT: &str = "the wrapping key";
