//! The parameters of a StorageClass, and those of a VolumeAttributesClass.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;

use sha2::{Digest, Sha256};
use tonic::Status;

use super::redundancy::Redundancy;
use block_io::statistics::PvcRef;
use block_io::throttle::{IoLimits, LimitsError};
use disk_format::SectorSize;
use keys::names::{ENCRYPTION, KEY_FORM, KEY_FORM_CLEAR, ObjectName};
use model::SnapshotName;
use view_store::kubernetes::{Limits, Size, Spec};

#[derive(Debug, PartialEq, Eq)]
pub struct Parameters {
    pub redundancy: Redundancy,
    pub sector_size: SectorSize,
    /// Of the PVC, which the provisioner adds with `--extra-create-metadata`.
    namespace: Option<String>,
    /// The name of the PVC.
    pvc: Option<String>,
}

/// The name of the `Volume` object for a request of this name.
pub fn object_name(request: &str) -> ObjectName {
    let short = Some(request).filter(|request| request.len() <= NAME_BYTES_MAX);
    let name = short.and_then(|request| request.parse().ok());
    name.unwrap_or_else(|| hashed("volume-", request).parse().expect("it has letters, digits and a hyphen"))
}

/// The name in the view for a snapshot that a request names so.
pub fn snapshot_name(request: &str) -> SnapshotName {
    let short = Some(request).filter(|request| request.len() <= SNAPSHOT_NAME_BYTES_MAX);
    let name = short.and_then(|request| request.parse().ok());
    name.unwrap_or_else(|| hashed("snapshot-", request).parse().expect("it has letters, digits and a hyphen"))
}

impl Parameters {
    /// # Errors
    ///
    /// INVALID_ARGUMENT for a parameter that this driver does not know, too: a misspelled one would have no effect.
    pub fn parse(parameters: &HashMap<String, String>) -> Result<Parameters, Status> {
        let mut parsed = Parameters {
            redundancy: Redundancy::default(),
            sector_size: SectorSize::Bytes512,
            namespace: None,
            pvc: None,
        };
        // In one order, as a later one can replace an earlier one.
        for (name, value) in parameters.iter().collect::<BTreeMap<_, _>>() {
            let wrong = |allowed: &str| {
                Status::invalid_argument(format!(
                    "parameter {name} of the StorageClass is {value:?}, and not {allowed}"
                ))
            };
            if parsed.redundancy.take(name, value).map_err(|allowed| wrong(&allowed))? {
                continue;
            }
            match name.as_str() {
                "sectorSize" => {
                    let size = value.parse().ok().and_then(|bytes: u32| bytes.try_into().ok());
                    parsed.sector_size = size.ok_or_else(|| wrong("512 or 4096"))?;
                }
                // Read by the controller that makes the keys. A volume without a key is refused in any case.
                ENCRYPTION if TRUE.contains(&value.as_str()) => {}
                ENCRYPTION => return Err(wrong("true: every volume of this driver is encrypted")),
                KEY_FORM if value == KEY_FORM_CLEAR => {}
                KEY_FORM => return Err(wrong("clear: this driver cannot open wrapped keys")),
                "csi.storage.k8s.io/pvc/namespace" => parsed.namespace = Some(value.clone()),
                "csi.storage.k8s.io/pvc/name" => parsed.pvc = Some(value.clone()),
                _ if name.starts_with("csi.storage.k8s.io/") => {}
                _ => {
                    return Err(Status::invalid_argument(format!("the StorageClass has an unknown parameter: {name}")));
                }
            }
        }
        Ok(parsed)
    }

    /// The PVC that the volume is for.
    ///
    /// # Errors
    ///
    /// INVALID_ARGUMENT if it is unknown.
    pub fn pvc(&self) -> Result<PvcRef, Status> {
        let (Some(namespace), Some(name)) = (&self.namespace, &self.pvc) else {
            let what = "the PVC is unknown: start the provisioner with --extra-create-metadata";
            return Err(Status::invalid_argument(what));
        };
        Ok(PvcRef { namespace: namespace.clone(), name: name.clone() })
    }

    /// Whether a volume with this spec was made with the same parameters. Copies may have been added or removed since.
    pub fn are_of(&self, spec: &Spec) -> bool {
        self.redundancy.failure_mode() == spec.failure_mode && self.sector_size.bytes() == spec.sector_size
    }
}

