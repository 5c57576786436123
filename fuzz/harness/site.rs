//! Untrusted bytes as an invitation, and as the news of another host.

use crate::invitation::{self, Invitation};
use crate::news::News;

/// Reads `bytes` as the text of an invitation, as its content with a valid digest, and as news.
pub fn read(bytes: &[u8]) -> bool {
    let with_digest = invitation::armor(bytes);
    is_invitation(bytes) | is_invitation(with_digest.as_bytes()) | serde_json::from_slice::<News>(bytes).is_ok()
}

fn is_invitation(text: &[u8]) -> bool {
    let Ok(invitation) = Invitation::parse(text) else { return false };
    let text = invitation.to_text();
    assert_eq!(Invitation::parse(text.as_bytes()).expect("a written invitation can be read").to_text(), text);
    // These words become settings of etcd, and remedies that people paste into a shell.
    for word in [invitation.node.name.to_string(), invitation.node.address.to_string()] {
        assert!(word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte)), "{word:?}");
    }
    true
}
