//! Front ends that come and go, in any number, leave nothing behind.

use support::configuration::Configuration;
use support::guest::Options;
use support::message::Wire;
use support::request::{Layout, Request};

use super::fixture::Fixture;

mod tier_long {
    use super::*;

    support::under_every_engine!(thousand_connections_leak_nothing);
}

fn thousand_connections_leak_nothing(configuration: Configuration) {
    let mut fixture = Fixture::of(configuration);
    let cycle = |fixture: &Fixture, index: usize| match index % 4 {
        0 => drop(Wire::connect(fixture.served.socket())),
        1 => drop(Wire::negotiated(fixture.served.socket())),
        2 => drop(fixture.served.guest_as(Options::CLOUD_HYPERVISOR.queues(3))),
        _ => {
            let mut guest = fixture.served.guest();
            guest.read(0, 4096);
            // And one that leaves without waiting for its answers.
            let request = Request::read(0, 65536);
            for _ in 0..10 {
                let _ = guest.submit(0, &request, &Layout::usual(&request));
            }
            guest.kick(0);
        }
    };
    // Pools and arenas grow to their working size first.
    (0..200).for_each(|index| cycle(&fixture, index));
    let settle = |fixture: &mut Fixture| {
        let mut guest = fixture.served.guest();
        guest.read(0, 4096);
        (
            fixture.served.open_files(),
            fixture.served.threads(),
            fixture.served.memory_kib("VmRSS"),
            fixture.served.memory_kib("VmSize"),
        )
    };
    let before = settle(&mut fixture);
    (0..1000).for_each(|index| cycle(&fixture, index));
    let after = settle(&mut fixture);
    assert_eq!((after.0, after.1), (before.0, before.1), "files, threads");
    // A page a connection would be 4 MiB.
    let grown = |after: u64, before: u64| after.saturating_sub(before);
    assert!(grown(after.2, before.2) < 3 << 10, "{before:?} {after:?}");
    assert!(grown(after.3, before.3) < 64 << 10, "{before:?} {after:?}");
    fixture.assert_unharmed();
}
