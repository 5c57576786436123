//! Reads the definitions of libvirt's VMs, as far as they concern disks (<https://libvirt.org/formatdomain.html>).

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::SystemTime;

use roxmltree::{Document, Node};
use uuid::Uuid;

use crate::error::not_changed;
use crate::sockets::Account;
use crate::{DiskError, Root};
use manager::installed::{all_files, is_same};

/// A VM of libvirt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain {
    pub name: String,
    pub id: Uuid,
    pub disks: Vec<DomainDisk>,
    /// The account of the VM's QEMU. libvirt fills this in when the VM starts.
    pub account: Option<Account>,
    /// True from the start of the VM until its end, also while it is paused.
    pub is_active: bool,
    /// True while the VM is paused for its start, or for a migration. It may never run on this host.
    pub is_in_transit: bool,
    /// The id of the QEMU of an active VM.
    pub(crate) process: Option<i32>,
}

/// A disk of a VM, of any kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainDisk {
    /// The name by which `virsh` knows the disk, such as `vda`.
    pub target: String,
    /// `None` unless this is a vhost-user disk.
    pub socket: Option<PathBuf>,
    pub usage: DiskUsage,
}

/// What a VM does with one of its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskUsage {
    /// The VM gets the disk at its next start.
    Defined,
    /// The VM is paused, as the source or the target of a migration.
    Migrating,
    Paused,
    Running,
}

/// Why a text is not the definition of a VM.
#[derive(Debug, thiserror::Error)]
pub enum DomainError {
    #[error("the VM's definition is no XML: {0}")]
    Syntax(#[from] roxmltree::Error),
    #[error("the VM's definition lacks <{0}>")]
    Missing(&'static str),
}

impl Domain {
    /// The VMs of a host, by name. A running VM has its present disks, and those of its next start. Only root can read
    /// libvirt's files, so other users find no VM.
    pub fn all(root: &Root) -> Vec<Domain> {
        let mut domains: BTreeMap<String, Domain> = BTreeMap::new();
        for domain in [ACTIVE, DEFINED].into_iter().flat_map(|dir| read_folder(&root.below(dir))) {
            match domains.get_mut(&domain.name) {
                Some(active) => active.disks.extend(domain.disks),
                None => _ = domains.insert(domain.name.clone(), domain),
            }
        }
        domains.into_values().collect()
    }

    /// The VM whose QEMU has a disk at this socket. libvirt may not have noticed yet that a QEMU has ended.
    pub fn running_with(root: &Root, socket: &Path) -> Option<Domain> {
        let runs = |domain: &Domain| domain.process.is_some_and(|id| Path::new(&format!("/proc/{id}")).exists());
        read_folder(&root.below(ACTIVE)).into_iter().find(|domain| domain.disk_at(socket).is_some() && runs(domain))
    }

    /// The sockets of the VM's vhost-user disks.
    pub fn sockets(&self) -> impl Iterator<Item = &Path> {
        self.disks.iter().filter_map(|disk| disk.socket.as_deref())
    }

    /// The VM's disk with this socket.
    pub fn disk_at(&self, socket: &Path) -> Option<&DomainDisk> {
        self.disks.iter().find(|disk| disk.socket.as_ref().is_some_and(|own| is_same(own, socket)))
    }

    /// When the VM's definition was last changed. `None` for a transient VM.
    pub fn defined_at(&self, root: &Root) -> Option<SystemTime> {
        root.below(DEFINED).join(self.file_name()).metadata().ok()?.modified().ok()
    }

    /// When the VM's QEMU was started. `None` without a QEMU.
    pub fn started_at(&self, root: &Root) -> Option<SystemTime> {
        let file = root.below(ACTIVE).join(format!("{}.pid", self.name));
        file.metadata().ok()?.modified().ok().filter(|_| self.is_active)
    }

    /// When libvirt has saved the state from which the VM's next start goes on. `None` without such a state.
    pub fn saved_at(&self, root: &Root) -> Option<SystemTime> {
        self.saved_state(root).metadata().ok()?.modified().ok()
    }

    /// Gives the file of the saved state a second name, which libvirt neither uses nor deletes. Returns that path.
    pub fn keep_saved_state(&self, root: &Root) -> Result<PathBuf, DiskError> {
        let state = self.saved_state(root);
        let saved_s = state.metadata().map_err(not_changed(&state))?.mtime();
        let kept = state.with_extension(format!("outdated-{saved_s}"));
        match fs::hard_link(&state, &kept) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(not_changed(&kept)(error)),
            _ => Ok(kept),
        }
    }

    fn saved_state(&self, root: &Root) -> PathBuf {
        root.below(SAVED).join(format!("{}.save", self.name))
    }

    /// The text of the VM's definition. `None` for a transient VM.
    pub fn definition(&self, root: &Root) -> Option<String> {
        fs::read_to_string(root.below(DEFINED).join(self.file_name())).ok()
    }

    /// Since when libvirt starts the VM at each boot of the host. `None` without `virsh autostart`.
    pub(crate) fn autostart_since(&self, root: &Root) -> Option<SystemTime> {
        root.below(DEFINED).join("autostart").join(self.file_name()).symlink_metadata().ok()?.modified().ok()
    }

    fn file_name(&self) -> String {
        format!("{}.xml", self.name)
    }
}

impl FromStr for Domain {
    type Err = DomainError;

