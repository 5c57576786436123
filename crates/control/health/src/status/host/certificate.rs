//! The problems of this node's certificate.

use std::time::SystemTime;

use super::Asker;
use crate::limits::{CERTIFICATE_LIFE_MIN_S, LONG_CERTIFICATE_LIFE_MIN_S};
use crate::problem::remedies::{AS_ROOT, own_node, renewal};
use crate::problem::{Finding, Problem, Seconds};
use crate::status::host_report::HostReport;
use manager::{ManagerError, VolumeOptions};
use tls::certificate::Certificate;

/// Judges the certificate of a host that has a store of views. That of a pod is renewed by itself.
pub(super) fn judge(options: &VolumeOptions, asker: Asker, report: &mut HostReport) {
    let Ok(options) = options.clone().with_defaults() else { return };
    match options.certificate() {
        Ok(certificate) if options.view.is_some() => {
            let life_s =
                certificate.current().not_after.duration_since(SystemTime::now()).unwrap_or_default().as_secs();
            report.certificate_seconds = Some(life_s);
            if life_s < life_min_s(&options) {
                let reason = format!("ends in {}", Seconds(life_s));
                report.add(Problem::CertificateFails { reason, remedy: renewal() }.of(SUBJECT));
            }
        }
        // This host's services go on with the earlier certificate only until they restart.
        Err(error) if asker == Asker::OtherHost && options.tls.is_some() => report.add(unusable(&error)),
        _ => {}
    }
}

/// The finding for a certificate that cannot be used.
pub fn unusable(error: &ManagerError) -> Finding {
    let remedy = if rustix::process::geteuid().is_root() { renewal() } else { AS_ROOT.to_owned() };
    Problem::CertificateFails { reason: error.to_string(), remedy }.of(SUBJECT)
}

/// How long before its end a certificate is a problem. A short-lived certificate of another program gets less time.
fn life_min_s(options: &VolumeOptions) -> u64 {
    let text = options.tls.as_ref().and_then(|tls| std::fs::read_to_string(&tls.cert).ok()).unwrap_or_default();
    let length = Certificate::parse(&text).and_then(|own| own.life.end.duration_since(own.life.begin).ok());
    let is_long =
        own_node().is_some() || length.is_some_and(|length| length.as_secs() > 4 * LONG_CERTIFICATE_LIFE_MIN_S);
    if is_long { LONG_CERTIFICATE_LIFE_MIN_S } else { CERTIFICATE_LIFE_MIN_S }
}

/// The subject of these findings, also in release 0.9.0.
pub const SUBJECT: &str = "the certificate";
