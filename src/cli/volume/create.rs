//! `sealblk volume create`: creates a volume in a folder, or one with copies on several nodes.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use uuid::Uuid;

use super::device_content::known_content;
use super::spec_key::{key_place, spec_key};
use crate::cli::tls_args::own_name;
use crate::cli::view_args::EtcdArgs;
use crate::cli::view_args::OfPlace;
use crate::cli::{CliError, KeyArgs, TlsArgs, ViewPlace, duration, outdated, output, size, usage};
use crypto::xts::XtsKey;
use disk_format::SectorSize;
use manager::copies::create::{Maker, NewVolume};
use manager::copies::origin::Host;
use manager::folder_clone;
use manager::{ManagerError, in_cluster};
use model::{DiskName, FailureMode, NewMember, NodeName};
use tls::Reloading;
use view_store::kubernetes::Spec;
use view_store::{ClusterVolume, ViewStore};
use volume::origin::NewOrigin;
use volume::{Creation, Volume};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CreateArgs {
    /// Folder to create for the volume; a replicated one has --view instead
    #[arg(required_unless_present = "view")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    disk: NewDiskArgs,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    replication: NewCopiesArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume create disk --size 10G --key file:key.yaml
  sealblk volume create disk --from debian.qcow2 --size 10G --key file:key.yaml
  sealblk volume create --size 10G --key file:key.yaml --view file:views \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

/// The disk that the guest will get.
#[derive(Args)]
#[command(next_help_heading = "Disk", group = ArgGroup::new("sized").multiple(true))]
struct NewDiskArgs {
    /// Size of the disk, such as 10G. K, M, G and T (or KiB...) are powers of 1024; KB, MB, GB and TB are powers of 1000
    #[arg(long, value_parser = size::parse, required_unless_present_any = ["view", "from"], group = "sized")]
    size: Option<u64>,
    /// Raw or qcow2 image that the disk begins as. It is ready at once, and reads the file until it is filled
    #[arg(long, value_name = "IMAGE", group = "sized", conflicts_with_all = ["device", "force"])]
    from: Option<PathBuf>,
    /// Take the image byte by byte, even if it looks like qcow2 or is compressed
    #[arg(long, requires = "from", conflicts_with = "device")]
    raw: bool,
    /// Size of a sector in bytes, which is also the unit of encryption: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", hide_possible_values = true,
          value_parser = PossibleValuesParser::new(["512", "4096"]).try_map(|text| sector_size(&text)))]
    sector_size: Option<SectorSize>,
    /// Block device or file to store the disk on, instead of a sparse file in the folder
    #[arg(long, value_name = "PATH")]
    device: Option<PathBuf>,
    /// Use the device even if it has a file system, another volume or the like, which the guest can overwrite
    #[arg(long, requires = "device")]
    force: bool,
}

/// For a volume with several copies, each in a folder that its node's replica creates.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
pub struct NewCopiesArgs {
    /// Node that keeps a copy, the address of its replica, and perhaps the node's zone; repeat it for each copy
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member,
          requires_all = ["view_place", "sized"])]
    members: Vec<NewMember>,
    /// Where to keep the list of copies: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME. The last one names a
    /// Volume object; without --member it must exist, and describes the volume
    #[arg(long, value_name = "PLACE", group = "view_place", conflicts_with_all = ["dir", "device", "force"])]
    view: Option<ViewPlace>,
    /// Name of the disk in lists, metrics and commands, such as vm-7
    #[arg(long, requires = "view_place")]
    name: Option<DiskName>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", default_value = "soft", requires = "members")]
    failure_mode: FailureMode,
    /// How long a writer may answer reads without contact to the other copies. A new writer waits that long if it cannot
    /// reach them
    #[arg(long, value_name = "TIME", default_value = "4s", requires = "members", value_parser = duration::parse)]
    lease: Duration,
    /// Node that may serve the volume without having a copy; repeatable. Only for volumes that are not encrypted: others
    /// can be served by every node that has the key
    #[arg(long = "writer", id = "writers", value_name = "NAME", requires = "members")]
    writers: Vec<NodeName>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

pub fn run(args: &CreateArgs) -> Result<(), CliError> {
    output::print(&create(args, Uuid::new_v4())?)
}

