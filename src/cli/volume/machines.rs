//! Finds the VMs that use the volumes of a site, for `sealblk disk list --all`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::cli::CliError;
use crate::cli::site_args::ListAccess;
use admin::discovery::{SERVED, search};
use health::status::host_report::{DiskReport, Guest, HostReport};
use manager::orders::site::{AskedHost, Inquiry};
use manager::site::Site;
use model::{NodeName, View};

/// The VM of each volume whose host has answered.
#[derive(Default)]
pub struct Machines(BTreeMap<Uuid, Use>);

/// What a host says of a disk that it serves.
enum Use {
    /// No VM is connected.
    Idle,
    /// The VM of this name has the disk. The name is empty if the VM has told none.
    By(String),
}

impl Machines {
    /// Asks the processes of this host, and then the other hosts that serve volumes.
    pub fn ask(access: &mut ListAccess, site: &Site) -> Result<Machines, CliError> {
        let mut served: BTreeMap<NodeName, BTreeSet<Uuid>> = BTreeMap::new();
        for volume in &site.volumes {
            if let Some(node) = serving_node(&volume.view, site) {
                served.entry(node.clone()).or_default().insert(volume.view.volume);
            }
        }
        let mut machines = Machines::default();
        let tls = access.tls.current();
        let mut others = Vec::new();
        for (node, volumes) in &served {
            if tls.names.has(node.as_str()) {
                machines.add_own(volumes);
            } else {
                others.push(node.clone());
            }
        }
        let hosts = access.hosts_of(others)?;
        for answer in AskedHost::ask_all(hosts, Inquiry::Report, &tls, Instant::now() + PATIENCE) {
            if let Ok(message) = answer.report
                && let Ok(report) = serde_json::from_value(message)
            {
                machines.add_reported(report, &served[&answer.node]);
            }
        }
        Ok(machines)
    }

    /// The cell `VM` of a volume. It is `?` if a host serves the volume, and has not answered.
    pub fn cell(&self, view: &View, site: &Site) -> String {
        let text = match self.0.get(&view.volume) {
            Some(Use::By(name)) if name.is_empty() => "unknown",
            Some(Use::By(name)) => name,
            Some(Use::Idle) => "none",
            None if serving_node(view, site).is_some() => "?",
            None => "-",
        };
        text.to_owned()
    }

    /// Takes the VMs of `volumes` from a report. Its host may stand by for further volumes.
    fn add_reported(&mut self, report: HostReport, volumes: &BTreeSet<Uuid>) {
        for disk in report.proofs.unwrap_or_default().disks {
            if let Some(volume) = disk.volume
                && volumes.contains(&volume)
                && disk.is_replicated
            {
                self.0.insert(volume, Use::of(disk));
            }
        }
    }

    /// Asks the processes of this host for the VMs of `volumes`.
    fn add_own(&mut self, volumes: &BTreeSet<Uuid>) {
        for (_, status) in search(&[SERVED.into()]).served {
            let Ok(volume) = status.device.volume.parse() else { continue };
            // A snapshot that is served has the id of its volume, and no copies.
            if volumes.contains(&volume) && status.copies.is_some() {
                let machine = status.device.machine;
                self.0.insert(volume, machine.map_or(Use::Idle, |machine| Use::By(machine.name)));
            }
        }
    }
}

impl Use {
    fn of(disk: DiskReport) -> Use {
        match disk.guest {
            Guest::Active(name) => Use::By(name),
            Guest::Connected | Guest::Migrating => Use::By(disk.machine.unwrap_or_default()),
            Guest::None => Use::Idle,
        }
    }
}

/// The node that serves a volume now.
fn serving_node<'a>(view: &'a View, site: &Site) -> Option<&'a NodeName> {
    if site.is_in_use(view) { view.serving_node() } else { None }
}

/// How long the list waits for the other hosts.
const PATIENCE: Duration = Duration::from_secs(3);
