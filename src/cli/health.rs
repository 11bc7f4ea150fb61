//! `tertulia health`: the health check of the container image, which has no other HTTP client.

use super::exit::{CliError, FAILURE};
use super::process::print;
use super::serve::{self, ServeFlags};
use tertulia_node::probe;

/// Runs `tertulia health`.
pub(super) fn health(flags: &ServeFlags) -> Result<(), CliError> {
    let settings = serve::load_settings(flags)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::new(FAILURE, error))?;
    runtime.block_on(probe::check_ready(settings.http.listen)).map_err(anyhow::Error::msg)?;
    print("ready\n")
}
