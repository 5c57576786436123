//! The commands that the manual gives for each step of an administrator.

use std::collections::BTreeMap;
use std::iter::zip;
use std::net::Ipv4Addr;

use super::node::SLOTS;
use crate::model::{DISK_BYTES, GROWTH_BYTES, Model};
use crate::step::{BackupAction, Class, DiskAction, GroupAction, HostAction, HostId, Mode, Name, Release, Step};

/// A command line, which is given until it succeeds.
pub struct Line {
    pub host: HostId,
    pub text: String,
    /// The errors by which the command says that an earlier attempt has done the work.
    pub repeated: &'static [&'static str],
    /// The step's new backups, if the line lists them.
    pub lists_backups: Vec<NewBackup>,
}

/// A backup that a step has made.
pub struct NewBackup {
    pub disk: Name,
    pub name: Name,
}

/// What the commands need to know beyond the model.
#[derive(Default)]
pub struct Facts {
    pub addresses: Vec<Ipv4Addr>,
    /// The hosts with a copy of the step's disk, if the step chooses among them.
    pub members: Vec<HostId>,
    /// The id of the volume of that disk.
    pub volume: String,
    /// Each backup as `VOLUME@ID`.
    pub backups: BTreeMap<Name, String>,
}

pub fn set_up(model: &Model, facts: &Facts) -> Vec<Line> {
    let first = HostId::FIRST;
    let mut lines = Vec::new();
    lines.push(line(first, format!("ssh-keygen -q -t ed25519 -N '' -f {SHARED}/id_ed25519 && mkdir {TARGET}")));
    for host in model.setup.host_ids() {
        let release = if model.old_hosts.contains(&host) { Release::Last } else { Release::Present };
        lines.extend(set_up_host(host, release));
    }
    lines.push(line(first, format!("sealblk site init {first} {}", facts.addresses[0])));
    lines.extend(model.setup.host_ids().skip(1).map(|host| invite(first, host, facts)));
    lines.push(line(first, format!("sealblk key save {SAVED_KEY}")));
    lines
}

fn set_up_host(host: HostId, release: Release) -> [Line; 2] {
    [
        line(host, format!("cd /root/.ssh && cp {SHARED}/id_* . && cp id_*.pub authorized_keys")),
        line(host, format!("{} && sync --file-system /etc", install(release))),
    ]
}

pub fn of_step(step: &Step, model: &Model, facts: &Facts) -> Vec<Line> {
    let mut lines = commands_of(step, model, facts);
    // The last release does not make the link durable by which a disk starts at boot.
    for line in lines.iter_mut().filter(|line| model.old_hosts.contains(&line.host)) {
        line.text = format!("({}) && sync /etc/systemd/system/multi-user.target.wants", line.text);
    }
    // Nor does it make the removal of a disk's folder durable.
    if let Step::Disk { disk, does: DiskAction::Remove | DiskAction::Erase } = step
        && let home = model.disks[disk].host
        && model.old_hosts.contains(&home)
    {
        lines.push(line(home, "timeout 5 sync /var/lib/sealblk /var/lib/sealblk/_drives/*/*; true".to_owned()));
    }
    lines
}

fn commands_of(step: &Step, model: &Model, facts: &Facts) -> Vec<Line> {
    match step {
        Step::Disk { disk, does: DiskAction::Add { host, members, sector_bytes } } => {
            let members: Vec<String> = members.iter().map(|member| format!("--member {member}")).collect();
            let place = if members.is_empty() { "--no-copies".to_owned() } else { members.join(" ") };
            let add = format!("sealblk disk add {disk} --size {DISK_BYTES} --sector-size {sector_bytes} {place}");
            vec![line(*host, add).unless(EXISTS)]
        }
        Step::Disk { disk, does } => on_disk(disk, does, model, facts),
        Step::Group { disks, does } => on_group(disks, does, model),
        Step::Backup { backup, does } => vec![on_backup(&facts.backups[backup], does, model)],
        Step::Host { host, does } => on_host(*host, *does, model, facts),
        _ => Vec::new(),
    }
}

