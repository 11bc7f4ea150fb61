//! The nodes' own log, with simulated time: it shows what clients cannot see.

use crate::clock::sim_now;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

/// Prints what `SIM_LOG` asks for, such as `tertulia=info`. The run stays as it is without the log.
pub fn begin() {
    let Ok(wanted) = std::env::var("SIM_LOG") else { return };
    // turmoil's span names the machine.
    let targets = wanted.parse::<Targets>().unwrap().with_target("turmoil::sim", Level::INFO);
    let time: fn(&mut Writer<'_>) -> std::fmt::Result =
        |line| write!(line, "{:>6}", sim_now().as_millis());
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(time);
    tracing_subscriber::registry().with(targets).with(lines).init();
}
