//! `sealblk volume status`: what a disk is doing, which of its copies are in sync, and what delays the others.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::activity;
use super::info::Info;
use super::sync_progress::Bars;
use crate::cli::disk_args::{self, DISK_HELP, disk_parser};
use crate::cli::etcd_args::EtcdArgs;
use crate::cli::key_args::ClusterArgs;
use crate::cli::replica::status::time_left;
use crate::cli::status::of_disk::PendingProofs;
use crate::cli::{CliError, duration, output, progress, signals, size, usage, wording};
use admin::client::replica_status;
use admin::integrity::Integrity;
use admin::volume_status::{
    CopyState, LastTrouble, MemberStatus, NextView, ReplicationStatus, StatusSource, VolumeStatus,
};
use block_io::pass::JobStatus;
use block_io::statistics::{Activity, DeviceStatus, OriginStatus};
use disk_format::node_root::in_root;
use manager::handle::{LocalCopy, StateElsewhere, VolumeState};
use manager::operations::jobs_of_commands;
use manager::options::volume_name;
use manager::{DiskRef, Handle, ViewPlace, VolumeOptions};
use model::View;
use ownership::folder;
use process::wait;
use view_store::kubernetes::VolumeName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct StatusArgs {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = DISK_HELP,
          required_unless_present_any = ["volume", "id"])]
    disk: Option<DiskRef>,
    /// Show this Volume or PVC of a Kubernetes cluster, as recorded in the Volume object: kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "VOLUME", value_parser = volume_name, conflicts_with_all = ["disk", "view", "id"])]
    volume: Option<VolumeName>,
    /// Where the list of copies is kept, if the volume is not served on this node: file:DIR, etcd:URL,... or
    /// kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE")]
    view: Option<ViewPlace>,
    /// Show the stored state of the volume with this id, also on a node without a copy; needs --view
    #[arg(long, value_name = "UUID", conflicts_with = "disk")]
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
  sealblk volume status vm-7
  sealblk volume status disk.sock --watch
  sealblk volume status vms/disk-0
  sealblk volume status --view file:views \\
      --id 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";

/// What is known of a volume. `--json` prints this.
#[derive(Default, Serialize)]
struct Seen {
    /// The status of the process that serves the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    device: Option<DeviceStatus>,
    #[serde(flatten)]
    copies: Option<ReplicationStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    integrity: Option<Integrity>,
    /// The description of a volume in one folder that no virtual machine uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<Unused>,
    /// The origin of a replicated clone. The `device` of a served clone has it, too.
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<OriginStatus>,
    /// The jobs of the process that serves the volume, and those of commands on this host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    jobs: Vec<JobStatus>,
    /// The name of the disk's settings, if the user has given that name.
    #[serde(skip)]
    disk_name: Option<String>,
    /// Lines about a deleted volume, or about this node's copy.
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

/// Runs `volume status`.
pub fn run(args: &StatusArgs) -> Result<(), CliError> {
    let handle = args.resolve()?;
    handle.warn_of_unused_options()?;
    let stop = if args.watch { Some(signals::stop().map_err(CliError::Signals)?) } else { None };
    let mut screen = Screen::new(args);
    let mut proofs = if args.watch || args.json { None } else { PendingProofs::begin(&handle) };
    loop {
        let state = if args.disk.is_some() { handle.state()? } else { handle.stored_state()? };
        let mut seen = Seen::of(state)?;
        if args.disk.is_some() && seen.lacks_writer(args.json) {
            seen = seen.with(handle.state_elsewhere())?;
        }
        seen.disk_name = handle.disk().map(|disk| disk.name.clone());
        if let Ok(id) = handle.id() {
            seen.jobs.extend(jobs_of_commands(id));
        }
        if seen.unused.is_some() {
            seen.jobs.extend(jobs_of_idle_process(&handle));
        }
        let is_shown = screen.show(&seen)?;
        if let Some(proofs) = proofs.take_if(|_| is_shown) {
            output::show(&proofs.for_people())?;
        }
        let watches_jobs = args.watch && !seen.jobs.is_empty();
        if !watches_jobs && let Some(Unused { dir, .. }) = seen.unused {
            return Err(CliError::NotInUse { dir });
        }
        match &stop {
            Some(stop) if signals::is_asked(stop, INTERVAL).map_err(CliError::Signals)? => break,
            Some(_) => {}
            None if is_shown => break,
            None => wait::pause(INTERVAL),
        }
    }
    if let Some(bars) = screen.bars {
        bars.leave();
    }
    Ok(())
}

/// The jobs of a process that serves a volume without a VM.
fn jobs_of_idle_process(handle: &Handle) -> Vec<JobStatus> {
    let Ok(Some(place)) = handle.process() else { return Vec::new() };
    let Ok(Some(status)) = admin::client::volume_status(&place) else { return Vec::new() };
    status.jobs
}

impl StatusArgs {
    fn resolve(&self) -> Result<Handle, CliError> {
        let options = VolumeOptions {
            view: self.view.clone(),
            etcd: self.etcd.options(),
            cluster: self.cluster.options(),
            ..disk_args::options()
        };
        if let Some(name) = &self.volume {
            return Ok(Handle::of_object_name(name.clone(), options));
        }
        if let Some(id) = self.id {
            return Ok(Handle::of_id(id, options));
        }
        let Some(disk) = &self.disk else { return Err(CliError::usage("name the disk")) };
        Ok(Handle::resolve_in_site(disk, options)?)
    }
}

/// Prints one state after another, in the form that the arguments ask for.
struct Screen<'a> {
    args: &'a StatusArgs,

