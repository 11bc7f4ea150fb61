//! Searches a reader's messages by scanning them on one replica. It writes and leases nothing, and
//! only the matches leave that replica.

mod limiter;
mod matcher;

use super::browse::read_statuses;
use super::history::HistoryReader;
use crate::operations::Context;
use crate::operations::disk_reader::Payload;
use crate::operations::forward::{Forwarded, calls};
use crate::quorum::coordinator::StreamRef;
use crate::quorum::routing::Route;
use crate::replica::scan;
use crate::replica::settings::should_dead_letter_expired;
use crate::replica::stream_cell::StreamCell;
use limiter::Limiter;
use matcher::Matcher;
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::boxed;
use tertulia_base::env::blocking;
use tertulia_base::hlc::Hlc;
use tertulia_base::ids::{NodeId, SubscriptionId};
use tertulia_protocol::message::envelope::{Content, StoredMessage};
use tertulia_protocol::op::ReplicaError;
use tertulia_protocol::stream::{MIN_DOT, MessageState, MessageStatus, Position};
use tokio::time::Instant;

pub use crate::operations::wire::search::{
    MoveVersion, SearchField, SearchHit, SearchOptions, SearchPage, SearchProgress, SearchQuery,
};

/// The maximum number of messages in a batch.
const BATCH_MESSAGES_MAX: usize = 1_024;
/// A batch ends once its payloads have this size, and a page once its matches do.
const BATCH_BYTES: usize = 1 << 20;
/// The maximum number of batches in a page.
const PAGE_BATCHES_MAX: usize = 64;
/// A page starts no further batch after this time.
pub const PAGE_DURATION: Duration = Duration::from_millis(250);

/// What stays the same during a page.
struct PageScan<'a> {
    stream: &'a StreamRef,
    cell: Arc<StreamCell>,
    reader: SubscriptionId,
    options: &'a SearchOptions,
    matcher: Arc<Matcher>,
}

/// A decrypted message.
struct Candidate {
    position: Position,
    stored: StoredMessage,
    content: Content,
    /// Whether the message matches, apart from its last error.
    is_match: bool,
}

/// Consecutive messages of a reader.
struct Batch {
    positions: Vec<Position>,
    /// Those of the messages that may match.
    candidates: Vec<Candidate>,
    has_unreadable: bool,
    is_last: bool,
}

/// Searches messages.
pub struct Searcher {
    ctx: Context,
    history: Arc<HistoryReader>,
    limiter: Limiter,
}

impl Searcher {
    pub(crate) fn new(ctx: &Context, history: &Arc<HistoryReader>) -> Arc<Self> {
        Arc::new(Self { ctx: ctx.clone(), history: history.clone(), limiter: Limiter::new() })
    }

    /// Returns the next page of a search. The pages cover every message whose send was confirmed
    /// before the first one (ReadsRequireMajority). If the replica that served the previous page is
    /// unavailable, another one starts over, and repeats the matches.
    ///
    /// # Errors
    /// Returns [`ReplicaError`] if the stream is deleted or unreadable, too few replicas respond, or
    /// too many searches are running.
    #[boxed]
    pub async fn search(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        options: &SearchOptions,
    ) -> Result<SearchPage, ReplicaError> {
        let attempt = |stream| async move { self.search_in_view(&stream, reader, options).await };
        self.ctx.coordinator.follow_layout(stream, attempt).await
    }

    async fn search_in_view(
        &self,
        stream: &StreamRef,
        reader: SubscriptionId,
        options: &SearchOptions,
    ) -> Result<SearchPage, ReplicaError> {
        self.ctx.coordinator.preload(stream).await;
        let call = || calls::search(stream, reader, options.clone());

        // Prefer the replica that served the previous page, because any other starts over.
        let version = options.progress.map(|it| it.version).or(options.previous_version);
        if let Some(MoveVersion { node, .. }) = version
            && node != self.ctx.replica.node()
            && !stream.deadline.is_forwarded()
        {
            match self.ctx.forwarder.forward(vec![node], stream, call).await {
                Forwarded::Done(page) => return Ok(page),
                Forwarded::Rejected(error @ ReplicaError::Overloaded) => return Err(error),
                _ => {}
            }
        }

        if let Route::Remote(nodes) = self.ctx.coordinator.route_to_replica(stream)
            && let Some(result) =
                self.ctx.forwarder.forward(nodes, stream, call).await.into_result()
        {
            return result;
        }

        let _permit = self.limiter.start_page(options.user).await?;
        let cell = self.ctx.replica.cell(stream.generation).await?;
        let matcher = Arc::new(Matcher::new(stream.generation, options.query.clone()));
        let page_scan = PageScan { stream, cell, reader, options, matcher };
        let requires_intact = true;
        let page = self.scan_page(&page_scan, requires_intact).await;

        // The second attempt fetches corrupt messages from the other replicas, and reports those
        // that none of them has.
        match page {
            Err(ReplicaError::Corrupt) => {
                let requires_intact = false;
                self.scan_page(&page_scan, requires_intact).await
            }
            page => page,
        }
    }