pub fn remove_dead_drive(host: HostId, drive: &str) -> Line {
    line(host, format!("sealblk drive remove {drive} --yes"))
}

pub fn delete_backup(host: HostId, backup: &str) -> Line {
    line(host, format!("sealblk backup delete {backup} {TARGET}")).unless(&["no backup"])
}

fn on_disk(name: &str, action: &DiskAction, model: &Model, facts: &Facts) -> Vec<Line> {
    let disk = &model.disks[name];
    let at_home = |text: String| line(disk.host, text);
    // These commands work on every host of the site.
    let remote = disk.standby.iter().copied().find(|host| model.is_on(*host)).unwrap_or(disk.host);
    let anywhere = |text: String| line(remote, text);
    let service = |verb: &str| at_home(format!("systemctl {verb} sealblk@{name}"));
    let detach = |host: &HostId| line(*host, format!("sealblk disk detach {name} --yes")).unless(NO_DISK);
    let attach = |host: &HostId| line(*host, format!("sealblk disk attach {name}"));
    let stranger = || model.setup.host_ids().find(|host| !facts.members.contains(host)).expect("a node without a copy");
    let settings = format!("/etc/sealblk/disks/{name}.yaml");
    match action {
        DiskAction::Add { .. } => unreachable!("the disk is not in the model yet"),
        DiskAction::Clone { snapshot, name: clone, class } => {
            // A disk without copies stays on the system's drive, which never dies.
            let class = if disk.copies > 0 { class_option(*class) } else { "" };
            vec![at_home(format!("sealblk disk add {clone} --from {name}@{snapshot} {class}")).unless(EXISTS)]
        }
        DiskAction::Remove | DiskAction::Erase => {
            let option = if *action == DiskAction::Erase { "--erase" } else { "" };
            let remove = at_home(format!("sealblk disk remove {name} --yes {option}")).unless(NO_DISK);
            disk.standby.iter().map(detach).chain([remove]).collect()
        }
        DiskAction::UnwrapKey => {
            let keep = format!("cp {settings} /run/settings && cp $(sed -n 's/^key: file://p' {settings}) /run/stick");
            vec![
                at_home(format!("{keep} && sed -i 's,^key: .*,key: file:/run/stick,' {settings}")),
                at_home(format!("sealblk key unwrap {name} && sealblk key wrap {name}")),
                at_home(format!("cp /run/settings {settings} && rm /run/stick && sync --file-system /etc")),
            ]
        }
        DiskAction::Attach(host) => vec![attach(host)],
        DiskAction::Detach(host) => vec![detach(host)],
        DiskAction::TakeOver(host) => vec![
            at_home("journalctl --lines 1 --cursor-file /run/cursor >/dev/null".to_owned()),
            line(*host, format!("echo 'take-over: true' >>{settings}")),
            line(*host, format!("systemctl restart sealblk@{name}")),
            at_home(format!("journalctl --cursor \"$(cat /run/cursor)\" --unit sealblk@{name} | grep '{REPLACED}'")),
            line(*host, format!("sed -i /^take-over:/d {settings} && sync --file-system /etc")),
        ],
        DiskAction::Reload => vec![service("reload")],
        DiskAction::Rename(new) => {
            let rename = |host: &HostId| line(*host, format!("sealblk disk rename {name} {new}")).unless(NO_DISK);
            [&disk.host].into_iter().chain(&disk.standby).map(rename).collect()
        }
        DiskAction::Rekey => {
            let rekey = at_home(format!("sealblk disk rekey {name} --yes"));
            [rekey].into_iter().chain(disk.standby.iter().map(attach)).collect()
        }
        DiskAction::Replicate { copies } => {
            let replicate = format!("systemctl stop sealblk@{name}; sealblk disk replicate {name} --copies {copies}");
            vec![at_home(replicate).unless(&["it is a copy already"]), service("start")]
        }
        DiskAction::SetCopies(copies) => vec![anywhere(format!("sealblk disk set {name} --copies {copies}"))],
        DiskAction::AddCopy => vec![anywhere(format!("sealblk disk add-member {name} {} --wait", stranger()))],
        DiskAction::RemoveCopy => {
            vec![anywhere(format!("sealblk disk remove-member {name} {}", facts.members[0])).unless(NO_MEMBER)]
        }
        DiskAction::MoveCopy => {
            vec![anywhere(format!("sealblk disk move {name} {} {}", facts.members[0], stranger())).unless(NO_MEMBER)]
        }
        DiskAction::SetMode(mode) => {
            vec![anywhere(format!("sealblk disk set {name} --failure-mode {}", mode_name(*mode)))]
        }
        DiskAction::SetClass(class) => vec![anywhere(format!("sealblk disk set {name} {}", class_option(*class)))],
        DiskAction::SetIops(iops) => vec![at_home(format!("sealblk disk set {name} --iops {iops}"))],
        DiskAction::RenewChecksums => {
            ["off", "on"].map(|state| at_home(format!("sealblk disk set {name} --checksums {state}"))).into()
        }
        DiskAction::RestoreView => {
            let restore = format!("systemctl stop sealblk@{name}; sealblk disk restore-view {name} --yes");
            vec![at_home(restore), service("start")]
        }
        DiskAction::Forge(forgery) => super::forgeries::lines(name, *forgery, model, facts),
        DiskAction::Recover(disaster) => super::disasters::lines(name, *disaster, model, facts),
        DiskAction::Scrub { repairs } => {
            let option = if *repairs && disk.copies > 0 { "--repair" } else { "" };
            vec![anywhere(format!("sealblk disk scrub {name} {option}"))]
        }
        DiskAction::Grow => {
            vec![anywhere(format!("sealblk disk resize {name} {}", disk.shape.size_bytes + GROWTH_BYTES))]
        }
        DiskAction::Fill => vec![at_home(format!("sealblk disk fill {name}"))],
        DiskAction::Import => vec![at_home(format!("sealblk disk import {name} {IMAGE} --raw"))],
        DiskAction::WriteMapped => vec![
            at_home(format!("sealblk disk map {name}")),
            at_home(format!("dd if={IMAGE} of=/run/sealblk/{name}.device bs=64K conv=nocreat,fsync")),
            at_home(format!("sealblk disk unmap {name}")),
        ],
        DiskAction::Export { snapshot } => {
            let suffix = snapshot.as_ref().map(|snapshot| format!("@{snapshot}")).unwrap_or_default();
            vec![at_home(format!("sealblk disk export {name}{suffix} {IMAGE} --force"))]
        }
        DiskAction::Snapshot(snapshot) => {
            vec![anywhere(format!("sealblk disk snapshot {name}@{snapshot} --if-missing"))]
        }
        DiskAction::DeleteSnapshot(snapshot) => {
            vec![anywhere(format!("sealblk disk delete-snapshot {name}@{snapshot} --if-exists"))]
        }
        DiskAction::Revert { snapshot, discards } => {
            let option = if *discards { "--discard" } else { "" };
            vec![at_home(format!("sealblk disk revert {name}@{snapshot} {option}"))]
        }
        DiskAction::BackUp { name: backup, is_nightly } => {
            let by_hand = format!("sealblk backup create {name} {TARGET}");
            let create = if *is_nightly {
                let schedule = format!("{{ cat {settings}; echo 'backup: {TARGET}'; }} >$night/{name}.yaml");
                let run = "sealblk backup run --disks $night --state $night >$night/said";
                // A night passes over a disk that has a backup of that night.
                let or_else = format!("if grep 'has a recent backup' $night/said; then {by_hand}; fi");
                at_home(format!("night=$(mktemp --directory) && {schedule} && {run} && {or_else}"))
            } else {
                anywhere(by_hand)
            };
            vec![create, list_backups(vec![NewBackup { disk: name.to_owned(), name: backup.clone() }], model)]
        }
    }
}

