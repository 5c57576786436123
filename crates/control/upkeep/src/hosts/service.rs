//! The rounds of `sealblk upkeep` on one host.
//!
//! Each round reads the host's defaults and settings anew, so the service needs no reload. The log names each change
//! and each trouble once.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::keys::Keys;
use super::work::Workshop;
use super::{chores, lasting};
use crate::{Jobs, Leftover, LeftoverKind, Now, Plan, Planner, Policy, Task};
use admin::client::replica_status;
use manager::copies::origin::Host;
use manager::installed::{self, DiskFile, SettingsChecks, disk_files};
use manager::orders::site::{Desk, HostVolumes, Listener, Reporter};
use manager::shared_settings::Sharer;
use manager::site::Site;
use manager::site::hosts::{HostSite, Reading, label};
use manager::site::wishes::CopyWish;
use manager::{ManagerError, VolumeOptions};
use model::{NewMember, NodeName};
use process::locks::lock;
use process::wait::Wait;
use replication_io::transport::{Moves, follow_moves};

/// What the service of a host is started with.
pub struct ServiceSettings {
    /// The options of the command line. The host's defaults fill what they leave out.
    pub options: VolumeOptions,
    /// The folder with `disks/NAME.yaml` and `replica.yaml`.
    pub settings_dir: PathBuf,
    pub checks: SettingsChecks,
    pub policy: Policy,
    /// How long this host has to serve a volume before a copy follows. With `None` the site's record decides.
    pub follow_after: Option<Duration>,
    /// The port on which the host takes orders from other hosts. `None` takes none.
    pub port: Option<u16>,
    pub reporter: Reporter,
    /// Reads this host's node from its own files. `None` unless `sealblk site` has set the host up.
    pub own_node: fn() -> Option<NewMember>,
}

/// The upkeep of one host.
pub struct Service {
    settings: ServiceSettings,
    started: Instant,
    planner: Planner,
    connection: Option<Connection>,
    listener: Option<Listener>,
    /// The nodes that have moved. A repair finds a volume's copies by these, even if all have a new address.
    moves: Arc<Mutex<Moves>>,
    tasks: Jobs<Task>,
    leftovers: Jobs<Leftover>,
    chores: Chores,
    sharer: Sharer,
    /// What the log has last said of each volume that is not well.
    remarks: HashMap<Uuid, String>,
    troubles: Troubles,
}

/// The result of one round.
pub enum Round {
    /// Neither the options nor the host's defaults name a store of views.
    NoSite,
    /// The log names the reason.
    Failed,
    Done {
        site: Box<Site>,
        plan: Box<Plan>,
    },
}

/// The way to the store and to the other nodes. It is made anew when the options change.
struct Connection {
    options: VolumeOptions,
    host: Host,
    site: HostSite,
}

/// The thread that does the [`chores`].
struct Chores {
    thread: Option<JoinHandle<Vec<String>>>,
    next: Instant,
    troubles: Troubles,
}

/// The warnings that still hold, and that the log has already.
#[derive(Default)]
struct Troubles(BTreeSet<String>);

impl Service {
    pub fn new(settings: ServiceSettings) -> Service {
        let started = Instant::now();
        let moves = Arc::new(Mutex::new(Moves::default()));
        let for_connections = moves.clone();
        follow_moves(move || lock(&for_connections).clone());
        Service {
            planner: Planner::new(settings.policy),
            listener: settings.port.map(Listener::new),
            settings,
            started,
            connection: None,
            moves,
            tasks: Jobs::default(),
            leftovers: Jobs::default(),
            chores: Chores { thread: None, next: started, troubles: Troubles::default() },
            sharer: Sharer::default(),
            remarks: HashMap::new(),
            troubles: Troubles::default(),
        }
    }

    /// Makes one round, and starts the work that it gives to this host.
    pub fn round(&mut self) -> Round {
        let mut troubles = Vec::new();
        let round = self.try_round(&mut troubles).unwrap_or_else(|error| {
            troubles.push(format!("upkeep waits: {error}"));
            self.planner.forget_faults();
            Round::Failed
        });
        self.troubles.log(troubles);
        round
    }

