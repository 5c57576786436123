//! Why the driver cannot start.

use std::io;
use std::path::PathBuf;

use kubernetes::ConnectError;

/// Why the driver cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("cannot listen on {}: {source}: check the directory and --endpoint", .socket.display())]
    Listen { socket: PathBuf, source: io::Error },
    #[error("another process answers on {}: stop it, or choose another --endpoint", .socket.display())]
    Taken { socket: PathBuf },
    #[error("cannot prepare to serve: {0}: check the limit of open files")]
    Prepare(#[source] io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
}
