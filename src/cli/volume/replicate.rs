//! `sealblk volume replicate`: gives a volume in one folder copies on other nodes.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::create::{MEMBER, TIME_EACH, check_name, member};
use super::spec_key::key_place;
use crate::cli::installed::VOLUMES;
use crate::cli::view_args::EtcdArgs;
use crate::cli::{CliError, KeyArgs, TlsArgs, ViewPlace, duration, output, usage};
use admin::client::replica_status;
use provision::create::Maker;
use provision::in_cluster;
use provision::replicate::Replication;
use replication::view::{DiskName, FailureMode, NewMember};
use store::Cipher;
use view_store::kubernetes::{Size, Spec};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ReplicateArgs {
    /// Folder of the volume, which no process may serve. It becomes this node's copy, and moves into --root
    dir: PathBuf,
    /// Node that keeps a copy, the address of its replica, and perhaps the node's zone; repeat it for each copy, also for this node
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member, required = true)]
    members: Vec<NewMember>,
    /// Where to keep the list of copies: file:DIR, etcd:URL,... or, as a new Volume object, kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    view: ViewPlace,
    /// Name of the disk in lists, metrics and commands [default: that of its folder]
    #[arg(long)]
    name: Option<DiskName>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    #[arg(long, value_name = "MODE", default_value = "soft")]
    failure_mode: FailureMode,
    /// How long a writer may answer reads without contact to the other copies
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = duration::parse)]
    lease: Duration,
    /// Where the replica of this node keeps its copies
    #[arg(long, value_name = "DIR", default_value = VOLUMES)]
    root: PathBuf,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume replicate /var/lib/sealblk/vm-1 --key file:key.yaml \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420
  sealblk volume replicate disk --root node-a --key file:key.yaml \\
      --member node-a=10.0.0.1:7420 --member node-b=10.0.0.2:7420 \\
      --view file:views --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem";

pub fn run(args: &ReplicateArgs) -> Result<(), CliError> {
    let ReplicateArgs { dir, members, view: place, root, etcd, .. } = args;
    args.key.check_cluster(false, Some(place))?;
    etcd.check(Some(place));
    check_name(args.name.as_ref(), place)?;
    let superblock = store::read_superblock(dir)?;
    let replica = replica_status(root).map_err(|source| CliError::ReplicaStatus { root: root.clone(), source })?;
    let own_names = replica.ok_or_else(|| CliError::NoReplica { root: root.clone() })?.nodes;
    let Some(own) = members.iter().find(|member| own_names.iter().any(|name| name == member.node.as_str())) else {
        return Err(CliError::Usage(format!("give a --member for this node, {}, too", own_names.join(" or "))));
    };
    let (key, cluster, configs) = (args.key.load()?, args.key.cluster(), args.tls.open()?.current());
    let object = if let ViewPlace::Kubernetes(name) = place { Some(in_cluster(name, &cluster)) } else { None };
    let source = args.key.source()?;
    let spec = Spec {
        size: Size(superblock.size_bytes),
        sector_size: superblock.sector_size.bytes(),
        encrypted: superblock.cipher != Cipher::None,
        key: object.as_ref().and_then(|object| key_place(&object.name, source)),
        claim: None,
        has_own_key: false,
        members: members.clone(),
        writers: Vec::new(),
        failure_mode: args.failure_mode,
        below_min: Default::default(),
        lease_milliseconds: args.lease.as_millis() as u32,
        limits: Default::default(),
    };
    let of_folder = || dir.file_name()?.to_str()?.parse().ok().filter(|_| object.is_none());
    let replication = Replication {
        dir,
        root,
        key: key.as_ref(),
        node: &own.node,
        spec: &spec,
        name: args.name.clone().or_else(of_folder),
        maker: Maker { name: None, configs: &configs, time_each: TIME_EACH },
    };
    let id = superblock.id;
    let copy = replication.carry_out(&mut *place.of(id, &cluster, etcd), object.as_ref())?;
    output::show(&format!(
        "volume {id} is replicated, and its copy on this node is {}\n\
         Serve it with `id: {id}` in place of `dir:`. The other copies sync then\n",
        copy.display()
    ))
}
