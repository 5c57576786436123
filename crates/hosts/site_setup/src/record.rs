//! The file that says which node of a site this host is.
//!
//! A command writes the record before any other file. So a later command knows that the certificates, the keys and the
//! etcd on this host are sealblk's own.

use serde::{Deserialize, Serialize};

use crate::error::of_file;
use crate::files::{self, PUBLIC};
use crate::news::Generation;
use crate::{SiteError, SiteFiles, SiteNode};

/// What this host is in its site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    pub node: SiteNode,
    pub stage: Stage,
    /// The etcd that this host belongs to.
    #[serde(default, skip_serializing_if = "Generation::is_first")]
    pub generation: Generation,
    /// True if the host has heard that its node is removed.
    #[serde(default, rename = "removed", skip_serializing_if = "std::ops::Not::not")]
    pub is_removed: bool,
}

/// How far the setup of a host has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// `site init` has begun. Only in this stage may the host start a new etcd.
    Founding,
    /// `site join` has begun.
    Joining,
    Member,
    /// `site leave` has seen that the site does not need the host.
    Leaving,
    /// `site recover` has given the old etcd up.
    Recovering,
}

impl Stage {
    /// The subcommand of `sealblk site` that has not ended.
    pub fn unfinished_command(self) -> Option<&'static str> {
        match self {
            Stage::Founding => Some("init"),
            Stage::Joining => Some("join"),
            Stage::Member => None,
            Stage::Leaving => Some("leave"),
            Stage::Recovering => Some("recover"),
        }
    }

    /// Fails if another subcommand than `own` has not ended.
    pub(crate) fn check_allows(self, own: Option<&str>) -> Result<(), SiteError> {
        match self.unfinished_command() {
            Some(command) if Some(command) != own => Err(SiteError::Unfinished { command }),
            _ => Ok(()),
        }
    }
}

impl HostRecord {
    pub(crate) fn new(node: &SiteNode, stage: Stage) -> HostRecord {
        HostRecord { node: node.clone(), stage, generation: Generation::default(), is_removed: false }
    }

    /// Reads the record. `None` on a host that no command for a site has set up.
    pub fn read(files: &SiteFiles) -> Result<Option<HostRecord>, SiteError> {
        let file = files.record();
        let Some(text) = files::read(&file)? else { return Ok(None) };
        match serde_json::from_str(&text) {
            Ok(record) => Ok(Some(record)),
            Err(error) => Err(of_file(&file)(error.into())),
        }
    }

    /// The record of a host whose setup has ended.
    pub fn member(files: &SiteFiles) -> Result<HostRecord, SiteError> {
        let record = HostRecord::read(files)?.ok_or(SiteError::NoSite)?;
        record.stage.check_allows(None)?;
        Ok(record)
    }

    pub(crate) fn write(&self, files: &SiteFiles) -> Result<(), SiteError> {
        let text = serde_json::to_string_pretty(self).expect("a record of strings");
        files::write(&files.record(), &(text + "\n"), PUBLIC, None)
    }
}
