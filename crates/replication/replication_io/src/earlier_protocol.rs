//! Lets a test run this program as a peer of an earlier release. Only in builds with the feature `testing`.
//!
//! `SEALBLK_PROTOCOL_MAX` is the number of the newest version of the protocol that the process speaks. The process
//! still opens the records of all versions.

use std::env;
use std::sync::{Arc, LazyLock};

use crate::wire::ProtocolVersion;
use tls::{ALPN, Configs};

/// The version that the environment names.
pub(crate) static VERSION_MAX: LazyLock<Option<ProtocolVersion>> = LazyLock::new(|| {
    let text = env::var("SEALBLK_PROTOCOL_MAX").ok()?;
    let number: u16 = text.parse().expect("SEALBLK_PROTOCOL_MAX is a number");
    Some(ProtocolVersion::try_from(number).expect("SEALBLK_PROTOCOL_MAX is a version of the protocol"))
});

/// Adapts the TLS configuration of a replica, so that its handshake does not announce version 5 if it is to be older.
pub(crate) fn limit_handshake(configs: &Configs) -> Configs {
    let mut limited = configs.clone();
    if ProtocolVersion::newest_spoken() < ProtocolVersion::V5 {
        Arc::make_mut(&mut limited.server).alpn_protocols = vec![ALPN.to_vec()];
    }
    limited
}

/// Returns true if this replica is to know the order that prepares a snapshot. Writers send that order with version 5,
/// too.
pub(crate) fn knows_snapshots() -> bool {
    ProtocolVersion::newest_spoken() >= ProtocolVersion::V6
}

/// Returns true if this replica is to know inventories and permits, which came with version 8.
pub(crate) fn knows_upkeep() -> bool {
    ProtocolVersion::newest_spoken() >= ProtocolVersion::V8
}
