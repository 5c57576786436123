//! A volume as `delete`, `import` and `export` take it: in one folder, or with copies on several nodes.
#![allow(dead_code)]

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use uuid::Uuid;

use crate::cli::cluster::follow_noted_moves;
use crate::cli::view_args::OfPlace;
use crate::cli::view_args::{EtcdArgs, volume_name};
use crate::cli::{CliError, KeyArgs, TlsArgs, ViewPlace, by_name};
use cluster_names::name::system_namespace;
use disk_format::{LockMode, Store};
use manager::in_cluster;
use model::DiskName;
use view_store::kubernetes::VolumeName;

/// A volume on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Named {
    /// The folder of a volume, or of the copy on this node.
    Folder(PathBuf),
    /// The id of a replicated volume.
    Id(Uuid),
    /// The `Volume` object of a cluster.
    Cluster(VolumeName),
    /// A replicated volume that has this name, as far as this host knows.
    Name(DiskName, Uuid),
    /// The socket of a disk that was named by its name, and is served.
    Served(PathBuf),
}

impl From<PathBuf> for Named {
    fn from(dir: PathBuf) -> Named {
        Named::Folder(dir)
    }
}

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Named::Folder(path) | Named::Served(path) => path.display().fmt(f),
            Named::Name(name, _) => write!(f, "volume {name}"),
            Named::Id(id) => write!(f, "volume {id}"),
            Named::Cluster(name) => write!(f, "volume {name}"),
        }
    }
}

/// Where the copies of a replicated volume are, and how to reach them.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
pub struct CopiesArgs {
    /// For a replicated volume: where the list of copies is kept, file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", group = "view_place")]
    pub view: Option<ViewPlace>,
    #[command(flatten)]
    pub tls: TlsArgs,
    #[command(flatten)]
    pub etcd: EtcdArgs,
}

/// Where a volume is.
pub enum VolumePlace {
    /// In one folder.
    Folder(PathBuf),
    /// On several nodes, which the view of this volume names. `dir` is a copy on this node, if the user has named it.
    Copies { view: ViewPlace, id: Uuid, dir: Option<PathBuf> },
}

/// The parser of an argument that names a volume in one of several ways. An argument that is not UTF-8 can only be a path.
pub fn or_path<T>(parse: fn(&str) -> Result<T, String>) -> impl TypedValueParser<Value = T>
where
    T: From<PathBuf> + Clone + Send + Sync + 'static,
{
    OsStringValueParser::new().try_map(move |word: OsString| match word.to_str() {
        Some(text) => parse(text),
        None => Ok(PathBuf::from(word).into()),
    })
}

/// Parses a volume as [`named`] does, but prefers the socket of a disk that is served.
pub fn served_or_named(text: &str) -> Result<Named, String> {
    let is_served = |place: &PathBuf| !place.is_dir() && !matches!(admin::client::volume_status(place), Ok(None));
    by_name::place(text)?.filter(is_served).map_or_else(|| named(text), |socket| Ok(Named::Served(socket)))
}

/// Parses a volume as [`named_by_itself`] does, or the name of a disk's settings file.
pub fn named(text: &str) -> Result<Named, String> {
    let Some(disk) = by_name::disk(text)? else { return named_by_itself(text) };
    match (disk.dir, disk.id, disk.object) {
        (Some(dir), ..) => Ok(Named::Folder(dir)),
        (None, Some(id), _) => Ok(Named::Id(id)),
        (None, None, Some(object)) => volume_name(&object).map(Named::Cluster),
        (None, None, None) => Err(format!("the settings of disk {text} name no volume")),
    }
}

/// Parses a volume: `kubernetes:NAMESPACE/NAME` or a folder; if there is no such folder, the id or name of a replicated one.
pub fn named_by_itself(text: &str) -> Result<Named, String> {
    if let Some(name) = by_name::name(text).filter(|_| Uuid::try_parse(text).is_err())
        && let Some(volume) = by_name::replicated(&name)?
    {
        by_name::disk(text)?.map_or(Ok(()), |disk| volume.check_is_of(&disk))?;
        return Ok(Named::Name(name, volume.id));
    }
    if text.starts_with("kubernetes:") {
        return volume_name(text).map(Named::Cluster);
    }
    Ok(id_in(text.as_ref()).map_or_else(|| Named::Folder(text.into()), Named::Id))
}

/// The id that an argument is, unless there is such a file.
pub fn id_in(argument: &Path) -> Option<Uuid> {
    Uuid::try_parse(argument.to_str()?).ok().filter(|_| !argument.exists())
}

impl CopiesArgs {
    /// Finds out where a volume is. Only a writer notes new addresses in a view, and a deleted parent never has one: so in a
    /// cluster this process goes by the driver's notices from now on.
    ///
    /// # Errors
    ///
    /// [`CliError::Usage`] for options that are missing, and errors of reading the folder or the object.
    pub fn place(&self, named: &Named, key: &KeyArgs) -> Result<VolumePlace, CliError> {
        let is_cluster = matches!(named, Named::Cluster(_));
        key.check_cluster(is_cluster, self.view.as_ref())?;
        self.etcd.check(self.view.as_ref());
        let needless = |option: &str| CliError::Usage(format!("{option} has no effect here: leave it out"));
        match (named, &self.view) {
            (Named::Cluster(_), Some(_)) => Err(needless("--view")),
            (Named::Cluster(name), None) => {
                let id = in_cluster(name, &key.cluster()).volume_id()?;
                let id = id.ok_or_else(|| CliError::NotMade { volume: name.clone() })?;
                follow_noted_moves(&key.cluster().access, &system_namespace());
                Ok(VolumePlace::Copies { view: ViewPlace::Kubernetes(name.clone()), id, dir: None })
            }
            (Named::Id(id), Some(view)) => Ok(VolumePlace::Copies { view: view.clone(), id: *id, dir: None }),
            (Named::Id(_), None) => Err(CliError::Usage("a volume's id needs --view".to_owned())),
            (Named::Name(name, id), Some(view)) => {
                if view.of(*id, &key.cluster(), &self.etcd).read()?.name.as_ref() != Some(name) {
                    return Err(CliError::Renamed { volume: *id, name: name.clone() });
                }
                Ok(VolumePlace::Copies { view: view.clone(), id: *id, dir: None })
            }
            (Named::Name(..), None) => Err(CliError::Usage("a replicated volume needs --view".to_owned())),
            (Named::Served(socket), _) => Err(CliError::NoneServed { socket: socket.clone() }),
            (Named::Folder(dir), Some(view)) => {
                let id = Store::open(dir, LockMode::Inspect)?.superblock().id;
                Ok(VolumePlace::Copies { view: view.clone(), id, dir: Some(dir.clone()) })
            }
            (Named::Folder(_), None) if self.tls.is_given() => Err(needless("--tls-cert without --view")),
            (Named::Folder(dir), None) => Ok(VolumePlace::Folder(dir.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_a_folder_an_id_or_an_object() {
        let id = "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";
        assert_eq!(named(id), Ok(Named::Id(id.parse().unwrap())));
        assert_eq!(named("disk"), Ok(Named::Folder("disk".into())));
        assert_eq!(named(&format!("node-a/{id}")), Ok(Named::Folder(format!("node-a/{id}").into())));
        assert_eq!(named("kubernetes:vms/disk"), Ok(Named::Cluster("vms/disk".parse().unwrap())));
        assert!(named("kubernetes:disk").is_err());
    }
}
