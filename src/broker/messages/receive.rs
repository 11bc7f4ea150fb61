//! Receiving: try to lease messages, wait for a notification, try again. The caller is judged before each
//! try, and once more before it gets messages [R45].

use super::Messaging;
use super::sources::{Reading, Source};
use crate::{BrokerResult, Caller, Outcome, Refusal};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use tertulia_base::ids::RequesterId;
use tertulia_base::limits;
use tertulia_base::memory::Reservation;
use tertulia_protocol::message::envelope::Content;
use tertulia_protocol::op::SettleAction;
use tertulia_protocol::stream::MessageId;
use tertulia_replication::operations::receive::{Delivery, Granted, ReceiveError, Wanted};
use tertulia_replication::operations::wait::Listening;
use tertulia_replication::replica::stream_cell::Side;
use tokio::time::Instant;

/// The refusal of a try that found messages and won none.
const CONTENDED: Refusal = Refusal::Overloaded { why: "others got every message that was found" };

/// The refusal of a receiver that would have to wait.
const CROWDED: Refusal =
    Refusal::Overloaded { why: "you have your share of the receivers that may wait" };

/// Receivers that put off their first try at once; others try at once. Each keeps the slot of its request meanwhile.
pub(super) const DELAYED_RECEIVERS_MAX: usize = 64;

/// What a receiver wants.
#[derive(Clone, Debug, Default)]
pub struct ReceiveRequest {
    /// Messages at most, 1–100.
    pub max_messages: i32,
    /// Seconds to wait for one, 0–30.
    pub wait_seconds: i32,
    /// Seconds of the lease; the queue's where absent.
    pub lease_seconds: Option<i32>,
    /// Settle before the answer leaves: at most once, no receipt.
    pub auto_ack: bool,
    /// Dead messages instead of ready ones.
    pub from_dead: bool,
    /// The idempotency key: a repeated request gets the messages that are still leased under it.
    pub key: Option<String>,
}

/// A message handed out.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    /// Its id.
    pub id: String,
    /// The proof of the lease; absent with `auto_ack`.
    pub receipt: Option<String>,
    /// What its sender sent; and where and why it died, if it did.
    pub content: Content,
    /// The name of its sender.
    pub sender: String,
    /// When, wall time in ms.
    pub sent_ms: u64,
    /// Leases so far.
    pub receive_count: i32,
    /// Failures so far.
    pub failure_count: i32,
    /// The fencing token: rises with every lease of the message.
    pub fence: i64,
    /// The lease's end, wall time in ms.
    pub lease_expires_ms: Option<u64>,
    /// What is left of the lease, in ms.
    pub lease_remaining_ms: Option<i32>,
    /// The memory of the messages that were leased together, if they are large. To be held until this one
    /// is written to the client.
    pub memory: Option<Arc<Reservation>>,
}

impl Messaging {
    /// Leases messages, waiting for one if asked to. Empty: there is none. `idle` is called
    /// before the receiver waits, so that it gives up what it need not hold meanwhile.
    ///
    /// # Errors
    /// [`Refusal`]; nothing stays leased then.
    pub async fn receive(
        &self,
        by: &Caller,
        source: Source<'_>,
        request: ReceiveRequest,
        idle: impl FnMut() + Send,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        self.receive_within(by, source, request, self.memory.page_bytes_max(), idle).await
    }

