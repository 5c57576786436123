//! The webhook's certificate is renewed without a moment in which an API server does not trust it, whether the
//! controller or a file provides it.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use support::PATIENCE;
use support::cluster::Cluster;
use support::wait_until;
use tempfile::TempDir;

use super::controller::{Certificate, Controller, SYSTEM, claim, encrypted, start_process};
use super::https::{self, Pair};

/// Three renewals, while the API server calls the webhook without pause, and clients open new connections with the
/// authorities from the configuration.
#[test]
fn webhook_certificate_renewal_denies_no_claim() {
    let controller = Controller::start_with(Cluster::shared(), 2, Certificate::Own("24s"), &[]);
    let namespace = controller.namespace("renewal");
    let mut seen = HashSet::new();
    let mut most_trusted = 0;
    while_claims_are_created(controller.cluster, &namespace, |claims| {
        let deadline = Instant::now() + PATIENCE;
        while seen.len() < 4 || claims.load(Ordering::Relaxed) < 20 {
            let (shown, claims) = (seen.len(), claims.load(Ordering::Relaxed));
            assert!(Instant::now() < deadline, "{shown} certificates, {claims} claims:\n{}", controller.log());
            for replica in controller.replicas() {
                let bundle = trusted(&controller);
                most_trusted = most_trusted.max(authorities(&bundle));
                match https::certificate_trusted_by(replica.port, &bundle) {
                    Ok(certificate) => drop(seen.insert(certificate)),
                    // On a busy machine the bundle may be from before the last renewal.
                    Err(_) if trusted(&controller) != bundle => {}
                    Err(error) => panic!("a replica is not trusted: {error}\n{}", controller.log()),
                }
            }
        }
    });
    // The bundle drops expired certificates: it holds the one in use, and the one before or after it.
    assert_eq!(most_trusted, 2);
}

/// Certificate and key are replaced one after the other, and do not match for a moment.
#[test]
fn webhook_certificate_file_replacement_denies_no_claim() {
    let first = Pair::make(Duration::from_secs(3600));
    let mut trusted = vec![first.authority.clone()];
    let controller = Controller::start_with(Cluster::shared(), 1, first.into(), &[]);
    let namespace = controller.namespace("files");
    let port = controller.replicas()[0].port;
    while_claims_are_created(controller.cluster, &namespace, |_| {
        for _ in 0..2 {
            let mismatches = || controller.log().matches("the private key is not the certificate's").count();
            let mismatches_before = mismatches();
            let next = Pair::make(Duration::from_secs(3600));
            trusted.push(next.authority.clone());
            set_trusted(&controller, trusted.concat().as_bytes());
            fs::write(controller.folder().join("tls.crt"), &next.certificate).expect("writing a certificate");
            wait_until("a look at the files that do not match", || mismatches() > mismatches_before);
            assert!(https::certificate_trusted_by(port, next.authority.as_bytes()).is_err());
            fs::write(controller.folder().join("tls.key"), &next.key).expect("writing a key");
            wait_until("the new certificate", || {
                https::certificate_trusted_by(port, next.authority.as_bytes()).is_ok()
            });
        }
    });
}

