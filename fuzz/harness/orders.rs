//! Untrusted bytes on the connection between two hosts: as an order or an inquiry, and as the reply.

use super::wire::{Reply, Request};

/// Reads `bytes` as one message of each side.
pub fn read_message(bytes: &[u8]) -> bool {
    let request = serde_json::from_slice::<Request>(bytes);
    if let Ok(Request::Order(letter)) = &request {
        let text = serde_json::to_string(letter).expect("an order that was read can be written");
        assert!(!text.contains('\n'), "{text} is more than a line");
        assert!(matches!(serde_json::from_str(&text), Ok(Request::Order(read)) if read == *letter), "{text}");
    }
    let reply = serde_json::from_slice::<Reply>(bytes);
    if let Ok(reply) = &reply {
        let text = serde_json::to_string(reply).expect("a reply that was read can be written");
        serde_json::from_str::<Reply>(&text).expect("a reply that was written can be read");
    }
    request.is_ok() || reply.is_ok()
}
