//! The former copies of this node, for `replica status` and `replica clean`.

use std::path::Path;

use super::clean::name_before;
use crate::cli::CliError;
use manager::VolumeOptions;
use manager::copies::leftovers::{Verdict, judge_former};
use manager::local_drives::{LocalFormer, former_copies};
use model::DriveReport;
use view_store::{RecordDamage, ViewStoreError};

/// A former copy, and whether its volume needs it.
pub struct JudgedFormer {
    pub former: LocalFormer,
    pub verdict: Verdict,
}

/// Compares the former copies on the sound `drives` with the stored views.
pub fn judge(root: &Path, drives: &[DriveReport], options: &VolumeOptions) -> Result<Vec<JudgedFormer>, CliError> {
    let mut judged = Vec::new();
    for former in former_copies(root, drives)? {
        let stored = options.view.as_ref().map(|place| options.views(place, former.copy.volume)().read());
        let verdict = match stored {
            None => Verdict::Unknown("give --view to see why".to_owned()),
            Some(Ok(stored)) => judge_former(root, former.copy, &stored),
            // An object of a cluster has the view of only one volume.
            Some(Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. })) => continue,
            Some(Err(error)) => Verdict::Unknown(error.to_string()),
        };
        judged.push(JudgedFormer { former, verdict });
    }
    Ok(judged)
}

/// Lists former copies under a heading. Empty if there are none.
pub fn for_people(copies: &[JudgedFormer]) -> String {
    if copies.is_empty() {
        return String::new();
    }
    let mut text = format!("former copies {}\n", copies.len());
    for JudgedFormer { former, verdict } in copies {
        let why = match verdict {
            Verdict::Needed | Verdict::Empty => "kept until all copies of its volume are in sync",
            Verdict::Leftover(_) => "not needed",
            Verdict::GivenUp | Verdict::Foreign => {
                "it may have data that the copies lack: only `replica clean --given-up` deletes it"
            }
            Verdict::Unknown(reason) => &format!("kept: {reason}"),
        };
        let name = name_before(former.view.as_ref().and_then(|view| view.name.as_ref()));
        text += &format!("  {}   {}   {name}{why}\n", former.copy.volume, former.drive);
    }
    text
}
