//! The signature of a view. In a site, every node can store a view, and only a holder of the volume's key can sign one.
//!
//! A copy gets a view without its evidence, and with a signature of another kind. So that view cannot pass for a stored one.

use crypto::derive::{WriterKey, verify_writer};
use model::{Evidence, View, ViewSignature};

/// Signs a view for its store.
pub fn sign(view: &mut View, signer: &WriterKey) {
    view.signature = signature_of(&message_for_store(view), signer);
}

/// Signs a view that a copy is to accept.
pub fn sign_for_copy(view: &mut View, signer: &WriterKey) {
    view.signature = signature_of(&message_for_copy(view), signer);
}

/// Whether the key with this public part has signed a stored view as it is.
pub fn is_signed(view: &View, public: &[u8; 32]) -> bool {
    parse(&view.signature).is_some_and(|signature| verify_writer(public, &message_for_store(view), &signature))
}

/// The same for the view that a copy has accepted.
pub fn is_signed_for_copy(view: &View, public: &[u8; 32]) -> bool {
    parse(&view.signature).is_some_and(|signature| verify_writer(public, &message_for_copy(view), &signature))
}

fn signature_of(message: &[u8], signer: &WriterKey) -> ViewSignature {
    ViewSignature(Some(hex::encode(signer.sign(message)).into()))
}

fn parse(signature: &ViewSignature) -> Option<[u8; 64]> {
    hex::decode(signature.0.as_deref()?).ok()?.try_into().ok()
}

fn message_for_store(view: &View) -> Vec<u8> {
    message(b"sealblk v1 stored view", view.clone())
}

fn message_for_copy(view: &View) -> Vec<u8> {
    let mut accepted = view.clone();
    accepted.history.evidence = Evidence::default();
    message(b"sealblk v1 accepted view", accepted)
}

fn message(label: &[u8], view: View) -> Vec<u8> {
    let unsigned = View { signature: ViewSignature::default(), ..view };
    [label, &serde_json::to_vec(&unsigned).expect("a view has string keys only")].concat()
}
