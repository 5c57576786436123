//! Orders between hosts, their news, and invitations.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    sealblk::fuzz::site(bytes);
});
