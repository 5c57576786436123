//! The messages and services of the Container Storage Interface, which `build.rs` generates from `spec/csi.proto`.
//!
//! A message with secrets does not implement `Debug`, so no log line can show a key.

include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::marker::PhantomData;

    use super::*;

    #[test]
    fn no_message_with_a_secret_field_gets_debug() {
        let generated = include_str!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
        let mut message = "";
        let mut secret_fields = 0;
        for line in include_str!("../spec/csi.proto").lines() {
            if let Some(rest) = line.strip_prefix("message ") {
                message = rest.trim_end_matches([' ', '{', '}']);
            }
            if line.contains("(csi_secret)") {
                let without_debug = format!("#[prost(skip_debug)]\npub struct {message} {{");
                assert!(generated.contains(&without_debug), "{message} prints a secret: name the field in build.rs");
                secret_fields += 1;
            }
        }
        assert!(secret_fields > 0, "the specification marks secrets in another way now");
    }

    /// The test above looks for an attribute. This test shows that the attribute has its effect.
    #[test]
    fn requests_with_keys_cannot_be_printed() {
        struct Probe<T>(PhantomData<T>);
        impl<T: Debug> Probe<T> {
            fn is_printable(&self) -> bool {
                true
            }
        }
        /// The compiler takes this method only for types to which the one above does not apply.
        trait Fallback {
            fn is_printable(&self) -> bool {
                false
            }
        }
        impl<T> Fallback for Probe<T> {}

        assert!(!Probe::<CreateVolumeRequest>(PhantomData).is_printable());
        assert!(!Probe::<NodeStageVolumeRequest>(PhantomData).is_printable());
        assert!(Probe::<NodeUnstageVolumeRequest>(PhantomData).is_printable());
    }
}
