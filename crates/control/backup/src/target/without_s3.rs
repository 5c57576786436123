//! Takes the place of `bucket` in a program without the feature `s3`.

use super::AnyError;
use super::variables::{Finding, Variable};
use crate::Objects;

pub fn open(_bucket: &str, _prefix: &str) -> Result<Box<dyn Objects + Send>, AnyError> {
    Err("this sealblk was built without S3".into())
}

/// Finds nothing, as this program uses none of the variables.
pub fn check_variables(_variables: &[Variable]) -> Vec<Finding> {
    Vec::new()
}
