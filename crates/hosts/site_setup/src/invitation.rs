//! The invitation of a host: a secret text with all that the host needs to join a site.
//!
//! The text is JSON and its SHA-256, in Base64 between two marks. So it survives a terminal, an editor and a mail
//! program, and a change is noticed before a wrong key is installed.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::SiteNode;
use crate::news::Generation;
use crate::secrets::{NodeCertificate, SiteKeys};
use crate::theft::Notice;
use keys::ring::KeyId;
use model::NodeName;
use model::Zone;
use process::small_file;

/// All that one host needs to become one node of a site.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    pub node: SiteNode,
    pub(crate) zone: Option<Zone>,
    /// The site's etcd, as the setting `view`.
    pub(crate) view: String,
    #[serde(default, skip_serializing_if = "Generation::is_first")]
    pub(crate) generation: Generation,
    pub(crate) certificate: NodeCertificate,
    /// `None` for a host that only stores copies.
    pub(crate) keys: Option<SiteKeys>,
    /// Set if the invitation brings a member the authority that replaces a stolen one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) theft: Option<Notice>,
    /// The wrapping keys that thieves have. A host that has missed the answer may still use one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) stolen_keys: BTreeSet<KeyId>,
    /// The nodes that were invited for storage only. Such a node can delete its mark in etcd.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) storage_only: BTreeSet<NodeName>,
    /// The digest of the record by which the site has begun to sign.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) signing: Option<String>,
}

/// Why a text is not an invitation.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    #[error("the input has no invitation: `sealblk site invite` makes one, on a host of the site")]
    Missing,
    #[error("the invitation is incomplete or changed: copy it again, with its first and its last line")]
    Damaged,
    #[error("the invitation is from a newer sealblk: upgrade sealblk on this host")]
    Newer,
}

impl Invitation {
    /// Whether the invited host gets no key that opens a disk.
    pub fn is_storage_only(&self) -> bool {
        self.keys.is_none()
    }

    /// Whether the invitation only brings a new authority.
    pub fn answers_theft(&self) -> bool {
        self.theft.is_some()
    }

    /// Formats the invitation in lines that a terminal takes.
    pub fn to_text(&self) -> Zeroizing<String> {
        // Buffers that never grow leave no copies behind.
        let mut content = Zeroizing::new(Vec::with_capacity(BUFFER_BYTES));
        serde_json::to_writer(&mut *content, self).expect("a record of strings");
        armor(&content)
    }

    /// Finds an invitation in a text, as any editor may have saved it.
    pub fn parse(input: &[u8]) -> Result<Invitation, InvitationError> {
        let input = small_file::as_utf8(input);
        let text = Zeroizing::new(String::from_utf8_lossy(&input).into_owned());
        let (_, rest) = text.split_once(BEGIN).ok_or(InvitationError::Missing)?;
        let (lines, _) = rest.split_once(END).ok_or(InvitationError::Damaged)?;
        let mut encoded = Zeroizing::new(String::with_capacity(lines.len()));
        encoded.extend(lines.split_whitespace());
        let content = Zeroizing::new(STANDARD.decode(&*encoded).map_err(|_| InvitationError::Damaged)?);
        let (json, digest) = content.split_last_chunk::<DIGEST_BYTES>().ok_or(InvitationError::Damaged)?;
        if Sha256::digest(json)[..] != digest[..] {
            return Err(InvitationError::Damaged);
        }
        serde_json::from_slice(json).map_err(|_| InvitationError::Newer)
    }
}

/// Adds the digest to some JSON, and puts both between the marks.
pub(crate) fn armor(json: &[u8]) -> Zeroizing<String> {
    let content = Zeroizing::new([json, &Sha256::digest(json)].concat());
    let mut text = Zeroizing::new(String::with_capacity(2 * BUFFER_BYTES));
    text.push_str(BEGIN);
    for line in content.chunks(LINE_BYTES) {
        text.push('\n');
        STANDARD.encode_string(line, &mut text);
    }
    text.push('\n');
    text.push_str(END);
    text.push('\n');
    text
}

const BEGIN: &str = "-----BEGIN SEALBLK INVITATION-----";
/// The last line of an invitation.
pub const END: &str = "-----END SEALBLK INVITATION-----";
/// So many bytes make a line of 64 characters.
const LINE_BYTES: usize = 48;
const DIGEST_BYTES: usize = 32;
const BUFFER_BYTES: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn text() -> String {
        let secret = |text: &str| Zeroizing::new(text.to_owned());
        let invitation = Invitation {
            node: SiteNode { name: "node-b".parse().unwrap(), address: "fd00::2".parse().unwrap() },
            zone: None,
            generation: Generation::default(),
            view: "etcd:https://[fd00::1]:2379".to_owned(),
            certificate: NodeCertificate { authority: "a".to_owned(), certificate: "c".to_owned(), key: secret("k") },
            keys: Some(SiteKeys { authority_key: secret("ak"), wrapping_key: secret("wk") }),
            theft: None,
            stolen_keys: BTreeSet::new(),
            storage_only: BTreeSet::new(),
            signing: None,
        };
        invitation.to_text().to_string()
    }

    #[test]
    fn invitation_is_read_as_people_save_it() {
        let text = text();
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let variants = [
            text.clone(),
            text.replace('\n', "\r\n"),
            text.replace('\n', " "),
            text.replace('\n', "\n    "),
            format!("\u{feff}{text}"),
            format!("Welcome to node-a\n{text}Connection closed.\n"),
        ];
        for variant in variants.map(String::into_bytes).into_iter().chain([utf16]) {
            let invitation = Invitation::parse(&variant).unwrap();
            assert_eq!(*invitation.to_text(), text);
        }
    }

    #[test]
    fn every_changed_character_and_every_missing_line_is_noticed() {
        let text = text();
        for index in BEGIN.len()..text.find(END).unwrap() {
            let mut changed = text.clone().into_bytes();
            changed[index] = if changed[index] == b'A' { b'B' } else { b'A' };
            assert_eq!(Invitation::parse(&changed).err(), Some(InvitationError::Damaged), "{index}");
        }
        for line in text.lines().skip(1) {
            let shorter = text.replace(line, "");
            assert_eq!(Invitation::parse(shorter.as_bytes()).err(), Some(InvitationError::Damaged), "{line}");
        }
        assert_eq!(Invitation::parse(b"").err(), Some(InvitationError::Missing));
    }
}
