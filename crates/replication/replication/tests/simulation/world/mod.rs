//! A simulated cluster: nodes, disks, connections, a store of views, and a clock.
//!
//! The writers and replicas in it are the real ones. Everything around them is simulated: messages that are late, held up or lost,
//! disks that are slow, fail or lose their cache, processes that are killed, stalled or started twice, and a store that cannot
//! always be reached.

mod administration;
mod backups;
mod checksums;
mod connections;
mod copies;
mod editions;
mod fills;
mod interludes;
mod presence;
mod processes;
mod room;
mod scrubs;
mod snapshots;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use model::{
    Checkpoint, FailureMode, Incarnation, Layer, Member, MemberIndex, MemberState, NodeName, View, ViewNumber,
};
use replication::region::{RegionIndex, Regions, Row};
use replication::replica::{ConnectionId, FlightId};
use replication::writer::{ChannelId, StopReason, Swapped, WriterSettings};
use uuid::Uuid;

use crate::disk::{Disk, Value, is_rot};
use crate::faults::Sequel;
use crate::guest::Guest;
use crate::history::History;
use crate::lineage::Lineage;
use crate::random::Random;
use crate::store::Store;
use backups::Backups;
pub use checksums::{Checksums, Crash};
use connections::{Connection, Message};
use copies::Holder;
use fills::Fills;
use interludes::Interlude;
use processes::Process;
pub use processes::Served;
use snapshots::Snapshots;

pub const SECTOR_BYTES: u64 = 512;

/// The properties of a cluster, which its seed decides.
#[derive(Debug)]
pub struct Scenario {
    pub members: usize,
    /// The number of nodes without a copy, which may run the guest.
    pub others: usize,
    /// Whether the guest mostly runs on those.
    pub away: bool,
    /// Whether most faults are restarts of all copies, but not of the writer.
    pub restless: bool,
    /// Whether the guest leaves much of the disk empty, and the replicas tell their extents.
    pub thin: bool,
    /// Whether members are added and removed.
    pub changing: bool,
    pub sectors: usize,
    pub region_sectors: u64,
    pub channels: u16,
    pub failure_mode: FailureMode,
    pub link_us: u64,
    /// Whether some connections are much slower than others, even within a session.
    pub uneven: bool,
    pub disk_us: u64,
    /// How many bytes of writes a replica answers before its disk has them.
    pub write_behind: u64,
    /// Whether disks change and lose sectors.
    pub rotten: bool,
    pub checksums: Checksums,
    /// The percentage of changes of the view with another fault at the same time.
    pub troubled: u64,
    /// Whether replicas keep regions open. Those of earlier releases do not.
    pub keeps_regions_open: bool,
    pub lease_ms: u32,
    /// Random numbers for reads of the store that return an earlier view, if there are any.
    pub stale: Option<Random>,
    /// Random numbers for the loss of large messages, if there is any.
    pub narrowing: Option<Random>,
    /// Random numbers for processes that give a copy up in order, if that passes its incarnation on.
    pub inheriting: Option<Random>,
    /// Random numbers for backups, if there are any.
    pub backups: Option<Random>,
    /// Random numbers for snapshots, if there are any.
    pub snapshots: Option<Random>,
    /// Random numbers for the fill, if the volume begins as a clone.
    pub fills: Option<Random>,
    /// Random numbers for disks that run full, if any do.
    pub full_disks: Option<Random>,
    pub settings: WriterSettings,
}