    fn try_round(&mut self, troubles: &mut Vec<String>) -> Result<Round, ManagerError> {
        let mut options = self.settings.options.clone().with_late_defaults().with_defaults()?;
        let Some(place) = options.view.clone() else { return Ok(Round::NoSite) };
        if options.root.is_none() {
            options.root = Some(replica_root(&self.settings, troubles)?);
        }
        let connection = match self.connection.take() {
            Some(connection) if connection.is_for(&options) => connection,
            _ => Connection::open(&options)?,
        };
        let connection = self.connection.insert(connection);
        let host = connection.host.clone();
        let configs = host.tls.current();
        let names: Vec<NodeName> = configs.names.iter().filter_map(|name| name.parse().ok()).collect();

        let disks = self.settings.settings_dir.join("disks");
        let volumes = Arc::new(HostVolumes { options: options.clone(), disks });
        let desk = Desk { tls: host.tls.clone(), volumes, reporter: self.settings.reporter.clone() };
        if let Some(listener) = &mut self.listener
            && let Some(own) = (self.settings.own_node)()
            && let Err(error) = listener.open_early(desk.clone(), &own.node, own.address)
        {
            log::debug!("{error}");
        }

        // A recovery stores its view before its wish, and a person's choice is stored before the members change.
        let earlier_wishes = CopyWish::read_all(connection.site.store())?;
        let mut reading = connection.site.read()?;
        if let Some(listener) = &mut self.listener
            && let Err(error) = listener.keep_open(desk, &reading.site, &names, connection.site.store())
        {
            troubles.push(error.to_string());
        }
        *lock(&self.moves) = moves_in(&reading.site);
        reading.survey(&configs, &names);
        connection.site.find_stale_views(&mut reading.site)?;
        let Reading { mut site, unreadable } = reading;
        if let Err(error) = connection.follow_wishes(&mut site, earlier_wishes) {
            troubles.push(format!("no disk gets the copies that it is owed: {error}"));
        }
        site.want_copies_for_clones(|view| view.is_kept);
        let follow_after = self.settings.follow_after.or_else(|| connection.follow_after(troubles));
        // Only the serving host can order the move, and other hosts may have other settings.
        for volume in &mut site.volumes {
            let is_served_here = volume.view.serving_node().is_some_and(|node| names.contains(node));
            volume.follow_after = if is_served_here { follow_after } else { None };
        }
        troubles.extend(unreadable.iter().map(|error| format!("a volume gets no upkeep: {error}")));
        let plan = self.planner.plan(&site, Now::since(self.started));
        if let Err(error) = plan.ended_moves.iter().try_for_each(|wish| connection.site.remove_move(wish)) {
            troubles.push(format!("cannot remove the record of a move that has ended: {error}"));
        }
        self.log_health(&site, &plan);

        let disks = read_disks(&self.settings, troubles)?;
        for disk in &disks {
            let id = disk.replicated_id();
            let Some(view) = site.volumes.iter().map(|volume| &volume.view).find(|view| Some(view.volume) == id) else {
                continue;
            };
            let is_home = view.home_node().is_some_and(|node| names.contains(node));
            if !view.is_deleted()
                && let Err(error) = self.sharer.share(&options, disk, is_home)
            {
                troubles.push(format!("the settings of disk {} do not follow it to other hosts: {error}", disk.name));
            }
        }
        let keys = Keys::new(options.clone(), disks, &site);
        let workshop = Arc::new(Workshop { options, place, host, names, keys });
        self.start_tasks(&workshop, &plan);
        self.delete_leftovers(&workshop, &site, &plan);
        self.chores.start_if_due(&workshop, &site, &plan);
        Ok(Round::Done { site: Box::new(site), plan: Box::new(plan) })
    }

    fn start_tasks(&mut self, workshop: &Arc<Workshop>, plan: &Plan) {
        let mut offers = Vec::new();
        for task in &plan.tasks {
            if workshop.takes(task, &plan.health[&task.volume]) {
                offers.push((task.volume, task.clone()));
            }
        }
        let workshop = workshop.clone();
        self.tasks.follow(&offers, move |task| workshop.carry_out(&task));
    }

    fn delete_leftovers(&mut self, workshop: &Arc<Workshop>, site: &Site, plan: &Plan) {
        let mut offers = Vec::new();
        if !plan.leftovers.is_empty() {
            let names = names_of_replica(&workshop.host.root);
            for leftover in plan.leftovers.iter().filter(|leftover| names.contains(&leftover.node)) {
                // A replica with several names has one folder for all of them.
                let view = site.volumes.iter().map(|volume| &volume.view).find(|view| view.volume == leftover.volume);
                let is_member = view.is_some_and(|view| names.iter().any(|name| view.member_on(name).is_some()));
                if !is_member || matches!(leftover.kind, LeftoverKind::Former(_)) {
                    offers.push((leftover.volume, leftover.clone()));
                }
            }
        }
        let workshop = workshop.clone();
        self.leftovers.follow(&offers, move |leftover| workshop.delete(&leftover));
    }

    /// Logs the volumes whose health has changed since the last round.
    fn log_health(&mut self, site: &Site, plan: &Plan) {
        let mut earlier = std::mem::take(&mut self.remarks);
        for volume in &site.volumes {
            let id = volume.view.volume;
            let Some(health) = plan.health.get(&id) else { continue };
            let remarks = lasting(health).remarks();
            let has_changed = earlier.remove(&id).unwrap_or_default() != remarks;
            if remarks.is_empty() {
                if has_changed {
                    log::info!("volume {}: {} copies are in sync", label(&volume.view), health.count());
                }
                continue;
            }
            if has_changed {
                log::warn!("volume {}: {} copies are in sync: {remarks}", label(&volume.view), health.count());
            }
            self.remarks.insert(id, remarks);
        }
    }
}