    /// The progress bars of `--watch` on a terminal.
    bars: Option<Bars>,
    /// The counters of the previous state. The text shows the activity since then.
    earlier: Option<Activity>,
}

impl Screen<'_> {
    fn new(args: &StatusArgs) -> Screen<'_> {
        let has_bars = args.watch && !args.json && progress::has_bars();
        let bars = if has_bars { Some(Bars::default()) } else { None };
        Screen { args, bars, earlier: None }
    }

    /// Prints a state. Returns false, and prints nothing, if a second state is needed to tell what the machine does.
    fn show(&mut self, seen: &Seen) -> Result<bool, CliError> {
        let now = seen.device.as_ref().map(|device| device.activity.clone());
        let earlier = std::mem::replace(&mut self.earlier, now);
        if self.args.json {
            let json = if self.args.watch { output::json_line(seen) } else { output::json(seen) };
            output::print(&json)?;
            return Ok(true);
        }
        if let Some(bars) = &self.bars
            && let Some(copies) = &seen.copies
        {
            bars.show(copies, &seen.jobs);
            return Ok(true);
        }
        if earlier.is_none() && matches!(seen.device, Some(DeviceStatus { machine: Some(_), .. })) {
            return Ok(false);
        }
        let text = wording::apply(&seen.for_people(earlier.as_ref()));
        let mut text = output::printable(&text);
        if output::is_coloured(&std::io::stdout()) {
            text = highlight(&text);
        }
        output::print(&text)?;
        Ok(true)
    }
}

impl Seen {
    fn of(state: VolumeState) -> Result<Seen, CliError> {
        Ok(match state {
            VolumeState::Served(status) => {
                let VolumeStatus { device, copies, integrity, jobs } = *status;
                let origin = if copies.is_some() { device.origin.clone() } else { None };
                Seen { device: Some(device), copies, integrity, jobs, origin, ..Seen::default() }
            }
            VolumeState::Stored { view, copy } => {
                let mut seen = Seen::of_view(&view, ReplicationStatus::of_store(&view));
                if !view.is_kept
                    && let Some(copy) = copy
                {
                    seen.remarks = about_copy(&copy, &view);
                }
                seen
            }
            VolumeState::Recorded(view) => Seen::of_view(&view, ReplicationStatus::of_record(&view)),
            VolumeState::Unused(store) => {
                let unused = Unused { dir: store.dir().to_owned(), info: Info::of(&store)? };
                Seen {
                    unused: Some(unused),
                    integrity: Some(folder::scrub::integrity(store.dir())?),
                    ..Seen::default()
                }
            }
        })
    }

    /// Whether the writer on another host should be asked. Scripts ask a process on standby for its own state.
    fn lacks_writer(&self, is_json: bool) -> bool {
        match self.copies.as_ref().map(|copies| copies.source) {
            Some(StatusSource::Store) => true,
            Some(StatusSource::Standby) => !is_json,
            Some(StatusSource::Writer | StatusSource::Copy) | None => false,
        }
    }

