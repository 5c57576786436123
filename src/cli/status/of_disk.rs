//! The five proofs of one disk, for `sealblk disk status`.

use std::path::{PathBuf, absolute};
use std::sync::mpsc::Receiver;
use std::time::Instant;

use uuid::Uuid;

use super::report::{evidence, state_word};
use super::{ACCESS, TIME_LIMIT};
use crate::cli::{config_check, disk_args, limits, table};
use admin::discovery::SERVED;
use health::proof::{Proof, State};
use health::status::gather::{Question, gather};
use health::status::in_thread;
use health::status::report::{ProofRow, Report};
use health::survey::{Survey, settings};
use manager::installed::VOLUMES;
use manager::{Handle, Kind, ViewPlace, VolumeOptions};

/// A status that is being gathered for one disk.
pub struct PendingProofs {
    volume: Uuid,
    /// The subjects that the disk may have. A snapshot, and the backup of a directory, have the same volume.
    subjects: Vec<String>,
    report: Receiver<Report>,
}

impl PendingProofs {
    /// Begins to ask this host and its site. `None` if the disk's volume is not known.
    pub fn begin(handle: &Handle) -> Option<PendingProofs> {
        let volume = handle.id().ok()?;
        let mut dirs: Vec<PathBuf> = vec![SERVED.into(), VOLUMES.into()];
        let mut subjects = vec![format!("disk {handle}")];
        let mut options = disk_args::options();
        match handle.kind() {
            Ok(Kind::Folder(dir)) => {
                let dir = absolute(dir).ok()?;
                subjects.push(format!("disk {}", dir.display()));
                dirs.push(dir);
            }
            _ => options = handle.options().cloned().unwrap_or(options),
        }
        if matches!(options.view, Some(ViewPlace::Kubernetes(_))) {
            options = for_whole_cluster(options);
        }
        let survey = Survey::new(dirs, Some(settings::installed()), config_check::CHECKS);
        let survey = survey.with_process(handle.process().ok().flatten());
        limits::raise_open_files();
        let question = Question { deadline: Instant::now() + TIME_LIMIT, volume: Some(volume) };
        let report = in_thread(move || gather(survey, options, ACCESS, question));
        Some(PendingProofs { volume, subjects, report })
    }

    /// Waits for the status. Returns a line for each guarantee, and the remedies.
    pub fn for_people(self) -> String {
        let report = self.report.recv().unwrap_or_default();
        let of_volume: Vec<&ProofRow> = report.proofs.iter().filter(|row| row.volume == Some(self.volume)).collect();
        let Some(own) = of_volume.iter().find(|row| self.subjects.contains(&row.subject)).or(of_volume.last()) else {
            return "\nNothing is proven of this disk, as its site was not seen: run `sealblk status`.\n".to_owned();
        };
        let mut rows = Vec::new();
        for row in of_volume.iter().filter(|row| row.subject == own.subject) {
            let mut lines = lines_of(&row.proof, &row.subject).into_iter();
            rows.push([row.guarantee.to_string(), state_word(row.proof.state()), lines.next().unwrap_or_default()]);
            rows.extend(lines.map(|line| [String::new(), String::new(), line]));
        }
        format!("\n{}", table::format(&rows))
    }
}

/// Turns the options of one `Volume` into those of its cluster. The host's defaults might lead to another site.
fn for_whole_cluster(options: VolumeOptions) -> VolumeOptions {
    let mut options = VolumeOptions { view: None, defaults: None, ..options };
    if !(ACCESS.has_site)(&options) {
        options.cluster.access.kubeconfig = std::env::home_dir().map(|home| home.join(".kube/config"));
    }
    options
}

fn lines_of(proof: &Proof, subject: &str) -> Vec<String> {
    let mut lines = Vec::from_iter(evidence(proof));
    if !proof.state().is_well() && proof.findings().is_empty() {
        lines.push("    sealblk status    # names the cause".to_owned());
    }
    for finding in proof.findings() {
        let owner = if finding.subject == subject { String::new() } else { format!("{}: ", finding.subject) };
        lines.push(format!("{owner}{}", finding.description));
        if proof.state() != State::Accepted && !finding.remedy.starts_with("sealblk disk status") {
            lines.push(format!("    {}", finding.remedy));
        }
    }
    lines
}
