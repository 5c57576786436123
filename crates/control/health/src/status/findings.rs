//! What one host has found about itself. `sealblk upkeep` sends this to a `sealblk status` on another host, as JSON.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::report::{BackupCounts, DriveRow, Kind, Remark, Report};
use super::site::SiteState;
use model::{NodeName, View};

/// The figures and the problems of a host, before they are compared with its site.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// The ids of the volumes that the host should serve. An id that is not known is empty.
    pub disks: Vec<String>,
    /// The ids of the volumes that a process of the host serves, or stands by for.
    pub served: Vec<String>,
    /// The ids of the volumes with a copy on the host whose keys its wrapping key does not open.
    pub unopened: Vec<String>,
    pub backups: BackupCounts,
    pub drives: Vec<DriveRow>,
    /// How long the certificate is still valid. `None` for a host without one.
    pub certificate_seconds: Option<u64>,
    problems: Vec<Finding>,
    remarks: Vec<Remark>,
    /// How many problems are left out, because there are too many to send.
    untold: usize,
}

/// A problem of a host.
#[derive(Serialize, Deserialize)]
pub struct Finding {
    kind: Kind,
    subject: String,
    description: String,
    remedy: String,
    /// The state of the site in which this is no problem of the host.
    unless: Option<Excuse>,
}

/// A fact that only the site knows.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Excuse {
    /// The volume with this id is the site's, whose own findings cover the problem.
    InSite(String),
    /// The volume with this id is served by another host.
    InUse(String),
    /// The host belongs to a cluster, or to no site.
    NoSiteOfHosts,
}

impl Findings {
    /// Adds a problem.
    pub fn add(
        &mut self,
        kind: Kind,
        subject: impl Display,
        description: impl Display,
        remedy: impl Display,
    ) -> &mut Finding {
        self.problems.push_mut(Finding {
            kind,
            subject: subject.to_string(),
            description: description.to_string(),
            remedy: remedy.to_string(),
            unless: None,
        })
    }

    /// Adds a risk that the user may have chosen, and that makes no status fail.
    pub fn remark(&mut self, subject: impl Display, description: impl Display, remedy: impl Display) {
        self.remarks.push(Remark {
            subject: subject.to_string(),
            description: description.to_string(),
            remedy: remedy.to_string(),
        });
    }

    /// Leaves out the least urgent problems, so that the rest fits into one message.
    pub fn shorten(&mut self) {
        self.problems.sort_by_key(|problem| (problem.unless.is_some(), problem.kind));
        self.untold = self.problems.len().saturating_sub(SENT_PROBLEMS_MAX);
        self.problems.truncate(SENT_PROBLEMS_MAX);
        self.remarks.truncate(SENT_PROBLEMS_MAX);
    }

    /// Adds the findings to a report. `node` names the host, unless it is this one.
    pub fn add_to(mut self, report: &mut Report, site: Option<&SiteState>, node: Option<&NodeName>) {
        if let Some(site) = site {
            self.judge_deleted_volumes(site);
        }
        report.backups.add(&self.backups);
        if let Some(seconds) = self.certificate_seconds {
            report.certificate_seconds = Some(report.certificate_seconds.unwrap_or(u64::MAX).min(seconds));
        }
        let problems = self.problems.into_iter().filter(|problem| !problem.is_excused(site));
        let Some(node) = node else {
            report.disks.on_this_host = self.disks.len();
            report.drives = self.drives;
            report.remarks.splice(..0, self.remarks);
            for Finding { kind, subject, description, remedy, .. } in problems {
                report.add(kind, subject, description, remedy);
            }
            return;
        };
        report.other_hosts += 1;
        report.disks.on_other_hosts += self.disks.len();
        for Finding { kind, subject, description, remedy, .. } in problems {
            report.add(kind, format!("{subject} on {node}"), description, on_host(&remedy, node));
        }
        for remark in self.remarks {
            let subject = format!("{} on {node}", remark.subject);
            report.remarks.push(Remark { subject, ..remark });
        }
        if self.untold > 0 {
            let description = format!("has {} more findings", self.untold);
            report.add(Kind::Unseen, format!("node {node}"), description, on_host("sealblk status", node));
        }
    }

    /// Adds the disks whose settings name a volume that another host has deleted.
    fn judge_deleted_volumes(&mut self, site: &SiteState) {
        let views: Vec<&View> = self.disks.iter().filter_map(|volume| site.view_of(volume)).collect();
        for view in views.into_iter().filter(|view| view.is_kept || view.is_deleted()) {
            let Some(name) = &view.name else { continue };
            let description = "its settings name a deleted volume, as after `disk rekey` on another host";
            let subject = format!("disk {name}");
            // The other problems of that disk follow from this one.
            self.problems.retain(|problem| problem.subject != subject);
            let remedy = format!("sealblk disk attach {name} || sealblk disk detach {name}");
            self.add(Kind::NotServed, subject, description, remedy);
        }
    }
}

impl Finding {
    /// Makes the problem depend on the site.
    pub fn unless(&mut self, excuse: Excuse) {
        self.unless = Some(excuse);
    }

    fn is_excused(&self, site: Option<&SiteState>) -> bool {
        match (&self.unless, site) {
            (None, _) => false,
            (Some(Excuse::NoSiteOfHosts), _) => site.is_none_or(SiteState::is_cluster),
            (Some(_), None) => false,
            (Some(Excuse::InSite(volume)), Some(site)) => site.view_of(volume).is_some(),
            (Some(Excuse::InUse(volume)), Some(site)) => site.view_of(volume).is_some_and(|view| site.is_in_use(view)),
        }
    }
}

/// Adds to a remedy on which host it has to be given.
pub fn on_host(remedy: &str, node: &NodeName) -> String {
    match remedy.split_once("    # ") {
        Some((_, remark)) if remark.starts_with("on ") => remedy.to_owned(),
        Some((command, remark)) => format!("{command}    # on {node}; {remark}"),
        None => format!("{remedy}    # on {node}"),
    }
}

/// So many problems take a part of the 1 MiB that a message may have.
const SENT_PROBLEMS_MAX: usize = 1000;
