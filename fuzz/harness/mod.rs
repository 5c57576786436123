//! What the fuzz targets run: one function a target, of the same name.
//!
//! Each gives its input to decoders of untrusted bytes and panics when one of them breaks a promise; `fuzz/README.md`
//! lists the promises. It returns whether a decoder accepted the input, so that a test notices a corpus that no longer
//! gets past the first check.
//!
//! Only test and fuzz builds have this code (the feature `testing`). Each file beside this one is a module `fuzz` of
//! the module whose private items it uses.

use crate::cli;
use device::vhost;

pub fn arguments(bytes: &[u8]) -> bool {
    cli::fuzz::parse(bytes)
}

pub fn backups(bytes: &[u8]) -> bool {
    backup::fuzz::decode(bytes)
}

pub fn certificates(bytes: &[u8]) -> bool {
    tls::fuzz::load(bytes)
}

pub fn cluster(bytes: &[u8]) -> bool {
    kubernetes::request::fuzz::read_failure(bytes)
        | operator::admission::fuzz::review(bytes)
        | operator::certificate::fuzz::renew(bytes)
}

pub fn image(bytes: &[u8]) -> bool {
    volume::image::fuzz::read(bytes)
}

pub fn keys(bytes: &[u8]) -> bool {
    keys::fuzz::open(bytes)
}

pub fn owner(bytes: &[u8]) -> bool {
    admin::fuzz::read_lines(bytes) | cli::fuzz::show(bytes)
}

pub fn replication(bytes: &[u8]) -> bool {
    replication_io::wire::fuzz::decode(bytes)
}

pub fn request(bytes: &[u8]) -> bool {
    device::request::fuzz::parse(bytes)
}

pub fn site(bytes: &[u8]) -> bool {
    manager::orders::site::fuzz::read_message(bytes) | site_setup::fuzz::read(bytes)
}

pub fn store(bytes: &[u8]) -> bool {
    disk_format::fuzz::load(bytes)
}

pub fn vhost(bytes: &[u8]) -> bool {
    vhost::fuzz::converse(bytes)
}

pub fn views(bytes: &[u8]) -> bool {
    view_store::fuzz::parse(bytes)
}

#[cfg(test)]
mod tests {
    macro_rules! assert_accepted {
        ($($target:ident: $seeds_min:literal,)*) => {$(
            #[test]
            fn $target() {
                let accepted = seeds::count_accepted(stringify!($target), super::$target);
                assert!(accepted >= $seeds_min, "only {accepted} seeds are accepted");
            }
        )*};
    }

    // The other seeds are inputs that a decoder has to refuse.
    assert_accepted! {
        arguments: 13,
        backups: 6,
        certificates: 4,
        cluster: 8,
        image: 7,
        keys: 7,
        owner: 10,
        replication: 23,
        request: 6,
        site: 12,
        store: 6,
        vhost: 3,
        views: 4,
    }
}