    /// [`Self::receive`] with another limit on the bytes of all bodies; one message always fits.
    pub(crate) async fn receive_within(
        &self,
        by: &Caller,
        source: Source<'_>,
        request: ReceiveRequest,
        bytes_max: usize,
        mut idle: impl FnMut() + Send,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        metrics::counter!("tertulia_receives_total").increment(1);
        let wait = Duration::from_secs(u64::try_from(request.wait_seconds).unwrap_or(0));
        let ends = Instant::now() + wait;
        let deadline = tokio::time::sleep_until(ends);
        tokio::pin!(deadline);
        let reading = self.judge_receiver(by, source).await?;
        if request.auto_ack && request.key.is_some() {
            // Messages that are settled already cannot be handed out again.
            let message = "not with auto_ack: nothing stays leased under the key";
            return Err(Refusal::invalid("header.Idempotency-Key", "conflict", message));
        }
        let side = if request.from_dead { Side::Dead } else { Side::Ready };
        let mut heard = (reading.stream.generation, reading.reader);
        let listen = self.operations.listen(&reading.stream, reading.reader, side).await;
        let mut listening = self.or_refusal(&reading.address, listen).await?;
        // A pause may end before the receiver listens, so a paused source is read again.
        let mut judged =
            (!reading.is_paused).then(|| Reading { stream: reading.stream.anew(), ..reading });
        if self.await_first(&request, &listening).await {
            judged = None;
        }
        let mut place = None;
        loop {
            let mut news = Box::pin(listening.bell().notified());
            // From here on no notification is missed.
            news.as_mut().enable();
            let reading = match judged.take() {
                Some(reading) => reading,
                None => self.judge_receiver(by, source).await?,
            };
            let is_other = (reading.stream.generation, reading.reader) != heard;
            if is_other || listening.is_deaf(&reading.stream) {
                // The source was created anew, or its replicas changed: it notifies receivers elsewhere.
                heard = (reading.stream.generation, reading.reader);
                let listen = self.operations.listen(&reading.stream, reading.reader, side).await;
                drop(news);
                listening = self.or_refusal(&reading.address, listen).await?;
                continue;
            }
            let granted = match self.look(by, &reading, &request, bytes_max).await {
                // No notification comes for messages that are there already. The try itself has taken its
                // time.
                Err(why) if why == CONTENDED && Instant::now() < ends => continue,
                looked => looked?,
            };
            if !granted.deliveries.is_empty() {
                return self.hand_out(by, source, &reading, granted, request.auto_ack).await;
            }
            if request.wait_seconds == 0 || self.stopping.is_cancelled() {
                return Ok(Vec::new());
            }
            if place.is_none() {
                place = Some(self.waits.take(by.user).ok_or(CROWDED)?);
            }
            idle();
            tokio::select! {
                () = &mut news => {}
                () = &mut deadline => return Ok(Vec::new()),
                () = self.stopping.cancelled() => return Ok(Vec::new()),
            }
        }
    }

    /// Waits a moment for a message if this node has none, and returns whether it has waited. A try would only ask
    /// the other replicas whether the queue is really empty [R26], which is needless if the next message comes soon.
    async fn await_first(&self, request: &ReceiveRequest, listening: &Listening) -> bool {
        let mut news = std::pin::pin!(listening.bell().notified());
        news.as_mut().enable();
        let may_wait = request.wait_seconds > 0 && request.key.is_none();
        if !may_wait || !listening.has_none_here() {
            return false;
        }
        let Ok(_place) = self.delays.try_acquire() else { return false };
        let _ = tokio::time::timeout(limits::FIRST_TRY_DELAY, news).await;
        true
    }

    async fn look(
        &self,
        by: &Caller,
        reading: &Reading,
        request: &ReceiveRequest,
        bytes_max: usize,
    ) -> BrokerResult<Granted> {
        let seconds = request.lease_seconds.unwrap_or(reading.delivery.lease_seconds);
        // A caller that lost its right gets nothing, not even messages that it has under lease. A paused
        // source still answers repeated requests and hands out dead messages.
        let is_barred = self.require_visible(by, reading).is_err();
        let key = request.key.as_deref().filter(|_| !is_barred);
        let is_closed = is_barred || (reading.is_paused && !request.from_dead);
        let max = if is_closed { 0 } else { usize::try_from(request.max_messages).unwrap_or(1) };
        let wanted = Wanted {
            reader: reading.reader,
            holder: by.name.to_string(),
            requester: key.map(|key| keyed_requester(reading, by, key)),
            from_dead: request.from_dead,
            max,
            bytes_max,
            duration_ms: u64::try_from(seconds).unwrap_or(0) * 1_000,
            in_flight_max: usize::try_from(reading.delivery.max_in_flight).unwrap_or(1),
            retention_ms: reading.retention_ms,
        };
        let granted = self.operations.try_receive(&reading.stream, &wanted).await;
        Err(match granted {
            Ok(granted) => return Ok(granted),
            Err(ReceiveError::InFlightLimit) => Refusal::InFlightLimit,
            Err(ReceiveError::Refused(why)) => self.refusal_of(&reading.address, why).await,
            // Leases that no majority granted do not count, and run out by themselves.
            Err(ReceiveError::NoQuorum) => {
                Refusal::NotEnoughReplicas { outcome: Outcome::NotStored }
            }
            Err(ReceiveError::Contended) => CONTENDED,
        })
    }

