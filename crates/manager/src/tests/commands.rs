//! What an operator does to parents and clones, by the calls that the command line makes.

use std::error::Error;
use std::sync::Arc;

use uuid::Uuid;

use super::turns::Process;
use super::{Cluster, TIMEOUT};
use crate::copies::create::{Maker, NewVolume};
use crate::copies::delete::Deletion;
use crate::copies::open::{Opened, Opening, Options, open};
use crate::copies::origin::Host;
use crate::copies::snapshot::{Reading, read};
use admin::snapshots::{SnapshotEdit, Snapshots};
use crypto::xts::XtsKey;
use model::{NewMember, SnapshotName};
use ownership::service::Ownership;
use replication::writer::ResyncRate;
use tls::Reloading;
use view_store::kubernetes::Spec;
use volume::image::content::VolumeContent;
use volume::origin::{NewOrigin, fill};
use volume::snapshot::SnapshotContent;

pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

pub const BLOCK_BYTES: usize = 64 << 10;
pub const BLOCKS: usize = 32;

/// The byte that each block is full of.
pub type Content = [u8; BLOCKS];

/// A node without copies, on which commands run.
pub struct Terminal<'a> {
    cluster: &'a Cluster,
    host: Host,
}

/// The key of a volume follows from its id.
fn key(volume: Uuid) -> XtsKey {
    let bytes: Vec<u8> = (0..).zip(volume.as_bytes().repeat(4)).map(|(index, byte)| index ^ byte).collect();
    XtsKey::from_bytes(&bytes).unwrap()
}

fn content_of(volume: &mut impl VolumeContent) -> Outcome<Content> {
    let (mut content, mut block) = ([0; BLOCKS], vec![0; BLOCK_BYTES]);
    for (index, byte) in content.iter_mut().enumerate() {
        volume.read((index * BLOCK_BYTES) as u64, &mut block)?;
        *byte = block[0];
        assert!(block == [*byte; BLOCK_BYTES], "block {index} is torn");
    }
    Ok(content)
}

impl Terminal<'_> {
    pub fn new<'a>(cluster: &'a Cluster, name: &str) -> Terminal<'a> {
        let (tls, root) = (Arc::new(Reloading::open(cluster.tls.node(name)).unwrap()), cluster.root.path());
        let host =
            Host { node: name.parse().unwrap(), tls, root: root.join(name), socket: root.join(format!("{name}-p")) };
        Terminal { cluster, host }
    }

    /// With a parent and the name of its snapshot, the volume is a clone.
    pub fn create(
        &self,
        process: &Process,
        (id, members): (Uuid, &[NewMember]),
        parent: Option<(Uuid, &SnapshotName)>,
    ) -> Outcome<()> {
        let origin = parent.map(|(parent, name)| -> Outcome<_> {
            Ok(NewOrigin::of_snapshot(&self.open_snapshot(process, parent, name)?, key(parent), "parent", None))
        });
        let origin = origin.transpose()?;
        self.planned((id, members), |new| {
            let new = new.cloning(origin.as_ref(), Some(&key(id)))?;
            Ok(self.host.create(&new, &mut *process.views(id)(), Some(&key(id))).map(drop)?)
        })
    }

    /// Removes the copies of a volume that never got a view.
    pub fn discard(&self, volume: (Uuid, &[NewMember])) {
        self.planned(volume, |new| new.discard().unwrap());
    }

    fn planned<T>(&self, (id, members): (Uuid, &[NewMember]), work: impl FnOnce(NewVolume<'_>) -> T) -> T {
        let spec = Spec::new((BLOCKS * BLOCK_BYTES) as u64, 512, members.to_vec());
        let maker = Maker { name: Some(&self.host.node), configs: &self.host.tls.current(), time_each: TIMEOUT };
        work(NewVolume::plan(id, &spec, Some(&key(id)), maker).unwrap())
    }

    /// Makes the blocks that differ from `old` equal to `new`, and takes a snapshot.
    pub fn change(&self, process: &Process, id: Uuid, [old, new]: [&Content; 2], name: &SnapshotName) -> Outcome<()> {
        let mut claimed = self.open(process, id)?.claim()?;
        for index in (0..BLOCKS).filter(|index| old[*index] != new[*index]) {
            claimed.content.write((index * BLOCK_BYTES) as u64, &mut vec![new[index]; BLOCK_BYTES]).unwrap();
        }
        claimed.snapshots().edit(&SnapshotEdit::Take(name.clone())).unwrap();
        claimed.release().unwrap();
        Ok(())
    }

    /// Once the volume is claimed, no read may fail.
    pub fn read(&self, process: &Process, id: Uuid) -> Outcome<Content> {
        let mut claimed = self.open(process, id)?.claim()?;
        let content = content_of(&mut claimed.content).unwrap();
        claimed.release().unwrap();
        Ok(content)
    }

    pub fn read_snapshot(&self, process: &Process, id: Uuid, name: &SnapshotName) -> Outcome<Content> {
        content_of(&mut self.open_snapshot(process, id, name)?)
    }

    pub fn fill(&self, process: &Process, id: Uuid) -> Outcome<()> {
        let claimed = self.open(process, id)?.claim()?;
        let filled = fill(claimed.attachment(), ResyncRate { min: 1 << 30, max: 1 << 30 }, &mut |_| true);
        claimed.release()?;
        Ok(filled?)
    }

    pub fn delete_snapshot(&self, process: &Process, id: Uuid, name: &SnapshotName) -> Outcome<()> {
        let copies = self.open(process, id)?.copies;
        let edited = copies.edit(&SnapshotEdit::Delete(name.clone()));
        copies.close()?;
        Ok(edited.map(drop)?)
    }

    pub fn delete(&self, process: &Process, id: Uuid) -> Outcome<()> {
        let (mut views, configs) = (process.views(id)(), self.host.tls.current());
        let mut deletion = Deletion::begin(views.read()?, &configs, TIMEOUT)?;
        deletion.unlock(Some(&key(id)))?;
        Ok(self.host.delete(deletion, &mut *views, Some(&key(id))).map(drop)?)
    }

    fn open(&self, process: &Process, id: Uuid) -> Outcome<Opened> {
        let (Host { node, tls, root, .. }, views) = (&self.host, process.views(id));
        Ok(open(Opening {
            view: &views().load()?,
            views,
            key: Some(&key(id)),
            node: node.clone(),
            tls: tls.clone(),
            dir: None,
            root,
            socket: self.cluster.root.path().join(node.as_str()),
            claim: None,
            options: Options { peer_timeout: TIMEOUT, ..Options::default() },
            end: |volume, reason| panic!("volume {volume}: {reason}"),
        })?)
    }

    fn open_snapshot(&self, process: &Process, id: Uuid, name: &SnapshotName) -> Outcome<SnapshotContent> {
        let (views, node, tls) = (process.views(id), self.host.node.clone(), self.host.tls.clone());
        Ok(read(Reading {
            view: &views().load()?,
            views: Some(views),
            name,
            key: Some(&key(id)),
            node,
            tls,
            dir: None,
        })?)
    }
}