fn on_group(disks: &[Name; 2], action: &GroupAction, model: &Model) -> Vec<Line> {
    let [first, second] = disks;
    let at_home = |text: String| line(model.disks[first].host, text);
    match action {
        GroupAction::Snapshot(snapshot) => {
            // An interrupted command may have left the snapshot of one disk.
            let delete =
                disks.each_ref().map(|disk| format!("sealblk disk delete-snapshot {disk}@{snapshot} --if-exists"));
            let take = format!("sealblk disk snapshot {first}@{snapshot} --with {second} --if-missing");
            vec![at_home(format!("{take} || {{ {}; false; }}", delete.join("; ")))]
        }
        GroupAction::Revert(snapshot) => {
            vec![at_home(format!("sealblk disk revert {first}@{snapshot} --with {second}"))]
        }
        GroupAction::BackUp(names) => {
            let new = zip(disks, names).map(|(disk, name)| NewBackup { disk: disk.clone(), name: name.clone() });
            vec![
                at_home(format!("sealblk backup create {first} {second} {TARGET}")),
                list_backups(new.collect(), model),
            ]
        }
    }
}

fn list_backups(new: Vec<NewBackup>, model: &Model) -> Line {
    Line { lists_backups: new, ..line(model.backup_host(), format!("sealblk backup list {TARGET} --json")) }
}

