//! The file in which `sealblk upkeep` leaves the state of the site's etcd for `sealblk metrics`.
//!
//! A thread of its own asks etcd, because the rounds of upkeep wait for an etcd without a majority.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::metrics::{EtcdMemberState, EtcdState};
use admin::snapshots::now_s;
use disk_format::{StateFile, StateKind};
use manager::VolumeOptions;
use process::wait::Wait;

/// Reads the state in a folder, unless upkeep has stopped renewing it.
pub fn read(dir: &Path) -> Option<EtcdState> {
    let state: EtcdState = file_in(dir).read()?;
    (now_s().abs_diff(state.time_s) <= AGE_SECONDS_MAX).then_some(state)
}

/// Renews the state. `options` are those of the command line.
pub fn renew(options: &VolumeOptions, dir: &Path) -> io::Result<()> {
    let options = options.clone().with_late_defaults().with_defaults().ok();
    let etcd = options.and_then(|options| options.view.as_ref()?.membership(&options.etcd));
    let Some(mut etcd) = etcd else { return file_in(dir).remove() };
    let mut state = EtcdState::default();
    if let Ok(survey) = etcd.survey() {
        state.has_majority = survey.has_majority;
        for member in survey.members {
            let name = member.name.unwrap_or(member.peer_url);
            let alarms = member.alarms.len();
            state.members.push(EtcdMemberState { name, votes: member.votes, answers: member.answers, alarms });
        }
    }
    state.time_s = now_s();
    file_in(dir).write(&state)
}

fn file_in(dir: &Path) -> StateFile<EtcdState> {
    StateFile::new(dir.join(FILE), StateKind::Report)
}

const FILE: &str = ".etcd-state";
/// How often upkeep renews the state.
pub const INTERVAL: Wait = Wait { real: Duration::from_secs(15), short: Duration::from_secs(1) };
const AGE_SECONDS_MAX: u64 = 60;
