//! Warns about unoptimized builds, which make a benchmark meaningless.

use crate::{Call, Client, Connection};
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::Method;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::build_info::{IS_UNOPTIMIZED, unoptimized_notice};

/// Limits how long an unresponsive node delays the run.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns one warning if any endpoint is unoptimized, and another if this process is.
pub(super) async fn build_warnings(client: &Arc<Client>, endpoint_count: usize) -> Vec<String> {
    let probes = (0..endpoint_count).map(|index| is_unoptimized(client.connection(index)));
    let mut warnings = Vec::new();
    if join_all(probes).await.contains(&true) {
        warnings.push(unoptimized_notice("the broker"));
    }
    if IS_UNOPTIMIZED {
        warnings.push(unoptimized_notice("the load generator"));
    }
    warnings
}

/// Asks `/livez`, which needs no permissions. A failure is left for the run itself to report.
async fn is_unoptimized(mut connection: Connection) -> bool {
    let call = Call::new(Method::GET, "/livez", Bytes::new());
    let Ok(response) = connection.call(&call, PROBE_TIMEOUT).await else { return false };
    serde_json::from_slice::<Value>(&response.body).is_ok_and(|body| body["unoptimized"] == true)
}
