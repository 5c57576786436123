//! The status of a replica and of its node's copies, for people and for probes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use model::{DiskName, DriveReport};

/// The state of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The node names in the replica's certificate.
    pub nodes: Vec<String>,
    /// Seconds until the certificate expires; 0 if it has expired.
    pub certificate_seconds: u64,
    /// The replica's certificate, by which a command on this node can ask other nodes. `None` up to 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_files: Option<CertificateFiles>,
    /// The free space of the drive that has most, if it is known.
    #[serde(default)]
    pub free_bytes: Option<u64>,
    /// A message about a writer that was refused for its protocol version, and still tries to connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_version: Option<String>,
    /// Why the root can keep no copies, if it is missing, fails or hangs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drive_fault: Option<String>,
    /// The root and the drives below it. Empty for a replica up to 0.8.0.
    #[serde(default)]
    pub drives: Vec<DriveReport>,
    /// The mount points below `_drives` that are not used, as they do not have the form CLASS/NAME or are too many.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused_mounts: Vec<String>,
    /// The open copies on sound drives: those that a writer uses, or has used less than a minute ago.
    pub copies: Vec<CopyStatus>,
}

/// The absolute paths of a replica's `--tls-*` arguments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateFiles {
    pub cert: String,
    pub key: String,
    pub ca: String,
    pub crl: Option<String>,
}

/// The state of one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The volume's id.
    pub volume: Uuid,
    /// The volume's name, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    /// The number of the last view that the copy has accepted.
    pub view: u64,
    /// The copy's state according to that view.
    pub state: LocalCopyState,
    /// The number of connections that the writer has to the copy.
    pub connections: usize,
}

/// The state of a copy, as far as its own node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalCopyState {
    /// The copy contains every acknowledged write.
    InSync,
    /// The copy may lack acknowledged writes.
    Behind,
    /// The node was removed from the volume's members.
    Removed,
    /// The copy's last view does not name this node.
    Unknown,
    /// The copy has failed. It is opened again when its writer reconnects.
    Failed,
}

impl ReplicaStatus {
    /// Returns why this replica is not ready, or `None` if it is. While one replica is not ready, no other should be
    /// stopped.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(fault) = &self.drive_fault {
            return Some(fault.clone());
        }
        if self.certificate_seconds == 0 {
            return Some("its certificate has expired: renew it".to_owned());
        }
        if let Some(refused) = &self.refused_version {
            return Some(refused.clone());
        }
        let lacks = |copy: &&CopyStatus| match copy.state {
            LocalCopyState::Failed => true,
            // Without a writer there is no resync, and the copy may lack nothing.
            LocalCopyState::Behind => copy.connections > 0,
            LocalCopyState::InSync | LocalCopyState::Removed | LocalCopyState::Unknown => false,
        };
        let first = self.copies.iter().find(lacks)?;
        let count = self.copies.iter().filter(lacks).count();
        let what = if first.state == LocalCopyState::Failed { "has failed" } else { "is not in sync" };
        let more = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
        Some(format!("the copy of volume {} {what}{more}: wait until it has been resynced", first.volume))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(states: &[LocalCopyState]) -> ReplicaStatus {
        let copy =
            |&state: &LocalCopyState| CopyStatus { volume: Uuid::nil(), name: None, view: 3, state, connections: 1 };
        let copies = states.iter().map(copy).collect();
        let nodes = vec!["node-a".to_owned()];
        ReplicaStatus {
            certificate_files: None,
            drives: Vec::new(),
            unused_mounts: Vec::new(),
            nodes,
            certificate_seconds: 60,
            free_bytes: None,
            refused_version: None,
            drive_fault: None,
            copies,
        }
    }

    #[test]
    fn only_failed_and_resyncing_copies_prevent_readiness() {
        assert_eq!(status(&[]).obstacle(), None);
        assert_eq!(
            status(&[LocalCopyState::InSync, LocalCopyState::Removed, LocalCopyState::Unknown]).obstacle(),
            None
        );
        let obstacle =
            status(&[LocalCopyState::InSync, LocalCopyState::Behind, LocalCopyState::Failed]).obstacle().unwrap();
        assert!(obstacle.contains("is not in sync (and 1 more)"), "{obstacle}");
        let mut unused = status(&[LocalCopyState::Behind]);
        unused.copies[0].connections = 0;
        assert_eq!(unused.obstacle(), None);
        assert!(status(&[LocalCopyState::Failed]).obstacle().unwrap().contains("has failed"));
        let late = ReplicaStatus { certificate_seconds: 0, ..status(&[LocalCopyState::InSync]) };
        assert!(late.obstacle().unwrap().contains("expired"));
        let alone = ReplicaStatus { refused_version: Some("refused node-b".to_owned()), ..status(&[]) };
        assert_eq!(alone.obstacle().as_deref(), Some("refused node-b"));
    }
}
