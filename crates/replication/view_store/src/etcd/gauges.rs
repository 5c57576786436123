//! Reads what only a member's metrics tell: whether Raft gives it a vote, and to which peers it is connected.
//!
//! Before 3.5.31 and 3.6.12, a new address turns a learner into a listed voter without a vote (etcd-io/etcd#21737). No request returns
//! Raft's own list. But a member's gauge `etcd_server_is_learner` follows Raft, until the member starts from a later
//! snapshot. After that, only the files of a member tell.

use std::future::poll_fn;

use etcd_client::Client;
use http_body_util::{BodyExt, Limited};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

use super::EtcdViews;
use crate::membership::MemberId;

/// The gauges of one member.
#[derive(Default)]
pub(super) struct Gauges {
    pub is_learner: bool,
    /// The members to which this one is connected. `None` if its release does not say.
    pub peers: Option<Vec<MemberId>>,
}

impl Gauges {
    /// Reads the gauges of a listed voter. `client` is connected to that member, at `url`.
    pub(super) async fn of_voter(etcd: &EtcdViews, url: &str, mut client: Client) -> Gauges {
        let first = read(etcd, url).await.unwrap_or_default();
        if !first.is_learner {
            return first;
        }
        // After a linearizable read, a member has applied its promotion.
        if client.get(etcd.key.as_str(), None).await.is_err() {
            return Gauges::default();
        }
        read(etcd, url).await.unwrap_or_default()
    }

    fn parse(metrics: &str) -> Gauges {
        let links: Vec<&str> =
            metrics.lines().filter_map(|line| line.strip_prefix("etcd_network_active_peers{")).collect();
        let active = links.iter().filter(|link| !link.ends_with("} 0")).filter_map(|link| remote_of(link));
        Gauges {
            is_learner: metrics.contains("\netcd_server_is_learner 1\n"),
            peers: (!links.is_empty()).then(|| active.collect()),
        }
    }
}

/// The peer in the labels of a gauge.
fn remote_of(labels: &str) -> Option<MemberId> {
    let (_, rest) = labels.split_once("Remote=\"")?;
    let (id, _) = rest.split_once('"')?;
    u64::from_str_radix(id, 16).ok().map(MemberId)
}

/// Reads the metrics over HTTP/2, by which etcd serves them only with TLS.
async fn read(etcd: &EtcdViews, url: &str) -> Option<Gauges> {
    if !url.starts_with("https:") {
        return None;
    }
    let endpoint = Endpoint::from_shared(url.to_owned()).ok()?.tls_config(etcd.tls().ok()?).ok()?;
    let mut channel = endpoint.connect().await.ok()?;
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    let request = http::Request::get("/metrics").body(Body::empty()).ok()?;
    let response = channel.call(request).await.ok()?;
    let metrics = Limited::new(response.into_body(), METRICS_BYTES_MAX).collect().await.ok()?.to_bytes();
    Some(Gauges::parse(str::from_utf8(&metrics).ok()?))
}

const METRICS_BYTES_MAX: usize = 4 << 20;
