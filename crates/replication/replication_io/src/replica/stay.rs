//! Keeps a replica running after its stop signal, while its node's CSI driver asks for that.
//!
//! At a shutdown, systemd or the kubelet signal the replica's pod without regard to the pods on other nodes that still write.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use process::locks::lock;

/// The time until which a replica ignores its stop signal.
#[derive(Default)]
pub struct Stay {
    until: Mutex<Option<Instant>>,
}

impl Stay {
    /// Lets the stay last for some more seconds.
    pub fn extend(&self) {
        *lock(&self.until) = Some(Instant::now() + STEP);
    }

    /// Whether a replica that got its signal at this time has to stop now.
    pub fn is_over(&self, signalled: Instant) -> bool {
        signalled.elapsed() >= TIME_MAX || lock(&self.until).is_none_or(|until| Instant::now() >= until)
    }
}

/// Longer than the driver needs from the beginning of a shutdown to its first request, and between two requests.
const STEP: Duration = Duration::from_secs(4);
/// systemd kills a container after 90 seconds, and the copies have to be closed before that.
const TIME_MAX: Duration = Duration::from_secs(75);
