//! Why a command for a site has failed.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::SiteNode;
use crate::invitation::InvitationError;
use crate::node::HostAddress;
use crate::reach::Obstacle;
use host_disks::DiskError;
use host_disks::systemd::{NoServices, ServiceError};
use keys::KeyError;
use keys::ring::KeyId;
use manager::ManagerError;
use model::NodeName;
use replication_io::transport::OpenError;
use tls::FilesError;
use tls::authority::AuthorityError;
use view_store::ViewStoreError;

/// Why a command for a site has failed. Its text is the line that the user sees.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    Store(#[from] ViewStoreError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Certificate(#[from] FilesError),
    #[error(transparent)]
    Invitation(#[from] InvitationError),
    #[error("cannot manage the services of a site: {0}")]
    NoServices(#[from] NoServices),
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error("cannot read or write {}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },

    #[error("this host does not have the address {address}: give the command on the host that has it")]
    OtherAddress { address: HostAddress },
    #[error("this host is {node}: to change its address, run `sealblk site move {address}`")]
    HasMoved { node: SiteNode, address: HostAddress },
    #[error("{address} does not lead {other} to this host, as {other} {obstacle}")]
    NotReached { address: HostAddress, other: NodeName, obstacle: Obstacle },
    #[error(
        "{address} is a loopback address on this host, and no other host confirms that it leads here: give the name this \
         host's real address in /etc/hosts, or use an IP address"
    )]
    LoopbackName { address: HostAddress },
    #[error("cannot listen on {address}: {source}: stop the program that has this port")]
    PortTaken { address: SocketAddr, source: io::Error },
    #[error(
        "etcd is not installed: run `apt install etcd-server`, or put any etcd from 3.4 to 3.7 into /usr/local/bin"
    )]
    NoEtcd,
    #[error("cannot add the user etcd: {reason}")]
    NoEtcdUser { reason: String },
    #[error("etcd does not run on this host, as `etcd --version` fails: install it again")]
    BrokenEtcd,
    #[error("etcd {version} cannot add a member without a risk to its majority: install etcd 3.4 or later")]
    OldEtcd { version: String },
    #[error("this host has an etcd that sealblk has not set up, as {0}")]
    ForeignEtcd(#[from] ForeignEtcd),
    #[error("{} is from another setup, and is not overwritten: move the file away", .path.display())]
    ForeignFile { path: PathBuf },
    #[error("{} has the setting `{name}`, so this host is set up by hand: remove that setting", .file.display())]
    ForeignSetting { file: PathBuf, name: &'static str },
    #[error(
        "the wrapping key {stolen} was stolen with a host, and must wrap nothing again: give the later file, with the key {of_site}, \
         to `sealblk key load` first. If no host was stolen, load the earlier file with --replace --yes"
    )]
    StolenWrappingKey { stolen: KeyId, of_site: KeyId },
    #[error("cannot take over the VMs of {node}: {reason}")]
    VmsNotTaken { node: NodeName, reason: crate::take_over::TakeOverRefusal },
    #[error("this host is already {node}: `sealblk site leave` undoes that")]
    OtherNode { node: SiteNode },
    #[error("this host belongs to another site, whose authority is in {}: see `sealblk site leave`. If the site was just recovered, try again in a minute", .file.display())]
    OtherSite { file: PathBuf },
    #[error(
        "the site still runs on {}, so nothing was changed. Run `sealblk site invite {} {} | ssh root@{} sealblk site join` there. If \
         etcd has no majority, first run `sealblk site recover` there",
        .running.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", "), .node.name, .node.address, .node.address
    )]
    OthersRun { running: Vec<NodeName>, node: SiteNode },
    #[error("the site's wrapping key has changed since this invitation was made: make a new one")]
    OutdatedInvitation,
    #[error("the invitation has another wrapping key than {}: move the wrong one away", .file.display())]
    OtherWrappingKey { file: PathBuf },
    #[error("{node} has another wrapping key than this host: see `sealblk status`")]
    KeysDiffer { node: NodeName },
    #[error(transparent)]
    Wrapping(Box<DiskError>),
    #[error("`sealblk site {command}` has not ended on this host: give that command again")]
    Unfinished { command: &'static str },
    #[error("this host is not part of a site that `sealblk site init` has made")]
    NoSite,
    #[error(
        "this host cannot make certificates, as there is no {}. On another host, `sealblk site invite` makes them, \
         also for a node that has joined",
        .file.display()
    )]
    NoAuthority { file: PathBuf },
    #[error("the site's authority has expired, or this host's clock is wrong")]
    AuthorityExpired,
    #[error("node {node} has the address {address}: if that node is gone, run `sealblk node remove {node}` first")]
    NodeExists { node: NodeName, address: String },
    #[error("node {node} was invited for storage only: add --storage-only, or --with-keys to let it read all disks")]
    StorageOnly { node: NodeName },
    #[error("without etcd, it is not known whether node {node} may have the keys: add --storage-only or --with-keys")]
    RoleUnknown { node: NodeName },
    #[error(
        "this host cannot use the site's etcd: {0}. Check the network and this host's clock, or make a new invitation"
    )]
    Unreachable(#[source] Box<ManagerError>),
    #[error("this host's replica does not answer: {0}: see `journalctl -u sealblk-replica`")]
    NoReplica(#[source] Box<OpenError>),
    #[error("this host cannot leave its site, as {0}")]
    Needed(#[from] Need),
    #[error(
        "this host's defaults have no `view`, so the site cannot be asked: give `sealblk site join` or `site init` again"
    )]
    NoView,
    #[error("etcd has no majority")]
    NoMajority,
    #[error("the members of etcd have different data, so none is added or replaced: see `sealblk status`")]
    MembersDiffer,
    #[error("etcd does not have the members that it should have yet: see `journalctl -u sealblk-site` on each host")]
    Unsettled,
    #[error("the defaults name an etcd from before the site's last recovery: invite this host again")]
    EarlierEtcd,

    #[error("etcd has its majority, so there is nothing to recover: see `sealblk status`")]
    HasMajority,
    #[error("the site works on another host, which has recovered it or removed this host: see `sealblk status`")]
    RecoveredElsewhere,
    #[error("this host is not part of a site, and there is no {}: mount the drive of a node there", .path.display())]
    NoDump { path: PathBuf },
    #[error("the drive is that of {node}: name this host's address, as in `sealblk site recover {}=ADDRESS`", .node.name)]
    DriveOfOtherAddress { node: SiteNode },
    #[error("this host's replica does not answer: see `journalctl -u sealblk-replica`")]
    OwnReplicaSilent,
    #[error("the site has no node {node}")]
    UnknownNode { node: NodeName },
    #[error("etcd has to be built anew, and some disks would lose copies or writes: `sealblk site recover` names them")]
    MoveLoses,

    #[error(
        "node {node} cannot take part, as its service sealblk-site has not reported: upgrade sealblk there, or run \
         `sealblk node remove {node}`"
    )]
    Untended { node: NodeName },
    #[error(
        "the site has the wrapping key {of_site}, and this host has also got {other}, which the site does not know. Run \
         `sealblk key load FILE --replace --yes` with the file of the key that the site is to have: {other} only if that is of a LATER \
         rotation of THIS site, and else {of_site}"
    )]
    UnclearKeyOrder { of_site: KeyId, other: KeyId },
    #[error(
        "the new authority waits for {}. The hosts go on by themselves once these are back or removed",
        .nodes.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
    )]
    AuthorityWaits { nodes: Vec<NodeName> },
    #[error("the site's authority is being replaced: `sealblk site replace-ca` waits for the end of that")]
    AuthorityChanges,
    #[error("etcd names a next authority that no key of the site has signed, so that authority is not trusted")]
    SuccessorUnsigned,
    #[error("the answer to the theft of {node} has not ended: run `sealblk site shut-out {node}`")]
    TheftUnanswered { node: NodeName },
    #[error("this host is {node}: run this command on a host that you still have")]
    OwnNode { node: NodeName },
    #[error("node {node} runs an earlier release, which cannot take part: upgrade it, or remove it")]
    EarlierRelease { node: NodeName },
    #[error("this invitation only brings a new authority to a host that is that node already")]
    NoMember,
    #[error("this invitation is outdated, as this host has had its authority or a later one: destroy it")]
    AnswerOutdated,
    #[error("{} does not open the key of the site's new authority, so that authority is not trusted", .file.display())]
    SuccessorUnopened { file: PathBuf },
}

