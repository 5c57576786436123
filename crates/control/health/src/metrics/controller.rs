//! The metrics of the CSI controller, which are those of upkeep.

use std::fmt;
use std::iter::once;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;
use uuid::Uuid;

use super::family::{Families, Labels, Value};
use super::{DiskName, upkeep};
use ::upkeep::{Summary, VolumeLabel};

/// A guarantee that has failed, or of which nothing is known.
#[derive(Clone, Debug, PartialEq)]
pub struct Unproven {
    /// The volume's id and names. `None` for a problem of the whole cluster.
    pub disk: Option<(Uuid, VolumeLabel)>,
    pub guarantee: String,
    /// The reason, as the condition of the `Volume` has it.
    pub reason: String,
}

/// Formats the metrics of a controller. `summary` is that of its last round.
pub fn text(is_leading: bool, summary: Arc<Summary>, unproven: Vec<Unproven>) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("sealblk");
    registry.register_collector(Box::new(Controller { is_leading, summary, unproven }));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Controller {
    is_leading: bool,
    summary: Arc<Summary>,
    unproven: Vec<Unproven>,
}

impl Collector for Controller {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut families = Families(encoder);
        let leading = once((Labels::new(), Value::Gauge(self.is_leading.into())));
        families.gauge(
            "upkeep_leading",
            "Whether this controller of the CSI driver is the one that works",
            None,
            leading,
        )?;
        families.gauge(
            "upkeep_unproven",
            "1 for each guarantee of a volume, or of the cluster, that has failed or is not known to hold",
            None,
            self.unproven.iter().map(|unproven| (unproven.labels(), Value::Gauge(1))),
        )?;
        // A controller that stands by has seen nothing.
        if self.is_leading { upkeep::encode(&self.summary, &mut families) } else { Ok(()) }
    }
}

impl Unproven {
    fn labels(&self) -> Labels {
        let mut labels = Labels::new();
        if let Some((volume, label)) = self.disk.clone() {
            let pvc = label.pvc.map(|pvc| (pvc.namespace, pvc.name));
            labels = DiskName { volume: volume.to_string(), name: label.name, pvc }.labels();
        }
        labels.extend([("guarantee", self.guarantee.clone()), ("reason", self.reason.clone())]);
        labels
    }
}