/// The limits of a disk after a change by the parameters of a VolumeAttributesClass. What they do not name stays, and 0 removes
/// a limit.
///
/// # Errors
///
/// INVALID_ARGUMENT.
pub fn changed_limits(present: IoLimits, parameters: &HashMap<String, String>) -> Result<Limits, Status> {
    let refused = |what: String| Status::invalid_argument(format!("the VolumeAttributesClass cannot be used: {what}"));
    let mut change = Limits::default();
    for (name, value) in parameters {
        let size = || {
            // The API server has no larger numbers.
            let size = Size::parse(value).filter(|size| i64::try_from(size.0).is_ok());
            size.ok_or_else(|| refused(format!("{name} is {value:?}, and not a number like 1000 or 100Mi")))
        };
        match name.as_str() {
            "iops" => change.iops = Some(size()?.0),
            "iopsBurst" => change.iops_burst = Some(size()?.0),
            "bandwidth" => change.bandwidth = Some(size()?),
            "bandwidthBurst" => change.bandwidth_burst = Some(size()?),
            "burstSeconds" => change.burst_seconds = Some(size()?.0),
            // What the resizer adds with `--extra-modify-metadata`.
            _ if name.starts_with("csi.storage.k8s.io/") => {}
            _ => return Err(refused(format!("it has an unknown parameter, {name}"))),
        }
    }
    let limits = present.changed(change.into()).map_err(|error| {
        refused(match error {
            LimitsError::BurstAlone(name) => format!("{name}Burst has no effect without {name}"),
            LimitsError::LowBurst { name, limit, burst } => format!("{name}Burst {burst} is not above {name} {limit}"),
            LimitsError::LowBandwidth(bytes) => {
                format!("bandwidth {bytes} would stop the guest: it is in bytes a second")
            }
        })
    })?;
    Ok(limits.into())
}

/// The specification allows any text as a name, and Kubernetes does not.
fn hashed(prefix: &str, name: &str) -> String {
    Sha256::digest(name.as_bytes())[..16].iter().fold(prefix.to_owned(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// With a namespace, a volume's id has 127 bytes, and the specification allows 128.
const NAME_BYTES_MAX: usize = 63;
/// With the longest id of a volume in `sealblk-system`, a snapshot's id has 128 bytes. Kubernetes' names have 45.
const SNAPSHOT_NAME_BYTES_MAX: usize = 49;
/// What Go's `strconv.ParseBool` takes for true.
pub(super) const TRUE: [&str; 6] = ["1", "t", "T", "TRUE", "true", "True"];

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(parameters: &[(&str, &str)]) -> Result<Parameters, Status> {
        Parameters::parse(&parameters.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn unencrypted_volumes_and_unknown_parameters_are_refused() {
        assert!(parse(&[(ENCRYPTION, "true"), ("replicas", "2"), ("csi.storage.k8s.io/pv/name", "x")]).is_ok());
        for (name, value) in [
            (ENCRYPTION, "false"),
            (ENCRYPTION, ""),
            (KEY_FORM, "wrapped"),
            ("replicas", "0"),
            ("replicas", "9"),
            ("sectorSize", "1024"),
            ("failureMode", "none"),
            ("Replicas", "3"),
        ] {
            assert_eq!(parse(&[(name, value)]).unwrap_err().code(), tonic::Code::InvalidArgument, "{name}: {value}");
        }
    }

    #[test]
    fn limits_are_changed_by_what_a_class_names() {
        let changed = |present: Limits, parameters: &[(&str, &str)]| {
            let parameters = parameters.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
            changed_limits(present.into(), &parameters)
        };
        let slow = changed(Limits::default(), &[("iops", "100"), ("iopsBurst", "300")]).unwrap();
        let both = changed(slow, &[("bandwidth", "10Mi")]).unwrap();
        assert_eq!(both, Limits { bandwidth: Some(Size(10 << 20)), ..slow });
        assert_eq!(changed(both, &[("iops", "0"), ("bandwidth", "0")]).unwrap(), Limits::default());
        for (name, value) in [
            ("iops", "many"),
            ("iops", "-1"),
            ("iops", "9223372036854775808"),
            ("bandwidth", "8388608Ti"),
            ("IOPS", "100"),
            ("iops", "300"),
            ("bandwidth", "100"),
            ("bandwidthBurst", "20Mi"),
            ("burstSeconds", "1.5"),
        ] {
            assert_eq!(changed(slow, &[(name, value)]).unwrap_err().code(), tonic::Code::InvalidArgument, "{name}");
        }
    }

    #[test]
    fn every_name_leads_to_an_object() {
        let name = |request: &str| object_name(request).to_string();
        assert_eq!(name("pvc-1"), "pvc-1");
        let longest = name(&"a".repeat(128));
        assert!(
            longest.starts_with("volume-") && longest != name(&"a".repeat(127)) && longest == name(&"a".repeat(128))
        );
        assert!(name("Ä/ö").starts_with("volume-"));
        let pvc = [("csi.storage.k8s.io/pvc/namespace", "vms"), ("csi.storage.k8s.io/pvc/name", "disk")];
        assert_eq!(parse(&pvc).unwrap().pvc().unwrap().namespace, "vms");
        assert!(parse(&pvc[..1]).unwrap().pvc().is_err());
    }
}
