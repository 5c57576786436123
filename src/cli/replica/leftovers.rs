//! The old copies of this node, for `replica status` and `replica clean`.

use std::path::Path;
use std::sync::Arc;

use uuid::Uuid;

use crate::cli::volume::recover::plan_text;
use crate::cli::{CliError, kubelet, size};
use admin::replica_status::{CertificateFiles, ReplicaStatus};
use manager::VolumeOptions;
use manager::copies::deletable::{Consent, Deletable, KeepReason, may_delete};
use manager::copies::leftovers::{Judge, Judged, Verdict};
use manager::local_drives::former_copies;
use model::{DiskName, FormerCopy, NodeName};
use replication_io::replica::leftover::copies_in;
use tls::{Configs, TlsPaths};

/// The copies of the replica in one folder.
pub struct OwnCopies<'a> {
    root: &'a Path,
    status: &'a ReplicaStatus,
    options: VolumeOptions,
    names: Vec<NodeName>,
    configs: Option<Arc<Configs>>,
}

impl<'a> OwnCopies<'a> {
    pub fn new(root: &'a Path, status: &'a ReplicaStatus, options: VolumeOptions) -> OwnCopies<'a> {
        let names = status.nodes.iter().filter_map(|name| name.parse().ok()).collect();
        let load = |tls| VolumeOptions { tls, ..options.clone() }.with_defaults()?.certificate();
        let certificate = load(status.certificate_files.clone().map(paths_of)).or_else(|_| load(None));
        // The replica of a cluster names the files as its pod sees them.
        let certificate = certificate.or_else(|_| load(kubelet::node_certificate()));
        let configs = certificate.ok().map(|certificate| certificate.current());
        OwnCopies { root, status, options, names, configs }
    }

    pub fn judge_present(&self) -> Result<Vec<Judged>, CliError> {
        if self.options.view.is_none() {
            return Err(CliError::usage("give --view"));
        }
        let mut judge = self.new_judge();
        let mut judged = Vec::new();
        for (volume, _) in
            copies_in(self.root).map_err(|source| CliError::Open { path: self.root.to_owned(), source })?
        {
            judged.extend(self.judge(&mut judge, volume, None)?);
        }
        Ok(judged)
    }

    /// Judges the former copies on the sound drives.
    pub fn judge_former(&self) -> Result<Vec<Judged>, CliError> {
        let mut judge = self.new_judge();
        let mut judged = Vec::new();
        for former in former_copies(self.root, &self.status.drives)? {
            let name = former.view.and_then(|view| view.name);
            let copy = self.judge(&mut judge, former.copy.volume, Some(former.copy))?;
            judged.extend(copy.map(|copy| Judged { name, ..copy }));
        }
        Ok(judged)
    }

    /// Judges a copy by what the store and the members say now.
    pub fn judge_again(&self, copy: &Judged) -> Result<Option<Judged>, CliError> {
        self.judge(&mut self.new_judge(), copy.volume, copy.former)
    }

    /// Makes the proof for the deletion of an old copy: see [`Judge::prove`].
    pub fn prove(&self, copy: &Judged, consent: Consent) -> Result<Result<Deletable, KeepReason>, CliError> {
        let place = self.options.view.as_ref().ok_or_else(|| CliError::usage("give --view"))?;
        Ok(self.new_judge().prove(copy.volume, copy.former, |volume| self.options.views(place, volume), consent)?)
    }

    /// Names the clones that may lose their origin with a given-up copy. Empty if there are none.
    pub fn waiting_clones(&self, copy: &Judged) -> Result<String, CliError> {
        let Some(place) = &self.options.view else { return Ok(String::new()) };
        let views = self.options.views(place, copy.volume);
        let Ok(stored) = views().read() else { return Ok(String::new()) };
        plan_text::waiting_clones(&views, &stored)
    }

    /// Lists former copies under a heading. Empty if there are none.
    pub fn former_for_people(&self, copies: &[Judged]) -> String {
        if copies.is_empty() {
            return String::new();
        }
        let mut text = format!("former copies {}\n", copies.len());
        for copy in copies {
            let drive =
                self.status.drives.iter().find(|drive| copy.former.is_some_and(|former| former.drive == drive.id));
            let drive = drive.map(|drive| drive.name.to_string()).unwrap_or_default();
            text += &format!("  {}   {drive}   {}\n", copy.volume, remark(copy).unwrap_or_default());
        }
        text
    }

    fn new_judge(&self) -> Judge<'_> {
        Judge::new(self.root, &self.names, self.configs.as_deref())
    }

    fn judge(
        &self,
        judge: &mut Judge<'_>,
        volume: Uuid,
        former: Option<FormerCopy>,
    ) -> Result<Option<Judged>, CliError> {
        let Some(place) = &self.options.view else {
            let verdict = Verdict::Unknown("give --view to see why".to_owned());
            return Ok(Some(Judged { volume, former, name: None, allocated_bytes: None, verdict }));
        };
        Ok(judge.copy(volume, former, |volume| self.options.views(place, volume))?)
    }
}

/// Lists the present copies that are not needed, or may not be needed, one in a line.
pub fn for_people(copies: &[Judged]) -> String {
    let mut text = String::new();
    for copy in copies {
        if let Some(remark) = remark(copy) {
            text += &format!("  {}   {:>8}   {remark}\n", copy.volume, size::rounded_or(copy.allocated_bytes, "?"));
        }
    }
    text
}

/// The name of a copy's volume, and why the copy goes or stays. `None` for a member's copy.
fn remark(judged: &Judged) -> Option<String> {
    let why = match &judged.verdict {
        Verdict::Needed => return None,
        Verdict::Old { copy, members } => match may_delete(*copy, *members, Consent::Nothing) {
            Ok(_) if judged.former.is_some() => "not needed",
            Ok(proof) if proof.is_of_deleted_volume() => "not needed: its volume was deleted",
            Ok(_) => "not needed: this node was removed from its volume",
            Err(KeepReason::Incomplete) => "kept until all copies of its volume are in sync",
            Err(reason) => &format!("kept, as {reason}"),
        },
        Verdict::Empty => "never used, and its list of copies is not there: `replica clean --empty` deletes it",
        Verdict::Unknown(reason) => &format!("kept: {reason}"),
    };
    Some(name_before(judged.name.as_ref()) + why)
}

/// The name of a volume with a colon, to begin a remark. Empty for a volume without a name.
pub fn name_before(name: Option<&DiskName>) -> String {
    match name {
        Some(name) => format!("{name}: "),
        None => String::new(),
    }
}

fn paths_of(CertificateFiles { cert, key, ca, crl }: CertificateFiles) -> TlsPaths {
    TlsPaths { cert: cert.into(), key: key.into(), ca: ca.into(), crl: crl.map(Into::into) }
}