fn on_backup(backup: &str, action: &BackupAction, model: &Model) -> Line {
    let host = model.backup_host();
    match action {
        BackupAction::Restore { name, host, copies } => {
            let place = if *copies == 0 { "--no-copies".to_owned() } else { format!("--copies {copies}") };
            let key = format!("--wrapping-key {SAVED_KEY}");
            line(*host, format!("sealblk backup restore {backup} {TARGET} --name {name} {place} {key}")).unless(EXISTS)
        }
        BackupAction::FailToRestore => {
            let restore =
                format!("sealblk backup restore {backup} {TARGET} --dir /run/erased --wrapping-key {SAVED_KEY}");
            line(host, format!("{restore} 2>&1 | grep 'the disk was erased'"))
        }
        BackupAction::Protect => line(host, format!("sealblk backup protect {backup} {TARGET}")),
        BackupAction::Unprotect => line(host, format!("sealblk backup unprotect {backup} {TARGET}")),
        BackupAction::Delete => delete_backup(host, backup),
    }
}

fn on_host(host: HostId, action: HostAction, model: &Model, facts: &Facts) -> Vec<Line> {
    let here = |text: &str| line(host, text.to_owned());
    let other = HostId::at((host.index() + 1) % model.setup.hosts);
    let address = facts.addresses[host.index()];
    let drain = line(other, format!("sealblk node drain {host}"));
    match action {
        HostAction::Install(release) => {
            vec![
                here(install(release)),
                here("systemctl restart sealblk-replica"),
                here("systemctl reload 'sealblk@*'"),
            ]
        }
        HostAction::Drain => vec![drain, line(other, format!("sealblk node add {host} {address}"))],
        HostAction::Rejoin => {
            let mut lines = vec![
                drain,
                line(other, format!("sealblk node remove {host} --yes")),
                here("sealblk site leave").unless(&["is not part of a site"]),
                invite(other, host, facts),
            ];
            // A rotation names what a removed node has had, until that is given up.
            if !model.old_hosts.contains(&host) {
                lines.push(here(&format!("sealblk key rotate --forget-node {host}")));
            }
            lines
        }
        HostAction::DrainDrive => {
            ["drain", "remove", "add"].map(|verb| here(&format!("sealblk drive {verb} {}", SLOTS[0].name))).into()
        }
        HostAction::Rebalance => vec![here("sealblk node rebalance")],
        HostAction::ChangeAddress => vec![here(&format!("sealblk site move {address}"))],
        HostAction::Clean => vec![here("sealblk replica clean --yes")],
        HostAction::CollectGarbage => vec![here("sealblk disk gc")],
        HostAction::PruneBackups => {
            vec![here(&format!("sealblk backup prune {TARGET} --keep-last 1 --across-directories"))]
        }
        HostAction::VerifyBackups => vec![here(&format!("sealblk backup verify {TARGET} --wrapping-key {SAVED_KEY}"))],
        HostAction::RenewCertificate => vec![here("sealblk site renew")],
        HostAction::ReplaceAuthority => vec![here("sealblk site replace-ca")],
        HostAction::RotateKey => {
            // An interrupted rotation is finished first. The earlier file is destroyed when the command says so.
            let new = format!("{SAVED_KEY}.new");
            let finish = format!("[ ! -e {new} ] || {{ sealblk key rotate; rm {new}; }}");
            let rotate = format!("sealblk key rotate {new} --yes | grep Destroy");
            vec![here(&format!("{finish}; {rotate} && mv {new} {SAVED_KEY}"))]
        }
        HostAction::SaveKey => {
            let typed = format!("{SAVED_KEY}.typed");
            vec![here(&format!("umask 077; sealblk key save - | grep SEALBLK1 >{typed} && mv {typed} {SAVED_KEY}"))]
        }
        HostAction::Reinstall => {
            let attached = model.disks.iter().filter(|(_, disk)| disk.is_attached_on(host));
            let attach = attached.map(|(name, _)| here(&format!("sealblk disk attach {name}")));
            set_up_host(host, Release::Present).into_iter().chain([invite(other, host, facts)]).chain(attach).collect()
        }
        HostAction::RecoverFromDrives => {
            // The command fails in the end if some disk has no copy on this host.
            let recover = here("sealblk site recover --yes").unless(&["nothing to recover"]);
            let load = here(&format!("sealblk key load {SAVED_KEY}"));
            set_up_host(host, Release::Present).into_iter().chain([load, recover]).collect()
        }
        HostAction::LoadKey => vec![here(&format!("sealblk key load {SAVED_KEY}")), here("sealblk key wrap")],
        HostAction::Lock => vec![here("sealblk key lock $(mktemp -u -p /run) --with program:/usr/local/bin/seal")],
        HostAction::Unlock => vec![here("sealblk key unlock --for-good").unless(&["are not locked"])],
    }
}

