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

/// Keeps the addresses in the [notices](crate::notices) up to date, and has this process connect by them. Works until
/// the caller drops the future.
pub async fn follow(access: &Access, namespace: &Namespace) {
    let known = Arc::new(Mutex::new(Moves::default()));
    let for_connections = known.clone();
    follow_moves(move || lock(&for_connections).clone());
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

/// Watches the nodes until an error. `known` gets the addresses of the nodes that have moved.
async fn follow_once(access: &Access, namespace: &Namespace, known: &Mutex<Moves>) -> Result<(), Box<dyn Error>> {
    let client = kubernetes::connect(access).await?;
    let mut events = pin!(watch::events(Api::<Node>::all(client.clone()), watcher::Config::default().labels(LABEL)));
    let mut seen = BTreeMap::new();
    while let Some(event) = events.next().await {
        let is_worth_storing = match event? {
            Event::Init => false,
            Event::InitApply(node) => {
                note(&mut seen, &node);
                false
            }
            Event::InitDone => true,
            Event::Apply(node) => note(&mut seen, &node),
            Event::Delete(node) => {
                seen.remove(&node.name_any());
                false
            }
        };
        if is_worth_storing {
            let moves = store(&client, namespace, &seen).await?;
            *lock(known) = moves.of_moved();
        }
    }
    Ok(())
}

/// Notes the address of a node's replica. Returns whether the address is new.
fn note(seen: &mut BTreeMap<String, String>, node: &Node) -> bool {
    let Some(NewMember { address, .. }) = member(node) else { return false };
    let before = seen.insert(node.name_any(), address.clone());
    before != Some(address)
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
        // The node is read anew, because another controller may have stored a later address than this one has seen.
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
