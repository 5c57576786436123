//! The hook that libvirt runs for a VM (<https://libvirt.org/hooks.html>).
//!
//! Before QEMU starts, the hook serves the VM's disks on this host, or fails the start. After QEMU has ended, the hook
//! detaches the disks that another host serves by then.

use std::path::Path;

use super::Domain;
use super::autostart::{self, Cause};
use super::notes::{Note, Notes};
use super::start::{Start, VmStart, disk_at, is_rival, is_writer, settled_status};
use crate::attach;
use crate::detach::{self, DetachRequest};
use crate::remove::{KeyFate, KeyKept};
use crate::{Caller, DiskError, Host, rekey};
use manager::Kind;

/// One call of the hook.
pub struct Hook<'a> {
    pub host: &'a Host,
    pub domain: &'a Domain,
    pub caller: &'a (dyn Caller + Sync),
}

/// The steps of a start.
impl Hook<'_> {
    /// Notes that the next start is that of a migration, which libvirt does not say then.
    pub fn migrate(&self) -> Result<(), DiskError> {
        self.notes().leave(Note::Incoming, &self.time_of_definition())
    }

    /// Notes the beginning of a start. The disks come later, as the administrator's own hooks may still serve them.
    pub fn prepare(&self) -> Result<(), DiskError> {
        self.notes().leave(Note::Starting, "")
    }

    /// Gives the VM its disks. A VM that starts with its host, and cannot have them yet, is [started later](autostart).
    pub fn start(&self) -> Result<(), DiskError> {
        let Hook { host, domain, .. } = *self;
        let notes = self.notes();
        let is_first = notes.read(Note::Tried).is_none();
        notes.leave(Note::Tried, "")?;
        // An offline migration leaves its note behind, and stores the definition.
        let is_incoming = notes.take(Note::Incoming) == Some(self.time_of_definition());
        let cause = Cause::of(&host.root, domain).filter(|_| !is_incoming);
        let is_at_boot = match cause {
            Some(Cause::Resumption) => is_first || autostart::is_resuming(host),
            Some(Cause::Autostart) => is_first && autostart::is_since_boot(&host.root, domain),
            None => false,
        };

        let start = VmStart { host, domain };
        let ready = if is_at_boot { start.check_ready() } else { Ok(()) };
        let provided =
            ready.and_then(|()| start.provide_disks(if is_incoming { Start::Incoming } else { Start::Usual }));
        match (provided, cause) {
            (Ok(()), _) => {
                notes.take(Note::Starting);
                notes.take(Note::Waiting);
                Ok(())
            }
            (Err(error), Some(cause)) if !is_rival(&error) => {
                autostart::defer(host, domain, cause, &error)?;
                Err(DiskError::VmStartsLater(Box::new(error)))
            }
            (Err(error), _) => Err(error),
        }
    }

    fn time_of_definition(&self) -> String {
        format!("{:?}", self.domain.defined_at(&self.host.root))
    }

    fn notes(&self) -> Notes {
        Notes::of(&self.host.root, self.domain.id)
    }
}

/// The steps after the end of a VM's QEMU.
impl Hook<'_> {
    /// Detaches the disks that have gone to another host with the VM.
    pub fn release(&self) {
        let notes = self.notes();
        notes.take(Note::Incoming);
        notes.take(Note::Reserving);
        if notes.take(Note::Starting).is_some() {
            return;
        }
        for socket in self.domain.sockets() {
            if let Err(error) = self.detach_if_moved(socket) {
                log::warn!("{} stays on this host: {error}", socket.display());
            }
        }
    }

    /// Detaches a disk that another host serves, if the next start would bring the disk back as it is.
    fn detach_if_moved(&self, socket: &Path) -> Result<(), DiskError> {
        let Some((name, disk)) = disk_at(self.host, socket)? else { return Ok(()) };
        let Some(id) = disk.replicated_id() else { return Ok(()) };
        // A writer with a copy of its own has heard of any later claim. So a plain shutdown never waits for etcd.
        if settled_status(socket).is_some_and(|status| is_writer(&status) && status.device.allocated_bytes.is_some()) {
            return Ok(());
        }
        let volume = self.host.volume_of(&disk)?;
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(()) };
        let own_node = replicated.host()?.node;
        let view = replicated.view()?;
        let Some(node) = view.serving_node().filter(|node| **node != own_node) else { return Ok(()) };
        if rekey::is_unfinished(self.host, &name) {
            return Ok(());
        }

        let detachment =
            detach::plan(self.host, &DetachRequest { name: name.clone(), keep_key: false, may_lose_old_keys: false })?;
        let is_key_wrapped =
            matches!(detachment.removal.key, KeyFate::OnlyWrapped(_) | KeyFate::Stays(KeyKept::NotUsual { .. }));
        if !is_key_wrapped || !detachment.lost.is_empty() || attach::id_in_site(self.host, &name)? != id {
            log::info!("disk {name} stays on standby, as only this host has its key, its name or some of its settings");
            return Ok(());
        }
        detachment.removal.carry_out(self.caller)?;
        log::info!("detached disk {name}, which node {node} serves now");
        Ok(())
    }
}
