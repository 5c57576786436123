//! The origin of a clone in the status of its `Volume`, with the field names of Kubernetes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use model::{Checkpoint, ImageFile, Layer, Origin, OriginSource, Parent};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StoredOrigin {
    #[serde(flatten)]
    source: StoredSource,
    size_bytes: u64,
    filled_bytes: u64,
    #[serde(rename = "sealed")]
    committed: Checkpoint,
    wrapped: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
enum StoredSource {
    Parent {
        volume: Uuid,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        object: Option<String>,
        layer: Layer,
        taken_seconds: u64,
        name: String,
        depth: u8,
    },
    Image(ImageFile),
}

impl From<Origin> for StoredOrigin {
    fn from(Origin { source, size_bytes, filled_bytes, committed, wrapped, .. }: Origin) -> StoredOrigin {
        let source = match source {
            OriginSource::Parent(Parent { volume, object, layer, taken_s, name, depth }) => {
                StoredSource::Parent { volume, object, layer, taken_seconds: taken_s, name, depth }
            }
            OriginSource::Image(image) => StoredSource::Image(image),
        };
        StoredOrigin { source, size_bytes, filled_bytes, committed, wrapped }
    }
}

impl From<StoredOrigin> for Origin {
    fn from(StoredOrigin { source, size_bytes, filled_bytes, committed, wrapped }: StoredOrigin) -> Origin {
        let source = match source {
            StoredSource::Parent { volume, object, layer, taken_seconds, name, depth } => {
                OriginSource::Parent(Parent { volume, object, layer, taken_s: taken_seconds, name, depth })
            }
            StoredSource::Image(image) => OriginSource::Image(image),
        };
        Origin { source, size_bytes, filled_bytes, committed, wrapped, is_dropped: false }
    }
}
