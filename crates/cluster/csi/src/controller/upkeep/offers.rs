//! Offers the plan's tasks to the nodes, by the notices. A task for a volume without a writer comes with a permit.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::ByteString;
use uuid::Uuid;

use super::{Failure, Round, request};
use crate::notices::Notices;
use crate::offers::{LeftoverOffer, OfferedPermit, TaskOffer, UpkeepOffers};
use admin::snapshots::now_s;
use crypto::derive::WriterKey;
use manager::repair::Repair;
use replication_io::permit::Permit;
use upkeep::{Runner, Task};

/// What the controller has offered to the nodes.
#[derive(Default)]
pub struct Offers {
    /// `None` until this process has stored its first offers.
    published: Option<UpkeepOffers>,
    /// The volumes for which no permit could be signed.
    obstacles: HashMap<Uuid, Obstacle>,
}

struct Obstacle {
    reason: String,
    at: Instant,
}

impl Offers {
    /// Stores the tasks and the leftovers of a plan in the notices, if they have changed.
    pub fn publish(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        self.obstacles.retain(|volume, _| round.plan.health.get(volume).is_some_and(|health| health.outlook.is_some()));
        let mut offers = UpkeepOffers::default();
        for task in round.plan.tasks.iter().take(TASKS_MAX) {
            offers.tasks.extend(self.offer(round, task));
        }
        // Copies that their nodes refuse to delete must not keep all others from their turn.
        let leftovers = &round.plan.leftovers;
        let pages = leftovers.len().div_ceil(LEFTOVERS_MAX).max(1);
        let page = (now_s() / LEFTOVER_TURN_S) as usize % pages;
        for leftover in leftovers.iter().skip(page * LEFTOVERS_MAX).take(LEFTOVERS_MAX) {
            let object = round.volumes.get(&leftover.volume).map(|volume| volume.name.to_string());
            offers.leftovers.push(LeftoverOffer { leftover: leftover.clone(), object });
        }
        if self.published.as_ref() == Some(&offers) {
            return Ok(());
        }
        request(Notices::new(round.client.clone(), &round.service.namespace).offer(&offers))?;
        self.published = Some(offers);
        Ok(())
    }

    /// Why the controller cannot have a volume repaired.
    pub fn obstacle(&self, volume: Uuid) -> Option<&str> {
        self.obstacles.get(&volume).map(|obstacle| obstacle.reason.as_str())
    }

    /// The offer of a task. `None` if its permit cannot be signed.
    fn offer(&mut self, round: &Round<'_>, task: &Task) -> Option<TaskOffer> {
        let mut published = self.published.iter().flat_map(|offers| &offers.tasks);
        if let Some(offer) = published.find(|offer| offer.task == *task) {
            return Some(offer.clone());
        }
        if self.obstacles.get(&task.volume).is_some_and(|obstacle| obstacle.at.elapsed() < RETRY_PAUSE) {
            return None;
        }
        let object = round.volumes[&task.volume].name.to_string();
        match sign(round, task) {
            Ok(permit) => {
                self.obstacles.remove(&task.volume);
                log::info!("volume {object}: node {} is to {}", task.runner.node(), task.step);
                Some(TaskOffer { task: task.clone(), object, permit })
            }
            Err(error) => {
                log::warn!("volume {object} cannot be repaired: {error}");
                self.obstacles.insert(task.volume, Obstacle { reason: error.to_string(), at: Instant::now() });
                None
            }
        }
    }
}

/// Signs the permit that a task needs. A volume's own writer needs none.
fn sign(round: &Round<'_>, task: &Task) -> Result<Option<OfferedPermit>, Failure> {
    let Runner::Repair { node, .. } = &task.runner else { return Ok(None) };
    let volume = round.volumes[&task.volume];
    let key = round.service.key_of(&volume.name, &volume.spec, &volume.view);
    let key = key.map_err(|status| status.message().to_owned())?;
    let expires_s = now_s() + Repair::PERMIT_TIME.as_secs();
    let permit = Permit::issue(&WriterKey::derive(&key, task.volume)?, task.volume, node.clone(), expires_s);
    Ok(Some(OfferedPermit { expires_s, signature: ByteString(permit.signature.to_vec()) }))
}

/// The most tasks that are offered at a time. Every node gets all offers, and one takes some 500 bytes.
const TASKS_MAX: usize = 100;
const LEFTOVERS_MAX: usize = 100;
/// For how many seconds one page of leftovers is offered.
const LEFTOVER_TURN_S: u64 = 15;
const RETRY_PAUSE: Duration = Duration::from_secs(10);
