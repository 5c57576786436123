//! What a host remembers of its site, because any node can change or delete it in etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::news::Generation;
use crate::replace_ca::Handover;
use crate::revocation::KnownNode;
use crate::{SiteError, SiteFiles};
use model::NodeName;

/// The content of the file. Only a holder of the lock of the site's files changes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Memory {
    /// True once all hosts have checked signatures. From then on, this host demands them.
    pub demands_signatures: bool,
    /// The digest of the record by which the site has begun to sign, which lists the earlier deletions.
    pub signing: Option<String>,
    pub etcd: Option<KnownEtcd>,
    pub nodes: BTreeMap<NodeName, KnownNode>,
    /// The nodes that were invited for storage only.
    pub storage_only: BTreeSet<NodeName>,
    /// The VMs that this host has listed in the site.
    pub vms: BTreeSet<Uuid>,
    pub handover: Option<Handover>,
    /// The node whose theft is not fully answered.
    pub stolen_node: Option<NodeName>,
    /// When the authority of the latest answer to a theft was made.
    pub last_answer: Option<SystemTime>,
}

/// The etcd of a generation. A recovery makes an etcd with another id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownEtcd {
    pub cluster: u64,
    pub generation: Generation,
}

impl Memory {
    pub fn read(files: &SiteFiles) -> Result<Memory, SiteError> {
        let file = files.memory();
        let Some(text) = files::read(&file)? else { return Ok(Memory::default()) };
        serde_json::from_str(&text).map_err(|error| of_file(&file)(error.into()))
    }

    /// Notes that the present handover answers the theft of a node.
    pub fn note_theft(&mut self, node: &NodeName) {
        self.stolen_node = Some(node.clone());
        self.last_answer = self.handover.as_ref().and_then(Handover::begin_time);
    }

    /// Changes the file, unless the change leaves its content as it is.
    pub fn change(files: &SiteFiles, change: impl FnOnce(&mut Memory)) -> Result<Memory, SiteError> {
        let earlier = Memory::read(files)?;
        let mut memory = earlier.clone();
        change(&mut memory);
        if memory != earlier {
            let text = serde_json::to_string_pretty(&memory).expect("a record of strings");
            files::write(&files.memory(), &(text + "\n"), PUBLIC, None)?;
        }
        Ok(memory)
    }
}
