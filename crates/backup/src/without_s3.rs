//! Takes the place of `bucket` in a program without the feature `s3`.

use object_store::ObjectStore;

use crate::target::AnyError;

pub fn open(_bucket: &str, _prefix: &str) -> Result<Box<dyn ObjectStore>, AnyError> {
    Err("this sealblk was built without S3".into())
}
