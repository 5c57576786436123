//! Finds the `Volume` of copies that have no view.
//!
//! The record of the copies names it. Copies of release 0.9.0 have no record, and belong to the `Volume` without a view whose key fits them.

use std::cell::OnceCell;

use uuid::Uuid;

use super::Obstacle;
use super::survey::Survey;
use crate::controller::records::{Description, Record, copies};
use crate::controller::requests::SiteError;
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use manager::in_cluster;
use view_store::kubernetes::{Spec, VolumeName};

/// The `Volume` of some copies, which need not exist.
pub struct Pair {
    pub object: VolumeName,
    pub description: Description,
    /// The newest record comes first.
    pub records: Vec<Record>,
}

pub struct Pairing<'a> {
    survey: &'a Survey,
    unlisted: &'a [Uuid],
    candidates: Vec<Candidate>,
    /// The key check of each volume in `unlisted`.
    checks: OnceCell<Vec<KeyCheck>>,
}

/// A `Volume` without a view, and the key in its Secret.
struct Candidate {
    name: VolumeName,
    spec: Spec,
    key: XtsKey,
}

struct KeyCheck {
    volume: Uuid,
    value: [u8; 32],
}

impl<'a> Pairing<'a> {
    pub fn new(survey: &'a Survey, unlisted: &'a [Uuid]) -> Result<Pairing<'a>, SiteError> {
        let mut candidates = Vec::new();
        for volume in survey.objects.viewless.iter().filter(|volume| volume.damage.is_none()) {
            let spec = in_cluster(&volume.name, &survey.cluster).spec()?;
            match survey.key_in_secret(&volume.name, &spec, Uuid::nil()) {
                Ok(key) => candidates.extend(key.map(|key| Candidate { name: volume.name.clone(), spec, key })),
                Err(error) => log::warn!("the key of volume {} is not tried: {error}", volume.name),
            }
        }
        Ok(Pairing { survey, unlisted, candidates, checks: OnceCell::new() })
    }

    pub fn of(&self, id: Uuid) -> Result<Pair, Obstacle> {
        let records = self.survey.read_records(id)?;
        if let Some(record) = records.first()
            && let Ok(object) = record.description.object.parse()
        {
            return Ok(Pair { object, description: record.description.clone(), records });
        }
        let fitting: Vec<&Candidate> =
            self.candidates.iter().filter(|candidate| self.opened_by(candidate).contains(&id)).collect();
        match fitting[..] {
            [] => Err(Obstacle::Undescribed),
            [only] if self.opened_by(only) == [id] => {
                let description = Description::new(&only.name, &only.spec, None);
                Ok(Pair { object: only.name.clone(), description, records: Vec::new() })
            }
            _ => Err(Obstacle::SharedKey),
        }
    }

    /// The volumes without a view whose copies have the key of a candidate.
    fn opened_by(&self, candidate: &Candidate) -> Vec<Uuid> {
        let checks = self.checks.get_or_init(|| self.unlisted.iter().filter_map(|id| self.read_check(*id)).collect());
        let fitting = checks.iter().filter(|check| key_check(&candidate.key, check.volume) == check.value);
        fitting.map(|check| check.volume).collect()
    }

    fn read_check(&self, volume: Uuid) -> Option<KeyCheck> {
        let nodes = self.survey.nodes_with(volume);
        let superblock =
            nodes.iter().find_map(|node| copies::superblock(volume, node, &self.survey.configs).ok()?)?;
        Some(KeyCheck { volume, value: superblock.key_check? })
    }
}
