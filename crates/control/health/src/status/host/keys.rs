//! Tries this host's wrapping key on its disks, and on the wrapped keys of its site.

use std::collections::BTreeSet;
use std::path::Path;

use uuid::Uuid;

use super::local_disk::{LocalDisk, OF_CLUSTER};
use super::store::Stored;
use crate::problem::Problem;
use crate::problem::remedies::{AS_ROOT, WRAP, has_authority, invitation, own_node};
use crate::proof::{Proof, State};
use crate::status::disks::key::{WRAPPING_KEY, attach_with_key};
use crate::status::host_report::{HostReport, KeyTrial, WrappingKey};
use crate::survey::Look;
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use host_disks::old_keys;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::stolen::StolenKeys;
use host_disks::{Host, Root};
use keys::ring::{KeyRing, load_key};
use manager::defaults;
use manager::installed::DiskFile;
use manager::settings::Settings;
use manager::words::shell_word;
use manager::wrapped_keys::{folder, load_ring};
use site_setup::dump_file::DumpFile;
use site_setup::{SiteFiles, SiteNode, rotate, theft};

/// The wrapping key of this host, and the records of its site.
pub struct Keys<'a> {
    pub ring: Ring,
    /// `None` if the store has not answered.
    site: Option<&'a Stored>,
    /// The volumes of the site whose records the ring opens.
    opened: BTreeSet<Uuid>,
    /// The settings of this host's disks.
    disks: &'a [DiskFile],
    node: Option<SiteNode>,
    is_root: bool,
}

/// The result of loading the wrapping key.
pub enum Ring {
    Absent,
    /// The key is locked, damaged, or closed to the user.
    Unreadable,
    Open(KeyRing),
}

