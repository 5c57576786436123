//! The remedies that several problems share, or that depend on this host's place in its site.

use uuid::Uuid;

use host_disks::Root;
use model::NodeName;
use site_setup::record::HostRecord;
use site_setup::{SiteFiles, SiteNode};

/// Adds to a remedy on which host it has to be given.
pub fn on_host(remedy: &str, node: &NodeName) -> String {
    match remedy.split_once("    # ") {
        Some((_, remark)) if remark.starts_with("on ") => remedy.to_owned(),
        Some((command, remark)) => format!("{command}    # on {node}; {remark}"),
        None => format!("{remedy}    # on {node}"),
    }
}

/// The way to run a command for the drives of a node.
#[derive(Clone, Copy)]
pub struct AtReplica<'a> {
    pub node: &'a NodeName,
    pub is_cluster: bool,
}

impl AtReplica<'_> {
    /// The remedy that runs `sealblk` with these arguments, which may end with a remark.
    pub fn run(self, arguments: &str) -> String {
        let AtReplica { node, is_cluster } = self;
        if !is_cluster {
            return on_host(&format!("sealblk {arguments}"), node);
        }
        let pod =
            format!("get pods -o name -l app.kubernetes.io/component=replica --field-selector spec.nodeName={node}");
        format!("kubectl -n sealblk-replicas exec -it $(kubectl -n sealblk-replicas {pod}) -- sealblk {arguments}")
    }
}

/// The remedy that deletes an old copy on a node. `object` is the `Volume` in a cluster, which a replica's pod may not read.
pub fn clean_up(node: &NodeName, object: Option<&str>) -> String {
    let command = match object {
        Some(object) => format!("{ON_CLUSTER_NODE} replica clean --given-up --view kubernetes:{object}"),
        None => "sealblk replica clean --given-up".to_owned(),
    };
    format!("{command}    # on {node}, unless the guest misses data")
}

/// The command that makes a former copy the copy of a cluster's node again. `object` is the `Volume`.
pub fn recall_in_cluster(volume: Uuid, object: &str) -> String {
    format!("{ON_CLUSTER_NODE} drive recall {volume} --view kubernetes:{object}")
}

/// The remedy for a clone whose origin is a file or a folder that is gone.
pub fn put_origin_back(disk: &str) -> String {
    format!(
        "sealblk disk fill {disk}    # after you have put the origin back unchanged; --without-origin gives its data up"
    )
}

/// The remedy for a node of a cluster that takes no copy only because of its cordon.
pub fn uncordon(node: &NodeName) -> String {
    format!("kubectl uncordon {node}    # when its maintenance is over")
}

/// The command that shows the log of upkeep.
pub fn log_of_upkeep(is_cluster: bool) -> &'static str {
    if is_cluster {
        "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi"
    } else {
        "journalctl -u sealblk-upkeep"
    }
}

/// The remedy that invites a node again. `role` is an option with a space before it, or empty.
pub fn invitation(node: &SiteNode, role: &str) -> String {
    let SiteNode { name, address } = node;
    format!(
        "sealblk site invite {name} {address}{role} | ssh root@{address} sealblk site join    # on another host with the keys"
    )
}

/// The remedy that invites this host again, in its present role.
pub fn own_invitation(node: &SiteNode) -> String {
    invitation(node, if has_authority() { "" } else { " --storage-only" })
}

/// The command that renews this node's certificate.
pub fn renewal() -> String {
    match own_node() {
        _ if has_authority() => "sealblk site renew".to_owned(),
        Some(node) => own_invitation(&node),
        None => asking(
            "Directory of the CA, and name of the node",
            "dir name",
            "sealblk tls bootstrap $dir --node $name --renew    # then install the files",
        ),
    }
}

/// The command that gives a site or a cluster one more node.
pub fn further_node(is_cluster: bool) -> String {
    let question = "Name and address of a further host";
    if is_cluster {
        let label = "kubectl label node $name node-restriction.kubernetes.io/sealblk-replica=true";
        asking("Name of a further node", "name", label)
    } else if has_authority() {
        asking(question, "name address", "sealblk site invite $name $address | ssh root@$address sealblk site join")
    } else if own_node().is_some() {
        "sealblk status    # on a host with the keys, which can add a node".to_owned()
    } else {
        asking(question, "name address", "sealblk node add $name $address")
    }
}

/// A remedy that asks for the `variables` of a command, which only a person knows.
fn asking(question: &str, variables: &str, command: &str) -> String {
    format!("read -rp '{question}: ' {variables} && {command}")
}

/// The node that `sealblk site` has made of this host.
pub fn own_node() -> Option<SiteNode> {
    HostRecord::member(&SiteFiles::new(&Root::new("/"))).ok().map(|record| record.node)
}

pub fn has_authority() -> bool {
    SiteFiles::new(&Root::new("/")).authority().exists()
}

pub const UNLOCK: &str = "sealblk key unlock    # if that fails, add --from and the unlock file";
pub const AS_ROOT: &str = "sudo sealblk status";
pub const CHECK_CONFIG: &str = "sealblk check-config";
pub const WRAP: &str = "sealblk key wrap";
pub const BACK_UP: &str = "systemctl start sealblk-backup; journalctl -u sealblk-backup";
pub const ADD_HOSTS: &str = "add hosts with `sealblk site invite`";
pub const SAVE_IN_CLUSTER: &str =
    "(umask 077; set -C; kubectl -n sealblk-system exec deploy/sealblk-tools -- sealblk key save - >cluster.key)";
/// The program on a node of a cluster, which is not on the path if `/usr` is read-only. The second folder is that of GKE.
const ON_CLUSTER_NODE: &str = "PATH=$PATH:/opt/sealblk/bin:/home/kubernetes/bin sealblk";
