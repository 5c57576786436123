//! Decides which snapshots of earlier backups to a target a run may delete.
//!
//! Another backup of the same volume may be running. A run on this host shows that it lives by a lock. A run on
//! another host shows only as an unfinished backup in the target, and only some time after its snapshot. So such a run
//! keeps its snapshot until a later backup has finished, and the target has no unfinished one.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use uuid::Uuid;

use crate::{Handle, Kind, ManagerError};
use backup::{Archive, Target, TargetPlace, snapshot_name};
use model::SnapshotName;

/// A backup that takes a snapshot of its own.
pub(super) struct Run {
    pub snapshot: SnapshotName,
    volume: Uuid,
    target: TargetPlace,
    /// The name of this host. `None` for a volume in one folder, which no other host backs up.
    host: Option<String>,
    /// The snapshot of the newest backup when this run began.
    base: Option<SnapshotName>,
    /// Whether the target had an unfinished backup of the volume then.
    has_rival: bool,
    _lock: Option<UnixListener>,
}

impl Run {
    /// Chooses a name for the snapshot, and locks that name.
    pub fn begin(volume: &Handle, target: &Target, base: Option<SnapshotName>) -> Result<Run, ManagerError> {
        let taken = crate::operations::snapshots::names(volume)?;
        let host = host_name(volume)?;
        let volume = volume.id()?;
        let has_rival = host.is_some() && !Archive::new(target, volume).backups()?.unfinished.is_empty();
        let target = target.place();
        let mount_point = super::mounts::mount_point_of(target);
        let snapshot = loop {
            let name = snapshot_name::generate(target, mount_point, host.as_deref().unwrap_or_default());
            if !taken.contains(&name) && base.as_ref() != Some(&name) && !is_running(volume, &name) {
                break name;
            }
        };
        let lock = lock(volume, &snapshot).ok();
        Ok(Run { snapshot, volume, target: target.clone(), host, base, has_rival, _lock: lock })
    }

    /// The snapshots to delete before this run takes its own. `all` are the volume's snapshots, oldest first.
    pub fn leftovers_at_start(&self, all: &[SnapshotName]) -> Vec<SnapshotName> {
        let mut leftovers = self.leftovers_among(all);
        match &self.base {
            Some(base) if all.contains(base) => leftovers.retain(|name| name != base),
            // The newest backup is that of another drive, or of another directory. The oldest snapshot is then most likely
            // that of this volume's last backup, and tells of its mount point and its line.
            _ if !leftovers.is_empty() => _ = leftovers.remove(0),
            _ => {}
        }
        leftovers
    }

    /// The snapshots to delete when this run has finished. The snapshot of a later run stays, as the next base.
    pub fn leftovers_at_end(&self, all: &[SnapshotName]) -> Vec<SnapshotName> {
        let earlier = all.iter().position(|name| *name == self.snapshot).unwrap_or(0);
        self.leftovers_among(&all[..earlier])
    }

    fn leftovers_among(&self, all: &[SnapshotName]) -> Vec<SnapshotName> {
        let base = all.iter().position(|name| Some(name) == self.base.as_ref());
        let mut leftovers = Vec::new();
        for (index, name) in all.iter().enumerate() {
            let has_ended = base.is_some_and(|base| index == base || (index < base && !self.has_rival));
            if snapshot_name::is_of_target(name, &self.target)
                && (has_ended || self.is_of_this_host(name))
                && !is_running(self.volume, name)
            {
                leftovers.push(name.clone());
            }
        }
        leftovers
    }

    fn is_of_this_host(&self, name: &SnapshotName) -> bool {
        self.host.as_ref().is_none_or(|host| snapshot_name::is_of_host(name, host))
    }
}

/// Whether a process of this host is making a backup of a volume.
pub fn is_under_way(volume: &Handle) -> Result<bool, ManagerError> {
    let id = volume.id()?;
    let snapshots = crate::operations::snapshots::names(volume)?;
    Ok(snapshots.iter().any(|snapshot| is_running(id, snapshot)))
}

/// A name that tells this host from the others that may back a replicated volume up. Pods share their certificate, and
/// hosts may share their name.
fn host_name(volume: &Handle) -> Result<Option<String>, ManagerError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
    let system = rustix::system::uname();
    Ok(Some(format!("{} {}", replicated.host()?.node, system.nodename().to_string_lossy())))
}

/// Takes the lock of a run. It is an abstract socket, which the kernel frees when the process is killed.
fn lock(volume: Uuid, snapshot: &SnapshotName) -> std::io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("sealblk/backups/{volume}/{snapshot}"))?)
}

fn is_running(volume: Uuid, snapshot: &SnapshotName) -> bool {
    lock(volume, snapshot).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_of_a_backup_that_may_still_run_stays() {
        let target: TargetPlace = "s3://backups/a".parse().unwrap();
        let volume = Uuid::new_v4();
        let of = |host: &str, number: u8| -> SnapshotName {
            let name = snapshot_name::generate(&target, None, host);
            format!("{}{number:04}", &name.as_str()[..name.as_str().len() - 4]).parse().unwrap()
        };
        let [overtaken, base, killed_here, runs_here, elsewhere, own, later] =
            [of("b", 1), of("b", 2), of("a", 3), of("a", 4), of("b", 5), of("a", 6), of("a", 7)];
        let _running = lock(volume, &runs_here).unwrap();
        let host = Some("a".to_owned());
        let mut run = Run {
            snapshot: own.clone(),
            volume,
            target,
            host,
            base: Some(base.clone()),
            has_rival: false,
            _lock: None,
        };

        let users = "monday".parse().unwrap();
        let mut all = vec![users, overtaken.clone(), base.clone(), killed_here.clone(), runs_here, elsewhere];
        assert_eq!(run.leftovers_at_start(&all), [overtaken.clone(), killed_here.clone()]);
        all.extend([own, later]);
        assert_eq!(run.leftovers_at_end(&all), [overtaken, base.clone(), killed_here.clone()]);
        assert_eq!(run.leftovers_at_start(&all[2..]), run.leftovers_at_start(&all)[1..]);
        assert!(!run.leftovers_at_start(&all[3..]).contains(&killed_here));
        run.has_rival = true;
        assert_eq!(run.leftovers_at_end(&all), [base, killed_here]);
    }
}