impl<'a> Keys<'a> {
    /// Loads the wrapping key, and reports its problems.
    pub fn load(defaults: &Settings, look: &'a Look, site: Option<&'a Stored>, report: &mut HostReport) -> Keys<'a> {
        let root = Root::new("/");
        let is_root = rustix::process::geteuid().is_root();
        let mut keys = Keys {
            ring: Ring::Unreadable,
            site,
            opened: BTreeSet::new(),
            disks: &look.files,
            node: own_node(),
            is_root,
        };
        let should_have_key = keys.node.is_some() && has_authority();
        let file = defaults::wrapping_key_file(defaults).or_else(|| should_have_key.then(|| root.wrapping_key()));
        let of_disks = look.files.iter().filter(|disk| !disk.is_read_only).filter_map(DiskFile::key_file);
        if is_root && !super::lock::judge(&root, file.clone().into_iter().chain(of_disks), report) {
            return keys;
        }
        let Some(file) = file else { return Keys { ring: Ring::Absent, ..keys } };
        match keys.open(&file) {
            Ok(ring) => {
                keys.judge_ring(&ring, &root, look, report);
                keys.ring = Ring::Open(ring);
            }
            Err(problem) if is_root => report.add(problem.of(WRAPPING_KEY)),
            Err(_) => {}
        }
        keys
    }

    /// Loads the ring, and tries it on all records of the site.
    fn open(&mut self, file: &Path) -> Result<KeyRing, Problem> {
        let wrong = |reason| Problem::WrappingKeyWrong { reason, file: shell_word(&file.display().to_string()) };
        let ring = load_ring(file).map_err(|error| {
            if file.exists() {
                return wrong(error.to_string());
            }
            let remedy = self.node.as_ref().map_or(LOAD.to_owned(), |node| invitation(node, ""));
            Problem::WrappingKeyMissing { reason: error.to_string(), remedy }
        })?;
        let records = self.site.iter().flat_map(|site| &site.wrapped_keys);
        self.opened =
            records.filter(|(volume, record)| ring.open(**volume, record).is_ok()).map(|(volume, _)| *volume).collect();
        let has_records = self.site.is_some_and(|site| !site.wrapped_keys.is_empty());
        // A key that was saved is the right one, and it is the records that are wrong.
        let is_saved =
            || Ledger::of(&Root::new("/")).read().is_ok_and(|entries| entries.saved.contains_key(&ring.id()));
        if self.node.is_some() && has_records && self.opened.is_empty() && !is_saved() {
            return Err(wrong("opens none of the site's disks".to_owned()));
        }
        Ok(ring)
    }

    fn judge_ring(&self, ring: &KeyRing, root: &Root, look: &Look, report: &mut HostReport) {
        let on_drive = self.node.as_ref().and_then(|_| DumpFile::read(&DumpFile::path(&root.replica_root())).ok()?);
        let others = on_drive.map(|file| rotate::nodes_with_other_keys(file.dump, ring)).unwrap_or_default();
        if let Some(node) = others.into_iter().next() {
            report.add(Problem::WrappingKeysDiffer { node }.of(WRAPPING_KEY));
        } else if !ring.earlier.is_empty() {
            report.add(Problem::RotationUnfinished.of(WRAPPING_KEY));
        }
        // The remedies of the status name these files.
        for file in ["/run/sealblk.key".to_owned(), format!("/run/sealblk-{}.key", ring.id())] {
            if Path::new(&file).exists() {
                report.add(Problem::UnmovedKey { file }.of(WRAPPING_KEY));
            }
        }
        for file in old_keys::files_of_none(root, &look.files) {
            let file = file.display().to_string();
            report.add(Problem::OldKeyLeft { file: shell_word(&file) }.of(file));
        }
        if self.site.is_some() {
            let copies = look.volumes.iter().filter(|copy| copy.is_copy && copy.is_encrypted);
            report.unopened = copies.map(|copy| copy.id).filter(|volume| !self.opened.contains(volume)).collect();
        }
    }

    /// Reports a theft that is not answered, or else each disk that has got a stolen key since.
    pub fn judge_theft(&self, host: &Host, look: &Look, report: &mut HostReport) {
        if let Ok(Some(node)) = theft::unanswered(&SiteFiles::new(&host.root)) {
            return report.add(Problem::TheftUnanswered { node }.of("the keys"));
        }
        let stolen = StolenKeys::of(host).unwrap_or_default();
        let ring = match &self.ring {
            Ring::Open(ring) => Some(ring),
            Ring::Absent | Ring::Unreadable => None,
        };
        for disk in look.files.iter().filter(|disk| stolen.has_key_of(disk, ring)) {
            report.add(Problem::KeyStolen { disk: shell_word(&disk.name) }.of(format!("disk {}", disk.name)));
        }
    }

    pub fn trial(&self) -> WrappingKey {
        match &self.ring {
            Ring::Absent => WrappingKey::Absent,
            Ring::Unreadable => WrappingKey::Unreadable,
            Ring::Open(ring) => WrappingKey::Tried(KeyTrial {
                present: ring.id(),
                is_rotating: !ring.earlier.is_empty(),
                saved: Ledger::of(&Root::new("/")).read().unwrap_or_default().saved,
                opened: self.site.map(|_| self.opened.clone()),
            }),
        }
    }

    /// Proves that the wrapping key opens a disk.
    pub fn prove(&self, disk: &LocalDisk<'_>) -> Proof {
        if disk.is_unencrypted() {
            return Proof::unneeded("it has no encryption");
        }
        if disk.is_kept() {
            return Proof::unneeded("its clones have its key");
        }
        if disk.has_object() {
            return Proof::unneeded(OF_CLUSTER);
        }
        if disk.has_key_in_cluster() {
            return Problem::KeyOutOfReach { reason: "it is in a Secret that no Volume names" }.into();
        }
        let proof = match &self.ring {
            Ring::Unreadable if disk.file.is_none() && !self.is_root => return own_key(disk),
            Ring::Unreadable => return self.unreadable(),
            Ring::Absent => self.prove_without_ring(disk),
            Ring::Open(_) if disk.is_replicated => self.prove_in_site(disk),
            Ring::Open(ring) => prove_in_folder(disk, ring),
        };
        let fault = self.fault_of_key_file(disk, &proof);
        let unasked = self.wrapped_unasked(disk, &proof);
        proof.and(fault).and(unasked)
    }

    fn wrapped_unasked(&self, disk: &LocalDisk<'_>, wrapped: &Proof) -> Option<Problem> {
        let settings = disk.file.filter(|file| self.is_root && file.has_key_elsewhere())?;
        let volume = disk.volume?;
        if wrapped.state() != State::Proven || Ledger::of(&Root::new("/")).read().ok()?.requested.contains(&volume) {
            return None;
        }
        Some(Problem::KeyWrappedUnasked { file: settings.key_file()?.display().to_string(), disk: disk.argument() })
    }

    /// Whether a disk is meant to have no wrapped key, and has none.
    pub fn is_kept_elsewhere(&self, disk: &LocalDisk<'_>) -> bool {
        if !disk.is_replicated {
            return has_key_elsewhere(disk) && !has_record(disk);
        }
        let (Some(site), Some(volume)) = (self.site, disk.volume) else { return false };
        site.withdrawn_keys.contains(&volume) || has_key_elsewhere(disk) && !site.wrapped_keys.contains_key(&volume)
    }

    /// The proof of anything that needs a wrapping key which cannot be read.
    pub fn unreadable(&self) -> Proof {
        if self.is_root {
            return Proof::unknown("its host cannot read the wrapping key");
        }
        Problem::unseen("its key is closed to this user", AS_ROOT).into()
    }

    fn prove_without_ring(&self, disk: &LocalDisk<'_>) -> Proof {
        let remedy = self.node.as_ref().map_or(SAVE.to_owned(), |node| invitation(node, " --with-keys"));
        match (self.site, disk.volume.filter(|_| disk.is_replicated)) {
            (None, Some(_)) => Proof::unknown(NO_STORE),
            (Some(site), Some(volume)) if site.wrapped_keys.contains_key(&volume) => {
                Proof::unknown("its host has no wrapping key")
            }
            _ if disk.file.is_none() => own_key(disk),
            (Some(site), Some(volume)) if site.views.contains_key(&volume) && self.node.is_some() => {
                Problem::KeyNotShared { remedy }.into()
            }
            _ => Problem::OwnKey { remedy }.into(),
        }
    }

    fn prove_in_site(&self, disk: &LocalDisk<'_>) -> Proof {
        let (Some(site), Some(volume)) = (self.site, disk.volume) else { return Proof::unknown(NO_STORE) };
        if self.opened.contains(&volume) {
            return Proof::proven(OPENS);
        }
        let remedy = match disk.file.and_then(|file| file.key.as_ref()) {
            Some(key) if site.wrapped_keys.contains_key(&volume) => {
                format!("sealblk disk attach {} --key {}", disk.argument(), shell_word(key))
            }
            Some(_) if has_key_elsewhere(disk) || site.withdrawn_keys.contains(&volume) => return kept_elsewhere(disk),
            Some(_) if site.views.contains_key(&volume) => WRAP.to_owned(),
            _ => return own_key(disk),
        };
        Problem::KeyNotWrapped { remedy }.into()
    }

    /// Tries the key file that sealblk keeps for a disk. A file elsewhere may be there only for the start.
    fn fault_of_key_file(&self, disk: &LocalDisk<'_>, wrapped: &Proof) -> Option<Problem> {
        let settings = disk.file.filter(|file| self.is_root && !file.settings.contains_key("namespace-key"))?;
        let path = settings.key_file()?;
        if !path.starts_with(Root::new("/").keys()) {
            return matches!(path.try_exists(), Ok(false))
                .then(|| Problem::KeyFileAway { file: path.display().to_string() });
        }
        if path.symlink_metadata().is_ok_and(|found| !found.is_file())
            || load_key(&path).is_ok_and(|key| fits(&key, disk) && self.fits_record(&key, disk))
        {
            return None;
        }
        let is_other_key = !disk.is_replicated && load_key(&path).is_ok();
        if is_other_key && let Some(problem) = self.directory_of_other(disk) {
            return Some(problem);
        }
        let file = shell_word(&path.display().to_string());
        let volume = match &settings.dir {
            Some(dir) if !disk.is_replicated => format!("{} --name ", shell_word(&dir.display().to_string())),
            _ => String::new(),
        };
        let caution =
            if is_other_key { "    # unless another volume has taken the place of that directory" } else { "" };
        let attach = format!("sealblk disk attach {volume}{}{caution}", disk.argument());
        let remedy = match wrapped.state() {
            State::Proven if path.exists() => format!("mv --backup=numbered {file} {file}.wrong && {attach}"),
            State::Proven => attach,
            _ => format!("ls -l {file}    # put your copy there; until then, do not stop the disk"),
        };
        Some(Problem::KeyFileUnusable { file, remedy })
    }

    /// The problem of a disk whose directory has the volume of another disk. The wrapped key in there would give the VM that volume.
    fn directory_of_other(&self, disk: &LocalDisk<'_>) -> Option<Problem> {
        let dir = shell_word(&disk.stored.as_ref()?.dir.display().to_string());
        let has_its_key = |other: &&DiskFile| {
            let file = other.key_file().filter(|file| file.is_file());
            file.is_some_and(|file| load_key(&file).is_ok_and(|key| fits(&key, disk)))
        };
        let other = self.disks.iter().find(has_its_key)?.name.clone();
        Some(Problem::DirectoryOfOther { dir, other })
    }

    /// Whether a key is that of a disk without a directory on this host, as far as the site's wrapped key can tell.
    fn fits_record(&self, key: &XtsKey, disk: &LocalDisk<'_>) -> bool {
        let (Ring::Open(ring), Some(site), Some(volume), None) = (&self.ring, self.site, disk.volume, &disk.stored)
        else {
            return true;
        };
        let unwrapped = site.wrapped_keys.get(&volume).and_then(|record| ring.open(volume, record).ok());
        unwrapped.is_none_or(|unwrapped| key_check(&unwrapped.key, volume) == key_check(key, volume))
    }
}

