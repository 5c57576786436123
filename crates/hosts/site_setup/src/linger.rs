//! Keeps the replica and etcd of a host that shuts down, for as long as a guest cannot do without them.
//!
//! When all hosts power off together, those without guests are ready first, and the guests of the others could not write their last
//! data. Each host says that it shuts down before it asks the others. So of two hosts that a guest needs one of, at least one stays.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::dump_file::DumpFile;
use crate::files::{self, PUBLIC};
use crate::{SiteError, install};
use admin::client::volume_status;
use host_disks::mounts::shutdown;
use host_disks::{DiskError, Host, Root};
use manager::VolumeOptions;
use manager::installed::DiskFile;
use manager::orders::site::{AskedHost, HostAnswer, Inquiry, InquiryError};
use manager::site::hosts::label;
use manager::wrapped_keys::site_of;
use model::{NodeName, View};
use process::wait;
use view_store::site::{RecordKind, SiteStore};

/// A host's answer to [`Inquiry::Guests`].
#[derive(Default, Serialize, Deserialize)]
struct Guests {
    is_shutting_down: bool,
    /// The replicated volumes that have a guest. A host that shuts down also lists those whose services have yet to stop.
    volumes: BTreeSet<Uuid>,
}

/// The site, as a host that shuts down sees it.
struct Outlook {
    own: NodeName,
    /// The hosts that shut down or do not answer, among them this one.
    leaving: BTreeSet<NodeName>,
    /// The names of etcd's voters.
    voters: Vec<String>,
}

/// A disk whose guest runs on another host.
struct Guest {
    host: NodeName,
    is_host_shutting_down: bool,
    view: View,
}

/// Makes this host's answer to [`Inquiry::Guests`].
pub fn answer(root: &Root, disks: &[DiskFile]) -> serde_json::Value {
    let is_shutting_down = note(root).exists();
    let is_used = |disk: &&DiskFile| {
        let status = disk.socket.as_deref().and_then(|socket| volume_status(socket).ok()?);
        status.is_some_and(|status| is_shutting_down || status.device.machine.is_some())
    };
    let volumes =
        disks.iter().filter(|disk| disk.is_replicated()).filter(is_used).filter_map(DiskFile::replicated_id).collect();
    serde_json::json!(Guests { is_shutting_down, volumes })
}

/// Waits until this host's disks have stopped, and no guest on another host needs this one. Does nothing unless the host shuts down.
pub fn linger(host: &Host) -> Result<(), SiteError> {
    if !shutdown::is_under_way() || site_of(&host.options).map_err(DiskError::from)?.is_none() {
        return Ok(());
    }
    files::write(&note(&host.root), "", PUBLIC, None)?;
    let begun = Instant::now();
    let mut said = String::new();
    while begun.elapsed() < PATIENCE {
        let mut guests = dependent_guests(host).unwrap_or_else(|error| {
            log::warn!("cannot ask the other hosts for their guests: {error}");
            Vec::new()
        });
        guests.retain(|guest| guest.is_host_shutting_down || begun.elapsed() < PATIENCE_FOR_STAYING);
        let awaited: Vec<String> =
            guests.iter().map(|guest| format!("{} on {}", label(&guest.view), guest.host)).collect();
        if awaited.is_empty() && !shutdown::has_disk_services() {
            return Ok(());
        }
        if !awaited.is_empty() && said != awaited.join(", ") {
            said = awaited.join(", ");
            log::info!("waiting for the guests that cannot do without this host: {said}");
        }
        wait::pause(LOOK);
    }
    log::warn!("this host shuts down, although guests still need it");
    Ok(())
}

fn dependent_guests(host: &Host) -> Result<Vec<Guest>, SiteError> {
    let options = install::options_of_services(host)?;
    let own = options.host()?.node;
    let survey = install::membership(&options).ok().and_then(|mut etcd| etcd.survey().ok());
    let has_majority = survey.as_ref().is_none_or(|survey| survey.has_majority);
    let Some(mut store) = readable_store(host, &options, has_majority)? else { return Ok(Vec::new()) };
    let names = store.list(RecordKind::Host)?.into_iter().filter_map(|record| record.name.parse().ok());
    let hosts = AskedHost::look_up(&mut *store, names.filter(|name| *name != own).collect())?;
    let answers =
        AskedHost::ask_all(hosts, Inquiry::Guests, &options.certificate()?.current(), Instant::now() + ANSWER_TIME);

    let members = survey.into_iter().flat_map(|survey| survey.members);
    let voters = members.filter(|member| member.votes).map(|member| member.name.unwrap_or_default()).collect();
    let mut outlook = Outlook { leaving: BTreeSet::from([own.clone()]), own, voters };
    let views = store.views()?.views;
    let mut guests = Vec::new();
    for HostAnswer { node, report } in answers {
        let said: Guests = match report {
            Ok(report) => serde_json::from_value(report).unwrap_or_default(),
            Err(error) if is_of_earlier_release(&error) => Guests::default(),
            Err(_) => Guests { is_shutting_down: true, volumes: BTreeSet::new() },
        };
        for view in views.iter().filter(|view| said.volumes.contains(&view.volume) && view.home_node() == Some(&node)) {
            guests.push(Guest { host: node.clone(), is_host_shutting_down: said.is_shutting_down, view: view.clone() });
        }
        outlook.leaving.extend(said.is_shutting_down.then_some(node));
    }
    guests.retain(|guest| outlook.is_needed_by(guest));
    Ok(guests)
}

