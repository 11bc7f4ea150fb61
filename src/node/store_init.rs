//! How a node opens its store, and what it checks and mends there before it starts.

use super::deps::NodeDeps;
use super::identity::NodeIdentity;
use super::start_error::StartError;
use crate::config::Settings;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::env::blocking;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_metadata::Catalog;
use tertulia_protocol::layout::bootstrap::BootstrapState;
use tertulia_protocol::layout::members::InitialLayout;
use tertulia_protocol::record::{RecordKey, Value};
use tertulia_replication::replica::scan::has_stream_rows;
use tertulia_security::Keys;
use tertulia_store::{LostRange, OpenStore, RowOp, Store, clear_data_loss};
use tokio::time::{Instant, timeout};

/// How often the log says what a start that takes long is doing.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Opens the store and reads its records, on a thread for such work: the node answers probes and signals meanwhile.
pub(super) async fn open_store(
    deps: &NodeDeps,
    settings: &Settings,
) -> Result<(OpenStore, Arc<Catalog>), StartError> {
    let (disk, settings, readiness) =
        (deps.disk.clone(), settings.store.clone(), deps.readiness.clone());
    let open = move || {
        let report_step = |step: &str| readiness.send_replace(Readiness::Starting(step.to_owned()));
        report_step("opening the store (step 1 of 2)");
        let open = Store::open(disk, &settings)?;
        report_step("loading users, queues and topics (step 2 of 2)");
        let catalog = Catalog::open(|table, from, to, limit| open.scan(table, from, to, limit));
        Ok((open, catalog?))
    };
    let (mut open_future, started_at) = (pin!(blocking(&*deps.spawn, open)), Instant::now());
    loop {
        if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut open_future).await {
            return result;
        }
        if let Readiness::Starting(step) = deps.readiness.borrow().clone() {
            tracing::info!(seconds = started_at.elapsed().as_secs(), "{step}");
        }
    }
}

/// Checks that the data was made with this secret and cluster name. [`StartError::Unused`] if not, and the
/// data is of no use yet.
pub(super) fn check_keys(
    identity: &NodeIdentity,
    settings: &Settings,
    keys: &Keys,
    state: &BootstrapState,
    catalog: &Catalog,
) -> Result<(), StartError> {
    let differs = [
        (identity.cluster_name != settings.cluster.name, "cluster.name"),
        (identity.secret_id != keys.id(), "secret"),
    ];
    let Some((_, setting)) = differs.into_iter().find(|(differs, _)| *differs) else {
        return Ok(());
    };
    let is_in_cluster = match state {
        BootstrapState::Waiting => false,
        // Other nodes count on its vote.
        BootstrapState::Voted(_) => true,
        BootstrapState::Active { layout, .. } => {
            *layout != InitialLayout::single_node(identity.node)
        }
    };
    if is_in_cluster || !catalog.is_unused() {
        return Err(StartError::WrongSecret { setting });
    }
    Err(StartError::Unused { reason: "the cluster secret or name has changed" })
}

/// How far a node has come with its cluster, as it starts with these settings. A node without seeds that
/// has not voted yet is a cluster of its own.
pub(super) fn initial_state(
    state: BootstrapState,
    node: NodeId,
    settings: &Settings,
    is_replacement: bool,
) -> Result<BootstrapState, StartError> {
    let has_seeds = !settings.other_seeds().is_empty();
    match state {
        BootstrapState::Voted(_) if !has_seeds => Err(StartError::SeedsMissing),
        BootstrapState::Waiting if !is_replacement => {
            settings.validate_for_bootstrap()?;
            Ok(if has_seeds { state } else { BootstrapState::single_node(node) })
        }
        state => Ok(state),
    }
}

/// What is left to do about damage that was found while the store was opened.
#[derive(Default)]
pub(super) struct DataLoss {
    /// Something is lost that other nodes may count on, and that they cannot supply.
    pub(super) has_data_loss: bool,
    /// Streams that may have lost rows. Their marks must be in the same commit as the other rows of the start.
    pub(super) streams: Vec<Generation>,
}

/// Adds the `rows` by which a node that is alone goes on with what it has, where something is damaged. In a
/// cluster, the other members supply damaged records and streams.
pub(super) fn handle_corruption(
    node: NodeId,
    open: &OpenStore,
    catalog: &Catalog,
    state: &BootstrapState,
    rows: &mut Vec<RowOp>,
) -> Result<DataLoss, StartError> {
    for RecordKey { kind, name } in catalog.corrupt_keys() {
        let name = String::from_utf8_lossy(name).into_owned();
        tracing::error!(?kind, name, "found a corrupt record on disk");
    }
    let (has_data_loss, ranges) = (open.has_data_loss()?, open.lost_ranges()?);
    let members = participants(catalog, state);
    if members == BTreeSet::from([node]) {
        if catalog.is_partial() || has_data_loss {
            let restored_rows =
                catalog.restore(|table, from, to, limit| open.scan(table, from, to, limit));
            rows.extend(restored_rows.map_err(|error| StartError::Records(error.to_string()))?);
        }
        let votes = catalog.restore_votes(
            |table, from, to, limit| open.scan(table, from, to, limit),
            has_data_loss,
        );
        rows.extend(votes?);
        if !has_data_loss {
            return Ok(DataLoss::default());
        }
        tracing::error!("lost data to disk corruption; no other node has a replica");
        rows.push(clear_data_loss());
        let streams = affected_streams(catalog, ranges.as_deref());
        return Ok(DataLoss { has_data_loss: false, streams });
    }
    // Only a complete catalog names all streams that may have had rows in a range.

    let ranges = ranges.filter(|it| !catalog.is_partial() && it.iter().all(has_stream_rows));
    catalog.clear_partial();
    // No other node counts on anything that a node outside the cluster has.
    if !has_data_loss || (ranges.is_none() && members.contains(&node)) {
        return Ok(DataLoss { has_data_loss, streams: Vec::new() });
    }
    rows.push(clear_data_loss());
    let streams = affected_streams(catalog, ranges.as_deref());
    Ok(DataLoss { has_data_loss: false, streams })
}

/// The nodes that the layout involves.
fn participants(catalog: &Catalog, state: &BootstrapState) -> BTreeSet<NodeId> {
    match (catalog.get(&RecordKey::layout()).as_deref().map(|it| &it.value), state) {
        (Some(Value::Layout(layout)), _) => layout.participants(),
        (_, BootstrapState::Active { layout, .. }) => layout.members.iter().copied().collect(),
        _ => BTreeSet::new(),
    }
}

/// The streams that may have had rows in the lost ranges; all of them if these are not known.
fn affected_streams(catalog: &Catalog, ranges: Option<&[LostRange]>) -> Vec<Generation> {
    let mut streams = catalog.streams();
    streams.retain(|stream| {
        let overlaps = |range: &LostRange| has_stream_rows(range) && range.overlaps(&stream.0);
        ranges.is_none_or(|ranges| ranges.iter().any(overlaps))
    });
    streams
}
