//! Stores the recovery record of a volume on nodes, and reads it from them.

use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{NewRecord, Record};
use disk_format::Superblock;
use model::NewMember;
use replication_io::each;
use replication_io::transport::{self, OpenError};
use tls::Configs;

/// Sends a record to all these nodes at once. Returns their failures.
pub fn store(record: &NewRecord, nodes: &[NewMember], configs: &Configs) -> Vec<OpenError> {
    let deadline = Instant::now() + ANSWER_TIME;
    let send = |NewMember { node, address, .. }: &NewMember| {
        let signer = Some(&record.signer);
        transport::keep_record(address, node, configs, record.volume, record.stored.clone(), signer, deadline)
    };
    each(nodes.iter().collect(), send).into_iter().filter_map(Result::err).collect()
}

/// Reads the records of these nodes, in their order. Fails if no node has a record, and one has not answered.
pub fn read(volume: Uuid, nodes: &[NewMember], configs: &Configs) -> Result<Vec<Record>, OpenError> {
    let mut records = Vec::new();
    let mut failure = None;
    for answer in read_each(volume, nodes, configs) {
        match answer {
            Ok(record) => records.extend(record),
            Err(error) if error.is_not_understood() => {}
            Err(error) => failure = Some(error),
        }
    }
    match failure {
        Some(error) if records.is_empty() => Err(error),
        _ => Ok(records),
    }
}

/// Asks all these nodes for their records at once.
pub fn read_each(volume: Uuid, nodes: &[NewMember], configs: &Configs) -> Vec<Result<Option<Record>, OpenError>> {
    each(nodes.iter().collect(), |node| read_one(volume, node, configs))
}

/// Reads the superblock of a node's copy. `None` if it is damaged.
pub fn superblock(volume: Uuid, copy: &NewMember, configs: &Configs) -> Result<Option<Superblock>, OpenError> {
    let content = transport::describe(&copy.address, &copy.node, configs, volume, Instant::now() + ANSWER_TIME)?;
    Ok(Superblock::parse(&content).ok().filter(|superblock| superblock.id == volume))
}

fn read_one(volume: Uuid, copy: &NewMember, configs: &Configs) -> Result<Option<Record>, OpenError> {
    let deadline = Instant::now() + ANSWER_TIME;
    let Some(stored) = transport::read_record(&copy.address, &copy.node, configs, volume, deadline)? else {
        return Ok(None);
    };
    Ok(superblock(volume, copy, configs)?.and_then(|superblock| Record::parse(&stored, superblock)))
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
