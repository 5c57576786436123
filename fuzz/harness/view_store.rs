//! Untrusted bytes from each kind of view store.

use uuid::Uuid;

use super::{RecordDamage, kubernetes, record};
use disk_format::checksum;

/// Parses `bytes` as a record in a folder or in etcd, once as they are and once with a valid checksum, and as an API
/// server's `Volume`. Asserts that a view that is accepted is the same when it is written and read again.
pub fn parse(bytes: &[u8]) -> bool {
    is_record(bytes) | is_record(&checksum::append(bytes.to_vec())) | kubernetes::fuzz::parse(bytes)
}

fn is_record(content: &[u8]) -> bool {
    let Err(RecordDamage::OtherVolume { found }) = record::parse(content, Uuid::nil()) else { return false };
    let Ok(view) = record::parse(content, found) else { return false };
    assert!(view.check_stored().is_ok());
    assert_eq!(record::parse(&record::render(&view), found).as_ref(), Ok(&view));
    true
}

#[cfg(test)]
mod tests {
    use super::super::tests::first_view;
    use super::*;

    #[test]
    fn seeds_are_up_to_date() {
        let view = first_view(Uuid::from_bytes([7; 16]));
        let content = record::render(&view);
        seeds::assert_seed("views", "record", &content);
        seeds::assert_seed("views", "record-covered", checksum::covered(&content));
    }
}
