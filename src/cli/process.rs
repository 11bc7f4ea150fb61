//! Standard output and signals, shared by the server and the client commands.

use super::exit::{CliError, FAILURE};
use std::io::Write as _;
use tokio::signal::unix::Signal;

/// Writes to standard output and flushes it.
pub(super) fn print(text: impl AsRef<[u8]>) -> Result<(), CliError> {
    let mut stdout = std::io::stdout().lock();
    let written = stdout.write_all(text.as_ref()).and_then(|()| stdout.flush());
    written.map_err(|error| CliError::new(FAILURE, error))
}

/// Waits for SIGTERM or SIGINT.
pub(super) async fn shutdown_signal(terminate: &mut Signal, interrupt: &mut Signal) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
