//! The webhook's HTTPS server: malformed requests, idle clients, and restarts without a lost review.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering;

use support::cluster::Cluster;
use support::wait_until;

use super::certificates::while_claims_are_created;
use super::controller::{Certificate, Controller, encrypted};
use super::https;

#[test]
fn webhook_rejects_malformed_reviews() {
    let controller = Controller::start(Cluster::shared(), &[]);
    let port = controller.replicas()[0].port;
    let post = |kind: &str, body: &str| {
        let length = body.len();
        https::request(
            port,
            &format!(
                "POST /validate HTTP/1.1\r\nHost: h\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n\
                 Connection: close\r\n\r\n{body}"
            ),
        )
    };
    let json = "application/json";
    for (answer, expected) in [
        (https::get(port, "/"), "404"),
        (https::get(port, "/validate"), "405"),
        (https::get(port, "/healthz"), "200"),
        (https::get(port, "/readyz"), "200"),
        (post("text/plain", "{}"), "415"),
        (post(json, ""), "400"),
        (post(json, "nonsense"), "400"),
        (post(json, "[]"), "400"),
        (post(json, "{}"), "400"),
        (post(json, r#"{"apiVersion":"admission.k8s.io/v1","kind":"AdmissionReview"}"#), "400"),
        (post(json, r#"{"apiVersion":"admission.k8s.io/v1beta1","kind":"AdmissionReview","request":{}}"#), "400"),
        (post(json, &format!("\"{}\"", "x".repeat(3 << 20))), "413"),
    ] {
        let answer = answer.expect("an answer");
        let (status, body) = answer.split_once("\r\n").expect("a status line");
        assert_eq!(status.split(' ').nth(1), Some(expected), "{answer}");
        assert!(body.trim_end().lines().last().is_some_and(|line| !line.is_empty()), "no reason: {answer}");
    }
    let namespace = controller.namespace("reviews");
    let output = controller.try_claim(&namespace, "disk", &encrypted(), Some(""));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// As when a new version of the controller is rolled out.
#[test]
fn rolling_update_of_controller_denies_no_claim() {
    let mut controller = Controller::start_with(Cluster::shared(), 2, Certificate::Own("1h"), &[]);
    let namespace = controller.namespace("rollout");
    while_claims_are_created(controller.cluster, &namespace, |claims| {
        for _ in 0..4 {
            controller.add_replica();
            let log = controller.remove_replica();
            assert!(log.contains("stopping in") && log.trim_end().ends_with("stopped"), "{log}");
            // One creation may have begun before.
            let enough = claims.load(Ordering::Relaxed) + 2;
            wait_until("two more claims", || claims.load(Ordering::Relaxed) >= enough);
        }
    });
}

#[test]
fn webhook_without_endpoints_blocks_only_labelled_claims() {
    let mut controller = Controller::start(Cluster::shared(), &[]);
    let namespace = controller.namespace("down");
    controller.remove_replica();
    let plain = controller.try_claim(&namespace, "plain", &serde_json::json!({}), None);
    assert!(plain.status.success(), "{}", String::from_utf8_lossy(&plain.stderr));
    let refused = controller.try_claim(&namespace, "disk", &encrypted(), Some(""));
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && reason.contains("labelled.encryption.sealblk.io"), "{reason}");
    controller.add_replica();
    let output = controller.try_claim(&namespace, "disk", &encrypted(), Some(""));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

mod tier_long {
    use super::*;

    /// Clients that open connections and send nothing must not lock API servers out, even if they are many and have the
    /// API server's own address.
    #[test]
    fn idle_clients_do_not_block_webhook() {
        let controller = Controller::start(Cluster::shared(), &[]);
        let port = controller.replicas()[0].port;
        let namespace = controller.namespace("silent");
        let plain: Vec<_> = (0..100).map(|_| TcpStream::connect(("127.0.0.1", port)).expect("a connection")).collect();
        let mut half: Vec<_> = (0..40).map(|_| https::connect(port, None).expect("a handshake")).collect();
        for stream in &mut half {
            let head =
                "POST /validate HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{";
            stream.write_all(head.as_bytes()).expect("writing");
        }
        // The controller ends those that have begun a review within seconds, long before their own time limit.
        for stream in &mut half {
            let mut answer = String::new();
            let timed_out = |error: io::Error| matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
            assert!(!stream.read_to_string(&mut answer).is_err_and(timed_out), "the controller holds the connection");
            let is_late = ["408", "504"].iter().any(|status| answer.starts_with(&format!("HTTP/1.1 {status}")));
            assert!(is_late || answer.is_empty(), "{answer}");
        }
        let output = controller.try_claim(&namespace, "disk", &encrypted(), Some(""));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        drop(plain);

        let idle: Vec<_> = (0..256).map(|_| https::connect(port, None).expect("a handshake")).collect();
        for number in 0..5 {
            let output = controller.try_claim(&namespace, &format!("disk-{number}"), &encrypted(), Some(""));
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
        drop(idle);
    }
}
