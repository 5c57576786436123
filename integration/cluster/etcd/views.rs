//! The promises of a view store, for views in etcd, also when other clients change the key.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};
use model::ViewNumber;
use rustix::process::Signal;
use support::nodes::free_ports;
use support::timing::repeat_if_late;
use support::views::{ID, damage, swap_through, view};
use support::wait_until;
use view_store::etcd::EtcdTls;
use view_store::{EtcdViews, RecordDamage, Swap, ViewStore, ViewStoreError};

use super::fixture::{Fixture, KILLED};
use crate::stories;

const PREFIX: &str = "/tests";

fn views(fixture: &Fixture) -> EtcdViews {
    as_whom(fixture, fixture.tls(0))
}

fn as_whom(fixture: &Fixture, tls: EtcdTls) -> EtcdViews {
    EtcdViews::new(fixture.endpoints(), tls, PREFIX, ID, Duration::ZERO)
}

/// Changes the key as an administrator.
fn handle(fixture: &Fixture, work: impl AsyncFnOnce(&mut Client, String)) {
    let EtcdTls { authorities: Some(ca), identity: Some((certificate, key)) } = fixture.tls(1) else { unreachable!() };
    let read = |path| std::fs::read(path).expect("a file in PEM");
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read(ca)))
        .identity(Identity::from_pem(read(certificate), read(key)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let options = ConnectOptions::new().with_tls(tls);
        let mut client = Client::connect([fixture.url()], Some(options)).await.expect("a connection");
        work(&mut client, format!("{PREFIX}/{ID}")).await;
    });
}

#[test]
fn view_changes_by_compare_and_swap() {
    let fixture = Fixture::start();
    stories::view_changes_by_compare_and_swap(|| views(&fixture), || ());
}

#[test]
fn unreachable_etcd_endpoints_are_skipped() {
    let fixture = Fixture::start();
    let [dead, other] = free_ports(2)[..] else { unreachable!() };
    let endpoints = format!("https://127.0.0.1:{dead},{},https://127.0.0.1:{other}", fixture.url());
    let mut store = EtcdViews::new(endpoints.parse().expect("addresses"), fixture.tls(0), PREFIX, ID, Duration::ZERO);
    store.create(&view(1)).expect("a view");
    for number in 1..=30 {
        // A new process tries the endpoints in order. After that it uses the one that answered.
        let mut other =
            EtcdViews::new(endpoints.parse().expect("addresses"), fixture.tls(0), PREFIX, ID, Duration::ZERO);
        assert_eq!(other.load().expect("the view"), view(number));
        assert_eq!(store.swap(ViewNumber(number), &view(number + 1)).expect("a swap"), Swap::Stored);
    }
}

#[test]
fn first_endpoint_that_never_answers_delays_no_handle() {
    let fixture = Fixture::start();
    views(&fixture).create(&view(1)).expect("a view");
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoints = format!("https://{},{}", silent.local_addr().expect("its address"), fixture.url());
    repeat_if_late(|timing| {
        let start = Instant::now();
        for _ in 0..10 {
            let mut store =
                EtcdViews::new(endpoints.parse().expect("addresses"), fixture.tls(0), PREFIX, ID, Duration::ZERO);
            assert_eq!(store.load().expect("the view"), view(1));
        }
        timing.expect_below("ten new handles", start.elapsed(), Duration::from_secs(2));
    });
}

#[test]
fn view_restored_from_backup_is_detected() {
    let fixture = Fixture::start();
    let mut store = views(&fixture);
    store.create(&view(7)).expect("a view");
    let mut backup = Vec::new();
    handle(&fixture, async |client, key| {
        backup = client.get(key, None).await.expect("an answer").kvs()[0].value().to_owned();
    });
    let put =
        |value: Vec<u8>| handle(&fixture, async |client, key| _ = client.put(key, value, None).await.expect("a put"));
    stories::view_restored_from_backup_is_detected(&mut store, || put(backup.clone()));

    let mut store = views(&fixture);
    assert_eq!(store.load().expect("the view"), view(7));
    let mut flipped = backup.clone();
    flipped[20] ^= 1;
    put(flipped);
    assert!(matches!(damage(store.load()), RecordDamage::Checksum(_)));
    put(backup.clone());
    store.load().expect("the view");
    handle(&fixture, async |client, key| _ = client.delete(key, None).await.expect("a deletion"));
    assert!(matches!(store.load(), Err(ViewStoreError::NotFound { .. })));
    put(backup);
    assert_eq!(damage(store.swap(ViewNumber(7), &view(8))), RecordDamage::OtherObject);
}

#[test]
fn swap_fails_cleanly_without_etcd() {
    let mut fixture = Fixture::start();
    let mut store = views(&fixture);
    let error = stories::swap_fails_cleanly_without_store(&mut fixture, &mut store, KILLED);
    assert!(error.contains("Connection refused"), "{error}");
}

/// etcd is stopped at some moment during one of these swaps. Whatever the store reports must be true.
#[test]
fn swap_outcome_is_unknown_when_etcd_hangs() {
    let fixture = Fixture::start();
    let mut store = views(&fixture);
    store.create(&view(1)).expect("a view");
    let number = swap_through(&mut store, 1, || {
        let mut observer = views(&fixture);
        wait_until("some swaps", || observer.load().expect("the view").number > ViewNumber(2));
        fixture.signal_etcd(Signal::STOP);
        // Longer than the time limit of a request.
        std::thread::sleep(Duration::from_secs(10));
        fixture.signal_etcd(Signal::CONT);
    });
    assert!(number > 1, "nothing was ever stored");
}

#[test]
fn etcd_requires_client_certificate_and_authority() {
    let fixture = Fixture::start();
    views(&fixture).create(&view(1)).expect("a view");
    let tls = fixture.tls(0);
    let nobody = EtcdTls { identity: None, ..tls.clone() };
    let distrustful = EtcdTls { authorities: Some(fixture.path("pki/node-a/cert.pem")), ..tls.clone() };
    for (tls, reason) in [(nobody, "ertificate"), (distrustful, "ertificate")] {
        let error = as_whom(&fixture, tls).load().expect_err("it is not let in");
        assert!(matches!(error, ViewStoreError::Unavailable { .. }), "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
    let lost = EtcdTls { authorities: Some("nowhere.pem".into()), ..tls };
    let error = as_whom(&fixture, lost).load().expect_err("there is no such file");
    assert!(error.to_string().contains("cannot read nowhere.pem"), "{error}");
}
