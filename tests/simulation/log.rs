//! Prints the nodes' own logs with simulated timestamps. The logs show what clients cannot see.

use crate::clock::sim_now;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

/// Prints the logs that `SIM_LOG` selects, such as `tertulia=info`. Logging does not affect the
/// run.
pub fn init() {
    let Ok(filter) = std::env::var("SIM_LOG") else { return };
    // turmoil's span identifies the machine.
    let targets = filter.parse::<Targets>().unwrap().with_target("turmoil::sim", Level::INFO);
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result =
        |writer| write!(writer, "{:>6}", sim_now().as_millis());
    let layer = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(timer);
    tracing_subscriber::registry().with(targets).with(layer).init();
}
