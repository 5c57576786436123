//! Events of a volume, which `kubectl describe` and `kubectl get events` show: which node serves it, which copies were
//! lost and are in sync again, which members were added and removed.
//!
//! When a view is stored, its events are derived from the difference to the view before. A thread sends them, so that
//! no change of a view waits for that. When the view store is dropped, it waits a short time for the last events.
//! Events that cannot be sent are lost: the status has the state of the volume, and events only say when it changed.
//!
//! The volume's PVC gets the same events, as its users may know nothing of volumes.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::Client;
use serde_json::{Value, json};

use super::object::{AccessError, VolumeObject, connect};
use super::{ClusterVolume, VolumeName, block_on};
use block_io::statistics::PvcRef;
use kubernetes::name::{Namespace, ObjectName};
use kubernetes::{RequestError, request};
use model::{Member, MemberState, View};

/// Sends the events of one volume.
#[derive(Debug, Default)]
pub struct Events {
    /// Started with the first event.
    sender: Option<Sender>,
}

/// The thread that sends the events.
#[derive(Debug)]
struct Sender {
    /// `None` when no more changes will come.
    changes: Option<SyncSender<Transition>>,
    /// Disconnected when the thread has ended.
    ended: Receiver<()>,
}

/// A view has been replaced by another.
#[derive(Debug)]
struct Transition {
    at: ClusterVolume,
    /// The UID of the `Volume`.
    uid: String,
    /// The PVC that the volume is for.
    pvc: Option<PvcRef>,
    before: Option<View>,
    after: View,
    time: Timestamp,
}

#[derive(Debug, PartialEq, Eq)]
struct Event {
    reason: &'static str,
    is_warning: bool,
    message: String,
}

impl Events {
    /// Queues the events for the change from the view `before` to the view `after`. A first view has none before it.
    pub fn send(&mut self, at: &ClusterVolume, object: &VolumeObject, before: Option<View>, after: &View) {
        let change = Transition {
            at: at.clone(),
            uid: object.uid.clone(),
            pvc: object.spec().ok().and_then(|spec| spec.pvc_of(&at.name)),
            before,
            after: after.clone(),
            time: Timestamp::now(),
        };
        let Some(changes) = &self.sender.get_or_insert_with(Sender::start).changes else { return };
        match changes.try_send(change) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => log::debug!("{}: too many events to send", at.name),
            // There is no thread. The next event starts another one.
            Err(TrySendError::Disconnected(_)) => self.sender = None,
        }
    }
}

impl Sender {
    fn start() -> Sender {
        let (changes, received) = sync_channel(CHANGES_MAX);
        let (running, ended) = sync_channel(0);
        let thread = thread::Builder::new().name("events".to_owned()).spawn(move || {
            let _running = running;
            send_all(&received);
        });
        if let Err(error) = thread {
            log::warn!("cannot start a thread that reports events: {error}");
        }
        Sender { changes: Some(changes), ended }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.changes = None;
        if self.ended.recv_timeout(END_TIME_MAX) == Err(RecvTimeoutError::Timeout) {
            log::debug!("some events were not sent in time");
        }
    }
}

fn send_all(changes: &Receiver<Transition>) {
    let mut is_forbidden = false;
    for change in changes {
        match block_on(send(&change)) {
            Ok(Ok(())) => {}
            Ok(Err(AccessError::Request { source: source @ RequestError::Forbidden { .. }, .. })) if !is_forbidden => {
                is_forbidden = true;
                log::warn!("cannot report events of volume {}: {source}", change.at.name);
            }
            Ok(Err(error)) => log::debug!("an event of volume {} is lost: {error}", change.at.name),
            Err(error) => log::debug!("an event of volume {} is lost: {error}", change.at.name),
        }
    }
}

