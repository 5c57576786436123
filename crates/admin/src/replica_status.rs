//! The state of a node's copies, for people and for probes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use model::DiskName;

/// The state of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The names in its certificate.
    pub nodes: Vec<String>,
    /// Seconds until the certificate expires; 0 if it has expired.
    pub certificate_seconds: u64,
    /// What the file system of the copies has left, if that is known.
    #[serde(default)]
    pub free_bytes: Option<u64>,
    /// A writer that was refused for its version of the protocol, and still tries to connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused_version: Option<String>,
    /// The open copies: those that a writer uses, or has used less than a minute ago.
    pub copies: Vec<CopyStatus>,
}

/// The state of one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// The volume's id.
    pub volume: Uuid,
    /// Its name, if it was given one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    /// The number of the last view that it accepted.
    pub view: u64,
    /// Its state by that view.
    pub state: LocalCopyState,
    /// Connections of its writer.
    pub connections: usize,
}

/// The state of a copy, as far as its own node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalCopyState {
    /// It has every acknowledged write.
    InSync,
    /// It may lack acknowledged writes.
    Behind,
    /// It was removed from the members.
    Removed,
    /// Its last view does not name this node.
    Unknown,
    /// It has failed, and is opened again when its writer reconnects.
    Failed,
}

impl ReplicaStatus {
    /// Why this replica is not ready, in which case no other should be stopped; none if it is.
    pub fn obstacle(&self) -> Option<String> {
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
        ReplicaStatus { nodes, certificate_seconds: 60, free_bytes: None, refused_version: None, copies }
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