/// Creates the volume, which gets this id if it is replicated. Returns a line for the user.
pub fn create(args: &CreateArgs, id: Uuid) -> Result<String, CliError> {
    args.key.check_cluster(false, args.replication.view.as_ref())?;
    let sector_size = args.disk.sector_size.unwrap_or(SectorSize::Bytes512);
    let node = args.disk.from.as_ref().filter(|_| args.dir.is_none()).map(|_| own_name(&args.replication.tls.open()?));
    let node = node.transpose()?;
    let origin = args.disk.from.as_ref().map(|image| NewOrigin::of_image(image, args.disk.raw, sector_size, node));
    let origin = origin.transpose().map_err(CliError::Image)?;
    let size = args.disk.size.or(origin.as_ref().map(NewOrigin::size_bytes));
    let remark = origin.as_ref().map_or(String::new(), needs);
    if let Some(dir) = &args.dir {
        args.replication.warn();
        let size_bytes = size.ok_or_else(|| CliError::Usage("give --size".to_owned()))?;
        let device = args.disk.device.as_deref();
        if let Some(path) = device.filter(|_| !args.disk.force) {
            let content =
                known_content(path, dir).map_err(|source| CliError::Open { path: path.to_owned(), source })?;
            if let Some(content) = content {
                return Err(CliError::Occupied { device: path.to_owned(), content });
            }
        }
        let creation = Creation { size_bytes, sector_size, device };
        let id = match (&origin, args.key.load()?) {
            (Some(origin), key) => folder_clone::create(dir, creation, key.as_ref(), origin)?,
            (None, key) => Volume::create(dir, creation, key.as_ref())?.id,
        };
        return Ok(format!("created volume {id} in {}\n{remark}", dir.display()));
    }
    let NewCopiesArgs { members, view: Some(place), etcd, failure_mode, lease, writers, tls, name } = &args.replication
    else {
        return Err(CliError::Usage("--member needs --view".to_owned()));
    };
    etcd.check(Some(place));
    check_name(name.as_ref(), place)?;
    if !writers.is_empty() && !args.key.is_no_encryption() {
        outdated::warn("--writer");
    }
    let tls = tls.open()?;
    let cluster = args.key.cluster();
    let object = if let ViewPlace::Kubernetes(name) = place { Some(in_cluster(name, &cluster)) } else { None };
    let (spec, key) = match (&object, size) {
        (_, Some(size_bytes)) if !members.is_empty() => {
            let key = args.key.load()?;
            let source = args.key.source()?;
            let spec = Spec {
                encrypted: key.is_some(),
                key: object.as_ref().and_then(|object| key_place(&object.name, source)),
                writers: writers.clone(),
                failure_mode: *failure_mode,
                lease_milliseconds: lease.as_millis() as u32,
                ..Spec::new(size_bytes, sector_size.bytes(), members.clone())
            };
            (spec, key)
        }
        (Some(_), None) if args.disk.sector_size.is_some() => {
            let what = "the sector size comes from the Volume object: leave --sector-size out";
            return Err(CliError::Usage(what.to_owned()));
        }
        (Some(object), None) => {
            let (spec, view) = object.read()?;
            if view.is_some() {
                return Err(CliError::VolumeExists { volume: object.name.clone() });
            }
            if let Some(source) = &spec.source {
                let (name, snapshot) = (&object.name, &source.snapshot);
                return Err(CliError::Usage(format!(
                    "volume {name} is a clone of {snapshot}, and would be empty. If it was in use, see `sealblk volume \
                     restore-view`. Otherwise remove its object, and clone again"
                )));
            }
            let key = spec_key(&object.name, &spec, &args.key, None)?;
            (spec, key)
        }
        _ => {
            return Err(CliError::Usage(
                "give --size and --member, or neither of them and the --view of an existing Volume object".to_owned(),
            ));
        }
    };
    let new = NewCopies { id, spec: &spec, key: key.as_ref(), name: name.clone(), origin: origin.as_ref(), host: None };
    let object = object.as_ref().map(|object| (object, !members.is_empty()));
    Ok(new.create(&tls, &mut *place.of(id, &cluster, etcd), object)? + &remark)
}

/// What the user has to know of a new clone.
pub(super) fn needs(origin: &NewOrigin) -> String {
    format!("it reads from {} until it is filled: see `sealblk volume fill`\n", origin.source())
}

/// A replicated volume that is to be created.
pub(super) struct NewCopies<'a> {
    pub id: Uuid,
    pub spec: &'a Spec,
    pub key: Option<&'a XtsKey>,
    pub name: Option<DiskName>,
    pub origin: Option<&'a NewOrigin>,
    /// For the clone of a snapshot.
    pub host: Option<&'a Host>,
}

