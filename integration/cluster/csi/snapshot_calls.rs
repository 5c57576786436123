//! The driver's calls on snapshots, and the content of disks, for the tests of snapshots.

use std::fs;

use csi::messages::volume_content_source::{SnapshotSource, Type, VolumeSource};
use csi::messages::*;
use tonic::Status;

use super::client::Client;
use super::fixture::Fixture;
use crate::volumes::fixture::succeed;

impl Client {
    pub fn try_snapshot(&self, volume: &str, name: &str) -> Result<Snapshot, Status> {
        let answer = self.call::<CreateSnapshotResponse>("Controller/CreateSnapshot", &request(volume, name))?;
        Ok(answer.snapshot.expect("a snapshot"))
    }

    pub fn snapshot(&self, volume: &str, name: &str) -> Snapshot {
        let answer: CreateSnapshotResponse = self.succeed("Controller/CreateSnapshot", &request(volume, name));
        answer.snapshot.expect("a snapshot")
    }

    pub fn delete_snapshot(&self, id: &str) {
        self.succeed::<()>(
            "Controller/DeleteSnapshot",
            &DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() },
        );
    }

    /// The ids of the snapshots that pass the two filters.
    pub fn snapshots(&self, volume: &str, id: &str) -> Vec<String> {
        let (source_volume_id, snapshot_id) = (volume.to_owned(), id.to_owned());
        let request = ListSnapshotsRequest { source_volume_id, snapshot_id, ..Default::default() };
        ids(&self.succeed("Controller/ListSnapshots", &request))
    }

    pub fn volumes(&self) -> Vec<String> {
        let list: ListVolumesResponse = self.succeed("Controller/ListVolumes", &ListVolumesRequest::default());
        list.entries.into_iter().map(|entry| entry.volume.expect("a volume").volume_id).collect()
    }
}

impl Fixture {
    pub fn restore_request(&self, name: &str, snapshot: &str) -> CreateVolumeRequest {
        CreateVolumeRequest { volume_content_source: Some(source(snapshot)), ..self.create_request(name) }
    }

    pub fn clone_request(&self, name: &str, volume: &str) -> CreateVolumeRequest {
        CreateVolumeRequest { volume_content_source: Some(volume_source(volume)), ..self.create_request(name) }
    }

    pub fn delete_volume(&self, id: &str) {
        let request = DeleteVolumeRequest { volume_id: id.to_owned(), secrets: self.secrets.clone() };
        self.controller().succeed::<()>("Controller/DeleteVolume", &request);
    }

    /// Replaces the start of a volume.
    pub fn import(&self, id: &str, content: &[u8]) {
        let image = self.path(&format!("{}.img", id.replace('/', "-")));
        fs::write(&image, content).expect("an image");
        succeed(self.administer("import").arg(format!("kubernetes:{id}")).arg(image));
    }

    /// Checks that a volume has this content, and zeros from there to its size.
    pub fn assert_content(&self, id: &str, content: &[u8], size_bytes: i64) {
        let image = succeed(self.administer("export").args([&format!("kubernetes:{id}"), "-"])).stdout;
        let mut expected = vec![0; size_bytes as usize];
        expected[..content.len()].copy_from_slice(content);
        assert!(image == expected, "volume {id} has other content, in {} bytes", image.len());
    }
}

pub fn request(volume: &str, name: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { source_volume_id: volume.to_owned(), name: name.to_owned(), ..Default::default() }
}

pub fn source(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() })) }
}

pub fn volume_source(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Volume(VolumeSource { volume_id: id.to_owned() })) }
}

pub fn ids(list: &ListSnapshotsResponse) -> Vec<String> {
    list.entries.iter().map(|entry| entry.snapshot.clone().expect("a snapshot").snapshot_id).collect()
}
