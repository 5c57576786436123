//! Takes the steps of a story on a site.
//!
//! Every step has to succeed in the end. While faults last, a command may fail and a guest may wait. The run then ends the
//! faults early, and from there on the step has only its patience.

mod data;
mod judge;
mod status;
mod vms;

use std::collections::BTreeMap;
use std::iter::zip;
use std::thread;
use std::time::{Duration, Instant};

use data::DiskData;

use crate::model::Model;
use crate::outcome::{Counts, Failure};
use crate::site::{Progress, Site};
use crate::step::{Fault, Name, Step};
use crate::story::Story;
use support::content::Content;

pub struct Run<'a> {
    site: &'a mut dyn Site,
    story: &'a Story,
    limits: Limits,
    counts: &'a mut Counts,
    model: Model,
    disks: BTreeMap<Name, DiskData>,
    backups: BTreeMap<Name, Content>,
    /// The fault that is to strike inside the present step.
    armed: Option<ArmedFault>,
    /// Whether a fault has struck since the run has last ended all faults.
    has_faults: bool,
    /// The faults that surely last, and beside which no status may be well.
    evident_faults: Vec<Fault>,
    began: Instant,
    /// How many steps of the story have begun.
    pub steps_begun: usize,
}

#[derive(Clone, Copy)]
pub struct Limits {
    /// How long something may take that has to happen.
    pub patience: Duration,
    /// After this time, no further round begins.
    pub rounds_for: Duration,
    /// At this time, the run is given up.
    pub deadline: Option<Instant>,
}

struct ArmedFault {
    due: Instant,
    fault: Fault,
}

/// What a wait does about the present faults.
#[derive(Clone, Copy, PartialEq)]
enum Faults {
    Last,
    MayEnd,
}

impl<'a> Run<'a> {
    pub fn new(site: &'a mut dyn Site, story: &'a Story, limits: Limits, counts: &'a mut Counts) -> Run<'a> {
        Run {
            site,
            story,
            limits,
            counts,
            model: Model::new(&story.setup),
            disks: BTreeMap::new(),
            backups: BTreeMap::new(),
            armed: None,
            has_faults: false,
            evident_faults: Vec::new(),
            began: Instant::now(),
            steps_begun: 0,
        }
    }

    /// Takes the story's steps, audits the site, and empties it or loses it.
    pub fn play(&mut self) -> Result<(), Failure> {
        self.settle()?;
        let linux = self.boot_linux()?;
        for step in &self.story.steps {
            self.tell(&step.to_string());
            assert!(self.model.allows(step), "the step {step} cannot be taken");
            self.steps_begun += 1;
            self.counts.steps += 1;
            self.take(step)?;
            if *step == Step::Settle && self.began.elapsed() > self.limits.rounds_for {
                break;
            }
        }
        self.tell("the story is over");
        self.take(&Step::Settle)?;
        if let Some(linux) = linux {
            self.shut_down_linux(linux)?;
        }
        self.shut_down_vms()?;
        self.audit()?;
        match self.story.setup.last_drives {
            Some(host) => self.recover_from_drives(host),
            None => self.empty_site(),
        }
    }

    fn take(&mut self, step: &Step) -> Result<(), Failure> {
        self.model.begin(step);
        match step {
            Step::During { step, after_ms, fault } => return self.take_with_fault(step, *after_ms, fault),
            Step::Fault(fault) => return self.strike(fault).map(drop),
            Step::Wait { ms } => thread::sleep(Duration::from_millis(*ms)),
            Step::Probe => {
                self.probe()?;
                self.check_faults_are_seen()?;
            }
            Step::Mend => {
                self.site.mend();
                self.evident_faults.clear();
            }
            Step::Settle => self.settle()?,
            Step::Audit => self.audit()?,
            Step::Vm { disk, does } => self.drive_vm(disk, *does)?,
            Step::Disk { disk, does } => {
                self.prepare_data(disk, does);
                self.command(step)?;
                self.follow_disk_action(disk, does)?;
            }
            Step::Group { disks, does } => {
                zip(disks, does.on_members()).for_each(|(disk, does)| self.prepare_data(disk, &does));
                self.command(step)?;
                zip(disks, does.on_members()).try_for_each(|(disk, does)| self.follow_disk_action(disk, &does))?;
            }
            Step::Backup { backup, does } => {
                self.command(step)?;
                self.follow_backup_action(backup, does);
            }
            Step::Host { .. } => self.command(step)?,
        }
        self.note_step(step);
        self.model.apply(step);
        self.check_guests()
    }

    fn take_with_fault(&mut self, step: &Step, after_ms: u64, fault: &Fault) -> Result<(), Failure> {
        self.armed = Some(ArmedFault { due: Instant::now() + Duration::from_millis(after_ms), fault: fault.clone() });
        self.take(step)?;
        if self.armed.take().is_some() {
            self.strike(fault)?;
        }
        Ok(())
    }

    /// Returns whether the fault has found something to strike.
    fn strike(&mut self, fault: &Fault) -> Result<bool, Failure> {
        self.check_guests()?;
        let doomed = self.freeze_guests_for(fault);
        let has_struck = self.site.inject(fault);
        drop(doomed);
        if has_struck {
            self.note_fault(fault);
            *self.counts.faults.entry(fault.kind()).or_default() += 1;
            self.counts.faults_beside_others += usize::from(!self.model.recent_faults.is_empty());
        }
        self.has_faults = true;
        self.model.apply_fault(fault);
        self.doubt_unflushed_writes();
        Ok(has_struck)
    }

    fn end_faults(&mut self) {
        self.site.mend();
        self.site.replace_dead_drives();
        self.has_faults = false;
        self.evident_faults.clear();
    }

    /// Gives the commands of a step until they succeed.
    fn command(&mut self, step: &Step) -> Result<(), Failure> {
        self.site.begin(step, &self.model);
        self.wait(Faults::MayEnd, |run| match run.site.advance() {
            Progress::Done => Ok(()),
            Progress::Running(command) => Err(Failure::Stuck(format!("`{command}` does not end"))),
            Progress::Failing(failure) => Err(Failure::Stuck(failure)),
        })
    }

    /// Repeats a check until it passes, and returns its last failure when the patience is over.
    fn wait(&mut self, faults: Faults, mut check: impl FnMut(&mut Self) -> Result<(), Failure>) -> Result<(), Failure> {
        let mut since = Instant::now();
        loop {
            self.check_guests()?;
            let check_began = Instant::now();
            let Err(failure) = check(self) else { return Ok(()) };
            // Leaves most of the processor to the site.
            let pause = (2 * check_began.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX);
            if let Some(armed) = self.armed.take_if(|armed| armed.due <= Instant::now()) {
                let has_struck = self.strike(&armed.fault)?;
                self.counts.faults_inside_steps += usize::from(has_struck);
            } else if faults == Faults::MayEnd && self.has_faults && since.elapsed() > TIME_UNDER_FAULTS {
                self.tell("the step waits, so the faults end");
                self.end_faults();
                since = Instant::now();
            } else if since.elapsed() > self.limits.patience {
                return Err(failure);
            } else if self.limits.deadline.is_some_and(|deadline| deadline < Instant::now()) {
                return Err(Failure::OutOfTime);
            }
            thread::sleep(pause);
        }
    }

    fn tell(&self, text: &str) {
        println!("{} {:7.1} {text}", self.story.setup.seed, self.began.elapsed().as_secs_f64());
    }
}

/// How long a step may wait before the faults end. That is enough for a lease to expire, and for a copy to leave the view.
const TIME_UNDER_FAULTS: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);