impl NewCopies<'_> {
    /// Returns a line for the user. In a cluster there is the `object` for the view, and whether that is to be made.
    pub fn create(
        self,
        tls: &Reloading,
        views: &mut dyn ViewStore,
        object: Option<(&ClusterVolume, bool)>,
    ) -> Result<String, CliError> {
        let (NewCopies { id, spec, key, name, origin, host }, configs) = (self, tls.current());
        // Replicas take the order from a member, or from a node that names itself and has the key.
        let is_member = spec.members.iter().any(|member| configs.names.has(member.node.as_str()));
        let own = if is_member { None } else { Some(own_name(tls)?) };
        if let Some(node) = own.as_ref().filter(|_| key.is_none()) {
            let what = format!("only a member can create a volume without encryption, and this is node {node}");
            return Err(CliError::Usage(what));
        }
        let maker = Maker { name: own.as_ref(), configs: &configs, time_each: TIME_EACH };
        let new = NewVolume::plan(id, spec, key, maker)?.named(name).cloning(origin, key)?;
        new.check_nodes()?;
        if let Some((object, is_new)) = object {
            if is_new {
                object.create(spec)?;
            }
            object.protect()?;
        }
        let created = match host {
            Some(host) => host.create(&new, views, key),
            None => new.create(views),
        };
        if let Err(error) = created {
            // The same command can be given again only without the object that this one has made.
            if let Some((object, true)) = object.filter(|_| !matches!(error, ManagerError::FirstView { .. }))
                && let Err(error) = object.withdraw()
            {
                log::warn!("{error}");
            }
            return Err(error.into());
        }
        let nodes: Vec<&str> = spec.members.iter().map(|member| member.node.as_str()).collect();
        Ok(format!("created volume {id} on {}\n", nodes.join(", ")))
    }
}

/// Whether there may be a volume although [`create`] has failed.
pub fn may_exist(error: &CliError) -> bool {
    matches!(error, CliError::Unfilled { .. }) || matches!(error, CliError::Manager(error) if error.may_have_created())
}

/// Fails for a name that the place of the view cannot keep.
pub(super) fn check_name(name: Option<&DiskName>, place: &ViewPlace) -> Result<(), CliError> {
    match (name, place) {
        (Some(_), ViewPlace::Kubernetes(object)) => {
            Err(CliError::Usage(format!("the volume has the name of its object, {object}: leave --name out")))
        }
        _ => Ok(()),
    }
}

impl NewCopiesArgs {
    /// Warns of the options that have no effect on a volume in one folder.
    fn warn(&self) {
        outdated::warn_of_certificate(&self.tls);
        self.etcd.check(None);
    }
}

fn sector_size(text: &str) -> Result<SectorSize, String> {
    let bytes: u32 = text.parse().map_err(|error| format!("{error}"))?;
    SectorSize::try_from(bytes).map_err(|error| error.to_string())
}

/// Parses a member.
pub fn member(text: &str) -> Result<NewMember, String> {
    let no_member = || format!("write {MEMBER}");
    let (node, rest) = text.split_once('=').ok_or_else(no_member)?;
    let node = node.parse().map_err(|error| format!("{error}"))?;
    let (address, zone) = match rest.split_once(',') {
        Some((address, more)) => (address, Some(more.strip_prefix("zone=").ok_or_else(no_member)?)),
        None => (rest, None),
    };
    let zone = zone.map(str::parse).transpose().map_err(|error| format!("{error}"))?;
    Ok(NewMember { node, address: address.to_owned(), zone })
}

/// The form of a member on the command line.
pub const MEMBER: &str = "NAME=HOST:PORT[,zone=ZONE]";

/// How long a node may take to create a copy.
pub(super) const TIME_EACH: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_parsed() {
        let NewMember { node, address, zone } = member("node-a=10.0.0.1:7420").unwrap();
        assert_eq!((node.as_str(), address.as_str(), zone), ("node-a", "10.0.0.1:7420", None));
        let in_zone = member("node-a=[fe80::1%eth0]:7420,zone=eu-1a").unwrap();
        assert_eq!((in_zone.address.as_str(), in_zone.zone), ("[fe80::1%eth0]:7420", Some("eu-1a".parse().unwrap())));
        for text in
            ["", "node-a", "Node=1:1", "=10.0.0.1:7420", "a=b:1,", "a=b:1,zone=", "a=b:1,rack=c", "a=b:1,zone=c,d"]
        {
            assert!(member(text).is_err(), "{text}");
        }
    }
}