fn prove_in_folder(disk: &LocalDisk<'_>, ring: &KeyRing) -> Proof {
    let record = disk.stored.as_ref().map(|stored| folder::get_unless_foreign(ring, &stored.dir));
    match record {
        Some(Ok(Some(found))) if fits(&found.key, disk) => Proof::proven(OPENS),
        _ if disk.file.is_none() => own_key(disk),
        Some(Ok(None)) if has_key_elsewhere(disk) && !has_record(disk) => kept_elsewhere(disk),
        Some(Ok(_)) => Problem::KeyNotWrapped { remedy: WRAP.to_owned() }.into(),
        Some(Err(error)) => Problem::unseen(error, WRAP).into(),
        None => Proof::unknown("its directory was not read"),
    }
}

/// Whether a key is that of a disk, as far as a directory on this host can tell.
fn fits(key: &XtsKey, disk: &LocalDisk<'_>) -> bool {
    disk.stored.as_ref().is_none_or(|stored| stored.key_check == Some(key_check(key, stored.id)))
}

fn has_key_elsewhere(disk: &LocalDisk<'_>) -> bool {
    disk.file.is_some_and(DiskFile::has_key_elsewhere)
}

fn has_record(disk: &LocalDisk<'_>) -> bool {
    disk.stored.as_ref().is_some_and(|stored| stored.dir.join(disk_format::WRAPPED_KEY_FILE).exists())
}