pub struct World {
    pub scenario: Scenario,
    pub random: Random,
    /// Random numbers for delays of a process's threads.
    threads: Random,
    pub now: u64,
    events: BinaryHeap<Reverse<(u64, u64, usize)>>,
    bodies: BTreeMap<usize, Event>,
    next_event: usize,
    pub nodes: Vec<Node>,
    /// No message arrives from the first node at the second.
    pub cuts: BTreeSet<(usize, usize)>,
    /// No large message arrives from the first node at the second, nor any message behind it on its connection.
    pub narrow: BTreeSet<(usize, usize)>,
    pub processes: BTreeMap<u64, Process>,
    next_process: u64,
    connections: BTreeMap<ConnectionId, Connection>,
    next_connection: u64,
    pub store: Store,
    pub history: History,
    interlude: Option<Interlude>,
    pub next_value: Value,
    /// When a copy last lost its cache.
    pub lost_cache: Option<u64>,
    /// When the newest guest began.
    guest_began: u64,
    /// When its writer attached.
    guest_attached: u64,
    /// The view in which it began.
    guest_view: ViewNumber,
    /// The process that serves the newest guest.
    guest_process: u64,
    /// A view was stored since that names other incarnations of all copies in sync than the one before.
    renewed: bool,
    /// When the last successful flush began.
    pub flush_began: u64,
    pub trace: Option<Vec<String>>,
    pub error: Option<String>,
    /// No more faults.
    pub peace: bool,
    /// Values that a disk has made up, and that were copied before they could be noticed, or from a trusted copy.
    spread: BTreeSet<Value>,
    /// The value of each sector that more than half of the copies had after the last decay.
    agreed: BTreeMap<(Layer, usize), Value>,
    pub counts: Counts,
    /// The number of members after the last change.
    members: usize,
    backups: Option<Backups>,
    /// The node that was rolled back by a moment.
    rolled_back: Option<usize>,
    snapshots: Option<Snapshots>,
    fills: Option<Fills>,
    /// The virtual machines, in worlds where these decide which processes claim the volume.
    pub lineage: Option<Lineage>,
    /// The guests of processes that have ended, and why the writers stopped.
    pub orphans: BTreeMap<u64, (Guest, Option<StopReason>)>,
}

/// How often each kind of event has happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub operations: u64,
    pub views: u64,
    pub attaches: u64,
    pub replaced: u64,
    pub power_losses: u64,
    pub copied: u64,
    pub asked_others: u64,
    pub added: u64,
    pub removed: u64,
    pub disks_lost: u64,
    pub scrubs: u64,
    pub repaired: u64,
    pub rot_read: u64,
    pub proofs: u64,
    pub stale_reads: u64,
    /// Answers that reached the writer after the end of their session.
    pub late_answers: u64,
    /// Threads that were stalled when an answer on their channel was late.
    pub stalled_threads: u64,
    /// Large messages that were lost while smaller ones arrived.
    pub large_lost: u64,
    /// Copies and stores of views that were restored from backups.
    pub copies_put_back: u64,
    pub stores_put_back: u64,
    pub snapshots_taken: u64,
    pub snapshots_deleted: u64,
    pub snapshots_refused: u64,
    /// Snapshots that a writer had begun, and the next one dropped.
    pub snapshots_dropped: u64,
    pub snapshots_hidden: u64,
    pub fills_noted: u64,
    pub clones_filled: u64,
    pub origins_given_up: u64,
    pub writes_without_room: u64,
    pub layers_without_room: u64,
}

impl Counts {
    pub fn add(&mut self, other: &Counts) {
        self.operations += other.operations;
        self.views += other.views;
        self.attaches += other.attaches;
        self.replaced += other.replaced;
        self.power_losses += other.power_losses;
        self.copied += other.copied;
        self.asked_others += other.asked_others;
        self.added += other.added;
        self.removed += other.removed;
        self.disks_lost += other.disks_lost;
        self.scrubs += other.scrubs;
        self.repaired += other.repaired;
        self.rot_read += other.rot_read;
        self.proofs += other.proofs;
        self.stale_reads += other.stale_reads;
        self.late_answers += other.late_answers;
        self.stalled_threads += other.stalled_threads;
        self.large_lost += other.large_lost;
        self.copies_put_back += other.copies_put_back;
        self.stores_put_back += other.stores_put_back;
        self.snapshots_taken += other.snapshots_taken;
        self.snapshots_deleted += other.snapshots_deleted;
        self.snapshots_refused += other.snapshots_refused;
        self.snapshots_dropped += other.snapshots_dropped;
        self.snapshots_hidden += other.snapshots_hidden;
        self.fills_noted += other.fills_noted;
        self.clones_filled += other.clones_filled;
        self.origins_given_up += other.origins_given_up;
        self.writes_without_room += other.writes_without_room;
        self.layers_without_room += other.layers_without_room;
    }