/// Both find no Secret and try to create one.
#[test]
fn concurrent_controllers_share_one_certificate() {
    let controller = Controller::start_with(Cluster::shared(), 1, Certificate::Own("1h"), &[]);
    // The first controller sets up the configuration and the permissions. These two start without a certificate.
    let secret = format!("{SYSTEM}/{}-race", controller.configuration);
    let arguments = ["--tls-secret", &secret, "--service-name", "127.0.0.1", "--webhook-configuration"];
    let mut arguments: Vec<String> = arguments.map(str::to_owned).into();
    arguments.push(controller.configuration.clone());
    let folders: Vec<_> = (0..2).map(|_| TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory")).collect();
    let start = |folder: &Path| start_process(&controller.kubeconfig, &arguments, folder);
    let replicas: Vec<_> = thread::scope(|scope| {
        let starts: Vec<_> = folders.iter().map(|folder| scope.spawn(|| start(folder.path()))).collect();
        starts.into_iter().map(|start| start.join().expect("a process")).collect()
    });
    let secret = secret_of(&controller, "race");
    let authority = decoded(&secret, "ca.crt");
    let shown = replicas.iter().map(|replica| https::certificate_trusted_by(replica.port, &authority));
    let shown: HashSet<_> = shown.map(|certificate| certificate.expect("a trusted certificate")).collect();
    assert_eq!(shown.len(), 1);
}

/// The controller replaces a deleted, damaged or overwritten certificate, and admits claims again.
#[test]
fn lost_or_damaged_certificate_is_replaced() {
    let controller = Controller::start_with(Cluster::shared(), 2, Certificate::Own("30s"), &[]);
    let namespace = controller.namespace("mended");
    let name = format!("{}-tls", controller.configuration);
    let damages: [&dyn Fn(); 4] = [
        &|| drop(controller.cluster.kubectl(&["-n", SYSTEM, "delete", "secret", &name])),
        &|| patch(&controller, &name, &json!({ "data": { "tls.crt": STANDARD.encode("nonsense") } })),
        &|| patch(&controller, &name, &json!({ "data": { "tls.key": STANDARD.encode(Pair::make(HOUR).key) } })),
        &|| set_trusted(&controller, Pair::make(HOUR).authority.as_bytes()),
    ];
    for (number, damage) in damages.iter().enumerate() {
        damage();
        wait_until("a mended certificate", || {
            let name = format!("claim-{number}-{}", unused());
            controller.try_claim(&namespace, &name, &encrypted(), Some("")).status.success()
                && controller
                    .replicas()
                    .iter()
                    .all(|replica| https::certificate_trusted_by(replica.port, &trusted(&controller)).is_ok())
        });
    }
    let log = controller.log();
    assert!(log.contains("which cannot be used"), "{log}");
    assert!(!log.contains("PRIVATE") && !log.contains("forbid"), "{log}");
}

/// Creates claims one after another until `work` returns. `work` gets their count. Every creation must succeed.
pub fn while_claims_are_created(cluster: &Cluster, namespace: &str, work: impl FnOnce(&AtomicUsize)) {
    let (done, claims) = (AtomicBool::new(false), AtomicUsize::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                let count = claims.load(Ordering::Relaxed);
                let manifest = claim(namespace, &format!("claim-{count}"), &encrypted(), Some(""));
                let output = cluster.try_with_manifest("create", &manifest.to_string());
                assert!(output.status.success(), "claim {count}: {}", String::from_utf8_lossy(&output.stderr));
                claims.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _finished = Finished(&done);
        work(&claims);
    });
}

/// Ends the creation of claims, also when `work` panics.
struct Finished<'a>(&'a AtomicBool);

impl Drop for Finished<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The CA bundle of the webhook configuration, which must be the same for all webhooks.
fn trusted(controller: &Controller<'_>) -> Vec<u8> {
    let what = format!("validatingwebhookconfiguration/{}", controller.configuration);
    let configuration = controller.cluster.get("", &what);
    let webhooks = configuration["webhooks"].as_array().expect("webhooks").iter();
    let bundles: HashSet<_> = webhooks.map(|webhook| webhook["clientConfig"]["caBundle"].as_str()).collect();
    assert_eq!(bundles.len(), 1, "{bundles:?}");
    STANDARD.decode(bundles.into_iter().next().flatten().expect("a bundle")).expect("base64")
}

fn set_trusted(controller: &Controller<'_>, bundle: &[u8]) {
    let bundle = STANDARD.encode(bundle);
    let configuration = &controller.configuration;
    let present = controller.cluster.get("", &format!("validatingwebhookconfiguration/{configuration}"));
    let patches = (0..present["webhooks"].as_array().expect("webhooks").len()).map(|webhook| {
        json!({ "op": "replace", "path": format!("/webhooks/{webhook}/clientConfig/caBundle"), "value": bundle })
    });
    let patches = patches.collect::<Value>().to_string();
    let arguments = ["patch", "validatingwebhookconfiguration", configuration, "--type=json", "-p", &patches];
    controller.cluster.kubectl(&arguments);
}

fn authorities(bundle: &[u8]) -> usize {
    String::from_utf8_lossy(bundle).matches("BEGIN CERTIFICATE").count()
}

fn secret_of(controller: &Controller<'_>, suffix: &str) -> Value {
    let name = format!("{}-{suffix}", controller.configuration);
    controller.cluster.get(SYSTEM, &format!("secret/{name}"))
}

fn decoded(secret: &Value, field: &str) -> Vec<u8> {
    STANDARD.decode(secret["data"][field].as_str().expect("a field")).expect("base64")
}

fn patch(controller: &Controller<'_>, secret: &str, patch: &Value) {
    let arguments = ["-n", SYSTEM, "patch", "secret", secret, "--type=merge", "-p", &patch.to_string()];
    controller.cluster.kubectl(&arguments);
}

/// A unique number for a claim.
fn unused() -> u32 {
    static COUNT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);
    COUNT.fetch_add(1, Ordering::Relaxed)
}

const HOUR: Duration = Duration::from_secs(3600);