    /// Takes the answer of the serving host in place of this state, or adds why there is no answer.
    fn with(mut self, elsewhere: StateElsewhere) -> Result<Seen, CliError> {
        match elsewhere {
            StateElsewhere::Served(status) => {
                let node = status.copies.as_ref().and_then(|copies| copies.writer.clone()).unwrap_or_default();
                let mut remarks = format!("This is the answer of node {node}, which serves the disk.\n");
                if self.device.is_some() {
                    remarks += "The process on this host is ON STANDBY.\n";
                }
                return Ok(Seen { remarks, ..Seen::of(VolumeState::Served(status))? });
            }
            StateElsewhere::NoWriter => {}
            StateElsewhere::Missed(missed) => self.remarks += &format!("{missed}.\n"),
            StateElsewhere::Failed(error) => self.remarks += &format!("The current state is unknown: {error}.\n"),
        }
        Ok(self)
    }

    fn of_view(view: &View, copies: ReplicationStatus) -> Seen {
        Seen {
            copies: Some(copies),
            integrity: Some(Integrity::of_view(view)),
            origin: view.origin.as_deref().map(activity::stored_origin),
            remarks: if view.is_kept { KEPT.to_owned() } else { String::new() },
            ..Seen::default()
        }
    }

    fn for_people(&self, earlier: Option<&Activity>) -> String {
        let mut text = String::new();
        if let Some(copies) = &self.copies {
            text += &for_people(copies);
        }
        if let Some(device) = &self.device {
            let mut storage = "copies";
            if self.copies.is_none() {
                storage = "disk";
                text += &title(self.disk_name.as_deref(), &format!("{} ({})", device.name, device.volume));
            }
            let lately = match earlier {
                Some(earlier) => device.activity.since(earlier),
                None => device.activity.clone(),
            };
            text += &activity::for_people(device, &lately, storage);
        }
        if let Some(Unused { dir, info }) = &self.unused {
            let encryption = if info.is_encrypted() { "encrypted" } else { "NOT ENCRYPTED" };
            let size = size::rounded(info.size_bytes);
            let used = size::rounded(info.allocated_bytes);
            text += &title(self.disk_name.as_deref(), &format!("{} ({})", dir.display(), info.id));
            let _ = writeln!(text, "size          {size}, {encryption}, {used} used on disk");
            text += &activity::origin(info.origin.as_ref());
            text += "VM            none\n";
        }
        if self.device.is_none() {
            text += &activity::origin(self.origin.as_ref());
        }
        if let Some(integrity) = &self.integrity {
            text += &super::integrity::for_people(integrity);
        }
        for job in &self.jobs {
            let _ = writeln!(text, "job           {}", progress::job_line(job));
        }
        text + &self.remarks
    }
}

/// A remark if this node's copy is no longer part of the volume, or has recorded an older view than the stored one.
fn about_copy(copy: &LocalCopy, stored: &View) -> String {
    let names = names_of_node(&copy.dir).unwrap_or_default();
    let is_member = |name: &String| matches!(name.parse(), Ok(node) if stored.member_on(&node).is_some());
    if !names.is_empty() && !names.iter().any(is_member) {
        let node = names.join(", ");
        let dir = copy.dir.display();
        return format!("This node ({node}) was removed from the volume: its copy in {dir} can be deleted\n");
    }
    if copy.recorded.number < stored.number {
        return format!("The copy on this node has not been in use since view {}\n", copy.recorded.number);
    }
    String::new()
}

/// Asks the replica that keeps a copy for the names of its node.
fn names_of_node(copy: &Path) -> Option<Vec<String>> {
    let copy = in_root(&copy.canonicalize().ok()?);
    let status = replica_status(copy.parent()?).ok()??;
    Some(status.nodes)
}

/// Parses a status in JSON, and returns its text for people. `None` if the line is no status.
#[cfg(any(test, feature = "testing"))]
pub fn shown(line: &[u8]) -> Option<String> {
    if let Ok(VolumeStatus { device, copies, integrity, jobs }) = serde_json::from_slice(line) {
        return Some(Seen { device: Some(device), copies, integrity, jobs, ..Seen::default() }.for_people(None));
    }
    let status: ReplicationStatus = serde_json::from_slice(line).ok()?;

    Some(for_people(&status))
}

