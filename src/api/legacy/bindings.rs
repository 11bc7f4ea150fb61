//! Associations: a subscription named like the queue, which delivers into it. A queue has one at
//! a time. An exchange is a topic of its own.

use super::answers::MomRefusal;
use tertulia_broker::refusal::Refusal;
use tertulia_broker::{Broker, Caller, Entry, SubscriptionChange, TopicChange};
use tertulia_protocol::record::{Queue, Right};

/// What the topic of an exchange begins with.
pub const EXCHANGE: &str = "exchange.";

/// The topic of an exchange.
pub fn topic_of(exchange: &str) -> String {
    format!("{EXCHANGE}{exchange}")
}

/// The exchange of a topic, if it is one's.
pub fn exchange_of(topic: &str) -> Option<&str> {
    topic.strip_prefix(EXCHANGE)
}

/// Whether a put has made something: not if the name was in use already.
fn is_new<T>(put: Result<(bool, T), Refusal>) -> Result<bool, MomRefusal> {
    match put {
        Ok((created, _)) => Ok(created),
        Err(Refusal::ConfigDiffers(_) | Refusal::NameTaken { .. }) => Ok(false),
        Err(other) => Err(other.into()),
    }
}

/// Something that has to be new: nothing is declared twice here.
///
/// # Errors
/// `taken` when its name is in use.
pub fn declared<T>(
    put: Result<(bool, T), Refusal>,
    taken: impl FnOnce() -> MomRefusal,
) -> Result<(), MomRefusal> {
    if is_new(put)? { Ok(()) } else { Err(taken()) }
}

/// A queue that the caller owns.
///
/// # Errors
/// 400 when there is none of that name.
pub async fn own_queue(
    broker: &Broker,
    by: &Caller,
    name: &str,
) -> Result<Entry<Queue>, MomRefusal> {
    match broker.objects.get_queue(by, name).await {
        Ok(entry) if entry.value.owner == by.user => Ok(entry),
        Ok(_) | Err(Refusal::QueueNotFound | Refusal::Forbidden { .. }) => {
            Err(MomRefusal::new(400, format!("No tiene una cola con el nombre {name}.")))
        }
        Err(other) => Err(other.into()),
    }
}

/// Associates a queue of the caller with a topic.
///
/// # Errors
/// 409 when the queue has an association, and whatever keeps the caller from subscribing.
pub async fn associate(
    broker: &Broker,
    by: &Caller,
    topic: &str,
    queue: &Entry<Queue>,
) -> Result<(), MomRefusal> {
    let taken = || MomRefusal::new(409, format!("La cola {} ya tiene una asociación.", queue.name));
    if !broker.objects.links_into(queue.record.generation).is_empty() {
        return Err(taken());
    }
    let deliver_to = Some(queue.name.clone());
    let change = SubscriptionChange { deliver_to, ..SubscriptionChange::default() };
    declared(
        Box::pin(broker.objects.put_subscription(by, topic, &queue.name, &change)).await,
        taken,
    )
}

/// Takes the associations of a queue away, before it goes itself.
///
/// # Errors
/// Whatever keeps the caller from it; what is gone already is fine.
pub async fn dissociate(
    broker: &Broker,
    by: &Caller,
    queue: &Entry<Queue>,
) -> Result<(), MomRefusal> {
    for (topic, name) in broker.objects.links_into(queue.record.generation) {
        match Box::pin(broker.objects.delete_subscription(by, &topic, &name, None)).await {
            // Another user's subscription: its owner may delete it, and sees in it that its queue is gone.
            Ok(())
            | Err(
                Refusal::SubscriptionNotFound
                | Refusal::TopicNotFound
                | Refusal::NotOwner { .. }
                | Refusal::Forbidden { .. },
            ) => {}
            Err(other) => return Err(other.into()),
        }
    }
    Ok(())
}

/// The topic of an exchange, made if it is not there: open to every user, and owned by its creator.
///
/// # Errors
/// Whatever keeps the caller from making it.
pub async fn open_exchange(
    broker: &Broker,
    by: &Caller,
    exchange: &str,
) -> Result<String, MomRefusal> {
    let topic = topic_of(exchange);
    match broker.objects.get_topic(by, &topic).await {
        // An existing topic has the rights that its owner gave it.
        Ok(_) | Err(Refusal::Forbidden { .. }) => {}
        Err(Refusal::TopicNotFound) => {
            let (given, open) = (TopicChange::default(), [Right::Publish, Right::Subscribe]);
            is_new(Box::pin(broker.objects.put_open_topic(by, &topic, given, &open)).await)?;
        }
        Err(other) => return Err(other.into()),
    }
    Ok(topic)
}
