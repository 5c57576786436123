//! What an administrator sees on the hosts: the status, lists, and files.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use support::wait_until;

use super::Hosts;
use super::node::Node;
use crate::site::{ListedDisk, Problem};
use crate::step::{HostId, Name};

#[derive(Deserialize)]
struct Status {
    problems: Vec<Problem>,
    #[serde(default)]
    proofs: Vec<Proof>,
}

#[derive(Deserialize)]
struct Proof {
    subject: String,
    guarantee: String,
    state: String,
}

/// A line of `disk list --all`.
#[derive(Deserialize)]
struct Volume {
    name: Option<Name>,
    #[serde(default)]
    deleted: bool,
    in_sync: usize,
    copies: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    node: String,
    condition: String,
}

#[derive(Deserialize)]
struct Snapshots {
    snapshots: Vec<Snapshot>,
}

#[derive(Deserialize)]
struct Snapshot {
    name: Name,
    #[serde(default)]
    deleted: bool,
}

impl Hosts {
    pub(super) fn status(&self) -> Vec<Problem> {
        let exit = self.run(HostId::FIRST, "sealblk status --json");
        match serde_json::from_str::<Status>(&exit.stdout) {
            Ok(status) if status.problems.is_empty() == exit.is_success => status.problems,
            _ => vec![Problem { subject: "the status".to_owned(), description: exit.stderr, remedy: String::new() }],
        }
    }

    pub(super) fn disks_of_good_status(&self, host: HostId) -> Option<Vec<Name>> {
        let status = self.json::<Status>(host, "sealblk status --json").filter(|status| status.problems.is_empty())?;
        let served = status.proofs.iter().filter(|proof| proof.guarantee == "served" && proof.state == "proven");
        let mut names: Vec<Name> = served.filter_map(|proof| proof.subject.split(' ').nth(1)).map(Name::from).collect();
        names.sort();
        Some(names)
    }

    /// Runs a remedy on the host that its comment names, or else where the status was printed.
    pub(super) fn paste_remedy(&self, remedy: &str) -> bool {
        let only_shows = SHOWING_COMMANDS.iter().any(|command| remedy.starts_with(command));
        // No host is gone for good, and no dead drive is left.
        if remedy.is_empty() || only_shows || remedy.contains("only if") || remedy.starts_with("sealblk disk recover") {
            return false;
        }
        let named = self.nodes.iter().find(|node| remedy.contains(&format!("# on {}", node.id)));
        // The administrator answers each question with yes, on a terminal.
        let quoted = remedy.replace('\'', r"'\''");
        let line = format!("echo yes | script --quiet --return --command '{quoted}' /dev/null");
        self.run(named.map_or(HostId::FIRST, |node| node.id), &line);
        true
    }

    pub(super) fn listed_disks(&self) -> Option<Vec<ListedDisk>> {
        let listed = |volume: Volume| {
            let lagging = volume.copies.into_iter().filter(|copy| copy.condition != "in-sync");
            let lagging = lagging.map(|copy| copy.node).collect();
            ListedDisk { name: volume.name.unwrap_or_default(), copies_in_sync: volume.in_sync, lagging }
        };
        let mut disks: Vec<ListedDisk> = self.volumes()?.into_iter().map(listed).collect();
        disks.sort();
        Some(disks)
    }

    pub(super) fn listed_snapshots(&self, host: HostId, disk: &str) -> Option<Vec<Name>> {
        let listed: Snapshots = self.json(host, &format!("sealblk disk snapshots {disk} --json"))?;
        let present = listed.snapshots.into_iter().filter(|snapshot| !snapshot.deleted);
        let mut names: Vec<Name> = present.map(|snapshot| snapshot.name).collect();
        names.retain(|name| !name.starts_with("backup-") && !name.starts_with("before-revert-"));
        names.sort();
        Some(names)
    }

    /// The hosts with a copy of a replicated disk.
    pub(super) fn members(&self, disk: &str) -> Vec<HostId> {
        let mut found = None;
        wait_until(&format!("a list with {disk}"), || {
            found = self.volumes().into_iter().flatten().find(|volume| volume.name.as_deref() == Some(disk));
            found.is_some()
        });
        let copies = found.expect("the volume").copies;
        let has_copy = |host: &HostId| copies.iter().any(|member| member.node == host.to_string());
        self.nodes.iter().map(|node| node.id).filter(has_copy).collect()
    }

    /// The id in the settings of a replicated disk. This needs neither etcd nor the drives with copies.
    pub(super) fn volume_of(&self, disk: &str) -> Option<String> {
        self.nodes.iter().filter(|node| node.is_on()).find_map(|node| {
            let id = self.run(node.id, &format!("sed -n 's/^id: //p' /etc/sealblk/disks/{disk}.yaml 2>/dev/null"));
            id.stdout.lines().next().map(str::to_owned)
        })
    }

    /// The index of the bay to which the links of a copy lead.
    pub(super) fn bay_with_copy(&self, host: HostId, disk: &str) -> Option<usize> {
        let volume = self.volume_of(disk)?;
        let link = self.run(host, &format!("cd /var/lib/sealblk && readlink $(dirname $(readlink {volume}))"));
        self.node(host).bays.iter().position(|bay| link.stdout.trim().ends_with(bay.slot.name))
    }

    /// Compares the files with the oldest sectors. A scrub compares the layers of snapshots.
    pub(super) fn compare_data_files(&self, disk: &str) -> Option<String> {
        let digest = format!("cksum </var/lib/sealblk/{}/data", self.volume_of(disk)?);
        let digests: BTreeSet<String> = self.members(disk).iter().map(|host| self.run(*host, &digest).stdout).collect();
        let are_equal = digests.len() == 1 && !digests.contains("");
        (!are_equal).then(|| format!("the copies of {disk} have the checksums {digests:?}"))
    }

    pub(super) fn leftovers_of(&self, node: &Node) -> Vec<String> {
        let found = node.host.run(include_str!("leftovers.sh"));
        let mut leftovers: Vec<String> = found.lines().map(|line| format!("{}: {line}", node.id)).collect();
        for bay in &node.bays {
            let bytes = bay.used_bytes(&node.host).saturating_sub(bay.overhead_bytes);
            if bytes > RECORDS_BYTES_MAX {
                let drive = bay.mount_point();
                let list =
                    format!("du --all {drive}; ls -l /proc/[0-9]*/fd/* | grep {drive}; grep {drive} /proc/*/maps");
                leftovers.push(format!("{}: {bytes} bytes in {drive}\n{}", node.id, self.run(node.id, &list).stdout));
            }
        }
        leftovers
    }

    fn volumes(&self) -> Option<Vec<Volume>> {
        let mut volumes: Vec<Volume> = self.json(HostId::FIRST, "sealblk disk list --all --json")?;
        volumes.retain(|volume| !volume.deleted);
        Some(volumes)
    }

    fn json<T: DeserializeOwned>(&self, host: HostId, line: &str) -> Option<T> {
        serde_json::from_str(&self.run(host, line).stdout).ok()
    }
}

const SHOWING_COMMANDS: [&str; 9] = [
    "journalctl",
    "systemctl status",
    "sealblk status",
    "sealblk check-config",
    "sealblk disk list",
    "sealblk disk status",
    "sealblk drive list",
    "sealblk node list",
    "sealblk replica status",
];
/// The space that a drive without copies may need for the reserve of 1 MiB, for sealblk's records, and for those of its file system.
const RECORDS_BYTES_MAX: u64 = 1280 << 10;
