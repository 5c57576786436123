//! What hosts tell each other without etcd: that etcd was [rebuilt](crate::recover), and which nodes are removed.
//!
//! A host whose etcd is outdated cannot learn that from its etcd, and a removed host is shut out of it. So the service
//! leaves its news in a file, with which `sealblk upkeep` answers the other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::disks::{self, Refresh};
use crate::files::{self, PUBLIC};
use crate::local_etcd::LocalEtcd;
use crate::record::HostRecord;
use crate::recovery_proof::Proofs;
use crate::roster::Roster;
use crate::seating::Seating;
use crate::{SiteError, SiteFiles, install};
use host_disks::Host;
use manager::orders::site::{AskedHost, HostAnswer, Inquiry, InquiryError};
use manager::settings_edit::Change;
use model::NodeName;
use tls::error::{Reason, TlsError};
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// One etcd in the life of a site. Each recovery begins a greater one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation {
    pub(crate) number: u64,
    /// Tells apart two recoveries that did not know of each other.
    pub(crate) token: Uuid,
}

/// What a host knows of its site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct News {
    pub generation: Generation,
    /// The revision of etcd in which this was so.
    revision: i64,
    /// The revision of the dump on the host's drive. Release 0.9.0 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_drive: Option<i64>,
    /// The site's etcd, as the setting `view`.
    view: String,
    /// The removed nodes that have no seat in etcd any more.
    pub removed: BTreeSet<NodeName>,
    /// The removed nodes that are still members of a volume.
    pub unreplaced: BTreeSet<NodeName>,
    /// The signatures of the generation. Release 0.9.0 has none.
    #[serde(default)]
    pub proofs: Proofs,
}

/// What some hosts have said to a question for their news.
#[derive(Default)]
pub(crate) struct Answers {
    news: BTreeMap<NodeName, News>,
    /// The nodes whose hosts have taken the connection, and have refused the question, as release 0.8.0 does.
    misunderstood: BTreeSet<NodeName>,
    /// True if some host has shown the certificate of an authority that this host does not trust.
    has_other_authority: bool,
}

impl Answers {
    pub fn get(&self, node: &NodeName) -> Option<&News> {
        self.news.get(node)
    }

    pub fn is_misunderstood_by(&self, node: &NodeName) -> bool {
        self.misunderstood.contains(node)
    }

    /// Whether the other hosts have replaced their authority without this one.
    pub fn show_other_authority(&self) -> bool {
        self.has_other_authority && self.news.is_empty() && self.misunderstood.is_empty()
    }

    /// The latest news that is not older than the roster.
    pub fn into_latest(self, roster: &Roster) -> Option<News> {
        let age = |news: &News| (news.generation, news.revision);
        let latest = self.news.into_values().max_by_key(age);
        latest.filter(|news| age(news) >= (Generation::of(&roster.dump), roster.dump.revision))
    }
}

impl Generation {
    pub(crate) fn of(dump: &Dump) -> Generation {
        let record = dump.record(RecordKind::Site, GENERATION).unwrap_or_default();
        serde_json::from_str(record).unwrap_or_default()
    }

    pub(crate) fn next(self) -> Generation {
        Generation { number: self.number.saturating_add(1), token: Uuid::new_v4() }
    }

    pub(crate) fn store_in(self, store: &mut dyn SiteStore) -> Result<(), SiteError> {
        Ok(store.put(RecordKind::Site, GENERATION, &serde_json::to_vec(&self).expect("a record of numbers"))?)
    }

    pub(crate) fn is_first(&self) -> bool {
        *self == Generation::default()
    }
}

impl News {
    pub fn of(roster: &Roster, seating: &Seating) -> News {
        let view = seating.view();
        let removed: BTreeSet<NodeName> =
            roster.removed().filter(|node| seating.seat_named(node).is_none()).cloned().collect();
        let mut unreplaced = BTreeSet::new();
        if !removed.is_empty() {
            for view in roster.dump.volumes().filter_map(|volume| roster.dump.view(volume)) {
                unreplaced
                    .extend(view.present().map(|member| member.node.clone()).filter(|node| removed.contains(node)));
            }
        }
        let generation = Generation::of(&roster.dump);
        News {
            generation,
            revision: roster.dump.revision,
            on_drive: None,
            view,
            removed,
            unreplaced,
            proofs: Proofs::of(roster),
        }
    }

    /// Whether the host's drive has a revision of etcd, or a later one.
    pub fn has_on_drive(&self, revision: i64) -> bool {
        self.on_drive.unwrap_or(self.revision) >= revision
    }

    /// Leaves the news for the other hosts.
    pub fn publish(&self, files: &SiteFiles) -> Result<(), SiteError> {
        files::write(&files.news(), &serde_json::to_string(self).expect("a record of strings"), PUBLIC, None)
    }

    /// Asks the hosts of some nodes, and returns the latest news that is not older than the roster.
    pub fn ask(host: &Host, roster: &Roster, nodes: Vec<NodeName>) -> Result<Option<News>, SiteError> {
        Ok(News::ask_each(host, roster, nodes)?.into_latest(roster))
    }

    /// Asks the hosts of some nodes, all at once.
    pub fn ask_each(host: &Host, roster: &Roster, nodes: Vec<NodeName>) -> Result<Answers, SiteError> {
        let configs = install::options_of_services(host)?.certificate()?.current();
        let hosts = AskedHost::look_up(&mut roster.dump.clone(), nodes)?;
        let mut answers = Answers::default();
        for HostAnswer { node, report } in
            AskedHost::ask_all(hosts, Inquiry::News, &configs, Instant::now() + ANSWER_TIME)
        {
            match report {
                Ok(report) => answers.news.extend(serde_json::from_value(report).ok().map(|news| (node, news))),
                Err(InquiryError::NotUnderstood) => _ = answers.misunderstood.insert(node),
                Err(InquiryError::Unreachable { source, .. }) if source.kind() == ErrorKind::UnexpectedEof => {
                    answers.misunderstood.insert(node);
                }
                Err(InquiryError::Tls(TlsError { reason: Reason::UnknownAuthority, .. })) => {
                    answers.has_other_authority = true;
                }
                Err(_) => {}
            }
        }
        Ok(answers)
    }

    /// Makes this host part of the etcd that the news is of, or notes that the host is removed. Returns whether that has
    /// changed anything.
    pub fn follow(&self, host: &Host, record: &HostRecord) -> Result<bool, SiteError> {
        let is_removed = self.removed.contains(&record.node.name);
        if self.generation < record.generation
            || self.generation == record.generation && is_removed == record.is_removed
        {
            return Ok(false);
        }
        if is_removed || self.generation > record.generation {
            LocalEtcd::new(host, &record.node).vacate()?;
        }
        if self.generation > record.generation {
            log::warn!("another host has rebuilt the site's etcd, so this host's member of the old one has stopped");
            install::change_settings(&host.root.defaults(), &[Change::set("view", &self.view)])?;
            if is_removed {
                log::warn!("the site has given this host up, so its disks with copies stop");
                disks::stop(host)?;
            } else {
                disks::order(host, Refresh::ReloadOrRestart)?;
            }
        }
        HostRecord { generation: self.generation, is_removed, ..record.clone() }.write(&SiteFiles::new(&host.root))?;
        Ok(true)
    }
}

/// The answer of this host to a question for its news.
pub fn answer(files: &SiteFiles) -> serde_json::Value {
    let text = files::read(&files.news()).ok().flatten().unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

const GENERATION: &str = "generation";
const ANSWER_TIME: Duration = Duration::from_secs(3);
