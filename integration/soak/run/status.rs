//! The judgement of the status: it is well only when the model is, and whenever the model has been well for a minute.

use std::time::{Duration, Instant};

use super::{Faults, Run};
use crate::outcome::Failure;
use crate::step::{DriveFault, Fault, HostId, Name, Service, ServiceFault, Step};

impl Run<'_> {
    pub(super) fn note_fault(&mut self, fault: &Fault) {
        if let Fault::Service { host, .. } = fault {
            // A service that starts again may start others.
            self.evident_faults.retain(|other| !matches!(other, Fault::Service { host: struck, .. } if struck == host));
        }
        if is_evident(fault) {
            self.evident_faults.push(fault.clone());
        }
    }

    /// Forgets the faults that the commands of a step may have ended.
    pub(super) fn note_step(&mut self, step: &Step) {
        if !matches!(step, Step::Wait { .. } | Step::Probe) {
            self.evident_faults.retain(|fault| !matches!(fault, Fault::Service { .. } | Fault::Drive { .. }));
        }
    }

    /// The status fails while a fault lasts.
    pub(super) fn check_faults_are_seen(&mut self) -> Result<(), Failure> {
        let Some(host) = self.asked_host().filter(|_| !self.evident_faults.is_empty()) else { return Ok(()) };
        let began = Instant::now();
        while self.site.proven_disks(host).is_some() {
            if began.elapsed() > DELAY_MAX {
                return Err(Failure::FalseStatus(format!("all is well on {host}, beside {:?}", self.evident_faults)));
            }
            std::thread::sleep(super::PAUSE_MAX);
        }
        self.counts.seen_faults += 1;
        Ok(())
    }

    /// Waits for a good status beside the model's copies. Also fails if that status has come late, or too early.
    pub(super) fn await_good_status(&mut self) -> Result<(), Failure> {
        let mut whole_since = None;
        let mut early_looks: Vec<String> = Vec::new();
        let mut falsehood = None;
        self.wait(Faults::Last, |run| {
            let problems = run.site.problems();
            let counted = run.check_copy_counts();
            whole_since = counted.is_ok().then(|| whole_since.unwrap_or_else(Instant::now));
            // The site may change between two commands, and does so at each look while it renews one copy after the other.
            match &counted {
                Err(lack) if problems.is_empty() => {
                    early_looks.retain(|earlier| *earlier == lack.to_string());
                    early_looks.push(lack.to_string());
                }
                _ => early_looks.clear(),
            }
            if early_looks.len() >= EARLY_LOOKS_MAX {
                falsehood = Some(format!("all is well, and {counted:?}"));
            }
            if problems.is_empty() {
                return counted;
            }
            if whole_since.is_some_and(|since| since.elapsed() > DELAY_MAX) {
                falsehood = Some(format!("all copies have been in sync for a minute, and it has {problems:#?}"));
            }
            Err(Failure::Unwell(format!("{problems:#?}")))
        })?;
        match falsehood {
            Some(reason) if self.model.old_hosts.is_empty() => Err(Failure::FalseStatus(reason)),
            _ => Ok(()),
        }
    }

    /// A good status has proven each disk of the model, and no other.
    pub(super) fn check_disks_are_proven(&mut self) -> Result<(), Failure> {
        let Some(host) = self.asked_host() else { return Ok(()) };
        let wanted: Vec<Name> = self.model.disks.keys().cloned().collect();
        self.wait(Faults::Last, |run| match run.site.proven_disks(host) {
            Some(proven) if proven == wanted => Ok(()),
            proven => Err(Failure::FalseStatus(format!("on {host} it proves {proven:?}, not {wanted:?}"))),
        })
    }

    /// The hosts take turns. The last release proves nothing.
    fn asked_host(&self) -> Option<HostId> {
        let hosts: Vec<HostId> = self.model.setup.host_ids().filter(|host| self.model.is_on(*host)).collect();
        let host = hosts[self.steps_begun.checked_rem(hosts.len())?];
        self.model.old_hosts.is_empty().then_some(host)
    }
}

/// Whether a fault lasts until it is mended, and shows within a minute. A flipped bit shows when something reads it.
fn is_evident(fault: &Fault) -> bool {
    match fault {
        Fault::Service { service: Service::Site, is, .. } => *is == ServiceFault::Stopped,
        Fault::Service { is, .. } => matches!(is, ServiceFault::Stopped | ServiceFault::Frozen),
        Fault::Drive { is, .. } => *is != DriveFault::Unreadable,
        Fault::PowerCut(_)
        | Fault::ShutDown(_)
        | Fault::CutCable(_)
        | Fault::CutBetween { .. }
        | Fault::Deafen { .. } => true,
        Fault::KillCommand | Fault::FlipBit { .. } => false,
    }
}

const DELAY_MAX: Duration = Duration::from_secs(60);
const EARLY_LOOKS_MAX: usize = 3;
