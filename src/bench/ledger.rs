//! Tracks sent and received messages on the client side, without relying on the broker's own stats.
//!
//! A message is identified by its producer and a sequence number, so it takes only three bits to
//! track.

use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicI64, Ordering};
use tokio::sync::Notify;

/// Identifies a message of this run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageNumber {
    /// The index of the producer.
    pub producer: usize,
    /// The producer's sequence number, which starts at 0 and has no gaps.
    pub seq: u64,
}

/// The outcome of a send according to its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// The message is durable and must be delivered.
    Stored,
    /// The message was definitely rejected and must not be delivered.
    NotStored,
    /// The message may or may not be delivered.
    Unknown,
}

impl SendOutcome {
    /// Returns the label used in the history.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stored => "stored",
            Self::NotStored => "not_stored",
            Self::Unknown => "unknown",
        }
    }
}

/// The classification of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryKind {
    /// The first delivery of the message.
    First,
    /// The message was delivered before.
    Duplicate,
    /// This run did not send the message.
    Unexpected,
}

/// A set of integers with one bit per value. It is compact if the values are dense and start at 0.
#[derive(Debug, Default)]
struct BitSet(Vec<u64>);

impl BitSet {
    /// Adds a number and returns whether it was new.
    fn insert(&mut self, n: u64) -> bool {
        let word = usize::try_from(n / 64).unwrap_or(usize::MAX);
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        let bit = 1 << (n % 64);
        let is_new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        is_new
    }

    fn contains(&self, n: u64) -> bool {
        let word = usize::try_from(n / 64).unwrap_or(usize::MAX);
        self.0.get(word).is_some_and(|bits| bits & (1 << (n % 64)) != 0)
    }

    fn len(&self) -> u64 {
        self.0.iter().map(|bits| u64::from(bits.count_ones())).sum()
    }

    /// Returns the size of the intersection with `other` if `is_in_other` is set, and of the
    /// difference otherwise.
    fn count_intersection_or_difference(&self, other: &Self, is_in_other: bool) -> u64 {
        let other = other.0.iter().copied().chain(std::iter::repeat(0));
        let select = |(bits, other): (&u64, u64)| bits & if is_in_other { other } else { !other };
        self.0.iter().zip(other).map(|pair| u64::from(select(pair).count_ones())).sum()
    }
}

/// The messages of one producer. Invariant: every number in a set is below `attempted`.
#[derive(Debug, Default)]
struct ProducerState {
    attempted: u64,
    stored: BitSet,
    rejected: BitSet,
    received: BitSet,
}

/// The message counts of a whole run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Messages for which a send was started.
    pub attempted: u64,
    /// Messages acknowledged to their producers.
    pub stored: u64,
    /// Messages that were definitely rejected.
    pub not_stored: u64,
    /// Distinct messages received.
    pub received: u64,
    /// Messages that were stored but never received.
    pub lost: u64,
    /// Messages received after a send with an unknown outcome, which is allowed.
    pub recovered: u64,
    /// Messages received although they were definitely rejected.
    pub delivered_after_rejection: u64,
}

/// The send and delivery state of every message of a run.
#[derive(Debug)]
pub struct MessageLedger {
    producers: Vec<Mutex<ProducerState>>,
    /// The number of messages that are stored but not yet received.
    missing: AtomicI64,
    /// Notified when `missing` drops to 0.
    all_received: Notify,
}

impl MessageLedger {
    /// Creates an empty ledger.
    pub fn new(producer_count: usize) -> Self {
        let producers = (0..producer_count).map(|_| Mutex::default()).collect();
        Self { producers, missing: AtomicI64::new(0), all_received: Notify::new() }
    }

