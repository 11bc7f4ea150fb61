//! The limits on public routes whose responses cost far more than their requests.

use std::time::Duration;

/// The interval between requests for the console, the API documents or the metrics from one address,
/// once it has used up [`PACED_BURST`]. Faster requests wait.
pub const PACED_INTERVAL: Duration = Duration::from_millis(20);
/// How many paced requests an address can make without waiting.
pub const PACED_BURST: u32 = 100;
/// A paced request that would have to wait longer gets 503 `overloaded`.
pub const PACED_WAIT_MAX: Duration = Duration::from_secs(5);