async fn send(change: &Transition) -> Result<(), AccessError> {
    let events = between(change.before.as_ref(), &change.after);
    if events.is_empty() {
        return Ok(());
    }
    let (client, server) = connect(&change.at.access).await?;
    let failed = |source| AccessError::Request { server: server.clone(), source };
    let mut objects = vec![json!({
        "apiVersion": "sealblk.io/v1alpha1", "kind": "Volume",
        "namespace": change.at.name.namespace(), "name": change.at.name.name(), "uid": change.uid,
    })];
    if let Some(pvc) = &change.pvc {
        objects.extend(find_pvc(&client, pvc, &change.at.name).await);
    }
    for event in &events {
        for object in &objects {
            let body = body(event, object, change).into();
            let namespace = object["namespace"].as_str().unwrap_or_default();
            let path = format!("/api/v1/namespaces/{namespace}/events");
            request::create(&client, &path, body, ANSWER_TIME_MAX).await.map_err(failed)?;
        }
    }
    Ok(())
}

/// Reads a volume's PVC, and returns it as events refer to it.
async fn find_pvc(client: &Client, pvc: &PvcRef, volume: &VolumeName) -> Option<Value> {
    // The names go into a path.
    let namespace: Namespace = pvc.namespace.parse().ok()?;
    let name: ObjectName = pvc.name.parse().ok()?;
    let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}");
    match request::get(client, &path, ANSWER_TIME_MAX).await {
        Ok(answer) => pvc_of(&answer, volume),
        Err(error) => {
            // The volume's own events say the same.
            log::debug!("PVC {namespace}/{name} of volume {volume} gets no events: {error}");
            None
        }
    }
}

/// Parses a PVC into the reference that events use. `None` if the PVC is bound to another volume, as a later PVC of the
/// same name can be.
fn pvc_of(pvc: &[u8], volume: &VolumeName) -> Option<Value> {
    let pvc: Value = serde_json::from_slice(pvc).ok()?;
    let bound = pvc["spec"]["volumeName"].as_str().unwrap_or_default();
    if !bound.is_empty() && bound != volume.name() {
        return None;
    }
    let metadata = &pvc["metadata"];
    Some(json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"],
    }))
}

/// Renders an `Event` of the core API group about this object.
fn body(event: &Event, object: &Value, change: &Transition) -> String {
    let node = match &change.after.writer {
        Some(writer) => writer.node.as_str(),
        None => "",
    };
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "namespace": object["namespace"],
            "generateName": format!("{}.", object["name"].as_str().unwrap_or_default()),
        },
        "involvedObject": object,
        "type": if event.is_warning { "Warning" } else { "Normal" },
        "reason": event.reason,
        "message": event.message,
        "source": {"component": "sealblk", "host": node},
        "reportingComponent": "sealblk.io/serve",
        "reportingInstance": node,
        "firstTimestamp": change.time,
        "lastTimestamp": change.time,
        "count": 1,
    });
    event.to_string()
}

/// The events for the change from one view to the next.
fn between(before: Option<&View>, after: &View) -> Vec<Event> {
    let normal = |reason, message| Event { reason, is_warning: false, message };
    let Some(before) = before else {
        return vec![normal("Created", format!("created copies on {}", nodes(after.present())))];
    };
    let mut events = Vec::new();
    match (&before.writer, &after.writer) {
        (Some(old), Some(new)) if old.node != new.node => {
            events.push(normal(
                "TakenOver",
                format!("node {} now serves the volume (taken over from node {})", new.node, old.node),
            ));
        }
        (old, Some(new)) if old.as_ref() != Some(new) => {
            events.push(normal("Attached", format!("node {} now serves the volume", new.node)));
        }
        _ => {}
    }
    for (place, Member { node, state, .. }) in after.members.iter().enumerate() {
        // A place may have belonged to another node before.
        let was = before.members.get(place).filter(|member| member.node == *node).map(|member| member.state);
        match (was, state) {
            (Some(MemberState::InSync(_)), MemberState::Behind) => events.push(Event {
                reason: "CopyLost",
                is_warning: true,
                message: format!("the copy on node {node} is no longer in sync"),
            }),
            (Some(MemberState::Behind | MemberState::Added), MemberState::InSync(_)) => {
                events.push(normal("CopyInSync", format!("the copy on node {node} is in sync")));
            }
            (None | Some(MemberState::Retired), MemberState::Added) => {
                events.push(normal("MemberAdded", format!("adding a copy on node {node}")));
            }
            (Some(was), MemberState::Retired) if was != MemberState::Retired => {
                events.push(normal("MemberRemoved", format!("removed the copy on node {node}")));
            }
            _ => {}
        }
    }
    // If only the number is new, a resync begins.
    let is_behind = |member: &&Member| matches!(member.state, MemberState::Behind | MemberState::Added);
    let mut behind = after.members.iter().filter(is_behind).peekable();
    let is_only_number_new = events.is_empty() && before.members == after.members && before.origin == after.origin;
    if is_only_number_new && behind.peek().is_some() {
        let behind = nodes(behind);
        events.push(normal("ResyncStarted", format!("syncing the copies on {behind}")));
    }
    events
}