fn invite(by: HostId, host: HostId, facts: &Facts) -> Line {
    let address = facts.addresses[host.index()];
    line(by, format!("sealblk site invite {host} {address} | ssh root@{address} sealblk site join"))
}

fn install(release: Release) -> &'static str {
    match release {
        Release::Last => "/usr/local/bin/install-release last",
        Release::Present => "/usr/local/bin/install-release present",
    }
}

fn class_option(class: Class) -> &'static str {
    match class {
        Class::Default => "--class default",
        Class::Fast => "--class fast",
    }
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Hard => "hard",
        Mode::Soft => "soft",
        Mode::Two => "2",
        Mode::AlwaysOn => "alwayson",
    }
}

pub fn line(host: HostId, text: String) -> Line {
    Line { host, text, repeated: &[], lists_backups: Vec::new() }
}

impl Line {
    fn unless(self, repeated: &'static [&'static str]) -> Line {
        Line { repeated, ..self }
    }
}

/// The folder that all hosts mount.
const SHARED: &str = "/mnt/shared";
pub const TARGET: &str = "/mnt/shared/backups";
const IMAGE: &str = "/mnt/shared/image";
const SAVED_KEY: &str = "/mnt/shared/saved.key";

const EXISTS: &[&str] = &["was not added, as /etc/sealblk/disks/"];
const NO_DISK: &[&str] = &["this host has no disk"];
const NO_MEMBER: &[&str] = &["has no copy"];
const REPLACED: &str = "another process has taken over the volume";
