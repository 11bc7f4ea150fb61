//! `tertulia backup create`: reads every queue and topic while messages move between them [F78].
//!
//! A message is stored in its destination before it is removed from its source. Reading each source
//! before its destinations therefore finds every message that a link forwards or dead-letters. A
//! move or a redrive can go in any direction, but gives the message a new timestamp. Further passes
//! read only such messages, and a message can evade a pass only by moving during it.

use super::super::broker::RemoteBroker;
use super::catalog::{Catalog, Kind};
use super::file::{Chunk, NewBackup, Summary};
use super::{CONCURRENCY, post, post_json};
use crate::cli::exit::CliError;
use crate::cli::process::{StopSignals, print_stderr};
use anyhow::{Context as _, anyhow, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use tertulia_api::dto::backup::{ExportedMessage, MessagesExport, StreamKind};
use tertulia_base::limits::LINK_HOPS_MAX;

/// G31 depends on this number.
const PASSES: usize = 3;
/// How long before a pass a move that overlaps it may have taken its timestamp, in ms. It far
/// exceeds the duration of a move and the skew of clocks.
const MARGIN_MS: u64 = 60_000;

type Stream = (StreamKind, String);

/// The state that concurrent reads share.
struct Output {
    backup: NewBackup,
    /// The streams that have been read completely, each with the ids of those of its messages that
    /// a later pass may return again.
    streams: BTreeMap<Stream, BTreeSet<String>>,
    /// No later pass returns a message from before this time.
    repeats_from_ms: u64,
}

pub(super) async fn create(
    broker: &mut RemoteBroker,
    path: &Path,
    passphrase: &str,
) -> Result<Summary, CliError> {
    let mut signals = StopSignals::listen().context("cannot handle signals")?;
    let summary = tokio::select! {
        summary = write_backup(broker, path, passphrase) => summary?,
        () = signals.next(false) => return Err(anyhow!("interrupted; nothing was written").into()),
    };
    if let Err(failure) = post_json(broker, "/v1/backup/completions", &json!({})).await {
        print_stderr(&format!(
            "warning: cannot report the backup to the cluster: {}",
            failure.error
        ));
    }
    Ok(summary)
}

async fn write_backup(
    broker: &mut RemoteBroker,
    path: &Path,
    passphrase: &str,
) -> Result<Summary, CliError> {
    let (mut catalog, mut started_ms) = Catalog::fetch(broker, true).await?;
    let output = RefCell::new(Output {
        backup: NewBackup::create(path, passphrase, started_ms)?,
        streams: BTreeMap::new(),
        repeats_from_ms: started_ms.saturating_sub(2 * MARGIN_MS),
    });
    let mut brokers: Vec<_> = (0..CONCURRENCY).map(|_| broker.fork()).collect();
    let mut previous_ms = started_ms;
    for _ in 0..PASSES {
        let since_ms = previous_ms.saturating_sub(MARGIN_MS);
        for streams in stages(&catalog) {
            let streams = RefCell::new(streams.into_iter());
            let (next, output) = (&|| streams.borrow_mut().next(), &output);
            let workers = brokers.iter_mut().map(|broker| async move {
                while let Some(stream) = next() {
                    read_stream(broker, stream, since_ms, output).await?;
                }
                Ok::<_, CliError>(())
            });
            try_join_all(workers).await?;
        }
        let (latest, now_ms) = Catalog::fetch(broker, true).await?;
        merge(&mut catalog, latest)?;
        (previous_ms, started_ms) = (started_ms, now_ms);
    }
    Ok(output.into_inner().backup.finish(catalog)?)
}

/// Groups the streams so that links and dead letters lead only to later groups.
fn stages(catalog: &Catalog) -> Vec<Vec<Stream>> {
    let mut depths: BTreeMap<&str, u8> =
        catalog.of(Kind::Queue).map(|(name, _)| (name, 1)).collect();
    for (_, mut queue) in catalog.of(Kind::Queue) {
        // No message follows more links than this, even in a cycle.
        for depth in 2..=LINK_HOPS_MAX + 1 {
            let Some(name) = catalog.dead_letter_queue(queue) else { break };
            depths.entry(name).and_modify(|it| *it = depth.max(*it));
            queue = catalog.get(Kind::Queue, name).unwrap_or(&Value::Null);
        }
    }
    let mut stages: BTreeMap<u8, Vec<Stream>> = BTreeMap::new();
    let topics = catalog.of(Kind::Topic).map(|(name, _)| (0, StreamKind::Topic, name));
    let queues = depths.into_iter().map(|(name, depth)| (depth, StreamKind::Queue, name));
    for (depth, kind, name) in topics.chain(queues) {
        stages.entry(depth).or_default().push((kind, name.to_owned()));
    }
    stages.into_values().collect()
}

/// Adds what was created during a pass, because messages may have been moved into it. What was
/// deleted stays, because the backup may have the only copy of a message that has left it.
fn merge(catalog: &mut Catalog, latest: Catalog) -> anyhow::Result<()> {
    for ((kind, name), now) in &latest.0 {
        let Some(before) = catalog.get(*kind, name) else { continue };
        let target = latest.dead_letter_queue(now);
        ensure!(
            (target.is_none() || target == catalog.dead_letter_queue(before))
                && ["owner", "deliver_to"].iter().all(|field| now[field] == before[field]),
            "{} {name} got another owner, dead-letter queue or target queue during the backup, which \
             could therefore miss messages; nothing was written, so run the command again",
            kind.name()
        );
    }
    for (key, definition) in latest.0 {
        if matches!(key.0, Kind::User | Kind::Queue | Kind::Topic | Kind::Subscription) {
            catalog.0.entry(key).or_insert(definition);
        }
    }
    Ok(())
}

/// Writes a stream's messages to the backup. If it has been read before, writes only those that
/// were moved since `since_ms`.
async fn read_stream(
    broker: &mut RemoteBroker,
    stream: Stream,
    since_ms: u64,
    output: &RefCell<Output>,
) -> Result<(), CliError> {
    let (kind, name) = stream.clone();
    let mut request = json!({ "kind": kind, "name": name });
    let seen = output.borrow_mut().streams.remove(&stream);
    if seen.is_some() {
        request["moved_since_ms"] = json!(since_ms);
    }
    let (mut seen, repeats_from_ms) = (seen.unwrap_or_default(), output.borrow().repeats_from_ms);
    loop {
        let body = match post(broker, "/v1/backup/exports", &request).await {
            Ok(body) => body,
            Err(error) if matches!(&*error.code(), "queue-not-found" | "topic-not-found") => break,
            Err(error) => {
                let CliError { code, error } = broker.explain(error).await;
                return Err(CliError::new(code, error.context(format!("cannot read {name}"))));
            }
        };
        let MessagesExport { mut messages, next_cursor } =
            serde_json::from_slice(&body).map_err(|_| {
                anyhow!("cannot parse the broker's messages; use its version of tertulia")
            })?;
        messages.retain_mut(|ExportedMessage(message)| {
            let id = message.moved_id.take().filter(|_| message.order.0 >= repeats_from_ms);
            id.is_none_or(|id| seen.insert(id))
        });
        if !messages.is_empty() {
            output.borrow_mut().backup.write(&Chunk::Messages {
                kind,
                name: name.clone(),
                messages,
            })?;
        }
        let Some(cursor) = next_cursor else { break };
        request["cursor"] = json!(cursor);
    }
    output.borrow_mut().streams.insert(stream, seen);
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns a topic, and queues with these names and dead-letter queues.
    fn catalog(queues: &[(&str, &str)]) -> Catalog {
        let queue =
            |(name, to): &(_, _)| json!({ "name": name, "settings": { "dead_letter_queue": to } });
        let queues: Vec<_> = queues.iter().map(queue).collect();
        let mut catalog = Catalog::default();
        catalog.extend(json!({ "queues": queues, "topics": [{ "name": "z" }] })).unwrap();
        catalog
    }

    fn names(catalog: &Catalog) -> Vec<String> {
        let join = |stage: Vec<Stream>| stage.into_iter().map(|(_, name)| name).collect();
        stages(catalog).into_iter().map(join).collect()
    }

    #[test]
    fn h109_sources_are_read_before_their_destinations() {
        let chain = catalog(&[("a", ""), ("b", "a"), ("c", "b"), ("d", "a"), ("e", "deleted")]);
        assert_eq!(names(&chain), ["z", "cde", "b", "a"]);
        assert_eq!(names(&catalog(&[("a", "b"), ("b", "a")])), ["z", "ab"]);
    }

    #[test]
    fn new_dead_letter_route_fails_the_backup() {
        let mut known = catalog(&[("a", ""), ("b", "a"), ("c", "d")]);
        merge(&mut known, catalog(&[("b", "a"), ("e", "b")])).unwrap();
        assert_eq!(names(&known), ["z", "ce", "b", "a"]);
        assert!(merge(&mut known.clone(), catalog(&[("a", "c"), ("c", "d")])).is_err());
        assert!(merge(&mut known, catalog(&[("c", "d"), ("d", "")])).is_err());
    }
}