fn for_people(status: &ReplicationStatus) -> String {
    let mut text = String::new();
    let writer = status.writer.as_deref().unwrap_or("none");
    match status.source {
        StatusSource::Writer => {}
        StatusSource::Standby => {
            text += "ON STANDBY: the process here serves the volume when its virtual machine starts.\n";
            text += "The copies are shown as last stored. `sealblk disk list --all` asks their nodes.\n";
        }
        StatusSource::Store => {
            text += "Last stored state. Only a process that serves the volume knows the current state.\n";
            text += "On hosts, `sealblk disk list --all` shows which copies answer.\n";
        }
        StatusSource::Copy => {
            text += "NOT SERVED HERE: this is the last state that the copy on this node knows, and may be old.\n";
            text += "For the current state, give --view, or ask on the node that serves the volume.\n";
        }
    }
    text += &match &status.name {
        Some(name) => title(None, &format!("{name} ({})", status.volume)),
        None => title(None, &status.volume),
    };
    let served = if status.source == StatusSource::Writer { "served by  " } else { "last writer" };
    let _ = writeln!(text, "{served}   {writer}, in view {}", status.view);
    let is_short = matches!(status.source, StatusSource::Store | StatusSource::Standby) && !status.writable;
    let writable = if is_short { "; too few for writes" } else { "" };
    let count = status.present().count();
    let _ = writeln!(text, "in sync       {} of {count}, mode {}{writable}", status.in_sync, status.failure_mode);
    if !status.class.is_default() {
        let _ = writeln!(text, "class         {}", status.class);
    }
    if let Some(writes) = &status.writes {
        let _ = writeln!(text, "writes        {writes}");
    }
    if status.oldest_write_seconds > 0 {
        let _ = writeln!(text, "oldest write  has been waiting for {} s", status.oldest_write_seconds);
    }
    if let Some(NextView { number, seconds: seconds @ 1.., obstacle }) = &status.next_view {
        let _ = write!(text, "next view     {number}, pending for {seconds} s");
        if let Some(obstacle) = obstacle {
            let _ = write!(text, ": {obstacle}");
        }
        text += "\n";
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
        let _ = writeln!(text, "{}", member_line(member, status.source));
        if let Some(trouble) = &member.trouble
            && is_of_interest(member, trouble)
        {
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

/// The line that says whose status this is. For `sealblk disk` that is `disk_name`, if there is one, and else `volume`, with the id.
fn title(disk_name: Option<&str>, volume: &str) -> String {
    let subject = match disk_name {
        Some(name) if wording::says_disk() => name,
        _ => volume,
    };
    format!("{:14}{subject}\n", wording::noun())
}

fn member_line(member: &MemberStatus, source: StatusSource) -> String {
    let mut line = format!("  {:<20} {:<22} {}", member.node, member.address, state_name(member, source));
    if member.behind_bytes > 0 {
        line += &format!(", up to {} to go", size::rounded(member.behind_bytes));
    }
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

/// Whether to show the last trouble of a copy. Once the copy is in sync again, it is shown for an hour.
fn is_of_interest(member: &MemberStatus, trouble: &LastTrouble) -> bool {
    !is_well(member) || trouble.seconds_ago < HOUR
}

fn is_well(member: &MemberStatus) -> bool {
    member.state == CopyState::InSync && member.connected
}

pub(super) fn state_name(member: &MemberStatus, source: StatusSource) -> &'static str {
    let has_failed = member.trouble.as_ref().is_some_and(|trouble| trouble.is_lasting);
    match (member.state, source) {
        (CopyState::Retired, _) => "removed",
        (CopyState::InSync, StatusSource::Writer) if !member.connected => "offline, missing nothing yet",
        (CopyState::InSync, _) => "in sync",
        (_, StatusSource::Store | StatusSource::Copy | StatusSource::Standby) => "not in sync",
        (CopyState::Resyncing, StatusSource::Writer) => "syncing",
        (CopyState::Behind, StatusSource::Writer) if member.connected && has_failed => "not in sync",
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

const KEPT: &str = "This volume is deleted. Its copies stay for its clones\n";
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
            class: Default::default(),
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
        let mut device = DeviceStatus {
            hindrance: Some(block_io::statistics::Hindrance { reason: "a".to_owned(), process: 1 }),
            pvc,
            allocated_bytes: Some(1),
            origin: Some(activity::tests::example_origin()),
            ..device()
        };
        let machine = device.machine.as_mut().unwrap();
        machine.has_left = true;
        machine.keeps_requests = true;
        machine.is_migrating = true;
        let integrity = || Some(crate::cli::volume::integrity::tests::example());
        let job = JobStatus {
            progress: block_io::pass::JobKind::Resync.at(1, 2),
            node: Some("a".to_owned()),
            file: Some("a".to_owned()),
            bytes_per_second: Some(1),
            seconds_left: Some(1),
            last_error: Some("a".to_owned()),
        };
        let seen = |source| Seen {
            device: Some(device.clone()),
            copies: Some(copies(source)),
            integrity: integrity(),
            jobs: vec![job.clone()],
            ..Seen::default()
        };
        let sources = [StatusSource::Writer, StatusSource::Store, StatusSource::Copy, StatusSource::Standby];
        let unused =
            Unused { dir: "a".into(), info: crate::cli::volume::info::tests::example(disk_format::Cipher::None) };
        let all = sources.map(seen).into_iter().chain([Seen { unused: Some(unused), ..Seen::default() }]);
        all.map(|seen| serde_json::to_value(seen).unwrap()).collect()
    }

    #[test]
    fn status_shows_how_much_a_copy_has_to_sync() {
        let text = for_people(&status(8 << 20));
        assert!(text.contains("in sync       1 of 2, mode soft\n"), "{text}");
        assert!(text.contains("10.0.0.1:7420          syncing, up to 8 MiB to go\n"), "{text}");
        assert!(!text.contains("NOT SERVED") && !text.contains("writes"), "{text}");
    }

    /// A copy is offline, and the view cannot say so.
    pub fn waiting() -> ReplicationStatus {
        let reason = "cannot reach node node-b at 10.0.0.1:7420".to_owned();
        let mut status = status(0);
        status.writable = false;
        let obstacle = Some("cannot use views/v.json: no such directory".to_owned());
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
        let text = for_people(&status);
        for line in [
            "writes        wait until the view is changed: node-b has to leave it first",
            "oldest write  has been waiting for 12 s",
            "next view     8, pending for 14 s: cannot use views/v.json: no such directory",
            "  node-a               10.0.0.1:7420          in sync, answers in 1.4s",
            "  node-b               10.0.0.1:7420          offline",
            "    2 days ago: cannot reach node node-b at 10.0.0.1:7420",
        ] {
            assert!(text.lines().any(|shown| shown == line), "{line:?} is not in\n{text}");
        }
        // The copy is in sync again, and the trouble older than an hour.
        (status.members[1].state, status.members[1].connected) = (CopyState::InSync, true);
        assert!(!for_people(&status).contains("ago"));
        status.members[1].trouble.as_mut().unwrap().seconds_ago = 5;
        assert!(for_people(&status).contains("\n    resolved, 5 s ago: cannot reach"));
    }

    #[test]
    fn recorded_states_are_not_shown_as_current() {
        let told_by = |source| for_people(&ReplicationStatus { source, ..status(0) });
        let text = told_by(StatusSource::Copy);
        assert!(text.starts_with("NOT SERVED HERE: this is the last state that the copy on this node knows"), "{text}");
        assert!(text.contains("not in sync\n") && !text.contains("offline"), "a copy cannot know that: {text}");
        assert!(told_by(StatusSource::Store).starts_with("Last stored state."));
    }

    #[test]
    fn zones_are_shown_if_there_are_any() {
        let mut status = status(0);
        assert!(!for_people(&status).contains("zone"));
        status.spread = Some(false);
        status.members[0].zone = Some("eu-1a".parse().unwrap());
        let text = for_people(&status);
        assert!(text.contains("in sync, zone eu-1a\n"), "{text}");
        assert!(text.contains("zones         all copies in sync are in one zone\n"), "{text}");
    }

    #[test]
    fn impossible_figures_do_not_overflow() {
        let impossible =
            ReplicationStatus { unreconciled_regions: usize::MAX, region_bytes: u64::MAX, ..status(u64::MAX) };
        assert!(for_people(&impossible).contains("to compare    up to 16777216 TiB"));
    }

    #[test]
    fn removed_members_are_not_counted() {
        let mut status = status(0);
        status.members[1].state = CopyState::Retired;
        let text = for_people(&status);
        assert!(text.contains("in sync       1 of 1, mode soft\n"), "{text}");
        assert!(text.ends_with("\nremoved       node-b\n"), "{text}");
    }
}