/// Names members for a message: "node a", or "nodes a, b".
fn nodes<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    let names: Vec<&str> = members.map(|member| member.node.as_str()).collect();
    format!("node{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "))
}

/// How many changes can wait to be sent. A view changes rarely.
const CHANGES_MAX: usize = 16;
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// How long dropping the store waits for the last events.
const END_TIME_MAX: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::super::tests::first_view;
    use super::*;
    use model::{Incarnation, WriterId};

    fn reasons(before: &View, after: &View) -> Vec<(&'static str, String)> {
        between(Some(before), after).into_iter().map(|event| (event.reason, event.message)).collect()
    }

    #[test]
    fn events_do_not_go_to_the_pvc_of_another_volume() {
        let volume = "vms/pvc-1".parse().unwrap();
        let seen = |spec: Value| {
            let pvc = json!({"metadata": {"namespace": "vms", "name": "disk", "uid": "u"}, "spec": spec});
            pvc_of(pvc.to_string().as_bytes(), &volume)
        };
        assert_eq!(seen(json!({"volumeName": "pvc-2"})), None);
        assert_eq!(seen(json!({"volumeName": "pvc-1"})), seen(json!({})));
        assert_eq!(seen(json!({})).unwrap()["uid"], "u");
    }

    #[test]
    fn the_text_of_each_event_is_pinned() {
        let first = first_view(Uuid::nil());
        let made = between(None, &first);
        assert_eq!(made[0].message, "created copies on nodes node-1, node-2");

        let served_by = |view: &View, node: &str| View {
            writer: Some(WriterId { node: node.parse().unwrap(), attachment: Uuid::new_v4() }),
            ..view.clone()
        };
        let attached = served_by(&first, "node-1");
        assert_eq!(reasons(&first, &attached), [("Attached", "node node-1 now serves the volume".to_owned())]);
        let again = served_by(&first, "node-1");
        assert_eq!(reasons(&attached, &again)[0].0, "Attached");
        let taken = reasons(&attached, &served_by(&first, "node-2"));
        assert_eq!(
            taken,
            [("TakenOver", "node node-2 now serves the volume (taken over from node node-1)".to_owned())]
        );

        assert_eq!(reasons(&attached, &attached), [("ResyncStarted", "syncing the copies on node node-2".to_owned())]);
        let with = |place: usize, state| {
            let mut view = attached.clone();
            view.members[place].state = state;
            view
        };
        let whole = with(1, MemberState::InSync(Incarnation(Uuid::nil())));
        assert_eq!(reasons(&attached, &whole), [("CopyInSync", "the copy on node node-2 is in sync".to_owned())]);
        let lost = between(Some(&whole), &attached);
        assert!(lost.len() == 1 && lost[0].is_warning && lost[0].reason == "CopyLost", "{lost:?}");
        let removed = with(1, MemberState::Retired);
        assert_eq!(reasons(&attached, &removed)[0].0, "MemberRemoved");
        let mut replaced = with(1, MemberState::Added);
        replaced.members[1].node = "node-3".parse().unwrap();
        assert_eq!(reasons(&removed, &replaced), [("MemberAdded", "adding a copy on node node-3".to_owned())]);
        // A copy in sync stays in sync in a new incarnation.
        let reborn = with(0, MemberState::InSync(Incarnation(Uuid::from_u128(7))));
        assert_eq!(reasons(&attached, &reborn), []);
    }
}
