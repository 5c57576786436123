//! Divides the exporter into two processes, so that the one on the network needs no rights.
//!
//! The **collector** can use the disks' sockets, and in a cluster it can also read their keys. It writes the metrics to
//! each client of a Unix socket, and reads nothing from any. So a fault in the process that answers Prometheus gives an
//! intruder only the metrics.

use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::{CLIENTS_MAX, MetricsText};
use process::accept;

/// Why the exporter has no metrics.
#[derive(Debug, thiserror::Error)]
#[error("the collector on {} has not sent them: {source}: check that process", socket.display())]
struct FetchError {
    socket: PathBuf,
    source: io::Error,
}

/// Writes the metrics to each client, until `stop` is readable.
pub async fn offer(socket: &impl AsFd, text: MetricsText, stop: UnixStream) -> io::Result<()> {
    let listener = std::os::unix::net::UnixListener::from(socket.as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    stop.set_nonblocking(true)?;
    let stop = tokio::net::UnixStream::from_std(stop)?;
    let places = Arc::new(Semaphore::new(CLIENTS_MAX));
    while let Some((client, _)) = accept::next(&stop, || listener.accept()).await {
        let Ok(place) = places.clone().try_acquire_owned() else { continue };
        let text = text.clone();
        tokio::task::spawn_blocking(move || {
            let _place = place;
            if let Err(error) = send(client, &text) {
                log::debug!("a client has not got the metrics: {error}");
            }
        });
    }
    Ok(())
}

fn send(client: tokio::net::UnixStream, text: &MetricsText) -> io::Result<()> {
    let mut client = client.into_std()?;
    client.set_nonblocking(false)?;
    client.set_write_timeout(Some(TIME_MAX))?;
    client.write_all(text()?.as_bytes())
}

/// Gets the metrics from a collector.
pub fn fetch(socket: &Path) -> io::Result<String> {
    receive(socket).map_err(|source| io::Error::other(FetchError { socket: socket.to_owned(), source }))
}

fn receive(socket: &Path) -> io::Result<String> {
    let collector = UnixStream::connect(socket)?;
    collector.set_read_timeout(Some(TIME_MAX))?;
    let mut text = String::new();
    collector.take(BYTES_MAX).read_to_string(&mut text)?;
    // A part of the metrics would look like a host with fewer disks, and fewer problems.
    if !text.ends_with(LAST_LINE) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(text)
}

/// The end of a text in the format OpenMetrics.
const LAST_LINE: &str = "# EOF\n";
/// More than all time limits of a survey together.
const TIME_MAX: Duration = Duration::from_secs(15);
const BYTES_MAX: u64 = 128 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_that_are_cut_short_are_an_error() {
        let folder = tempfile::TempDir::new().unwrap();
        let socket = folder.path().join("socket");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let collector = std::thread::spawn(move || listener.accept().unwrap().0.write_all(b"a 1\n").unwrap());
        assert!(fetch(&socket).unwrap_err().to_string().contains("unexpected end of file"));
        collector.join().unwrap();
    }
}