/// Why a site still needs a host.
#[derive(Debug, thiserror::Error)]
pub enum Need {
    #[error("it has the disk {0}: run `sealblk disk detach {0}`")]
    Disk(String),
    #[error("it is the last node, and the site has disks: see `sealblk disk list --all`")]
    LastNode,
    #[error("it is still a node: run `sealblk node drain {0}`, and then `sealblk node remove {0}`")]
    Node(NodeName),
    #[error("some of its copies are not replaced yet: see `sealblk status`")]
    Copies,
    #[error("it is still a member of etcd: see `journalctl -u sealblk-site`")]
    Seat,
}

/// The sign that somebody else uses this host's etcd.
#[derive(Debug, thiserror::Error)]
pub enum ForeignEtcd {
    #[error("{} has settings", .0.display())]
    Settings(PathBuf),
    #[error("its service is changed in {0}")]
    Unit(String),
    #[error("keys were stored in it")]
    Keys,
    #[error("{} has its data. Start etcd, so that sealblk can see whether it is empty", .0.display())]
    Unseen(PathBuf),
}

/// Returns a function that names the file of an I/O error.
pub(crate) fn of_file(path: &Path) -> impl FnOnce(io::Error) -> SiteError {
    move |source| SiteError::File { path: path.to_owned(), source }
}

impl From<DiskError> for SiteError {
    fn from(error: DiskError) -> SiteError {
        SiteError::Wrapping(Box::new(error))
    }
}
