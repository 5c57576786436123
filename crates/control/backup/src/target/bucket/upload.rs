//! Stores an object with its checksum, and a large object in parts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{MultipartId, ObjectStoreExt, PutPayload};

use super::Bucket;
use super::failure::{Failure, Meaning};
use super::repeat::repeat;
use crate::{BackupError, Spool};

/// Why an object was not stored.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Spool(#[from] BackupError),
    #[error(transparent)]
    Request(#[from] Failure),
}

impl Bucket {
    pub(super) fn upload(&self, key: &Path, content: &Spool) -> Result<(), Error> {
        if content.length_bytes() <= PART_BYTES as u64 {
            return self.upload_whole(key, content);
        }
        match self.upload_in_parts(key, content) {
            // The server gives this answer if the answer to the last step was lost, and that step was repeated.
            Err(Error::Request(failure)) if failure.is_lost_upload() => self.upload_in_parts(key, content),
            outcome => outcome,
        }
    }

    fn upload_whole(&self, key: &Path, content: &Spool) -> Result<(), Error> {
        self.send_with_checksum(content.to_bytes()?, async |store, payload| store.put(key, payload).await)?;
        Ok(())
    }

    fn upload_in_parts(&self, key: &Path, content: &Spool) -> Result<(), Error> {
        let id = match self.request(async || self.client.store().create_multipart(key).await) {
            Ok(id) => id,
            // The server, or the rights of the user, may allow only plain uploads.
            Err(failure) if failure.meaning() == Meaning::Refused && !failure.may_pass() => {
                return self.upload_whole(key, content);
            }
            Err(failure) => return Err(failure.into()),
        };
        let outcome = self.send_parts(key, &id, content);
        if outcome.is_err() {
            self.abort(key, &id);
        }
        outcome
    }

    fn send_parts(&self, key: &Path, id: &MultipartId, content: &Spool) -> Result<(), Error> {
        let mut parts = Vec::new();
        for (index, bytes) in content.parts(PART_BYTES).enumerate() {
            let part =
                self.send_with_checksum(bytes?, async |store, payload| store.put_part(key, id, index, payload).await)?;
            parts.push(part);
        }
        self.request(async || self.client.store().complete_multipart(key, id, parts.clone()).await)?;
        Ok(())
    }

    /// Removes the parts of a failed upload. They take room, and no list of objects shows them.
    fn abort(&self, key: &Path, id: &MultipartId) {
        let attempt = || Ok(self.runtime.block_on(self.client.store().abort_multipart(key, id))?);
        if let Err(failure) = repeat(ABORT_PATIENCE, attempt)
            && failure.meaning() != Meaning::Absent
        {
            log::warn!("the parts of {key} stay in the bucket: {failure}");
        }
    }

    /// Sends bytes with their MD5. If the server takes them only without, later uploads have no MD5 either.
    fn send_with_checksum<T>(
        &self,
        bytes: Bytes,
        send: impl AsyncFn(&AmazonS3, PutPayload) -> object_store::Result<T>,
    ) -> Result<T, Failure> {
        let send_to = |store: &AmazonS3| self.request(async || send(store, bytes.clone().into()).await);
        if !self.sends_md5.load(Ordering::Relaxed) {
            return send_to(self.client.store());
        }
        let refusal = match send_to(&self.client.store_with_md5(&bytes)?) {
            Err(failure) if failure.may_be_unsupported() => failure,
            outcome => return outcome,
        };
        match send_to(self.client.store()) {
            Ok(sent) => {
                self.sends_md5.store(false, Ordering::Relaxed);
                Ok(sent)
            }
            // A bucket with Object Lock would only complain about the missing checksum.
            Err(failure) if failure.may_be_unsupported() => Err(refusal),
            Err(failure) => Err(failure),
        }
    }
}

/// S3 takes up to 10,000 parts of at least 5 MiB. A pack fits into one.
const PART_BYTES: usize = 9 << 20;
/// Short, because the failed upload has had all the patience.
const ABORT_PATIENCE: Duration = Duration::from_secs(5);