    /// Whether every kind of event has happened.
    pub fn is_eventful(&self) -> bool {
        let kinds = [self.operations, self.views, self.attaches, self.replaced, self.power_losses];
        let more = [self.copied, self.asked_others, self.added, self.removed, self.disks_lost];
        let threads = [self.stale_reads, self.late_answers, self.stalled_threads, self.large_lost];
        let compared =
            [self.scrubs, self.repaired, self.rot_read, self.proofs, self.copies_put_back, self.stores_put_back];
        let snapshots = [self.snapshots_taken, self.snapshots_deleted, self.snapshots_refused, self.snapshots_dropped];
        let clones = [self.snapshots_hidden, self.fills_noted, self.clones_filled, self.origins_given_up];
        kinds
            .iter()
            .chain(&[self.writes_without_room, self.layers_without_room])
            .chain(&clones)
            .chain(&snapshots)
            .chain(&more)
            .chain(&compared)
            .chain(&threads)
            .all(|&count| count > 0)
    }
}

pub struct Node {
    pub disk: Option<Disk>,
    pub powered: bool,
    /// The replica's process runs.
    pub daemon: bool,
    pub stalled_until: u64,
    /// When the current incarnation of its copy began.
    opened: u64,
    /// The process that has the copy open.
    holder: Option<Holder>,
    holders: u64,
    /// True if the copy was last in sync within a writer's process, and has lost no write since.
    has_kept_cache: bool,
}

enum Event {
    Arrive {
        connection: ConnectionId,
        to_writer: bool,
        message: Message,
    },
    DiskDone {
        node: usize,
        holder: u64,
        flight: FlightId,
    },
    Persisted {
        node: usize,
        holder: u64,
        rows: Vec<(RegionIndex, Row)>,
        checkpoint: Option<Checkpoint>,
        view: Option<Box<View>>,
    },
    StoreAsked {
        process: u64,
        current: ViewNumber,
        next: Box<View>,
        answer: bool,
    },
    StoreAnswered {
        process: u64,
        result: Swapped,
    },
    /// A read of the stored view has ended. `stored` is `None` if it has failed.
    Reloaded {
        process: u64,
        stored: Option<Box<View>>,
    },
    /// A channel has read everything that had arrived.
    Drained {
        process: u64,
        channel: ChannelId,
    },
    Tick {
        process: u64,
    },
    GuestActs {
        process: u64,
    },
    StartDaemon {
        node: usize,
    },
    PowerOn {
        node: usize,
    },
    Attach {
        on: Option<usize>,
    },
    CancelScrub {
        process: u64,
        pass: u64,
    },
    Rot {
        node: usize,
        sector: usize,
    },
    Heal,
    Fault,
    Follow(Sequel),
    /// The operator changes the members, if there is a reason.
    Administer,
    /// The node of a new member makes its copy.
    MakeCopy {
        node: usize,
    },
    /// A disk is lost for good, if its copy can be spared.
    DiskDies {
        node: usize,
        tries: u32,
    },
    /// A backup is made or restored.
    Backup,
    /// The backup of a copy is restored, if the copy can be spared.
    GoBack {
        node: usize,
        tries: u32,
    },
    /// The operator recovers the view after the store was restored.
    Recover,
    /// The operator takes or deletes a snapshot.
    Snapshot,
}