impl Connection {
    fn open(options: &VolumeOptions) -> Result<Connection, ManagerError> {
        Ok(Connection { options: options.clone(), host: options.host()?, site: HostSite::open(options)? })
    }

    /// Reads the site's delay for following. An error must not keep upkeep from its repairs.
    fn follow_after(&mut self, troubles: &mut Vec<String>) -> Option<Duration> {
        self.site.follow_after().unwrap_or_else(|error| {
            troubles.push(format!("no copy follows its VM unless you set `follow-after`: {error}"));
            None
        })
    }

    /// Asks for the copies that are owed, and ends the wishes that are met. Only a wish counts that was there both before and
    /// after the views were read.
    fn follow_wishes(&mut self, site: &mut Site, mut wishes: HashMap<Uuid, CopyWish>) -> Result<(), ManagerError> {
        wishes.retain(|_, wish| wish.owed().is_some());
        if wishes.is_empty() {
            return Ok(());
        }
        let present = CopyWish::read_all(self.site.store())?;
        wishes.retain(|volume, wish| present.get(volume) == Some(wish));
        site.want_owed_copies(&wishes);
        for view in site.volumes.iter().map(|volume| &volume.view) {
            if let Some(wish) = wishes.get(&view.volume)
                && wish.owed() <= Some(view.wanted_copies())
            {
                wish.settle(self.site.store(), view.volume)?;
            }
        }
        Ok(())
    }

    fn is_for(&self, options: &VolumeOptions) -> bool {
        let own = &self.options;
        own.view == options.view && own.etcd == options.etcd && own.tls == options.tls && own.root == options.root
    }
}

impl Chores {
    fn start_if_due(&mut self, workshop: &Arc<Workshop>, site: &Site, plan: &Plan) {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            self.troubles.log(thread.join().unwrap_or_default());
        }
        if self.thread.is_some() || Instant::now() < self.next {
            return;
        }
        self.next = Instant::now() + CHORES_INTERVAL.duration();
        let workshop = workshop.clone();
        let site = site.clone();
        let plan = plan.clone();
        match thread::Builder::new().name("chores".to_owned()).spawn(move || chores::run(&workshop, &site, &plan)) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => log::warn!("cannot start a thread: {error}"),
        }
    }
}

impl Troubles {
    /// Logs those of the present troubles that are new, and forgets the troubles that have ended.
    fn log(&mut self, present: Vec<String>) {
        let present: BTreeSet<String> = present.into_iter().collect();
        for trouble in present.difference(&self.0) {
            log::warn!("{trouble}");
        }
        self.0 = present;
    }
}

fn moves_in(site: &Site) -> Moves {
    let mut moves = Moves::default();
    for (name, node) in &site.nodes {
        for address in node.left_addresses.iter().chain([&node.address]) {
            moves.note(name.as_str(), address);
        }
    }
    moves.of_moved()
}

/// Reads the settings of the host's disks. A file that cannot be used is a trouble, and hides no other.
fn read_disks(service: &ServiceSettings, troubles: &mut Vec<String>) -> Result<Vec<DiskFile>, ManagerError> {
    let mut disks = Vec::new();
    for file in disk_files(&service.settings_dir.join("disks"))? {
        match DiskFile::read_checked(&file, service.checks) {
            Ok(disk) => disks.push(disk),
            Err(error) => troubles.push(format!("a disk gets no upkeep: {error}")),
        }
    }
    Ok(disks)
}

/// The folder in which the host's replica keeps its copies, as its settings say.
///
/// Settings that the replica would refuse are a trouble. The folder then counts only while a replica runs in it.
fn replica_root(service: &ServiceSettings, troubles: &mut Vec<String>) -> Result<PathBuf, ManagerError> {
    let file = service.settings_dir.join("replica.yaml");
    let root = installed::replica_root_by(&file);
    if file.exists()
        && let Err(mistake) = (service.checks.replica)(&file)
    {
        if !matches!(replica_status(&root), Ok(Some(_))) {
            return Err(mistake);
        }
        troubles.push(format!("the replica cannot start again with its settings: {mistake}"));
    }
    Ok(root)
}

/// Asks the replica with the copies in `root` for its names. A replica that does not run has none.
fn names_of_replica(root: &Path) -> Vec<NodeName> {
    let Ok(Some(status)) = replica_status(root) else { return Vec::new() };
    status.nodes.iter().filter_map(|name| name.parse().ok()).collect()
}

const CHORES_INTERVAL: Wait = Wait { real: Duration::from_secs(60), short: Duration::from_secs(5) };
