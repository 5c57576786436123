//! A stand-in for KubeVirt's API of subresources, behind the real API server. It notes the freezes and thaws of guests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use openssl::pkey::PKey;
use openssl::ssl::{SslAcceptor, SslMethod};
use openssl::x509::X509;
use serde_json::json;

use crate::kubernetes::controller::SYSTEM;
use crate::kubernetes::https::Pair;
use support::cluster::Cluster;

/// The server. Its threads end with the test program. A VM with the name `paused` cannot be frozen, and one with the
/// name `frozen` is frozen already.
pub struct Agents {
    /// For each request, `VM/ACTION` and the body.
    calls: Arc<Mutex<Vec<String>>>,
}

impl Agents {
    pub fn start(cluster: &Cluster) -> Agents {
        let pair = Pair::make(Duration::from_secs(3600));
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).unwrap();
        tls.set_certificate(&X509::from_pem(pair.certificate.as_bytes()).unwrap()).unwrap();
        tls.set_private_key(&PKey::private_key_from_pem(pair.key.as_bytes()).unwrap()).unwrap();
        let tls = tls.build();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let agents = Agents { calls: calls.clone() };
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (tls, calls) = (tls.clone(), calls.clone());
                thread::spawn(move || answer(&tls, stream, &calls));
            }
        });

        cluster.create(&json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": SYSTEM, "name": "virt-api"},
            "spec": {"type": "ExternalName", "externalName": "localhost"},
        }));
        cluster.create(&json!({
            "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": API_SERVICE},
            "spec": {
                "group": "subresources.kubevirt.io", "version": "v1", "groupPriorityMinimum": 1000, "versionPriority": 15,
                "service": {"namespace": SYSTEM, "name": "virt-api", "port": port}, "insecureSkipTLSVerify": true,
            },
        }));
        cluster.kubectl(&["wait", "--for=condition=Available", &format!("apiservice/{API_SERVICE}")]);
        agents
    }

    /// The requests since the last call of this.
    pub fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }
}

/// Answers one request.
fn answer(tls: &SslAcceptor, stream: TcpStream, calls: &Mutex<Vec<String>>) -> Option<()> {
    let mut stream = BufReader::new(tls.accept(stream).ok()?);
    let head: Vec<String> = (&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = String::new();
    (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut body).ok()?;
    let path = head.first()?.split(' ').nth(1)?;
    let discovery = json!({"kind": "APIResourceList", "groupVersion": "subresources.kubevirt.io/v1", "resources": []});
    let (code, content) = match path.split_once("/virtualmachineinstances/") {
        Some((_, "frozen/guestosinfo")) => (200, json!({"fsFreezeStatus": "frozen"}).to_string()),
        Some((_, call)) if call.ends_with("/guestosinfo") => (200, json!({"fsFreezeStatus": "thawed"}).to_string()),
        Some((_, call)) => {
            calls.lock().unwrap().push(format!("{call} {body}"));
            (if call == "paused/freeze" { 500 } else { 200 }, String::new())
        }
        None if path.starts_with("/apis/subresources.kubevirt.io/v1") => (200, discovery.to_string()),
        None => (404, String::new()),
    };
    let head = format!("HTTP/1.1 {code} -\r\nContent-Type: application/json\r\nContent-Length: {}\r\n", content.len());
    write!(stream.get_mut(), "{head}Connection: close\r\n\r\n{content}").ok()
}

const API_SERVICE: &str = "v1.subresources.kubevirt.io";
