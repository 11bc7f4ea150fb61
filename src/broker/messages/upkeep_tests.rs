//! Background work passes over an idle queue, and comes back to it with each kind of use.

#![allow(clippy::unwrap_used)]
use crate::testing::{broker, user};
use crate::{
    Action, Body, Broker, Caller, Durability, OutgoingMessage, QueueChange, ReceiveRequest,
    Settlement, Source,
};
use tokio::sync::Notify;

const Q: Source<'static> = Source::Queue("q");

async fn send(broker: &Broker, by: &Caller, dedup_id: Option<String>) {
    let message = OutgoingMessage { dedup_id, ..OutgoingMessage::of(Body::Text("x".into())) };
    broker.messages.send(by, "q", vec![message], Durability::Quorum, None).await.unwrap();
}

#[tokio::test]
async fn a_queue_needs_upkeep_only_with_a_lease_a_waiting_receiver_or_a_key() {
    let broker = broker();
    let ana = user(&broker, "ana").await;
    broker.objects.put_queue(&ana, "q", QueueChange::default()).await.unwrap();
    let replica = broker.messages.coordinator.replica();
    let needs_upkeep = || !replica.in_need_of_upkeep().is_empty();
    send(&broker, &ana, None).await;
    assert_eq!((replica.loaded().len(), needs_upkeep()), (1, false));
    assert!(replica.used_cells().is_empty(), "the next round does not look at it");

    let once = ReceiveRequest { max_messages: 1, ..ReceiveRequest::default() };
    let mut leased = broker.messages.receive(&ana, Q, once.clone(), || ()).await.unwrap();
    assert!(needs_upkeep() && needs_upkeep(), "a lease, in each round");
    let ack = Settlement::new(leased.remove(0).receipt.unwrap(), Action::Ack);
    broker.messages.settle(&ana, Q, vec![ack]).await.unwrap();
    assert!(!needs_upkeep());

    let (waits, long) = (Notify::new(), ReceiveRequest { wait_seconds: 20, ..once });
    let while_it_waits = async {
        waits.notified().await;
        (needs_upkeep(), replica.awaited().len())
    };
    tokio::select! {
        _ = broker.messages.receive(&ana, Q, long, || waits.notify_one()) => panic!("it has not waited"),
        seen = while_it_waits => assert_eq!(seen, (true, 1)),
    }
    assert!(!needs_upkeep());

    send(&broker, &ana, Some("key".into())).await;
    assert!(needs_upkeep());
}