    async fn hand_out(
        &self,
        by: &Caller,
        source: Source<'_>,
        reading: &Reading,
        mut granted: Granted,
        auto_ack: bool,
    ) -> BrokerResult<Vec<ReceivedMessage>> {
        // The replicas may have taken their time since the caller was judged [R45].
        self.require_visible(by, &self.judge_receiver(by, source).await?)?;
        granted.keep_running();
        if granted.deliveries.is_empty() {
            return Err(Refusal::Overloaded {
                why: "the leases ran out before they were handed out",
            });
        }
        // Before anything is settled: a refusal gives the leases back.
        let memory = self.charge(by, granted.deliveries.iter().map(|it| &it.content))?;
        if auto_ack {
            let ack = |d: &Delivery| d.lease.item(SettleAction::Ack);
            let items = granted.deliveries.iter().map(ack).collect();
            let settling = self.operations.settle(&reading.stream, reading.reader, items, false);
            let settled = settling.await;
            // A message that no majority settled is left out: another consumer may get it [F12].
            granted.keep_settled(&settled);
            if granted.deliveries.is_empty() {
                return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
            }
            let allowed =
                self.recheck_receiver(by, source).and_then(|it| self.require_visible(by, &it));
            self.objects.after_settling(reading.stream.generation);
            // A caller that lost its right meanwhile gets nothing. The messages are settled all the same,
            // so a plain refusal would be wrong: it says that nothing happened.
            if allowed.is_err() {
                return Err(Refusal::NotEnoughReplicas { outcome: Outcome::Unknown });
            }
        }
        let deliveries = granted.hand_over();
        let count = deliveries.len() as u64;
        metrics::counter!("tertulia_messages_received_total").increment(count);
        metrics::counter!("tertulia_leases_total").increment(count);
        let out = |delivery| ReceivedMessage {
            memory: memory.clone(),
            ..self.received(reading, delivery, auto_ack)
        };
        Ok(deliveries.into_iter().map(out).collect())
    }

    /// Charges messages to the caller that gets them. Small ones are covered by what the request is charged.
    pub(super) fn charge<'a>(
        &self,
        by: &Caller,
        all: impl Iterator<Item = &'a Content>,
    ) -> BrokerResult<Option<Arc<Reservation>>> {
        let bytes: usize = all.map(Content::size).sum();
        if bytes <= limits::ANSWER_BYTES {
            return Ok(None);
        }
        // Once as they are, and once as JSON.
        Ok(Some(Arc::new(self.account(by).reserve(2 * bytes)?)))
    }

    fn received(&self, reading: &Reading, delivery: Delivery, auto_ack: bool) -> ReceivedMessage {
        let Delivery { header, content, lease, death, detail } = delivery;
        let elapsed_ms = self.clock.boottime_ms().saturating_sub(lease.began_ms);
        let remaining_ms = lease.duration_ms.saturating_sub(elapsed_ms);
        let expires_ms = self.clock.wall_ms() + remaining_ms;
        let receipt = (!auto_ack).then(|| self.seal_receipt(reading, &lease, expires_ms));
        let here = death.map(|death| reading.died(death, detail));
        let content = Content { died: here.or(content.died), ..content };
        ReceivedMessage {
            id: MessageId::of(lease.place).text(reading.stream.generation),
            lease_expires_ms: receipt.is_some().then_some(expires_ms),
            lease_remaining_ms: receipt.is_some().then_some(clamp(remaining_ms)),
            receipt,
            content,
            sender: header.sender_name,
            sent_ms: header.sent_ms,
            receive_count: clamp(u64::from(lease.receive_count)),
            failure_count: clamp(u64::from(lease.failure_count)),
            fence: i64::try_from(lease.counter).unwrap_or(i64::MAX),
            memory: None,
        }
    }
}