impl World {
    pub fn new(seed: u64, scenario: Scenario) -> Self {
        let mut random = Random::new(seed);
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let members = (0..scenario.members).map(|index| Member::example(name_of(index).as_str(), in_sync));
        let mut view = View {
            failure_mode: scenario.failure_mode,
            size_bytes: scenario.sectors as u64 * SECTOR_BYTES,
            lease_ms: scenario.lease_ms,
            ..View::example(members)
        };
        let fills = scenario.fills.clone().map(|random| Fills::begin(random, &mut view));
        let regions = scenario.sectors.div_ceil(scenario.region_sectors as usize);
        let nodes = (0..scenario.members + scenario.others).map(|index| Node {
            has_kept_cache: false,
            disk: (index < scenario.members).then(|| Disk::new(scenario.sectors, regions)),
            powered: true,
            daemon: true,
            stalled_until: 0,
            opened: 0,
            holder: None,
            holders: 0,
        });
        let nodes = nodes.collect();
        let history = History::new(scenario.sectors);
        let members = scenario.members;
        let stale = scenario.stale.clone();
        let _ = random.next();
        let mut world = Self {
            scenario,
            random,
            threads: Random::new(seed ^ THREADS),
            now: 0,
            events: BinaryHeap::new(),
            bodies: BTreeMap::new(),
            next_event: 0,
            nodes,
            cuts: BTreeSet::new(),
            narrow: BTreeSet::new(),
            processes: BTreeMap::new(),
            next_process: 1,
            connections: BTreeMap::new(),
            next_connection: 1,
            store: Store::new(view, stale),
            history,
            interlude: None,
            next_value: 1,
            lost_cache: None,
            guest_began: 0,
            guest_attached: 0,
            guest_view: ViewNumber::NONE,
            guest_process: 0,
            renewed: false,
            flush_began: 0,
            trace: None,
            error: None,
            peace: false,
            spread: BTreeSet::new(),
            agreed: BTreeMap::new(),
            counts: Counts::default(),
            members,
            backups: None,
            rolled_back: None,
            snapshots: None,
            fills,
            lineage: None,
            orphans: BTreeMap::new(),
        };
        world.attach_at(1000);
        if world.scenario.changing {
            world.at(ADMINISTER_US, Event::Administer);
        }
        world
    }

    /// Runs until a time; returns false if a check has failed.
    pub fn run_until(&mut self, end: u64) -> bool {
        while let Some(&Reverse((time, _, key))) = self.events.peek() {
            if time > end {
                break;
            }
            self.events.pop();
            self.now = time;
            let event = self.bodies.remove(&key).expect("every event has a body");
            self.handle(event);
            if self.error.is_some() {
                return false;
            }
        }
        self.now = end;
        true
    }

    pub fn begin_faults(&mut self) {
        self.at(self.now + 500_000, Event::Fault);
    }

    pub fn start_daemon_at(&mut self, node: usize, time: u64) {
        self.at(time, Event::StartDaemon { node });
    }

    pub fn power_on_at(&mut self, node: usize, time: u64) {
        self.at(time, Event::PowerOn { node });
    }

    pub fn attach_at(&mut self, time: u64) {
        self.at(time, Event::Attach { on: None });
    }

    pub fn attach_on_at(&mut self, node: usize, time: u64) {
        self.at(time, Event::Attach { on: Some(node) });
    }

    pub fn heal_at(&mut self, time: u64) {
        self.at(time, Event::Heal);
    }

    pub fn follow_at(&mut self, time: u64, sequel: Sequel) {
        self.at(time, Event::Follow(sequel));
    }

    pub fn fault_at(&mut self, time: u64) {
        self.at(time, Event::Fault);
    }

    fn at(&mut self, time: u64, event: Event) {
        self.next_event += 1;
        let key = self.next_event;
        self.bodies.insert(key, event);
        self.events.push(Reverse((time.max(self.now), key as u64, key)));
    }

