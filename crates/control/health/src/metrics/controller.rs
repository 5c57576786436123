//! The metrics of the CSI controller, which are those of upkeep.

use std::fmt;
use std::iter::once;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;

use super::family::{Families, Labels, Value};
use super::upkeep;
use ::upkeep::Summary;

/// Formats the metrics of a controller. `summary` is that of its last round.
pub fn text(is_leading: bool, summary: Arc<Summary>) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("sealblk");
    registry.register_collector(Box::new(Controller { is_leading, summary }));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Controller {
    is_leading: bool,
    summary: Arc<Summary>,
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
        // A controller that stands by has seen nothing.
        if self.is_leading { upkeep::encode(&self.summary, &mut families) } else { Ok(()) }
    }
}
