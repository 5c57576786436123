//! The parameters of a StorageClass, and those of a VolumeAttributesClass.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::str::FromStr;

use sha2::{Digest, Sha256};
use tonic::Status;

use super::redundancy::{DATA_LOCALITY, Redundancy, TRUE, check_copies, parse_bool, parse_copies};
use block_io::statistics::PvcRef;
use block_io::throttle::{IoLimits, LimitsError};
use disk_format::SectorSize;
use keys::names::{ENCRYPTION, KEY_FORM, KEY_FORM_CLEAR, ObjectName};
use model::{DriveClass, FailureMode, SnapshotName};
use view_store::kubernetes::{Attributes, Limits, Size, Spec};

/// The parameters of a StorageClass, and those that the provisioner adds.
#[derive(Debug, PartialEq, Eq)]
pub struct Parameters {
    pub redundancy: Redundancy,
    pub sector_size: SectorSize,
    pub drive_class: DriveClass,
    /// See [`Spec::data_locality`].
    pub data_locality: bool,
    /// The namespace of the PVC, which the provisioner adds with `--extra-create-metadata`.
    namespace: Option<String>,
    /// The name of the PVC.
    pvc: Option<String>,
}

/// The name of the `Volume` object for a request with this name.
pub fn object_name(request: &str) -> ObjectName {
    valid_name(request, NAME_BYTES_MAX, "volume-")
}

/// The name in the view for the snapshot of a request with this name.
pub fn snapshot_name(request: &str) -> SnapshotName {
    valid_name(request, SNAPSHOT_NAME_BYTES_MAX, "snapshot-")
}

/// Returns the request's name if it is valid and short enough, and otherwise a hash of it after `prefix`. The
/// specification allows any text as a name, and Kubernetes does not.
fn valid_name<N: FromStr<Err: Debug>>(request: &str, bytes_max: usize, prefix: &str) -> N {
    if request.len() <= bytes_max
        && let Ok(name) = request.parse()
    {
        return name;
    }
    let mut name = prefix.to_owned();
    for byte in &Sha256::digest(request.as_bytes())[..16] {
        name += &format!("{byte:02x}");
    }
    name.parse().expect("it has letters, digits and a hyphen")
}

impl Parameters {
    /// Parses the parameters of a request. An unknown parameter is INVALID_ARGUMENT, because a misspelled one would
    /// otherwise have no effect.
    pub fn parse(parameters: &HashMap<String, String>) -> Result<Parameters, Status> {
        let mut parsed = Parameters {
            redundancy: Redundancy::default(),
            sector_size: SectorSize::Bytes512,
            drive_class: DriveClass::default(),
            data_locality: false,
            namespace: None,
            pvc: None,
        };
        // The parameters are sorted, because two of them can set the same thing, and the later one wins.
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
                "driveClass" => {
                    parsed.drive_class = value.parse().map_err(|error| wrong(&format!("valid: {error}")))?;
                }
                DATA_LOCALITY => parsed.data_locality = parse_bool(value).ok_or_else(|| wrong("true or false"))?,
                // The operator reads these when it makes the key. A volume without a key is refused in any case.
                ENCRYPTION if TRUE.contains(&value.as_str()) => {}
                ENCRYPTION => return Err(wrong("true: every volume of this driver is encrypted")),
                KEY_FORM if value == KEY_FORM_CLEAR => {}
                KEY_FORM => return Err(wrong("clear: this driver cannot open wrapped keys")),
                "csi.storage.k8s.io/pvc/namespace" => parsed.namespace = Some(value.clone()),
                "csi.storage.k8s.io/pvc/name" => parsed.pvc = Some(value.clone()),
                _ if name.starts_with("csi.storage.k8s.io/") => {}
                // The older name of `csi.storage.k8s.io/fstype`. The provisioner puts both into the capabilities.
                _ if name.eq_ignore_ascii_case("fstype") => {}
                _ => {
                    return Err(Status::invalid_argument(format!("the StorageClass has an unknown parameter: {name}")));
                }
            }
        }
        Ok(parsed)
    }

    /// The PVC that the volume is for. INVALID_ARGUMENT if the provisioner has not named it.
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

/// Parses the parameters of a VolumeAttributesClass, for a volume with the `present` limits and this failure mode. A limit
/// that they do not name stays, and 0 removes a limit.
pub fn attributes(
    present: IoLimits,
    mode: FailureMode,
    parameters: &HashMap<String, String>,
) -> Result<Attributes, Status> {
    let refused = |what: String| Status::invalid_argument(format!("the VolumeAttributesClass cannot be used: {what}"));
    let mut change = Limits::default();
    let mut copies = None;
    let mut drive_class = None;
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
            "replicas" => {
                let count = parse_copies(value)
                    .map_err(|allowed| refused(format!("{name} is {value:?}, and not {allowed}")))?;
                check_copies(count, mode).map_err(|error| refused(error.to_string()))?;
                copies = Some(count);
            }
            "driveClass" => {
                let class = value.parse().map_err(|error| refused(format!("{name} is {value:?}: {error}")))?;
                drive_class = Some(class);
            }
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
    Ok(Attributes { limits: limits.into(), copies, drive_class })
}

/// The longest name of a volume. With the longest namespace its id takes 127 bytes, and the specification allows 128.
const NAME_BYTES_MAX: usize = 63;
/// The longest name of a snapshot. With the longest id of a volume in `sealblk-system`, the snapshot's id takes 128
/// bytes. The names that Kubernetes gives take 45.
const SNAPSHOT_NAME_BYTES_MAX: usize = 49;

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
            ("driveClass", ""),
            ("driveClass", "hdd/a"),
            (DATA_LOCALITY, "yes"),
        ] {
            assert_eq!(parse(&[(name, value)]).unwrap_err().code(), tonic::Code::InvalidArgument, "{name}: {value}");
        }
    }

    #[test]
    fn limits_are_changed_by_what_a_class_names() {
        let changed = |present: Limits, parameters: &[(&str, &str)]| {
            let parameters = parameters.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
            attributes(present.into(), FailureMode::AtLeast(2), &parameters).map(|attributes| attributes.limits)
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
            ("replicas", "1"),
            ("replicas", "9"),
            ("driveClass", "../hdd"),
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
