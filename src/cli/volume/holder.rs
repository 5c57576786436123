//! Finds the process of this host that has a volume open, if there is one.

use std::path::PathBuf;

use uuid::Uuid;

use super::claimed::ClaimArgs;
use super::named::{Named, VolumePlace};
use super::of_claim;
use crate::cli::{CliError, KeyArgs, ViewPlace};
use admin::client;
use admin::discovery::{SERVED, search};
use admin::volume_status::{ReplicationStatus, StatusSource, VolumeStatus};

/// A volume as a command line names it.
pub struct Disk<'a> {
    pub volume: &'a Named,
    pub key: &'a KeyArgs,
    pub copies: &'a ClaimArgs,
}

pub enum Holder {
    /// The process at this place.
    Process(PathBuf),
    /// A folder that no process serves.
    Folder(PathBuf),
    /// One copy of a replicated volume, as in a backup.
    Copy(PathBuf),
    /// The view of a replicated volume that is not served on this host.
    View { view: ViewPlace, id: Uuid, dir: Option<PathBuf> },
}

impl Disk<'_> {
    pub fn holder(&self) -> Result<Holder, CliError> {
        if let Named::Folder(path) | Named::Served(path) = self.volume
            && !matches!(client::volume_status(path), Ok(None))
            && (path.exists() || matches!(self.volume, Named::Served(_)))
        {
            return Ok(Holder::Process(path.clone()));
        }
        let claim = self.claim();
        if let Some(Named::Served(socket)) = claim {
            return Ok(Holder::Process(socket));
        }
        let served = |is_it: &dyn Fn(&VolumeStatus) -> bool| {
            let mut served = search(&[SERVED.into()]).served.into_iter();
            served.find(|(_, status)| is_it(status)).map(|(socket, _)| Holder::Process(socket))
        };
        let place = self.copies.place(claim.as_ref().unwrap_or(self.volume), self.key);
        let place = place.map_err(|source| match (&claim, self.volume) {
            // It may as well be a mistyped path, on a host without a cluster.
            (Some(_), Named::Folder(path)) => CliError::NoClaim { place: path.clone(), source: source.into() },
            _ => source,
        });
        Ok(match place? {
            VolumePlace::Folder(dir) if !dir.is_dir() => return Err(CliError::not_served_at(&dir)),
            VolumePlace::Folder(dir) if disk_format::read_view_record(&dir)?.is_some() => Holder::Copy(dir),
            // While its machine is off, a process does not listen in the folder.
            VolumePlace::Folder(dir) => disk_format::user_of(&dir)
                .and_then(|pid| served(&|status| status.device.process == pid))
                .unwrap_or(Holder::Folder(dir)),
            VolumePlace::Copies { view, id, dir } => {
                let is_writer = |copies: &ReplicationStatus| {
                    copies.source == StatusSource::Writer && copies.volume == id.to_string()
                };
                served(&|status| status.copies.as_ref().is_some_and(is_writer)).unwrap_or(Holder::View {
                    view,
                    id,
                    dir,
                })
            }
        })
    }

    /// The volume of a claim that is given as NAMESPACE/NAME: its socket, if it is served on this host.
    fn claim(&self) -> Option<Named> {
        let Named::Folder(path) = self.volume else { return None };
        let claim = of_claim::claim(path)?;
        let socket = of_claim::place(&claim.to_string()).ok().filter(|socket| socket != path);
        Some(socket.map_or(Named::Cluster(claim), Named::Served))
    }
}
