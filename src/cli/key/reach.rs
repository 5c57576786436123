//! Says what a saved file has just been seen to open, and what it has not.

use std::collections::BTreeSet;

use super::saved_file::describe_needed;
use crate::cli::{CliError, one_line};
use host_disks::Host;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::{Wrapped, site_targets};
use manager::wrapped_keys::WrappedKeys;

/// Describes the reach of a host's present wrapping key, after all keys were wrapped.
pub fn describe(host: &Host, wrapped: &Wrapped) -> Result<String, CliError> {
    let mut text = String::new();
    let unopened = volumes_without_key(host);
    if wrapped.with_own_key.is_empty() && unopened.is_empty() {
        text += "It opens this host's disks, and those that get their keys from sealblk later.\n";
    }
    if !wrapped.with_own_key.is_empty() {
        text += &format!("It does NOT open the disks {}, which need their own keys.\n", list(&wrapped.with_own_key));
    }
    if !unopened.is_empty() {
        text += &format!("It does NOT open the volumes {}: see `sealblk status`.\n", list(&unopened));
    }
    if !wrapped.unopened_folders.is_empty() {
        text += &format!("It does NOT open the volumes in {}.\n", list(&wrapped.unopened_folders));
    }
    if !wrapped.away_folders.is_empty() {
        text += &format!("It was not tried on the volumes in {}, which are not there.\n", list(&wrapped.away_folders));
    }
    if wrapped.are_backups_excluded {
        return Ok(text + "It opens NO new backup, as the defaults have `backup-keys: off`.\n");
    }
    text += &describe_backups(wrapped);
    let mut untried = wrapped.away.clone();
    untried.extend(wrapped.heard_of.iter().cloned());
    let own = Ledger::of(&host.root).targets()?;
    // The status reports a store that does not answer.
    let of_others = site_targets::of_other_hosts(host, &own).unwrap_or_default();
    untried.extend(of_others.iter().map(|other| format!("{} of {}", other.target.place, other.node)));
    if !untried.is_empty() {
        text +=
            &format!("It was not tried on the backups in {}: run `sealblk key wrap` where they are.\n", list(&untried));
    }
    Ok(text + "For earlier backups in any other target, run `sealblk key wrap --target TARGET`.\n")
}

/// Names the targets of this host that the key opens, and the backups that it does not.
pub fn describe_backups(wrapped: &Wrapped) -> String {
    let mut text = String::new();
    if !wrapped.targets.is_empty() {
        text += &format!("It opens the backups in {}.\n", list(&wrapped.targets));
    }
    if !wrapped.left_out.is_empty() {
        let disks = list(&wrapped.left_out);
        text += &format!("Left out are the backups of {disks} whose keys are erased, or kept elsewhere.\n");
    }
    for archive in &wrapped.unopened {
        let needed = describe_needed(archive);
        text += &one_line(&format!(
            "It does NOT open the backups of {} in {}, which need {needed}.",
            archive.disk, archive.place
        ));
        text.push('\n');
    }
    text
}

/// The volumes of the site whose wrapped keys the present key does not open.
pub fn volumes_without_key(host: &Host) -> BTreeSet<String> {
    let Ok(Some(mut keys)) = WrappedKeys::open(&host.options) else { return BTreeSet::new() };
    keys.unopened().unwrap_or_default().iter().map(ToString::to_string).collect()
}

pub fn list(names: &BTreeSet<String>) -> String {
    one_line(&names.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
}
