//! `sealblk volume create`: creates a volume in a folder, or a volume with copies on several nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args};
use uuid::Uuid;

use super::device_content::known_content;
use super::set::Switch;
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::{CliError, KeyArgs, TlsArgs, disk_args, duration, output, size, usage};
use disk_format::SectorSize;
use manager::Handle;
use manager::operations::create::{Content, Created, Image, NewCopies, NewDisk, NewPlace, create};
use manager::orders::{Order, Terms, give};
use manager::{ViewPlace, VolumeOptions};
use model::{DiskName, DriveClass, FailureMode, NodeName};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CreateArgs {
    /// Directory to create for the volume; a replicated volume takes --member or --view instead
    #[arg(required_unless_present_any = ["view", "members"])]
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
    /// Size of the disk, such as 10G. K, M, G and T (or KiB...) are powers of 1024; KB, MB, GB and TB are powers of
    /// 1000
    #[arg(long, value_parser = size::parse, required_unless_present_any = ["view", "from"], group = "sized")]
    size: Option<u64>,
    /// Raw or qcow2 image with the initial content. The disk is usable at once, and reads from the image until the fill
    /// is complete
    #[arg(long, value_name = "IMAGE", group = "sized", conflicts_with_all = ["device", "force"])]
    from: Option<PathBuf>,
    /// Take the image byte by byte, even if it looks like qcow2 or is compressed
    #[arg(long, requires = "from", conflicts_with = "device")]
    raw: bool,
    /// Size of a sector in bytes, which is also the unit of encryption: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", hide_possible_values = true, value_parser = sector_size_parser())]
    sector_size: Option<SectorSize>,
    /// Whether the disk has checksums [default: on, but off for a device]
    #[arg(long, value_name = "STATE")]
    checksums: Option<Switch>,
    /// Block device or file to store the disk on, instead of a sparse file in the directory
    #[arg(long, value_name = "PATH")]
    device: Option<PathBuf>,
    /// Use the device even if it contains a file system, another volume or other data, which the guest can overwrite
    #[arg(long, requires = "device")]
    force: bool,
}

/// The options for a volume with copies. The replica of each member creates the folder of its copy.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
struct NewCopiesArgs {
    /// Node that keeps a copy, with the address of its replica unless the site knows it; repeat it for each copy
    #[arg(long = "member", id = "members", value_name = MEMBER, group = "copies",
          requires = "sized", conflicts_with_all = ["dir", "device", "force"])]
    members: Vec<MemberArg>,
    /// Where to keep the list of copies: file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME. The last form names a
    /// Volume object; without --member that object must exist, and describes the volume
    #[arg(long, value_name = "PLACE", conflicts_with_all = ["dir", "device", "force"])]
    view: Option<ViewPlace>,
    /// Name of the disk in lists, metrics and commands, such as vm-7
    #[arg(long, conflicts_with = "dir")]
    name: Option<DiskName>,
    /// Keep the copies on drives of this class, such as nvme: see `sealblk drive list`
    #[arg(long, conflicts_with = "dir")]
    class: Option<DriveClass>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", default_value = "soft", requires = "copies")]
    failure_mode: FailureMode,
    /// How long a writer may answer reads without contact to the other copies. A new writer waits that long if it
    /// cannot reach them
    #[arg(long, value_name = "TIME", default_value = "4s", requires = "copies", value_parser = duration::parse)]
    lease: Duration,
    /// Node that may serve the volume without having a copy; repeatable. Only for volumes that are not encrypted: an
    /// encrypted volume can be served by every node that has the key
    #[arg(long = "writer", id = "writers", value_name = "NAME", requires = "copies")]
    writers: Vec<NodeName>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

pub fn run(args: &CreateArgs) -> Result<(), CliError> {
    let CreateArgs { dir, disk, key, replication } = args;
    let options = VolumeOptions {
        key: key.options(),
        cluster: key.cluster_options(),
        view: replication.view.clone(),
        tls: replication.tls.paths(),
        etcd: replication.etcd.options(),
        ..disk_args::options()
    };
    let members = member_arg::resolve(&replication.members, &options)?;
    let place = match dir {
        Some(dir) => {
            if !disk.force {
                check_device(disk.device.as_deref(), dir)?;
            }
            NewPlace::Folder { dir, device: disk.device.as_deref() }
        }
        None => NewPlace::Copies(NewCopies {
            id: Uuid::new_v4(),
            name: replication.name.clone(),
            members: &members,
            class: replication.class.clone().unwrap_or_default(),
            failure_mode: Some(replication.failure_mode),
            lease: Some(replication.lease),
            writers: &replication.writers,
        }),
    };
    let image = disk.from.as_deref().map(|path| Image { path, is_raw: disk.raw });
    let new = NewDisk { size_bytes: disk.size, sector_size: disk.sector_size, image, place };
    let created = create(&new, options.clone())?;
    report(&created)?;
    let Some(checksums) = disk.checksums else { return Ok(()) };
    let volume = match dir {
        Some(dir) => Handle::of_folder(dir.clone(), options),
        None => Handle::of_id(created.id, options),
    };
    Ok(give(&volume, &Order::SetSums(checksums == Switch::On), Terms::default())?)
}

/// Tells the user of a new volume.
pub(super) fn report(created: &Created) -> Result<(), CliError> {
    let content = match &created.content {
        Content::Empty => String::new(),
        Content::Reads(origin) => format!("it reads from {origin} until it is filled: see `sealblk disk fill`\n"),
        Content::Filled => "it is filled\n".to_owned(),
    };
    output::show(&format!("created volume {} {}\n{content}", created.id, created.site))
}

/// Fails if the device for a new volume in `dir` contains a file system, another volume or the like.
pub fn check_device(device: Option<&Path>, dir: &Path) -> Result<(), CliError> {
    let Some(device) = device else { return Ok(()) };
    match known_content(device, dir) {
        Ok(None) => Ok(()),
        Ok(Some(content)) => Err(CliError::Occupied { device: device.to_owned(), content }),
        Err(source) => Err(CliError::Open { path: device.to_owned(), source }),
    }
}

/// The parser of `--sector-size`.
pub fn sector_size_parser() -> impl TypedValueParser<Value = SectorSize> {
    PossibleValuesParser::new(["512", "4096"]).try_map(|text| {
        let bytes = text.parse::<u32>().map_err(|error| error.to_string())?;
        SectorSize::try_from(bytes).map_err(|error| error.to_string())
    })
}
