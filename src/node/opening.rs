//! How a node opens its store, and what it checks and mends there before it starts.

use super::identity::NodeIdentity;
use super::parts::Parts;
use super::start_error::StartError;
use crate::config::Settings;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tertulia_api::Readiness;
use tertulia_base::ids::{Generation, NodeId};
use tertulia_base::seams::blocking;
use tertulia_metadata::Catalog;
use tertulia_protocol::layout::birth::BirthState;
use tertulia_protocol::layout::members::Layout;
use tertulia_protocol::record::{RecordKey, Value};
use tertulia_replication::replica::scan::holds_streams;
use tertulia_security::Keys;
use tertulia_store::{LostRange, OpenStore, RowOp, Store, complete};
use tokio::time::{Instant, timeout};

/// How often the log says what a start that takes long is doing.
const PROGRESS_PERIOD: Duration = Duration::from_secs(2);

/// Opens the store and reads its records, on a thread for such work: the node answers probes and signals meanwhile.
pub(super) async fn open_store(
    parts: &Parts,
    settings: &Settings,
) -> Result<(OpenStore, Arc<Catalog>), StartError> {
    let (disk, settings, readiness) =
        (parts.disk.clone(), settings.store.clone(), parts.readiness.clone());
    let open = move || {
        let begin = |step: &str| readiness.send_replace(Readiness::Starting(step.to_owned()));
        begin("the node opens its store (step 1 of 2)");
        let open = Store::open(disk, &settings)?;
        begin("the node reads its users, queues and topics (step 2 of 2)");
        let catalog = Catalog::open(|table, from, to, most| open.scan(table, from, to, most));
        Ok((open, catalog?))
    };
    let (mut opening, began) = (pin!(blocking(&*parts.spawn, open)), Instant::now());
    loop {
        if let Ok(opened) = timeout(PROGRESS_PERIOD, &mut opening).await {
            return opened;
        }
        if let Readiness::Starting(step) = parts.readiness.borrow().clone() {
            tracing::info!(seconds = began.elapsed().as_secs(), "{step}");
        }
    }
}

/// Checks that the data was made with this secret and cluster name. [`StartError::Unused`] if not, and the
/// data is of no use yet.
pub(super) fn check_keys(
    identity: &NodeIdentity,
    settings: &Settings,
    keys: &Keys,
    standing: &BirthState,
    catalog: &Catalog,
) -> Result<(), StartError> {
    let differs = [
        (identity.cluster_name != settings.cluster.name, "cluster.name"),
        (identity.secret_id != keys.id(), "secret"),
    ];
    let Some((_, what)) = differs.into_iter().find(|(differs, _)| *differs) else { return Ok(()) };
    let is_bound = match standing {
        BirthState::Waiting => false,
        // Other nodes count on its vote.
        BirthState::Voted(_) => true,
        BirthState::InForce { layout, .. } => *layout != Layout::alone(identity.node),
    };
    if is_bound || !catalog.is_unused() {
        return Err(StartError::WrongSecret { what });
    }
    Err(StartError::Unused { why: "the cluster has another secret or name now" })
}

/// How far a node has come with its cluster, as it starts with these settings. A node without seeds that
/// has not voted yet is a cluster of its own.
pub(super) fn standing_now(
    standing: BirthState,
    node: NodeId,
    settings: &Settings,
    is_replacement: bool,
) -> Result<BirthState, StartError> {
    let has_others = !settings.other_seeds().is_empty();
    match standing {
        BirthState::Voted(_) if !has_others => Err(StartError::OfACluster),
        BirthState::Waiting if !is_replacement => {
            settings.fit_for_birth()?;
            Ok(if has_others { standing } else { BirthState::alone(node) })
        }
        standing => Ok(standing),
    }
}

/// What is left to do about damage that was found while the store was opened.
#[derive(Default)]
pub(super) struct Damage {
    /// Something is lost that other nodes may count on, and that they cannot supply.
    pub(super) has_lost: bool,
    /// Streams that may have lost rows. Their marks must be in the same commit as the other rows of the start.
    pub(super) streams: Vec<Generation>,
}

/// Adds the `rows` by which a node that is alone goes on with what it has, where something is damaged. In a
/// cluster, the other members supply damaged records and streams.
pub(super) fn restore(
    node: NodeId,
    open: &OpenStore,
    catalog: &Catalog,
    standing: &BirthState,
    rows: &mut Vec<RowOp>,
) -> Result<Damage, StartError> {
    for RecordKey { kind, name } in catalog.damaged() {
        let name = String::from_utf8_lossy(name).into_owned();
        tracing::error!(?kind, name, "a record is damaged on this disk");
    }
    let (has_lost, ranges) = (open.has_lost()?, open.lost_ranges()?);
    let members = members_of(catalog, standing);
    if members == BTreeSet::from([node]) {
        if catalog.is_partial() || has_lost {
            let restored =
                catalog.restore(|table, from, to, most| open.scan(table, from, to, most));
            rows.extend(restored.map_err(|error| StartError::Records(error.to_string()))?);
        }
        let votes = catalog
            .restore_votes(|table, from, to, most| open.scan(table, from, to, most), has_lost);
        rows.extend(votes?);
        if !has_lost {
            return Ok(Damage::default());
        }
        tracing::error!("damage on this disk has cost data, and no other node has a copy");
        rows.push(complete());
        let streams = affected_streams(catalog, ranges.as_deref());
        return Ok(Damage { has_lost: false, streams });
    }
    // Only a complete catalog names all streams that may have had rows in a range.

    let ranges = ranges.filter(|it| !catalog.is_partial() && it.iter().all(holds_streams));
    catalog.is_told_by_others();
    // No other node counts on anything that a node outside the cluster has.
    if !has_lost || (ranges.is_none() && members.contains(&node)) {
        return Ok(Damage { has_lost, streams: Vec::new() });
    }
    rows.push(complete());
    let streams = affected_streams(catalog, ranges.as_deref());
    Ok(Damage { has_lost: false, streams })
}

/// The nodes that the layout involves.
fn members_of(catalog: &Catalog, standing: &BirthState) -> BTreeSet<NodeId> {
    match (catalog.get(&RecordKey::layout()).as_deref().map(|it| &it.value), standing) {
        (Some(Value::Layout(seats)), _) => seats.involved(),
        (_, BirthState::InForce { layout, .. }) => layout.members.iter().copied().collect(),
        _ => BTreeSet::new(),
    }
}

/// The streams that may have had rows in the lost ranges; all of them if these are not known.
fn affected_streams(catalog: &Catalog, ranges: Option<&[LostRange]>) -> Vec<Generation> {
    let mut streams = catalog.streams();
    streams.retain(|stream| {
        let is_hit = |range: &LostRange| holds_streams(range) && range.overlaps(&stream.0);
        ranges.is_none_or(|ranges| ranges.iter().any(is_hit))
    });
    streams
}
