//! Notes where the replicas of nodes listen, so that volumes find a node that has come back with another address.

use std::collections::BTreeMap;
use std::error::Error;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};

use super::placement::{LABEL, member};
use crate::notices::{Notices, PAUSE};
use kubernetes::name::Namespace;
use kubernetes::{Access, watch};
use model::NewMember;
use process::locks::lock;
use process::log_limit::LogLimit;
use replication_io::transport::{Moves, follow_moves};

/// Keeps the addresses in the [notices](crate::notices) up to date, and has this process connect by them. Works until the caller drops
/// the future.
pub async fn follow(access: &Access, namespace: &Namespace) {
    let known = Arc::new(Mutex::new(Moves::default()));
    let theirs = known.clone();
    follow_moves(move || lock(&theirs).clone());
    let log_limit = LogLimit::new(1, Duration::from_secs(600));
    loop {
        if let Err(error) = follow_once(access, namespace, &known).await
            && let Some(held_back) = log_limit.allow()
        {
            log::warn!("cannot note the addresses of nodes: {error}; trying again{held_back}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn follow_once(access: &Access, namespace: &Namespace, known: &Mutex<Moves>) -> Result<(), Box<dyn Error>> {
    let client = kubernetes::connect(access).await?;
    let mut events = pin!(watch::events(Api::<Node>::all(client.clone()), watcher::Config::default().labels(LABEL)));
    let mut seen = BTreeMap::new();
    while let Some(event) = events.next().await {
        let event = event?;
        let mut is_new = false;
        match &event {
            Event::InitApply(node) | Event::Apply(node) => {
                if let Some(NewMember { address, .. }) = member(node) {
                    is_new = seen.insert(node.name_any(), address.clone()) != Some(address);
                }
            }
            Event::Delete(node) => _ = seen.remove(&node.name_any()),
            Event::Init | Event::InitDone => {}
        }
        if matches!(event, Event::InitDone) || matches!(event, Event::Apply(_)) && is_new {
            *lock(known) = store(&client, namespace, &seen).await?.of_moved();
        }
    }
    Ok(())
}

/// Records in the notices which nodes have moved, given the addresses that were `seen`.
async fn store(client: &Client, namespace: &Namespace, seen: &BTreeMap<String, String>) -> Result<Moves, kube::Error> {
    let notices = Notices::new(client.clone(), namespace);
    let (before, version) = notices.moves().await?;
    let mut moves = before.clone();
    for (name, address) in seen {
        let Some(old) = before.present(name) else {
            moves.note(name, address);
            continue;
        };
        // Another controller may have seen a later address.
        if old != address
            && let Some(now) = Api::<Node>::all(client.clone()).get_opt(name).await?.as_ref().and_then(member)
            && old != now.address
        {
            log::info!("node {name} has moved from {old} to {}", now.address);
            moves.note(name, &now.address);
        }
    }
    moves.bound(|node| seen.contains_key(node));
    if moves != before {
        notices.store_moves(&moves, version).await?;
    }
    Ok(moves)
}