    fn state(&self, producer: usize) -> MutexGuard<'_, ProducerState> {
        self.producers[producer].lock()
    }

    /// Allocates a producer's next `count` sequence numbers and returns the first. Must be called
    /// before the send starts.
    pub fn allocate(&self, producer: usize, count: u64) -> u64 {
        let mut state = self.state(producer);
        let first = state.attempted;
        state.attempted += count;
        first
    }

    /// Records the outcome of a send.
    pub fn record_send(&self, number: MessageNumber, outcome: SendOutcome) {
        let mut state = self.state(number.producer);
        match outcome {
            SendOutcome::Stored => {
                if state.stored.insert(number.seq) && !state.received.contains(number.seq) {
                    self.missing.fetch_add(1, Ordering::AcqRel);
                }
            }
            SendOutcome::NotStored => {
                state.rejected.insert(number.seq);
            }
            SendOutcome::Unknown => {}
        }
    }

    /// Records and classifies a delivery.
    pub fn record_delivery(&self, number: MessageNumber) -> DeliveryKind {
        if number.producer >= self.producers.len() {
            return DeliveryKind::Unexpected;
        }
        let mut state = self.state(number.producer);
        if number.seq >= state.attempted {
            return DeliveryKind::Unexpected;
        }
        if !state.received.insert(number.seq) {
            return DeliveryKind::Duplicate;
        }

        if state.stored.contains(number.seq) && self.missing.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.all_received.notify_waiters();
        }
        DeliveryKind::First
    }

    /// Returns the number of messages that are stored but not yet received.
    pub fn missing(&self) -> u64 {
        u64::try_from(self.missing.load(Ordering::Acquire)).unwrap_or(0)
    }

    /// Waits until every stored message has been received. Call this only after sending has
    /// stopped.
    pub(crate) async fn wait_until_all_received(&self) {
        loop {
            let notified = self.all_received.notified();
            if self.missing() == 0 {
                return;
            }
            notified.await;
        }
    }

    /// Returns the totals over all producers.
    pub fn totals(&self) -> Totals {
        let mut sum = Totals::default();
        for producer in 0..self.producers.len() {
            let state = self.state(producer);
            sum.attempted += state.attempted;
            sum.stored += state.stored.len();
            sum.not_stored += state.rejected.len();
            sum.received += state.received.len();

            sum.lost += state.stored.count_intersection_or_difference(&state.received, false);
            let delivered_after_rejection =
                state.received.count_intersection_or_difference(&state.rejected, true);
            sum.delivered_after_rejection += delivered_after_rejection;
            let unconfirmed = state.received.count_intersection_or_difference(&state.stored, false);
            sum.recovered += unconfirmed.saturating_sub(delivered_after_rejection);
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    const PRODUCERS: usize = 3;

    #[derive(Clone, Debug)]
    enum MessageEvent {
        Attempt {
            producer: usize,
            count: u64,
        },
        /// Completes the send of a message, if it was attempted and has no outcome yet.
        Respond {
            producer: usize,
            seq: u64,
            outcome: SendOutcome,
        },
        Arrive {
            producer: usize,
            seq: u64,
        },
    }

    fn step() -> impl Strategy<Value = MessageEvent> {
        let outcome = prop_oneof![
            4 => Just(SendOutcome::Stored),
            1 => Just(SendOutcome::NotStored),
            1 => Just(SendOutcome::Unknown)
        ];
        prop_oneof![
            (0..PRODUCERS, 1..40u64)
                .prop_map(|(producer, count)| MessageEvent::Attempt { producer, count }),
            (0..PRODUCERS, 0..150u64, outcome).prop_map(|(producer, seq, outcome)| {
                MessageEvent::Respond { producer, seq, outcome }
            }),
            (0..=PRODUCERS, 0..150u64)
                .prop_map(|(producer, seq)| MessageEvent::Arrive { producer, seq }),
        ]
    }

    proptest! {
        #[test]
        fn ledger_matches_a_set_based_model(steps in prop::collection::vec(step(), 0..300)) {
            let ledger = MessageLedger::new(PRODUCERS);
            let mut next = [0; PRODUCERS];
            let mut attempted = BTreeSet::new();
            let mut responded = BTreeSet::new();
            let mut stored = BTreeSet::new();
            let mut rejected = BTreeSet::new();
            let mut received = BTreeSet::new();
            for step in steps {
                match step {
                    MessageEvent::Attempt { producer, count } => {
                        prop_assert_eq!(ledger.allocate(producer, count), next[producer]);
                        attempted.extend((0..count).map(|i| (producer, next[producer] + i)));
                        next[producer] += count;
                    }
                    MessageEvent::Respond { producer, seq, outcome } => {
                        let id = (producer, seq);
                        if !attempted.contains(&id) || !responded.insert(id) {
                            continue;
                        }
                        ledger.record_send(MessageNumber { producer, seq }, outcome);
                        match outcome {
                            SendOutcome::Stored => stored.insert(id),
                            SendOutcome::NotStored => rejected.insert(id),
                            SendOutcome::Unknown => false,
                        };
                    }
                    MessageEvent::Arrive { producer, seq } => {
                        let kind = ledger.record_delivery(MessageNumber { producer, seq });
                        let expected = if !attempted.contains(&(producer, seq)) {
                            DeliveryKind::Unexpected
                        } else if received.insert((producer, seq)) {
                            DeliveryKind::First
                        } else {
                            DeliveryKind::Duplicate
                        };
                        prop_assert_eq!(kind, expected);
                    }
                }
                prop_assert_eq!(ledger.missing(), stored.difference(&received).count() as u64);
            }
            let false_rejects = received.intersection(&rejected).count() as u64;
            prop_assert_eq!(ledger.totals(), Totals {
                attempted: attempted.len() as u64,
                stored: stored.len() as u64,
                not_stored: rejected.len() as u64,
                received: received.len() as u64,
                lost: stored.difference(&received).count() as u64,
                recovered: received.difference(&stored).count() as u64 - false_rejects,
                delivered_after_rejection: false_rejects,
            });
        }
    }

    #[tokio::test]
    async fn last_delivery_wakes_the_waiter() {
        let ledger = MessageLedger::new(1);
        ledger.allocate(0, 2);
        let number = |seq| MessageNumber { producer: 0, seq };
        ledger.record_send(number(0), SendOutcome::Stored);
        ledger.record_send(number(1), SendOutcome::Stored);
        ledger.record_delivery(number(0));
        let mut waiter = Box::pin(ledger.wait_until_all_received());
        assert!(futures_util::poll!(&mut waiter).is_pending());
        ledger.record_delivery(number(1));
        waiter.await;
    }
}
