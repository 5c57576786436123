//! `sealblk volume status`: what a disk is doing, which of its copies are in sync, and what delays the others.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::named::{id_in, or_path};
use super::sync_progress::{Bars, Pace};
use super::{Info, activity, of_claim};
use crate::cli::key_args::ClusterArgs;
use crate::cli::replica::status::time_left;
use crate::cli::view_args::OfPlace;
use crate::cli::view_args::{EtcdArgs, volume_name};
use crate::cli::{CliError, ViewPlace, duration, output, progress, signals, size, usage};
use admin::client::{replica_status, volume_status};
use admin::volume_status::{
    CopyState, LastTrouble, MemberStatus, NextView, ReplicationStatus, StatusSource, VolumeStatus,
};
use block_io::statistics::{Activity, DeviceStatus, OriginStatus};
use disk_format::{LockMode, Store};
use keys::Cluster;
use model::View;
use replication_io::copy::recorded_view;
use view_store::kubernetes::VolumeName;
use view_store::{ViewStore, ViewStoreError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct StatusArgs {
    /// The volume: the socket of `sealblk serve`, the folder of the volume or of its copy on this node, the claim as
    /// NAMESPACE/NAME, or with --view the id
    #[arg(value_name = "SOCKET|DIR|CLAIM", value_parser = or_path(of_claim::place), required_unless_present_any = ["volume", "id"])]
    place: Option<PathBuf>,
    /// Show this volume or claim of a Kubernetes cluster, as far as its Volume object knows: kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name, conflicts_with_all = ["place", "view"])]
    volume: Option<VolumeName>,
    /// Where the list of copies is kept, if the volume is not served on this node: file:DIR, etcd:URL,... or
    /// kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", group = "view_place")]
    view: Option<ViewPlace>,
    /// Show the volume with this id, on a node without a copy; needs --view
    #[arg(long, value_name = "UUID", requires = "view_place", conflicts_with = "place")]
    id: Option<Uuid>,
    /// Update every second, with the progress of copies that are syncing
    #[arg(long, conflicts_with = "volume")]
    watch: bool,
    /// Print JSON; with --watch, one line every second
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    etcd: EtcdArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume status disk.sock
  sealblk volume status disk.sock --watch
  sealblk volume status vms/disk-0
  sealblk volume status --view file:views \\
      --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";

/// What is known of a volume.
#[derive(Default, Serialize)]
struct Seen {
    /// Of the process that serves it here.
    #[serde(skip_serializing_if = "Option::is_none")]
    device: Option<DeviceStatus>,
    #[serde(flatten)]
    copies: Option<ReplicationStatus>,
    /// Of a volume in one folder that no virtual machine uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<Unused>,
    /// Of a replicated clone that is not served here.
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<OriginStatus>,
    /// On a deleted volume, or on the copy of this node.
    #[serde(skip)]
    remarks: String,
}

/// A volume as its folder describes it.
#[derive(Serialize)]
struct Unused {
    #[serde(skip)]
    dir: PathBuf,
    #[serde(flatten)]
    info: Info,
}

pub fn run(args: &StatusArgs) -> Result<(), CliError> {
    let may_be_claim = args.place.as_deref().and_then(of_claim::claim).is_some();
    args.cluster.check(args.volume.is_some() || may_be_claim, args.view.as_ref());
    let stop = args.watch.then(signals::stop).transpose().map_err(CliError::Signals)?;
    let mut pace = Pace::default();
    let bars = (args.watch && !args.json && progress::has_bars()).then(Bars::default);
    let mut earlier = None;
    loop {
        let seen = look(args)?;
        let now = seen.device.as_ref().map(|device| device.activity.clone());
        let mut is_complete = true;
        if let Some(copies) = &seen.copies {
            pace.note(copies, Instant::now());
        }
        if args.json {
            let text = if args.watch { serde_json::to_string(&seen) } else { serde_json::to_string_pretty(&seen) };
            output::print(&(text.expect("a record of strings and numbers") + "\n"))?;
        } else if let (Some(bars), Some(copies)) = (&bars, &seen.copies) {
            bars.show(copies, &pace);
        } else if earlier.is_none() && seen.device.as_ref().is_some_and(|device| device.machine.is_some()) {
            // What the machine does shows only after a while.
            is_complete = false;
        } else {
            let text = output::printable(&seen.for_people(earlier.as_ref(), &pace));
            output::print(&if output::is_coloured(&std::io::stdout()) { highlight(&text) } else { text })?;
        }
        if let Some(Unused { dir, .. }) = seen.unused {
            return Err(CliError::NotInUse { dir });
        }
        earlier = now;
        match &stop {
            Some(stop) if !signals::is_asked(stop, INTERVAL).map_err(CliError::Signals)? => {}
            None if !is_complete => std::thread::sleep(INTERVAL),
            _ => break,
        }
    }
    if let Some(bars) = bars {
        bars.leave();
    }
    Ok(())
}

impl Seen {
    fn of_view(view: &View, status: fn(&View) -> ReplicationStatus) -> Seen {
        Seen {
            copies: Some(status(view)),
            origin: view.origin.as_deref().map(activity::stored_origin),
            remarks: if view.is_kept { KEPT.to_owned() } else { String::new() },
            ..Seen::default()
        }
    }

    fn for_people(&self, earlier: Option<&Activity>, pace: &Pace) -> String {
        let mut text = self.copies.as_ref().map_or(String::new(), |copies| for_people(copies, pace));
        if let Some(device) = &self.device {
            let storage = if self.copies.is_some() { "copies" } else { "disk" };
            if self.copies.is_none() {
                let _ = writeln!(text, "volume        {} ({})", device.name, device.volume);
            }
            let lately = earlier.map_or_else(|| device.activity.clone(), |earlier| device.activity.since(earlier));
            text += &activity::for_people(device, &lately, storage);
        }
        if let Some(Unused { dir, info }) = &self.unused {
            let encryption = if info.is_encrypted() { "encrypted" } else { "NOT ENCRYPTED" };
            let (size, used) = (size::rounded(info.size_bytes), size::rounded(info.allocated_bytes));
            let _ = writeln!(text, "volume        {} ({})", dir.display(), info.id);
            let _ = writeln!(text, "disk          {size}, {encryption}, {used} used on disk");
            text += &activity::origin(info.origin.as_ref());
            text += "machine       none\n";
        }
        text + &activity::origin(self.origin.as_ref()) + &self.remarks
    }
}

/// Asks the process that serves the volume on this node; without one, reads the stored view if its place is given, or else
/// the record of the copy on this node.
fn look(args: &StatusArgs) -> Result<Seen, CliError> {
    if let Some(name) = &args.volume {
        return look_in_cluster(name, &args.cluster.cluster());
    }
    args.etcd.check(args.view.as_ref());
    let load = |mut views: Box<dyn ViewStore>| match views.load() {
        Err(ViewStoreError::Kept { .. }) => views.read(),
        loaded => loaded,
    };
    let stored = |id| args.view.as_ref().map(|view| load(view.of(id, &args.cluster.cluster(), &args.etcd))).transpose();
    let place = match (&args.place, args.id.or_else(|| id_in(args.place.as_ref()?))) {
        (Some(place), None) => place,
        (_, Some(id)) => {
            let view = stored(id)?.ok_or_else(|| CliError::Usage("a volume's id needs --view".to_owned()))?;
            return Ok(Seen::of_view(&view, ReplicationStatus::of_store));
        }
        (None, None) => return Err(CliError::Usage("give the folder of the copy".to_owned())),
    };
    let store = if place.is_dir() { Some(Store::open(place, LockMode::Inspect)?) } else { None };
    let served = volume_status(place).map_err(|source| CliError::Status { place: place.clone(), source })?;
    let store = match (served, store) {
        (Some(VolumeStatus { device, copies }), _) => {
            return Ok(Seen { device: Some(device), copies, ..Seen::default() });
        }
        (None, None) => {
            let Some(claim) = of_claim::claim(place) else { return Err(CliError::not_served_at(place)) };
            // It may as well be a mistyped path, on a host without a cluster.
            let seen = look_in_cluster(&claim, &Cluster { patience: CLAIM_PATIENCE, ..args.cluster.cluster() });
            return seen.map_err(|source| CliError::NoClaim { place: place.clone(), source: source.into() });
        }
        (None, Some(store)) => store,
    };
    let id = store.superblock().id;
    let Some(recorded) = recorded_view(place, id)? else {
        let unused = Unused { dir: place.clone(), info: Info::of(&store)? };
        return Ok(Seen { unused: Some(unused), ..Seen::default() });
    };
    let Some(view) = stored(id)? else { return Ok(Seen::of_view(&recorded, ReplicationStatus::of_record)) };
    let remarks = if view.is_kept { KEPT.to_owned() } else { about_copy(place, &recorded, &view) };
    Ok(Seen { remarks, ..Seen::of_view(&view, ReplicationStatus::of_store) })
}

fn look_in_cluster(name: &VolumeName, cluster: &Cluster<'_>) -> Result<Seen, CliError> {
    let (_, view) = of_claim::volume(name, cluster)?.read()?;
    let view = view.ok_or_else(|| CliError::NotMade { volume: name.clone() })?;
    Ok(Seen::of_view(&view, ReplicationStatus::of_store))
}

/// A remark on a copy whose record is older than the stored view.
fn about_copy(dir: &Path, recorded: &View, stored: &View) -> String {
    let root = dir.canonicalize().ok().and_then(|dir| dir.parent().map(Path::to_owned));
    let nodes = root.and_then(|root| replica_status(&root).ok().flatten()).map_or(Vec::new(), |status| status.nodes);
    let is_member = |node: &String| node.parse().is_ok_and(|node| stored.member_on(&node).is_some());
    if !nodes.is_empty() && !nodes.iter().any(is_member) {
        let (node, dir) = (nodes.join(", "), dir.display());
        return format!("This node ({node}) was removed from the volume: its copy in {dir} can be deleted\n");
    }
    match recorded.number < stored.number {
        true => format!("The copy on this node has not been in use since view {}\n", recorded.number),
        false => String::new(),
    }
}

/// The text for a status in JSON; none if it is not one.
#[cfg(any(test, feature = "testing"))]
pub fn shown(line: &[u8], pace: &mut Pace, now: Instant) -> Option<String> {
    if let Ok(VolumeStatus { device, copies }) = serde_json::from_slice(line) {
        return Some(Seen { device: Some(device), copies, ..Seen::default() }.for_people(None, pace));
    }
    let status: ReplicationStatus = serde_json::from_slice(line).ok()?;
    pace.note(&status, now);
    Some(for_people(&status, pace))
}

fn for_people(status: &ReplicationStatus, pace: &Pace) -> String {
    let mut text = String::new();
    let writer = status.writer.as_deref().unwrap_or("none");
    match status.source {
        StatusSource::Writer => {}
        StatusSource::Standby => {
            text += "ON STANDBY: the process here serves the volume when its virtual machine starts.\n";
        }
        StatusSource::Store => {
            text += "Last stored state. For the current state, ask on the node that serves the volume.\n";
        }
        StatusSource::Copy => {
            text += "NOT SERVED HERE: this is the last state that the copy on this node knows, and may be old.\n";
            text += "For the current state, give --view, or ask on the node that serves the volume.\n";
        }
    }
    let _ = match &status.name {
        Some(name) => writeln!(text, "volume        {name} ({})", status.volume),
        None => writeln!(text, "volume        {}", status.volume),
    };
    let served = if status.source == StatusSource::Writer { "served by  " } else { "last writer" };
    let _ = writeln!(text, "{served}   {writer}, in view {}", status.view);
    let is_short = matches!(status.source, StatusSource::Store | StatusSource::Standby) && !status.writable;
    let writable = if is_short { "; too few for writes" } else { "" };
    let count = status.present().count();
    let _ = writeln!(text, "in sync       {} of {count}, mode {}{writable}", status.in_sync, status.failure_mode);
    if let Some(writes) = &status.writes {
        let _ = writeln!(text, "writes        {writes}");
    }
    if status.oldest_write_seconds > 0 {
        let _ = writeln!(text, "oldest write  has been waiting for {} s", status.oldest_write_seconds);
    }
    if let Some(NextView { number, seconds, obstacle }) = status.next_view.as_ref().filter(|next| next.seconds > 0) {
        let why = obstacle.as_ref().map_or(String::new(), |obstacle| format!(": {obstacle}"));
        let _ = writeln!(text, "next view     {number}, pending for {seconds} s{why}");
    }
    if status.members.iter().any(|member| member.zone.is_some()) {
        let spread = match status.spread {
            Some(true) => "the copies in sync are in several zones",
            Some(false) => "all copies in sync are in one zone",
            None => "unknown for some copies",
        };
        let _ = writeln!(text, "zones         {spread}");
    }
    if status.unreconciled_regions > 0 {
        let bytes = (status.unreconciled_regions as u64).saturating_mul(status.region_bytes);
        let _ =
            writeln!(text, "to compare    up to {}, as the last writer did not stop in order", size::rounded(bytes));
    }
    if let Some(seconds) = status.certificate_seconds {
        let _ = writeln!(text, "certificate   {}", time_left(seconds));
    }
    for member in status.present() {
        let _ = writeln!(text, "{}", member_line(member, status.source, pace));
        if let Some(trouble) = member.trouble.as_ref().filter(|trouble| is_of_interest(member, trouble)) {
            let over = if is_well(member) { "resolved, " } else { "" };
            let _ = writeln!(text, "    {over}{} ago: {}", duration::rounded(trouble.seconds_ago), trouble.reason);
        }
    }
    let removed = status.members.iter().filter(|member| member.state == CopyState::Retired);
    let removed: Vec<&str> = removed.map(|member| member.node.as_str()).collect();
    if !removed.is_empty() {
        let _ = writeln!(text, "removed       {}", removed.join(", "));
    }
    text
}

fn member_line(member: &MemberStatus, source: StatusSource, pace: &Pace) -> String {
    let mut line = format!("  {:<20} {:<22} {}", member.node, member.address, state_name(member, source));
    line += &pace.to_go(member);
    if let Some(zone) = &member.zone {
        let _ = write!(line, ", zone {zone}");
    }
    if member.answer_us > 0 {
        let _ = write!(line, ", answers in {:.1?}", Duration::from_micros(member.answer_us));
    }
    if member.requests_in_flight > 0 {
        let bytes = size::rounded(member.bytes_in_flight);
        let _ = write!(line, ", {} requests of {bytes} in flight", member.requests_in_flight);
    }
    line
}

/// Trouble of a copy that is in sync again is shown for an hour.
fn is_of_interest(member: &MemberStatus, trouble: &LastTrouble) -> bool {
    !is_well(member) || trouble.seconds_ago < HOUR
}

fn is_well(member: &MemberStatus) -> bool {
    member.state == CopyState::InSync && member.connected
}

pub(super) fn state_name(member: &MemberStatus, source: StatusSource) -> &'static str {
    match (member.state, source) {
        (CopyState::Retired, _) => "removed",
        (CopyState::InSync, StatusSource::Writer) if !member.connected => "offline, missing nothing yet",
        (CopyState::InSync, _) => "in sync",
        (_, StatusSource::Store | StatusSource::Copy | StatusSource::Standby) => "not in sync",
        (CopyState::Resyncing, StatusSource::Writer) => "syncing",
        (CopyState::Behind | CopyState::Added, StatusSource::Writer) if member.connected => "syncing",
        (CopyState::Behind | CopyState::Added, StatusSource::Writer) => "offline",
    }
}

/// Colours the name and the state of copies that are offline.
fn highlight(text: &str) -> String {
    let paint = |line: &str| match line.strip_prefix("  ").and_then(|copy| copy.split_once(" offline")) {
        Some((copy, rest)) if !copy.starts_with(' ') => format!("  {copy} {}{rest}", output::red("offline")),
        _ => line.to_owned(),
    };
    text.split('\n').map(paint).collect::<Vec<_>>().join("\n")
}

const CLAIM_PATIENCE: Duration = Duration::from_secs(1);
const KEPT: &str = "This volume is deleted. Its copies stay for its clones, and do not catch up\n";
const INTERVAL: Duration = Duration::from_secs(1);
const HOUR: u64 = 3600;

#[cfg(test)]
pub mod tests {
    use super::*;
    use admin::testing::device;
    use block_io::statistics::PvcRef;
    use model::FailureMode;

    /// One copy in sync, and one that is syncing.
    pub fn status(behind_bytes: u64) -> ReplicationStatus {
        let member = |node: &str, state, behind_bytes| MemberStatus {
            node: node.to_owned(),
            address: "10.0.0.1:7420".to_owned(),
            zone: None,
            state,
            joining: false,
            connected: true,
            behind_bytes,
            requests_in_flight: 0,
            bytes_in_flight: 0,
            answer_us: 0,
            trouble: None,
        };
        ReplicationStatus {
            volume: "v".to_owned(),
            name: "vm-7".parse().ok(),
            source: StatusSource::Writer,
            view: 7,
            writer: Some("node-a".to_owned()),
            failure_mode: FailureMode::Soft,
            in_sync: 1,
            writable: true,
            writes: None,
            oldest_write_seconds: 0,
            next_view: None,
            certificate_seconds: None,
            unreconciled_regions: 0,
            region_bytes: 4 << 20,
            spread: None,
            members: vec![member("node-a", CopyState::InSync, 0), member("node-b", CopyState::Resyncing, behind_bytes)],
        }
    }

    /// All that `volume status --json` can print, with a copy in each state.
    pub fn json() -> Vec<serde_json::Value> {
        let states = [CopyState::InSync, CopyState::Resyncing, CopyState::Behind, CopyState::Added, CopyState::Retired];
        let copies = |source| {
            let mut copies =
                ReplicationStatus { source, certificate_seconds: Some(1), spread: Some(true), ..waiting() };
            copies.members[1].zone = Some("eu-1a".parse().unwrap());
            copies.members = states.map(|state| MemberStatus { state, ..copies.members[1].clone() }).to_vec();
            copies
        };
        let pvc = Some(PvcRef { namespace: "a".to_owned(), name: "a".to_owned() });
        let device =
            DeviceStatus { pvc, allocated_bytes: Some(1), origin: Some(activity::tests::example_origin()), ..device() };
        let seen = |source| Seen { device: Some(device.clone()), copies: Some(copies(source)), ..Seen::default() };
        let sources = [StatusSource::Writer, StatusSource::Store, StatusSource::Copy, StatusSource::Standby];
        let unused = Unused { dir: "a".into(), info: crate::cli::volume::tests::example(disk_format::Cipher::None) };
        let all = sources.map(seen).into_iter().chain([Seen { unused: Some(unused), ..Seen::default() }]);
        all.map(|seen| serde_json::to_value(seen).unwrap()).collect()
    }

    #[test]
    fn status_shows_how_much_a_copy_has_to_sync() {
        let mut pace = Pace::default();
        pace.note(&status(8 << 20), Instant::now());
        let text = for_people(&status(8 << 20), &pace);
        assert!(text.contains("in sync       1 of 2, mode soft\n"), "{text}");
        assert!(text.contains("10.0.0.1:7420          syncing, up to 8 MiB to go\n"), "{text}");
        assert!(!text.contains("NOT SERVED") && !text.contains("writes"), "{text}");
    }

    /// A copy is offline, and the view cannot say so.
    pub fn waiting() -> ReplicationStatus {
        let reason = "cannot reach node node-b at 10.0.0.1:7420".to_owned();
        let mut status = status(0);
        status.writable = false;
        let obstacle = Some("cannot use views/v.json: no such folder".to_owned());
        status.writes = Some("wait until the view is changed: node-b has to leave it first".to_owned());
        status.oldest_write_seconds = 12;
        status.next_view = Some(NextView { number: 8, seconds: 14, obstacle });
        status.members[0].answer_us = 1_400_000;
        (status.members[1].state, status.members[1].connected) = (CopyState::Behind, false);
        status.members[1].trouble = Some(LastTrouble { seconds_ago: 200_000, reason, is_lasting: false });
        status
    }

    #[test]
    fn status_shows_what_writes_wait_for_and_the_trouble_of_each_copy() {
        let mut status = waiting();
        let text = for_people(&status, &Pace::default());
        for line in [
            "writes        wait until the view is changed: node-b has to leave it first",
            "oldest write  has been waiting for 12 s",
            "next view     8, pending for 14 s: cannot use views/v.json: no such folder",
            "  node-a               10.0.0.1:7420          in sync, answers in 1.4s",
            "  node-b               10.0.0.1:7420          offline",
            "    2 days ago: cannot reach node node-b at 10.0.0.1:7420",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line:?} is not in\n{text}");
        }
        // The copy is in sync again, and the trouble older than an hour.
        (status.members[1].state, status.members[1].connected) = (CopyState::InSync, true);
        assert!(!for_people(&status, &Pace::default()).contains("ago"));
        status.members[1].trouble.as_mut().unwrap().seconds_ago = 5;
        assert!(for_people(&status, &Pace::default()).contains("\n    resolved, 5 s ago: cannot reach"));
    }

    #[test]
    fn recorded_states_are_not_shown_as_current() {
        let told_by = |source| for_people(&ReplicationStatus { source, ..status(0) }, &Pace::default());
        let text = told_by(StatusSource::Copy);
        assert!(text.starts_with("NOT SERVED HERE: this is the last state that the copy on this node knows"), "{text}");
        assert!(text.contains("not in sync\n") && !text.contains("offline"), "a copy cannot know that: {text}");
        assert!(told_by(StatusSource::Store).starts_with("Last stored state."));
    }

    #[test]
    fn zones_are_shown_if_there_are_any() {
        let mut status = status(0);
        assert!(!for_people(&status, &Pace::default()).contains("zone"));
        status.spread = Some(false);
        status.members[0].zone = Some("eu-1a".parse().unwrap());
        let text = for_people(&status, &Pace::default());
        assert!(text.contains("in sync, zone eu-1a\n"), "{text}");
        assert!(text.contains("zones         all copies in sync are in one zone\n"), "{text}");
    }

    #[test]
    fn impossible_figures_do_not_overflow() {
        let (mut pace, began) = (Pace::default(), Instant::now());
        for (behind, second) in [(u64::MAX, 0), (u64::MAX - 1, 4000)] {
            pace.note(&status(behind), began + Duration::from_secs(second));
        }
        let impossible =
            ReplicationStatus { unreconciled_regions: usize::MAX, region_bytes: u64::MAX, ..status(u64::MAX) };
        assert!(for_people(&impossible, &pace).contains("to compare    up to 16777216 TiB"));
    }

    #[test]
    fn removed_members_are_not_counted() {
        let mut status = status(0);
        status.members[1].state = CopyState::Retired;
        let text = for_people(&status, &Pace::default());
        assert!(text.contains("in sync       1 of 1, mode soft\n"), "{text}");
        assert!(text.ends_with("\nremoved       node-b\n"), "{text}");
    }
}