    /// Scans the local replica, once it has caught up with a majority.
    async fn scan_page(
        &self,
        page_scan: &PageScan<'_>,
        requires_intact: bool,
    ) -> Result<SearchPage, ReplicaError> {
        let PageScan { stream, reader, options, .. } = *page_scan;
        if !self.ctx.repairer.sync_with_quorum(stream, Instant::now()).await {
            return Err(ReplicaError::Behind);
        }

        // The scan must see every message that the version counts, so the barrier comes second.
        let version = self.move_version(&page_scan.cell);
        self.ctx.replica.store().barrier().await.map_err(|_| ReplicaError::Stopping)?;

        let counts =
            self.ctx.replica.decide(&page_scan.cell, reader, |state, _| state.counts(reader));
        let mut page = SearchPage {
            hits: Vec::new(),
            progress: resume(options, version),
            total: counts.ready + counts.leased + counts.delayed + counts.dead + counts.failed,
            is_last: options.previous_version == Some(version),
        };
        // If no message was moved here since the previous scan started, there is nothing to read.
        if page.is_last {
            return self.ctx.replica.check_healthy(stream.generation).map(|()| page);
        }

        let started_at = Instant::now();
        for _ in 0..PAGE_BATCHES_MAX {
            let Batch { mut positions, candidates, has_unreadable, is_last } =
                self.read_batch(page_scan, page.progress.after).await?;
            if has_unreadable && requires_intact {
                return Err(ReplicaError::Corrupt);
            }

            page.hits.extend(self.select_hits(page_scan, candidates).await?);
            page.is_last = is_last;

            // End the page before the first hit that does not fit, so that the next one finds it.
            if let Some(excess) = page.hits.get(options.limit).map(|it| it.snapshot.position) {
                positions.truncate(positions.iter().take_while(|it| **it != excess).count());
                page.hits.truncate(options.limit);
                page.is_last = false;
            }
            page.progress.after = positions.last().copied().or(page.progress.after);
            page.progress.scanned += positions.len() as u64;
            page.progress.has_unreadable |= has_unreadable;

            let bytes: usize = page.hits.iter().map(|it| it.snapshot.content.memory_size()).sum();
            let is_full = page.hits.len() >= options.limit || bytes >= BATCH_BYTES;
            // A retry stops after the damaged batch, so that later ones get their own two attempts.
            if page.is_last || is_full || has_unreadable || started_at.elapsed() >= PAGE_DURATION {
                break;
            }
        }

        // The scan of a corrupt or former replica skips what it has lost, so do not return its page
        // (CorruptIsNotAbsent).
        self.ctx.replica.check_healthy(stream.generation)?;
        Ok(page)
    }

    fn move_version(&self, cell: &StreamCell) -> MoveVersion {
        let random = || u64::from_le_bytes(self.ctx.coordinator.rng().bytes());
        MoveVersion {
            node: self.ctx.replica.node(),
            load_id: *cell.load_id.get_or_init(random),
            move_count: cell.decide(|state| state.keys().move_count()),
        }
    }

    /// Reads the messages that follow `after`. It calls no other node, because it holds up the
    /// searches of other users.
    async fn read_batch(
        &self,
        page_scan: &PageScan<'_>,
        after: Option<Position>,
    ) -> Result<Batch, ReplicaError> {
        let PageScan { stream, reader, options, .. } = *page_scan;
        let _permit = self.limiter.start_batch().await?;

        let store = self.ctx.replica.store().clone();
        let generation = stream.generation;
        let list = move || scan::positions(&store, generation, reader, after, BATCH_MESSAGES_MAX);
        let listed = blocking(&**self.ctx.replica.spawn(), list).await;
        let (mut positions, next) =
            listed.map_err(|error| self.ctx.replica.handle_read_error(generation, &error))?;
        let mut is_last = next.is_none();

        let mut wanted = positions.clone();
        let only_moved = options.moved_since_ms.is_some();
        wanted.retain(|at| {
            (!only_moved || at.1.key().is_some()) && page_scan.matcher.may_match(at.1)
        });
        page_scan.cell.decide(|state| wanted.retain(|at| state.is_pending(reader, at.1)));

        // If not all of the messages fit, the batch ends before the first one that was not read.
        let decrypted = self.decrypt(page_scan, &wanted).await;
        if let Some(unread) = wanted.get(decrypted.len()) {
            if decrypted.is_empty() {
                return Err(ReplicaError::Behind);
            }
            positions.truncate(positions.iter().take_while(|it| *it != unread).count());
            is_last = false;
        }

        let mut batch = Batch { positions, candidates: Vec::new(), has_unreadable: false, is_last };
        for (position, candidate) in wanted.into_iter().zip(decrypted) {
            let Some(candidate) = candidate else {
                // The message is corrupt, unless it has just been settled.
                self.ctx.replica.mark_message_corrupt(&page_scan.cell, position);
                batch.has_unreadable |=
                    page_scan.cell.decide(|state| state.messages().is_corrupt(position));
                continue;
            };

            // The last error is not read until `select_hits`, so keep a message that may match it.
            if (candidate.is_match || page_scan.matcher.searches(SearchField::LastError))
                && (!only_moved || candidate.content.first_id.is_some())
            {
                batch.candidates.push(candidate);
            }
        }
        Ok(batch)
    }

