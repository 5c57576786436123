//! The CronJob of the nightly backups, and which PVCs it covers.

use k8s_openapi::api::batch::v1::CronJob;

use super::seconds;
use crate::controller::upkeep::labels::BoundPvc;
use crate::controller::upkeep::watched::{BackedUp, Objects};
use health::status::site::cluster::Coverage;
use manager::operations::backup::NightlyJob;
use view_store::kubernetes::WatchedVolume;

/// The name of the CronJob in deploy/backup.
pub const JOB: &str = "sealblk-backup";

/// What the proofs need to know of that CronJob.
pub struct BackupJob {
    pub state: NightlyJob,
    /// The values of its options `--namespace`. Without any, the labels of the namespaces count.
    namespaces: Vec<String>,
    /// The values of its options `--pvc`.
    pvcs: Vec<String>,
}

impl BackupJob {
    pub fn read(job: &CronJob) -> BackupJob {
        let status = job.status.clone().unwrap_or_default();
        let state = NightlyJob {
            created_s: job.metadata.creation_timestamp.as_ref().map_or(0, seconds),
            scheduled_s: status.last_schedule_time.as_ref().map(seconds),
            succeeded_s: status.last_successful_time.as_ref().map(seconds),
            is_running: status.active.is_some_and(|jobs| !jobs.is_empty()),
        };
        BackupJob { state, namespaces: values_of(job, "--namespace"), pvcs: values_of(job, "--pvc") }
    }
}

/// Whether the job is meant to back a volume up.
pub fn coverage(objects: &Objects, volume: &WatchedVolume) -> Coverage {
    let job = objects.jobs.as_ref().and_then(|jobs| jobs.get(JOB));
    let (Some(job), Some(_), Some(_)) = (job, &objects.backed_up_namespaces, &objects.bindings) else {
        return Coverage::Unseen;
    };
    let of_pvc = |pvc: &BoundPvc| {
        let leaves_out = |named: &[String], name| !named.is_empty() && !named.contains(name);
        if pvc.is_exempt || leaves_out(&job.namespaces, &pvc.name.namespace) || leaves_out(&job.pvcs, &pvc.name.name) {
            Coverage::Exempt
        } else {
            match objects.backups_of(&pvc.name.namespace) {
                None if job.namespaces.is_empty() => Coverage::NamespaceLeftOut(pvc.name.namespace.clone()),
                Some(BackedUp::Declined) if job.namespaces.is_empty() => Coverage::Exempt,
                _ => Coverage::Since(pvc.made_s),
            }
        }
    };
    let all = objects.pvcs_of(volume).into_iter().map(of_pvc);
    all.min_by_key(|coverage| !matches!(coverage, Coverage::Since(_))).unwrap_or(Coverage::NoPvc)
}

/// The values of an option among the arguments of the job's containers.
fn values_of(job: &CronJob, option: &str) -> Vec<String> {
    let pod = job.spec.as_ref().and_then(|spec| spec.job_template.spec.as_ref()?.template.spec.as_ref());
    let containers = pod.iter().flat_map(|pod| &pod.containers);
    let arguments = containers.flat_map(|container| container.args.iter().flatten());
    let words: Vec<&str> = arguments.flat_map(|argument| argument.splitn(2, '=')).collect();
    words.windows(2).filter(|pair| pair[0] == option).map(|pair| pair[1].to_owned()).collect()
}