    pub fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>10} {}", self.now, text()));
        }
    }

    pub fn fail(&mut self, error: String) {
        self.note(|| error.clone());
        self.error.get_or_insert(format!("at {} µs: {error}", self.now));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive { connection, to_writer, message } => self.arrive(connection, to_writer, message),
            Event::DiskDone { node, holder, flight } => self.disk_done(node, holder, flight),
            Event::Persisted { node, holder, rows, checkpoint, view } => {
                self.persisted((node, holder), &rows, checkpoint, view.as_deref());
            }
            Event::StoreAsked { process, current, next, answer } => self.store_asked(process, current, &next, answer),
            Event::StoreAnswered { process, result } => {
                self.with_writer(process, |writer, now| writer.swapped(now, result));
            }
            Event::Reloaded { process, stored } => {
                self.with_writer(process, |writer, now| writer.reloaded(now, stored.map(|view| *view)));
            }
            Event::Drained { process, channel } => {
                self.with_writer(process, |writer, now| writer.drained(now, channel))
            }
            Event::Tick { process } => {
                if self.processes.contains_key(&process) {
                    self.with_writer(process, |writer, now| writer.tick(now));
                    self.at(self.now + TICK_US, Event::Tick { process });
                }
            }
            Event::GuestActs { process } => self.guest_acts(process),
            Event::CancelScrub { process, pass } => {
                self.with_writer(process, |writer, now| writer.cancel_scrub(now, pass));
            }
            Event::Rot { node, sector } => self.rot(node, sector),
            Event::StartDaemon { node } => self.nodes[node].daemon = self.nodes[node].powered,
            Event::PowerOn { node } => {
                self.nodes[node].powered = true;
                self.nodes[node].daemon = true;
            }
            Event::Attach { on } => self.attach(on),
            Event::Heal => self.heal(),
            Event::Fault | Event::Follow(_) if self.peace => {}
            Event::Follow(sequel) => crate::faults::follow(self, sequel),
            Event::Fault => crate::faults::strike(self),
            Event::Administer => self.administer(),
            Event::MakeCopy { node } => self.make_copy(node),
            Event::DiskDies { node, tries } => self.disk_dies(node, tries),
            Event::Backup => self.back_up(),
            Event::GoBack { node, tries } => self.go_back(node, tries),
            Event::Snapshot => self.edit_snapshots(),
            Event::Recover => self.recover(),
        }
    }

    /// Checks that a region has an intent on some copy in sync if these copies differ, or if a power loss could change them. The
    /// next writer depends on it.
    fn check_region(&mut self, region: RegionIndex) {
        let (first, end) = self.regions().range(region);
        let (first, count) = ((first / SECTOR_BYTES) as usize, ((end - first) / SECTOR_BYTES) as usize);
        let view = &self.store.view;
        let in_sync = view.in_sync().filter(|&member| !self.is_back(node_of(view, member)));
        let in_sync = in_sync.filter_map(|member| self.disk_of(view, member));
        let copies: Vec<&Disk> = in_sync.collect();
        if copies.iter().any(|disk| disk.rows[region.0 as usize].intent) {
            return;
        }
        // Some copies may have followed a change of the layers already. Then the layers in question count as one.
        let is_common = |layer: &&Layer| copies.iter().all(|disk| disk.layers.contains_key(layer));
        let common = copies.iter().take(1).flat_map(|disk| disk.layers.keys().filter(is_common).copied());
        let bounds: Vec<Layer> = common.chain([Layer(u64::MAX)]).collect();
        let differing = bounds.windows(2).find_map(|bounds| {
            (first..first + count).find(|&sector| {
                let values: Vec<Value> = copies.iter().map(|disk| disk.value(bounds[0]..bounds[1], sector)).collect();
                values.iter().any(|&value| value != values[0]) && !values.iter().any(|&value| is_rot(value))
            })
        });
        let volatile = copies.iter().any(|disk| !disk.is_durable(first, count));
        if differing.is_some() || volatile {
            let what = match differing {
                Some(sector) => format!("differs among the copies in sync in sector {sector}"),
                None => "is not durable".to_owned(),
            };
            self.fail(format!("region {} {what}, and no row says so", region.0));
        }
    }

    pub fn disk_of(&self, view: &View, member: MemberIndex) -> Option<&Disk> {
        self.nodes[node_of(view, member)].disk.as_ref()
    }

    fn check_regions(&mut self) {
        for region in 0..self.regions().count() {
            self.check_region(RegionIndex(region));
        }
    }

    fn regions(&self) -> Regions {
        Regions::with_region_bytes(
            self.scenario.sectors as u64 * SECTOR_BYTES,
            self.scenario.region_sectors * SECTOR_BYTES,
        )
    }
}

pub fn node_of(view: &View, member: MemberIndex) -> usize {
    number_of(&view.members[usize::from(member.0)].node)
}

pub fn number_of(name: &NodeName) -> usize {
    let number = name.as_str().strip_prefix("node-").and_then(|number| number.parse().ok());
    number.expect("nodes are named for their numbers")
}

pub fn name_of(node: usize) -> NodeName {
    format!("node-{node}").parse().expect("a name")
}

/// How often the operator checks the volume.
const ADMINISTER_US: u64 = 400_000;
const TICK_US: u64 = 50_000;
/// Separates the random numbers of threads from all others.
const THREADS: u64 = 0x6c61_6e65_7300;
