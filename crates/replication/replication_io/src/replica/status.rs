//! The state of a node's copies, as its replica knows it.
//!
//! For each open copy the replica knows the last view that a writer announced, and the copy's incarnation. Together
//! they say whether the copy has every acknowledged write. Copies without a writer are left out: the replica does not
//! know what happened to their volumes since the last writer left.
//!
//! Invariant: a status holds no reference to a copy, so it never keeps one open.

use std::path::PathBuf;
use std::time::{Instant, SystemTime};

use super::ServerState;
use super::drive::{Drive, ask_each};
use super::open_copies::OpenNow;
use super::room::free_bytes;
use crate::copy::recorded_view;
use admin::replica_status::{CertificateFiles, CopyStatus, LocalCopyState, ReplicaStatus};
use model::{Incarnation, MemberState, NodeName, View};
use tls::TlsPaths;

pub(super) fn of(server: &ServerState, now: SystemTime) -> ReplicaStatus {
    let configs = server.tls.current();
    let nodes: Vec<String> = configs.names.iter().map(str::to_owned).collect();
    let names: Vec<NodeName> = nodes.iter().filter_map(|name| name.parse().ok()).collect();
    let of_drive = move |drive: &Drive| -> Vec<CopyStatus> {
        drive.copies.open_now().iter().map(|open| of_copy(drive, open, &names)).collect()
    };
    let mut copies: Vec<CopyStatus> = ask_each(&server.drives.present(), of_drive).into_values().flatten().collect();
    copies.sort_by_key(|copy| copy.volume);
    let drives = server.drives.reports(&server.drives.of_copies().unwrap_or_default());
    let free_bytes = match drives.len() {
        1 => free_bytes(server.drives.root_dir()).ok(),
        _ => drives.iter().filter(|drive| drive.takes(drive.name.class())).map(|drive| drive.free_bytes).max(),
    };
    ReplicaStatus {
        nodes,
        certificate_files: Some(certificate_files(server.tls.paths())),
        certificate_seconds: configs.not_after.duration_since(now).unwrap_or_default().as_secs(),
        free_bytes,
        refused_version: server.refusals.of_version(Instant::now()),
        drive_fault: server.drives.root.trials.check().err().map(|fault| fault.to_string()),
        drives,
        unused_mounts: server.drives.mounts.unused(),
        copies,
    }
}

fn certificate_files(paths: &TlsPaths) -> CertificateFiles {
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_default().to_string_lossy().into_owned();
    let TlsPaths { cert, key, ca, crl } = paths;
    CertificateFiles { cert: absolute(cert), key: absolute(key), ca: absolute(ca), crl: crl.as_ref().map(absolute) }
}

fn of_copy(drive: &Drive, open: &OpenNow, names: &[NodeName]) -> CopyStatus {
    let OpenNow { volume, accepted, connections, .. } = *open;
    let view = recorded_view(&drive.copies.dir(volume), volume).ok().flatten();
    let name = view.as_ref().and_then(|view| view.name.clone());
    CopyStatus { volume, name, view: accepted.0, state: state(open, view.as_ref(), names), connections }
}

fn state(open: &OpenNow, view: Option<&View>, names: &[NodeName]) -> LocalCopyState {
    if open.has_failed {
        return LocalCopyState::Failed;
    }
    let Some(view) = view else { return LocalCopyState::Unknown };
    match view.members.iter().find(|member| names.contains(&member.node)) {
        Some(member) => of_member(member.state, open.incarnation),
        None => LocalCopyState::Unknown,
    }
}

/// The state of a copy whose view calls it `state`. In sync counts only for the present incarnation, because the copy
/// may have lost unflushed writes since an earlier one.
fn of_member(state: MemberState, incarnation: Incarnation) -> LocalCopyState {
    match state {
        MemberState::InSync(in_sync) if in_sync == incarnation => LocalCopyState::InSync,
        MemberState::InSync(_) | MemberState::Behind | MemberState::Added => LocalCopyState::Behind,
        MemberState::Retired => LocalCopyState::Removed,
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn copy_is_in_sync_only_in_the_incarnation_of_the_view() {
        let [one, other] = [1, 2].map(|number| Incarnation(Uuid::from_u128(number)));
        assert_eq!(of_member(MemberState::InSync(one), one), LocalCopyState::InSync);
        assert_eq!(of_member(MemberState::InSync(one), other), LocalCopyState::Behind);
        assert_eq!(of_member(MemberState::Added, one), LocalCopyState::Behind);
        assert_eq!(of_member(MemberState::Retired, one), LocalCopyState::Removed);
    }
}
