//! Why a writer stops. The messages are for operators.

use model::{Checkpoint, NodeName, View, ViewNumber, WriterId};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The stored view names another writer.
    #[error("another process has taken over the volume{}", at(.0))]
    Replaced(Option<WriterId>),
    /// Another guest has written since the one that was to continue: see
    /// [`Writer::continue_guest`](super::Writer::continue_guest).
    #[error(
        "another virtual machine has written to the volume since this one last used it, so this one must not go on: restart it"
    )]
    Changed,
    /// Every copy has failed or restarted since the last flush, and this process has not kept all acknowledged writes.
    /// The guest must not go on as if these were on the disk.
    #[error(
        "every copy in sync failed or restarted before a flush, and unflushed writes may be lost: serve the volume again"
    )]
    Lost,
    /// The copies that were to stay in sync fail their probes, and one that the writer has given up is back.
    #[error(
        "the drives of the other copies in sync fail: serve the volume again, to go on from the copy on node {node}"
    )]
    DrivesFailed {
        /// The node of the copy that is back.
        node: NodeName,
    },
    /// The copy in this process was added or removed while the volume was being attached.
    #[error("the copy on this node was added or removed at the same time: serve the volume again")]
    MembersChanged,
    /// A copy has accepted a view that the store of views does not know any more.
    #[error(
        "the list of copies is outdated, as after restoring it from a backup: view {stored} is stored, and node {node} knows view {accepted} of another history. `sealblk disk recover` stores the newest view that the copies know"
    )]
    WentBack {
        /// The node of that copy.
        node: NodeName,
        /// The last view that it has accepted.
        accepted: ViewNumber,
        /// The number of the stored view.
        stored: ViewNumber,
    },
    /// Every copy in sync lacks a checkpoint that all copies had noted.
    #[error(
        "every copy in sync has returned to an earlier state, as after restoring its node from a backup, and lacks acknowledged writes. `sealblk disk recover` continues without them"
    )]
    CopiesWentBack {
        /// A checkpoint that all copies in sync had noted.
        noted: Checkpoint,
    },
    /// A copy that was away has writes that the copies in sync lack.
    #[error(
        "the copies have diverged, as after a node or the list of copies has returned to an earlier state: node {node} has writes that the copies in sync lack, and its copy was not changed. `sealblk disk recover DISK --node {node}` continues from it"
    )]
    Diverged {
        /// The node of the copy that was away.
        node: NodeName,
    },
    #[error("the stored list of copies cannot follow the one that this process knows: {0}")]
    View(&'static str),
}

impl StopReason {
    /// Whether the next writer has to know of this reason: see [`recorded_in`](Self::recorded_in).
    pub fn is_verdict(&self) -> bool {
        self.diverged_node().is_some() || matches!(self, StopReason::CopiesWentBack { .. })
    }

    /// The view that follows `stored`, and stops later writers for the same reason. `own` is the view of the writer that
    /// has stopped. `None` if there is nothing to record.
    pub fn recorded_in(&self, stored: &View, own: &View) -> Option<View> {
        // A person has decided meanwhile.
        if stored.history.recovered != own.history.recovered || stored.is_deleted() {
            return None;
        }
        let mut history = stored.history.clone();
        if let Some(node) = self.diverged_node() {
            history.evidence.note_diverged(node.clone());
        }
        if let StopReason::CopiesWentBack { noted } = self
            && stored.writer == own.writer
        {
            history.checkpoint = history.checkpoint.max(*noted);
        }
        if history == stored.history {
            return None;
        }
        Some(View { number: stored.number.next(), history, ..stored.clone() })
    }

    fn diverged_node(&self) -> Option<&NodeName> {
        match self {
            StopReason::Diverged { node } => Some(node),
            // A view that is merely too old stays as it is, so that the newest view of the copies can replace it.
            StopReason::WentBack { node, accepted, stored } if accepted <= stored => Some(node),
            _ => None,
        }
    }
}

fn at(writer: &Option<WriterId>) -> String {
    match writer {
        Some(writer) => format!(" on node {}", writer.node),
        None => String::new(),
    }
}
