//! What a host reads from its site, in order to try its own key, images and network on that.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::Asker;
use super::storage::judge_image;
use crate::problem::Problem;
use crate::problem::remedies::on_host;
use crate::proof::Proof;
use crate::status::host_report::HostReport;
use crate::status::{answer_by, in_thread};
use host_disks::namesakes::has_name;
use host_disks::{Host, rekey};
use keys::wrapped::WrappedKey;
use manager::installed::DiskFile;
use manager::words::shell_word;
use manager::{VolumeOptions, wrapped_keys};
use model::{NodeName, OriginSource, View};
use replication_io::transport;
use upkeep::Summary;
use view_store::site::{NodeRecord, NodeState, RecordKind};

/// The content of a site's store. It is empty for a host without a site.
#[derive(Default)]
pub struct Stored {
    /// The volumes that are not deleted.
    pub views: HashMap<Uuid, View>,
    pub wrapped_keys: HashMap<Uuid, Vec<u8>>,
    /// The volumes whose wrapped keys a user has taken away.
    pub withdrawn_keys: Vec<Uuid>,
    pub active_nodes: usize,
    /// The addresses of the replicas, by the names of their nodes.
    addresses: HashMap<String, String>,
}

impl Stored {
    /// `None` if the store does not answer, which is a problem of its own.
    pub fn read(options: &VolumeOptions) -> Option<Stored> {
        let mut stored = Stored::default();
        let Some(mut store) = wrapped_keys::site_of(options).ok()? else { return Some(stored) };
        let views = store.views().ok()?.views.into_iter().filter(|view| !view.is_deleted());
        stored.views = views.map(|view| (view.volume, view)).collect();
        let keys = store.list(RecordKind::Key).ok()?.into_iter();
        stored.wrapped_keys = keys.filter_map(|record| Some((record.name.parse().ok()?, record.content))).collect();
        let withdrawn = stored.wrapped_keys.extract_if(|_, record| WrappedKey::is_withdrawn(record));
        stored.withdrawn_keys = withdrawn.map(|(volume, _)| volume).collect();
        for record in store.list(RecordKind::Node).ok()? {
            if let Ok(NodeRecord { address, state, .. }) = serde_json::from_slice(&record.content) {
                stored.active_nodes += usize::from(state == NodeState::Active);
                stored.addresses.insert(record.name, address);
            }
        }
        Some(stored)
    }

    /// Looks at the images on this host that unfilled volumes need.
    pub fn prove_images(&self, options: &VolumeOptions, asker: Asker) -> BTreeMap<Uuid, Proof> {
        let mut proofs = BTreeMap::new();
        let Ok(tls) = options.clone().with_defaults().and_then(|options| options.certificate()) else { return proofs };
        for view in self.views.values() {
            if let Some(origin) = view.origin.as_ref().filter(|origin| !origin.is_filled())
                && let OriginSource::Image(image) = &origin.source
                && let Some(node) = image.node.as_ref().filter(|node| tls.current().names.has(node.as_str()))
            {
                let name = view.name.as_ref().map_or(view.volume.to_string(), ToString::to_string);
                let mut finding = judge_image(&name, Path::new(&image.path), image, asker).without_subject();
                finding.remedy = on_host(&finding.remedy, node);
                proofs.insert(view.volume, finding.into());
            }
        }
        proofs
    }

    /// Reports the disks of this host whose names another volume of the site has.
    pub fn judge_names(&self, host: &Host, files: &[DiskFile], report: &mut HostReport) {
        let is_made_from =
            |view: &View, other: &View| view.parent().is_some_and(|parent| parent.volume == other.volume);
        for file in files.iter().filter(|file| !file.is_read_only && file.object.is_none()) {
            let own = file.replicated_id().and_then(|id| self.views.get(&id));
            // A change of key has two volumes for a while, and leaves the settings of other hosts behind.
            let is_outdated = file.is_replicated() && own.is_none_or(|own| own.is_kept);
            let is_rekeyed = || file.name.parse().is_ok_and(|name| rekey::is_unfinished(host, &name));
            let is_other = |view: &&View| own.is_none_or(|own| own.volume != view.volume && !is_made_from(view, own));
            let namesake = self.views.values().filter(|view| has_name(view, &file.name)).find(is_other);
            if let Some(view) = namesake.filter(|_| !is_outdated && !is_rekeyed()) {
                let problem = Problem::NameShared { disk: shell_word(&file.name), volume: view.volume.to_string() };
                report.add(problem.of(format!("disk {}", file.name)));
            }
        }
    }

    /// The nodes that were silent in upkeep's last round, and do not answer now either.
    pub fn unreached_nodes(&self, summary: &Summary, options: &VolumeOptions) -> Vec<NodeName> {
        let Ok(tls) = options.clone().with_defaults().and_then(|options| options.certificate()) else {
            return Vec::new();
        };
        let deadline = Instant::now() + REACH_TIME;
        let mut answers = BTreeMap::new();
        for node in summary.nodes.iter().filter(|node| node.is_expected && !node.answers) {
            let Some(address) = self.addresses.get(node.name.as_str()).cloned() else { continue };
            let name = node.name.clone();
            let configs = tls.current();
            // A name server may take longer than any deadline.
            let answer = in_thread(move || transport::newest_version(&address, &name, &configs, deadline).is_ok());
            answers.insert(node.name.clone(), answer);
        }
        answers.retain(|_, answer| answer_by(answer, deadline) != Some(true));
        answers.into_keys().collect()
    }
}

const REACH_TIME: Duration = Duration::from_millis(800);