/// The requester id of a keyed receive, which is the same at every coordinator [F26].
fn keyed_requester(reading: &Reading, by: &Caller, key: &str) -> RequesterId {
    let hash = Sha256::new()
        .chain_update(b"tertulia/1 receive")
        .chain_update(reading.stream.generation.0)
        .chain_update(reading.reader.0)
        .chain_update(by.user.0)
        .chain_update(key)
        .finalize();
    RequesterId(hash[..16].try_into().expect("16 of 32 bytes"))
}

pub(crate) fn clamp(n: u64) -> i32 {
    i32::try_from(n).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{broker, broker_and_clock, user};
    use crate::{
        Action, Broker, Durability, OutgoingMessage, QueueChange, ReleaseOutcome, Settlement,
        UserPatch, Verdict,
    };
    use std::collections::BTreeSet;
    use tertulia_protocol::message::envelope::Body;
    use tertulia_protocol::record::Right;

    fn wait() -> ReceiveRequest {
        ReceiveRequest { max_messages: 1, wait_seconds: 30, ..ReceiveRequest::default() }
    }

    async fn send(broker: &Broker, by: &Caller, text: &str) {
        let body = Body::Text(text.to_owned());
        let message = OutgoingMessage::of(body);
        broker.messages.send(by, "q", vec![message], Durability::Quorum, None).await.unwrap();
    }

    fn dead(max_messages: i32, wait_seconds: i32) -> ReceiveRequest {
        let from_dead = true;
        ReceiveRequest { max_messages, wait_seconds, from_dead, ..ReceiveRequest::default() }
    }

    /// Receives a message and says that it is poison.
    async fn poison(broker: &Broker, by: &Caller) {
        let q = Source::Queue("q");
        let request = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
        let mut got = broker.messages.receive(by, q, request, || {}).await.unwrap();
        let receipt = got.remove(0).receipt.unwrap();
        let outcome = ReleaseOutcome::Poison;
        let action = Action::Release { outcome, delay_seconds: None };
        let settled =
            broker.messages.settle(by, q, vec![Settlement::new(receipt, action)]).await.unwrap();
        assert!(matches!(settled[0], Verdict::Done { .. }));
    }

    /// Starts a receive and returns once it waits.
    async fn waiting(
        broker: &Arc<Broker>,
        by: &Caller,
    ) -> tokio::task::JoinHandle<BrokerResult<Vec<ReceivedMessage>>> {
        waiting_for(broker, by, wait()).await
    }

    async fn waiting_for(
        broker: &Arc<Broker>,
        by: &Caller,
        request: ReceiveRequest,
    ) -> tokio::task::JoinHandle<BrokerResult<Vec<ReceivedMessage>>> {
        let (idle, idles) = tokio::sync::oneshot::channel();
        let (broker, by, mut idle) = (broker.clone(), by.clone(), Some(idle));
        let receive = tokio::spawn(async move {
            let tell = || {
                if let Some(idle) = idle.take() {
                    let _ = idle.send(());
                }
            };
            broker.messages.receive(&by, Source::Queue("q"), request, tell).await
        });
        idles.await.unwrap();
        receive
    }

    #[tokio::test]
    async fn a_receiver_that_may_wait_makes_no_try_in_vain_if_a_message_comes_at_once() {
        use futures_util::FutureExt as _;
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, "first").await;
        let q = Source::Queue("q");
        let in_vain = || panic!("a try has found nothing");
        broker.messages.receive(&ana, q, wait(), in_vain).await.unwrap();
        let mut receiving = Box::pin(broker.messages.receive(&ana, q, wait(), in_vain));
        assert!((&mut receiving).now_or_never().is_none());
        send(&broker, &ana, "second").await;
        assert_eq!(receiving.await.unwrap().len(), 1);
    }

    async fn soon<T>(task: tokio::task::JoinHandle<T>) -> T {
        tokio::time::timeout(Duration::from_secs(10), task).await.expect("nobody woke it").unwrap()
    }

    #[tokio::test]
    async fn r45_a_receiver_that_lost_its_right_gets_nothing_and_wakes_the_next() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.objects.put_grant(&ana, "q", "eva", BTreeSet::from([Right::Receive])).await.unwrap();
        let first = waiting(&broker, &eva).await;
        let second = waiting(&broker, &ana).await;
        broker.objects.delete_grant(&ana, "q", "eva").await.unwrap();
        send(&broker, &ana, "hello").await;
        assert_eq!(soon(first).await.unwrap_err(), Refusal::Forbidden { needs: "receive" });
        assert_eq!(soon(second).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn r45_a_receiver_that_lost_its_right_during_the_vote_gets_nothing() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.objects.put_grant(&ana, "q", "eva", BTreeSet::from([Right::Receive])).await.unwrap();
        let q = Source::Queue("q");
        for auto_ack in [false, true] {
            send(&broker, &ana, "secret").await;
            let reading = broker.messages.reading(&eva, q, Right::Receive).await.unwrap();
            let granted = broker.messages.look(&eva, &reading, &wait(), 1 << 20).await.unwrap();
            assert_eq!(granted.deliveries.len(), 1);
            broker.objects.delete_grant(&ana, "q", "eva").await.unwrap();
            let handed = broker.messages.hand_out(&eva, q, &reading, granted, auto_ack).await;
            assert_eq!(handed.unwrap_err(), Refusal::Forbidden { needs: "receive" });
            let next = broker.messages.receive(&ana, q, wait(), || {}).await.unwrap();
            assert_eq!((next.len(), next[0].receive_count), (1, 1), "nobody had it before");
            broker
                .objects
                .put_grant(&ana, "q", "eva", BTreeSet::from([Right::Receive]))
                .await
                .unwrap();
        }
    }

    #[tokio::test]
    async fn r45_a_new_password_ends_a_wait_that_began_with_the_old_one() {
        let broker = broker();
        let (root, eva) = (user(&broker, "root").await, user(&broker, "eva").await);
        broker.objects.put_queue(&eva, "q", QueueChange::default()).await.unwrap();
        let receiving = waiting(&broker, &eva).await;
        let patch = UserPatch { password: Some("another horse".into()), ..UserPatch::default() };
        broker.access.update_user(&root, "eva", patch, None).await.unwrap();
        send(&broker, &root, "secret").await;
        assert_eq!(soon(receiving).await.unwrap_err(), Refusal::Unauthenticated);
    }

    #[tokio::test]
    async fn r20_a_lease_that_ran_out_while_the_caller_was_judged_is_not_handed_out() {
        let (broker, clock) = broker_and_clock();
        let (ana, q) = (user(&broker, "ana").await, Source::Queue("q"));
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, "late").await;
        let reading = broker.messages.reading(&ana, q, Right::Receive).await.unwrap();
        let granted = broker.messages.look(&ana, &reading, &wait(), 1 << 20).await.unwrap();
        clock.advance_ms(granted.deliveries[0].lease.duration_ms + 1);
        let handed = broker.messages.hand_out(&ana, q, &reading, granted, false).await;
        assert!(matches!(handed, Err(Refusal::Overloaded { .. })), "{handed:?}");
    }

    #[tokio::test]
    async fn a_cancelled_receive_hands_its_message_to_the_next() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let first = waiting(&broker, &ana).await;
        let second = waiting(&broker, &ana).await;
        first.abort();
        send(&broker, &ana, "hello").await;
        let got = soon(second).await.unwrap();
        assert_eq!((got.len(), got[0].receive_count), (1, 1), "nobody had it before");
    }

    #[tokio::test]
    async fn a_receive_of_dead_letters_is_woken_by_a_death_and_not_by_a_send() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let first = waiting_for(&broker, &ana, dead(1, 30)).await;
        let second = waiting_for(&broker, &ana, dead(1, 30)).await;
        let entry = broker.objects.get_queue(&ana, "q").await.unwrap();
        let stats = broker.messages.queue_stats(&entry).await.unwrap();
        assert_eq!(stats.receivers_waiting, 2);
        send(&broker, &ana, "one").await;
        poison(&broker, &ana).await;
        let got = soon(first).await.unwrap();
        assert_eq!((got.len(), got[0].content.died.is_some()), (1, true));
        // Given back, the message is dead again, which wakes the second receiver.
        let receipt = got[0].receipt.clone().unwrap();
        let outcome = ReleaseOutcome::HandedBack;
        let action = Action::Release { outcome, delay_seconds: None };
        let back = vec![Settlement::new(receipt, action)];
        broker.messages.settle(&ana, Source::Queue("q"), back).await.unwrap();
        assert_eq!(soon(second).await.unwrap()[0].id, got[0].id);
    }

    #[tokio::test]
    async fn two_receivers_of_the_dead_do_not_reach_for_the_same_one() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        for text in ["one", "two"] {
            send(&broker, &ana, text).await;
            poison(&broker, &ana).await;
        }
        let one = || broker.messages.receive(&ana, Source::Queue("q"), dead(1, 0), || {});
        let (a, b) = tokio::join!(one(), one());
        let (a, b) = (a.unwrap(), b.unwrap());
        assert_eq!((a.len(), b.len()), (1, 1));
        assert_ne!(a[0].id, b[0].id);
        assert!(one().await.unwrap().is_empty(), "both are leased");
    }

    #[tokio::test]
    async fn r45_a_receiver_that_lost_its_right_leaves_dead_letters_to_the_next() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        let eva = user(&broker, "eva").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        broker.objects.put_grant(&ana, "q", "eva", BTreeSet::from([Right::Receive])).await.unwrap();
        send(&broker, &ana, "one").await;
        let first = waiting_for(&broker, &eva, dead(1, 30)).await;
        let second = waiting_for(&broker, &ana, dead(1, 30)).await;
        broker.objects.delete_grant(&ana, "q", "eva").await.unwrap();
        poison(&broker, &ana).await;
        assert_eq!(soon(first).await.unwrap_err(), Refusal::Forbidden { needs: "receive" });
        assert_eq!(soon(second).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn a_receive_goes_on_when_its_queue_is_deleted_and_made_anew() {
        let broker = broker();
        let ana = user(&broker, "ana").await;
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let waits = waiting(&broker, &ana).await;
        let gone = broker.objects.delete_queue(&ana, "q", crate::Messages::Discard, None).await;
        gone.unwrap();
        assert_eq!(soon(waits).await.unwrap_err(), Refusal::QueueNotFound);
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let waits = waiting(&broker, &ana).await;
        send(&broker, &ana, "anew").await;
        assert_eq!(soon(waits).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn a_receiver_without_memory_gets_nothing_and_loses_nothing() {
        let broker = broker();
        let (ana, q) = (user(&broker, "ana").await, Source::Queue("q"));
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        send(&broker, &ana, &"x".repeat(100_000)).await;
        let unread = broker.messages.account(&ana).reserve(limits::USERS_BYTES_MAX / 2).unwrap();
        let take =
            || broker.messages.receive(&ana, q, ReceiveRequest { auto_ack: true, ..wait() }, || {});
        assert_eq!(take().await.unwrap_err(), tertulia_base::memory::MemoryFull.into());
        drop(unread);
        let got = take().await.unwrap();
        assert_eq!((got.len(), got[0].receive_count), (1, 1));
        assert!(broker.memory.taken() >= 100_000, "the message is charged until it is dropped");
    }

    #[tokio::test]
    async fn a_user_with_its_share_of_the_waits_keeps_no_other_from_waiting() {
        let broker = broker();
        let (root, ana) = (user(&broker, "root").await, user(&broker, "ana").await);
        broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
        let _taken: Vec<_> = std::iter::from_fn(|| broker.messages.waits.take(ana.user)).collect();
        let refused = broker.messages.receive(&ana, Source::Queue("q"), wait(), || {}).await;
        assert_eq!(refused.unwrap_err(), CROWDED);
        let waits = waiting(&broker, &root).await;
        send(&broker, &ana, "hello").await;
        assert_eq!(soon(waits).await.unwrap().len(), 1);
    }
}