    /// Parses a definition, or the state of an active VM, which contains one.
    fn from_str(xml: &str) -> Result<Domain, DomainError> {
        let document = Document::parse(xml)?;
        let top = document.root_element();
        let is_active = top.has_tag_name("domstatus");
        let domain = if is_active { child(top, "domain").ok_or(DomainError::Missing("domain"))? } else { top };
        let name = text_of(domain, "name").ok_or(DomainError::Missing("name"))?;
        let id = text_of(domain, "uuid").and_then(|id| id.parse().ok()).ok_or(DomainError::Missing("uuid"))?;
        let usage = match top.attribute("state") {
            _ if !is_active => DiskUsage::Defined,
            Some("running") => DiskUsage::Running,
            _ if is_paused_for_migration(top) => DiskUsage::Migrating,
            _ => DiskUsage::Paused,
        };
        let is_in_transit = usage == DiskUsage::Migrating || top.attribute("reason") == Some("starting up");
        let disks = children(domain, "devices").flat_map(|devices| children(devices, "disk"));
        let disks = disks.map(|disk| disk_of(disk, usage)).collect();
        let label = children(domain, "seclabel").find(|label| label.attribute("model") == Some("dac"));
        let account = label.and_then(|label| text_of(label, "label")).and_then(Account::of_label);
        let process = top.attribute("pid").and_then(|id| id.parse().ok());
        Ok(Domain { name: name.to_owned(), id, disks, account, is_active, is_in_transit, process })
    }
}

/// Whether a migration has paused a VM. A VM that was saved while it was paused has the same reason after its restore, but no job.
fn is_paused_for_migration(state: Node<'_, '_>) -> bool {
    let has_job = children(state, "job").any(|job| job.attribute("async").is_some_and(|kind| kind != "none"));
    has_job && state.attribute("reason").is_some_and(|reason| reason.starts_with("migrat"))
}

fn read_folder(dir: &Path) -> Vec<Domain> {
    let mut files = all_files(dir).unwrap_or_default();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "xml"));
    files.iter().filter_map(|file| fs::read_to_string(file).ok()?.parse().ok()).collect()
}

fn disk_of(disk: Node<'_, '_>, usage: DiskUsage) -> DomainDisk {
    let target = child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or_default();
    let path = match disk.attribute("type") {
        Some("vhostuser") => child(disk, "source").and_then(|source| source.attribute("path")),
        _ => None,
    };
    DomainDisk { target: target.to_owned(), socket: path.map(|path| without_var(Path::new(path))), usage }
}

/// Resolves the link `/var/run`, also for a socket that does not exist yet.
fn without_var(socket: &Path) -> PathBuf {
    match socket.strip_prefix("/var/run") {
        Ok(rest) => Path::new("/run").join(rest),
        Err(_) => socket.to_owned(),
    }
}

fn children<'a, 'x>(parent: Node<'a, 'x>, name: &'static str) -> impl Iterator<Item = Node<'a, 'x>> {
    parent.children().filter(move |node| node.has_tag_name(name))
}

fn child<'a, 'x>(parent: Node<'a, 'x>, name: &'static str) -> Option<Node<'a, 'x>> {
    children(parent, name).next()
}

fn text_of<'a>(parent: Node<'a, '_>, name: &'static str) -> Option<&'a str> {
    child(parent, name)?.text()
}

/// libvirt's folder with the states of the active VMs.
pub(super) const ACTIVE: &str = "/run/libvirt/qemu";
/// libvirt's folder for `virsh managedsave`.
const SAVED: &str = "/var/lib/libvirt/qemu/save";
/// libvirt's folder with the definitions.
const DEFINED: &str = "/etc/libvirt/qemu";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_vhost_user_disks_have_sockets() {
        let xml = "<domstatus><domain><name>a &amp; b</name><uuid>f19d4a8f-bac7-45e1-a2f5-3e0de495397c</uuid>
            <metadata><disk type='vhostuser'><source path='/run/sealblk/remark'/></disk></metadata>
            <devices>
              <disk type='file'><source file='/run/sealblk/file'/><target dev='vda'/></disk>
              <disk type='vhostuser'><source type='unix' path='/var/run/sealblk/a'/><target dev='vdb'/></disk>
              <interface type='vhostuser'><source type='unix' path='/run/sealblk/net'/></interface>
            </devices>
            <seclabel model='apparmor'><label>libvirt-1</label></seclabel>
            <seclabel model='dac'><label>+107:root</label></seclabel>
            </domain></domstatus>";
        let domain: Domain = xml.parse().unwrap();
        assert_eq!(domain.name, "a & b");
        assert_eq!(domain.sockets().collect::<Vec<_>>(), [Path::new("/run/sealblk/a")]);
        assert_eq!(domain.account, Some(Account { user: 107, group: 0 }));
        assert!(domain.is_active);
    }
}