    /// Reads and compares as many of the messages as fit in a batch. An unreadable one is `None`.
    async fn decrypt(
        &self,
        page_scan: &PageScan<'_>,
        positions: &[Position],
    ) -> Vec<Option<Candidate>> {
        let stream = page_scan.stream.clone();
        let matcher = page_scan.matcher.clone();
        let positions = positions.to_vec();
        let (payloads, permit) =
            self.ctx.disk_reader.read_with_permit(&stream, positions.clone(), BATCH_BYTES).await;

        let compare = move || {
            let _permit = permit;
            decrypt_and_match(&stream, &matcher, positions, payloads)
        };
        let (candidates, bytes) = blocking(&**self.ctx.replica.spawn(), compare).await;

        metrics::counter!("tertulia_search_messages_total").increment(candidates.len() as u64);
        metrics::counter!("tertulia_search_bytes_total").increment(bytes);
        candidates
    }

    /// Returns the candidates that match and are still stored, each with its state on a majority.
    async fn select_hits(
        &self,
        page_scan: &PageScan<'_>,
        candidates: Vec<Candidate>,
    ) -> Result<Vec<SearchHit>, ReplicaError> {
        let PageScan { stream, reader, options, .. } = *page_scan;
        let cell = &page_scan.cell;
        let positions: Vec<Position> = candidates.iter().map(|it| it.position).collect();
        let (histories, peers) = self.history.read(stream, reader, &positions).await?;
        let now_ms = self.ctx.replica.service_clock().now_ms();

        let mut hits = Vec::new();
        for (candidate, history) in candidates.into_iter().zip(histories) {
            let Candidate { position, stored, content, is_match } = candidate;
            if !is_match && !page_scan.matcher.matches_error(history.last_error.as_ref()) {
                continue;
            }

            let Some(status) = read_statuses(cell, reader, &[position], &peers, now_ms).pop()
            else {
                continue;
            };
            let expires_at_ms =
                cell.decide(|state| state.expires_at_ms(reader, &stored, options.retention_ms));
            let mut snapshot = status.into_snapshot(&stored, content, now_ms, expires_at_ms);
            snapshot.last_error = history.last_error;

            // Listings omit an expired message until it has been dead-lettered. Show it as dead
            // already, so that a search does not miss it.
            if snapshot.state == MessageState::Expired
                && should_dead_letter_expired(self.ctx.replica.catalog(), stream.generation, reader)
            {
                snapshot.status = Some(MessageStatus::Dead);
            }

            if snapshot.status.is_some() {
                hits.push(SearchHit { snapshot, first_received_ms: history.first_received_ms });
            }
        }
        Ok(hits)
    }
}

/// Decrypts messages and compares them with the query. An unreadable one is `None`. Also returns
/// the number of bytes that were read.
fn decrypt_and_match(
    stream: &StreamRef,
    matcher: &Matcher,
    positions: Vec<Position>,
    payloads: Vec<Payload>,
) -> (Vec<Option<Candidate>>, u64) {
    let mut bytes = 0;
    let candidates = positions
        .into_iter()
        .zip(payloads)
        .map(|(position, payload)| {
            let Payload::Found(stored) = payload else { return None };
            bytes += stored.envelope.ciphertext().len() as u64;
            let content = stream.decrypt(&stored.envelope)?;
            let is_match = matcher.matches_message(&stored.envelope, &content);
            Some(Candidate { position, stored, content, is_match })
        })
        .collect();
    (candidates, bytes)
}

/// Returns where a page starts on the replica that has `version`.
fn resume(options: &SearchOptions, version: MoveVersion) -> SearchProgress {
    let before = |wall_ms| (Hlc { wall_ms, logical: 0, node: NodeId(0) }, MIN_DOT);
    let after = options.moved_since_ms.map(before);
    let start = SearchProgress { version, after, scanned: 0, has_unreadable: false };
    options.progress.filter(|it| it.version.node == version.node).unwrap_or(start)
}