/// The site's store, or else the dump on this host's drive.
fn readable_store(
    host: &Host,
    options: &VolumeOptions,
    has_majority: bool,
) -> Result<Option<Box<dyn SiteStore>>, SiteError> {
    if has_majority
        && let Some(mut store) = site_of(options)?
        && store.list(RecordKind::Host).is_ok()
    {
        return Ok(Some(store));
    }
    let file = DumpFile::read(&DumpFile::path(&host.root.replica_root()))?;
    Ok(file.map(|file| Box::new(file.dump) as Box<dyn SiteStore>))
}

fn is_of_earlier_release(error: &InquiryError) -> bool {
    match error {
        InquiryError::NotUnderstood => true,
        InquiryError::Unreachable { source, .. } => source.kind() == std::io::ErrorKind::UnexpectedEof,
        InquiryError::NoAddress | InquiryError::Tls(_) => false,
    }
}

impl Outlook {
    /// Whether a guest's writes would wait once all leaving hosts are off, and this host has a part in that. The guest's own host outlasts it.
    fn is_needed_by(&self, guest: &Guest) -> bool {
        let stays = |name: &str| name == guest.host.as_str() || self.leaving.iter().all(|node| node.as_str() != name);
        let view = &guest.view;
        let in_sync = view.present().map(|member| &member.node).filter(|node| view.is_in_sync(node));
        let (staying, leaving): (Vec<&NodeName>, Vec<&NodeName>) = in_sync.partition(|node| stays(node.as_str()));
        let has_copy = leaving.contains(&&self.own);
        let lacks_copies = staying.len() < view.in_sync_min();
        // A writer goes on without a copy only after it has stored a view.
        let staying_voters = self.voters.iter().filter(|voter| stays(voter)).count();
        let lacks_majority = !leaving.is_empty() && !self.voters.is_empty() && 2 * staying_voters <= self.voters.len();
        let has_vote = self.voters.iter().any(|voter| voter == self.own.as_str());
        has_copy && lacks_copies || (has_copy || has_vote) && lacks_majority
    }
}

/// The file by which a host says that it shuts down.
fn note(root: &Root) -> PathBuf {
    root.locks().join(".shutdown")
}

/// The longest wait. `libvirt-guests` gives a guest five minutes.
const PATIENCE: Duration = Duration::from_secs(600);
/// The longest wait for a guest whose host does not shut down. A UPS may tell that host last.
const PATIENCE_FOR_STAYING: Duration = Duration::from_secs(60);
const ANSWER_TIME: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;
    use model::{FailureMode, Incarnation, Member, MemberState};

    /// Whether host b is needed by a guest on a. Each letter is a host.
    fn is_needed(copies: &str, failure_mode: FailureMode, voters: &str, also_leaving: &str) -> bool {
        let names = |letters: &str| letters.chars().map(String::from).collect::<Vec<_>>();
        let members =
            names(copies).into_iter().map(|node| Member::example(&node, MemberState::InSync(Incarnation(Uuid::nil()))));
        let view = View { failure_mode, ..View::example(members.collect::<Vec<_>>()) };
        let leaving = names(&format!("b{also_leaving}")).iter().map(|node| node.parse().unwrap()).collect();
        let outlook = Outlook { own: "b".parse().unwrap(), leaving, voters: names(voters) };
        outlook.is_needed_by(&Guest { host: "a".parse().unwrap(), is_host_shutting_down: true, view })
    }

    #[test]
    fn one_of_three_hosts_leaves_at_once_unless_all_copies_are_needed() {
        assert!(!is_needed("abc", FailureMode::Soft, "abc", "a"));
        assert!(is_needed("abc", FailureMode::Hard, "abc", ""));
    }

    #[test]
    fn host_stays_for_its_copy_or_its_vote() {
        assert!(is_needed("abc", FailureMode::Soft, "xyz", "c"));
        assert!(is_needed("ab", FailureMode::AlwaysOn, "abc", "c"));
        assert!(is_needed("ac", FailureMode::AlwaysOn, "abc", "c"));
        assert!(!is_needed("ad", FailureMode::Hard, "abc", "c"));
        assert!(!is_needed("acd", FailureMode::Soft, "acd", "cd"));
    }
}
