//! The metrics of the CSI controller, which are those of upkeep.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;

use super::family::Families;
use super::upkeep;
use manager::upkeep::Summary;

/// Formats the metrics of the controller's last round.
pub fn text(summary: Arc<Summary>) -> Result<String, fmt::Error> {
    let mut registry = Registry::with_prefix("sealblk");
    registry.register_collector(Box::new(Round(summary)));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[derive(Debug)]
struct Round(Arc<Summary>);

impl Collector for Round {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        upkeep::encode(&self.0, &mut Families(encoder))
    }
}
