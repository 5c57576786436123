//! The signature of a view. In a site, every node can store a view, and only a holder of the volume's key can sign one.

use crypto::derive::{WriterKey, verify_writer};
use model::{View, ViewSignature};

/// Gives a view the signature of the volume's key.
pub fn sign(view: &mut View, signer: &WriterKey) {
    view.signature = ViewSignature(Some(hex::encode(signer.sign(&message(view))).into()));
}

/// Whether the key with this public part has signed the view as it is.
pub fn is_signed(view: &View, public: &[u8; 32]) -> bool {
    let Some(text) = &view.signature.0 else { return false };
    let mut signature = [0; 64];
    hex::decode_to_slice(&**text, &mut signature).is_ok() && verify_writer(public, &message(view), &signature)
}

fn message(view: &View) -> Vec<u8> {
    let unsigned = View { signature: ViewSignature::default(), ..view.clone() };
    [LABEL, &serde_json::to_vec(&unsigned).expect("a view has string keys only")].concat()
}

const LABEL: &[u8] = b"sealblk v1 view";
