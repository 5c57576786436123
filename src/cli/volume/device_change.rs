//! `volume set --device`: points a volume at the device to which its sectors were copied.

use std::path::Path;

use crate::cli::confirm::confirm;
use crate::cli::{CliError, output, progress, size};
use disk_format::{DeviceChange, Evidence, Tally};
use manager::{Handle, Kind};

/// Compares the device with the volume, and makes the change. `yes` answers the question that a doubt raises.
pub fn set(volume: &Handle, device: &Path, yes: bool) -> Result<(), CliError> {
    let Kind::Folder(dir) = volume.kind()? else {
        return Err(CliError::usage("--device is for a disk that was made with --device, and this one has copies"));
    };
    let change = DeviceChange::prepare(dir, device)?;
    let evidence = change.compare(&mut progress::Meter::default())?;
    if let Some(doubt) = doubt(evidence, device)? {
        output::show(&format!("{doubt}\n"))?;
        confirm(yes, "The guest will overwrite this device. Use it?")?;
    }
    change.commit()?;
    output::show(&format!("device: {}\n", device.display()))
}

/// Says why the device may not be a good copy. Fails if it is known to be none.
fn doubt(evidence: Evidence, device: &Path) -> Result<Option<String>, CliError> {
    let refusal = |tally: Tally, reference| CliError::OtherSectors {
        device: device.to_owned(),
        differing_bytes: tally.differing_bytes,
        reference,
    };
    let unseen = format!("Nothing shows that {} has the disk's sectors.", device.display());
    match evidence {
        Evidence::SameDevice => Ok(None),
        Evidence::OldDevice(tally) if tally.differing_bytes > 0 => Err(refusal(tally, "the old device")),
        Evidence::Sums(tally) if tally.differing_bytes > tally.equal_bytes => {
            Err(refusal(tally, "the disk's checksums"))
        }
        // A copy of a failing device has gaps.
        Evidence::Sums(tally) if tally.differing_bytes > 0 => Ok(Some(format!(
            "{} on {} differ from the disk's checksums. The guest gets errors for these blocks until it writes them.",
            size::rounded(tally.differing_bytes),
            device.display()
        ))),
        Evidence::OldDevice(tally) | Evidence::Sums(tally) => Ok((tally.equal_bytes == 0).then_some(unseen)),
        Evidence::None => Ok(Some(unseen)),
    }
}