fn kept_elsewhere(disk: &LocalDisk<'_>) -> Proof {
    let remedy = format!("sealblk key wrap {}    # or keep a copy of its key file", disk.argument());
    Problem::OwnKey { remedy }.into()
}

fn own_key(disk: &LocalDisk<'_>) -> Proof {
    Problem::OwnKey { remedy: attach_with_key(&disk.argument()) }.into()
}

const OPENS: &str = "the wrapping key opens it";
const NO_STORE: &str = "its host cannot read the site's store";
const SAVE: &str = "sealblk key save /run/sealblk.key    # and move that file elsewhere";
const LOAD: &str = r#"read -rp 'The saved file: ' file && sealblk key load "$file""#;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Answer, Disk, DiskName};

    #[test]
    fn key_in_a_secret_is_left_to_its_volume_and_is_a_warning_without_one() {
        let pvc = Some(("vms".to_owned(), "disk".to_owned()));
        let name = DiskName { volume: String::new(), name: "vms/disk".to_owned(), pvc };
        let seen = Disk { name, is_expected: true, socket: None, answer: Answer::NoProcess };
        let keys =
            Keys { ring: Ring::Absent, site: None, opened: BTreeSet::new(), disks: &[], node: None, is_root: true };
        let prove = |is_replicated| {
            keys.prove(&LocalDisk {
                seen: &seen,
                volume: None,
                file: None,
                stored: None,
                is_replicated,
                is_read_only: false,
            })
        };
        assert_eq!(prove(true).state(), State::Unneeded);
        assert_eq!(prove(false).state(), State::Warning);
        assert_eq!(prove(false).findings()[0].code, "key-out-of-reach");
    }
}
