//! Finds the members that etcd lists as voters, and that Raft has as learners.
//!
//! Before 3.5.31 and 3.6.12, a new address turns a learner into such a member (etcd-io/etcd#21737). No request returns
//! Raft's own list. But a member's gauge `etcd_server_is_learner` follows Raft, until the member starts from a later
//! snapshot. After that, only the files of a member tell.

use std::future::poll_fn;

use etcd_client::Client;
use http_body_util::{BodyExt, Limited};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

use super::EtcdViews;

/// Whether a listed voter says that it is a learner. `client` is connected to the member at `url`.
pub(super) async fn lacks_vote(etcd: &EtcdViews, url: &str, mut client: Client) -> bool {
    if learner_gauge(etcd, url).await != Some(true) {
        return false;
    }
    // After a linearizable read, a member has applied its promotion.
    client.get(etcd.key.as_str(), None).await.is_ok() && learner_gauge(etcd, url).await == Some(true)
}

/// Reads the gauge over HTTP/2, by which etcd serves its metrics only with TLS.
async fn learner_gauge(etcd: &EtcdViews, url: &str) -> Option<bool> {
    if !url.starts_with("https:") {
        return None;
    }
    let endpoint = Endpoint::from_shared(url.to_owned()).ok()?.tls_config(etcd.tls().ok()?).ok()?;
    let mut channel = endpoint.connect().await.ok()?;
    poll_fn(|context| channel.poll_ready(context)).await.ok()?;
    let request = http::Request::get("/metrics").body(Body::empty()).ok()?;
    let response = channel.call(request).await.ok()?;
    let metrics = Limited::new(response.into_body(), METRICS_BYTES_MAX).collect().await.ok()?.to_bytes();
    Some(str::from_utf8(&metrics).ok()?.contains("\netcd_server_is_learner 1\n"))
}

const METRICS_BYTES_MAX: usize = 4 << 20;
