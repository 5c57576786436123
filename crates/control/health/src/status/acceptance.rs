//! The warnings that a user has accepted. A site keeps them in its store, a cluster in a ConfigMap, and a host without a site in a file.

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::report::Report;
use crate::problem::remedies::own_node;
use crate::problem::{CATALOG, Finding};
use disk_format::{StateFile, StateKind};
use host_disks::Root;
use manager::wrapped_keys::site_of;
use manager::{ManagerError, VolumeOptions};
use model::NodeName;
use site_setup::dump_file::DumpFile;
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// The identities of accepted warnings.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Accepted(BTreeSet<String>);

/// The warnings that a user means, written as `CODE` or `CODE=NAME`.
#[derive(Clone, Debug)]
pub struct Selection {
    code: String,
    /// A word of the subject, such as the name of a disk.
    name: Option<String>,
}

/// What a user has decided for a warning.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Accept,
    Revoke,
}

/// Why a decision was not stored.
#[derive(Debug, thiserror::Error)]
pub enum AcceptanceError {
    #[error("no warning has the name {0}: `sealblk status` prints the names, and only a warning can be accepted")]
    NoWarning(String),
    #[error("nothing of that name has the warning {0} at present: see `sealblk status`")]
    NotFound(String),
    #[error("cannot write to {DIR}: {0}")]
    File(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] ViewStoreError),
    #[error(transparent)]
    Options(#[from] Box<ManagerError>),
}

/// Finds the warnings that a user means in a finished report.
pub fn select<'a>(selections: &[Selection], report: &'a Report) -> Result<Vec<&'a Finding>, AcceptanceError> {
    let mut selected: Vec<&Finding> = report.remarks.iter().chain(&report.accepted).collect();
    selected.retain(|warning| selections.iter().any(|selection| selection.has(warning)));
    if let Some(unmet) = selections.iter().find(|selection| !selected.iter().any(|warning| selection.has(warning))) {
        return Err(AcceptanceError::NotFound(unmet.code.clone()));
    }
    Ok(selected)
}

/// Gives what was accepted for a volume to the volume that replaces it.
pub fn pass_on(old: Uuid, new: Uuid, options: VolumeOptions) -> Result<(), AcceptanceError> {
    let node = own_node().map(|node| node.name);
    change(options, node.as_ref(), |accepted| {
        accepted.0 = accepted.0.iter().map(|identity| identity.replace(&old.to_string(), &new.to_string())).collect();
    })
}

/// Changes the list of a host, or of its site.
pub fn change(
    options: VolumeOptions,
    node: Option<&NodeName>,
    edit: impl FnOnce(&mut Accepted),
) -> Result<(), AcceptanceError> {
    let mut own = Accepted::of_host();
    let site = options.with_defaults().and_then(|options| site_of(&options)).map_err(Box::new)?;
    let Some(mut store) = site else {
        edit(&mut own);
        if own.0.is_empty() {
            return Ok(file().remove()?);
        }
        fs::create_dir_all(DIR)?;
        return Ok(file().write(&own)?);
    };
    // The site takes over what this host has accepted before it joined.
    let mut shared = Accepted::of_site(&mut *store)?;
    shared.merge(&own, node);
    edit(&mut shared);
    store.put(RecordKind::Site, RECORD, &serde_json::to_vec(&shared).expect("a list of strings"))?;
    if !own.0.is_empty() {
        file().remove()?;
    }
    Ok(())
}

impl Accepted {
    pub fn of_host() -> Accepted {
        file().read().unwrap_or_default()
    }

    /// Reads the record of a site. A damaged record accepts nothing.
    pub fn of_site(store: &mut dyn SiteStore) -> Result<Accepted, ViewStoreError> {
        let content = store.get(RecordKind::Site, RECORD)?.unwrap_or_default();
        Ok(serde_json::from_slice(&content).unwrap_or_default())
    }

    /// Reads the site's record from this host's dump of etcd, for a status that has not seen the site, nor learnt this host's node.
    pub fn of_dump() -> Accepted {
        let Ok(Some(file)) = DumpFile::read(&DumpFile::path(&Root::new("/").replica_root())) else {
            return Accepted::default();
        };
        let record = file.dump.record(RecordKind::Site, RECORD).unwrap_or_default();
        let Accepted(identities) = serde_json::from_str(record).unwrap_or_default();
        let own = owner_on("", Some(&file.node.name));
        let without_node = |identity: String| match identity.strip_suffix(&own) {
            Some(subject) => owner_on(subject, None),
            None => identity,
        };
        Accepted(identities.into_iter().map(without_node).collect())
    }

    pub fn has(&self, finding: &Finding) -> bool {
        finding.is_warning() && self.0.contains(&finding.identity())
    }

    /// Adds what a host has accepted. The host may have become a `node` since.
    pub fn merge(&mut self, of_host: &Accepted, node: Option<&NodeName>) {
        for identity in &of_host.0 {
            match identity.strip_suffix('@') {
                Some(subject) => self.0.insert(owner_on(subject, node)),
                None => self.0.insert(identity.clone()),
            };
        }
    }

    pub fn apply(&mut self, decision: Decision, warnings: &[&Finding]) {
        for warning in warnings {
            match decision {
                Decision::Accept => self.0.insert(warning.identity()),
                Decision::Revoke => self.0.remove(&warning.identity()),
            };
        }
    }
}

/// The owner of a finding whose subject each host has.
pub(super) fn owner_on(subject: &str, node: Option<&NodeName>) -> String {
    format!("{subject}@{}", node.map_or("", NodeName::as_str))
}

impl Selection {
    fn has(&self, warning: &Finding) -> bool {
        let subject = warning.subject.strip_prefix("disk ").unwrap_or(&warning.subject);
        let names = format!(" {subject} {} ", warning.owner.as_deref().unwrap_or_default().replace('@', " "));
        warning.code == self.code && self.name.as_ref().is_none_or(|name| names.contains(&format!(" {name} ")))
    }
}

impl FromStr for Selection {
    type Err = AcceptanceError;

    fn from_str(text: &str) -> Result<Selection, AcceptanceError> {
        let selection = match text.split_once('=') {
            Some((code, name)) => Selection { code: code.to_owned(), name: Some(name.to_owned()) },
            None => Selection { code: text.to_owned(), name: None },
        };
        if !CATALOG.iter().any(|entry| entry.kind.is_none() && entry.code() == selection.code) {
            return Err(AcceptanceError::NoWarning(selection.code));
        }
        if selection.name.as_deref() == Some("") {
            return Err(AcceptanceError::NotFound(selection.code));
        }
        Ok(selection)
    }
}

fn file() -> StateFile<Accepted> {
    StateFile::new(Path::new(DIR).join(RECORD), StateKind::DurableReport)
}

const DIR: &str = "/var/lib/sealblk-status";
const RECORD: &str = "accepted-warnings";
