//! Associations: a subscription named like the queue, which delivers into it. A queue has one at
//! a time. An exchange is a topic of its own.

use super::responses::MomError;
use tertulia_broker::error::BrokerError;
use tertulia_broker::{Broker, Caller, Entry, SubscriptionChange, TopicChange};
use tertulia_protocol::record::{Permission, Queue};

/// What the topic of an exchange begins with.
pub const EXCHANGE_PREFIX: &str = "exchange.";

/// The topic of an exchange.
pub fn exchange_topic(exchange: &str) -> String {
    format!("{EXCHANGE_PREFIX}{exchange}")
}

/// The exchange of a topic, if it is one's.
pub fn exchange_name(topic: &str) -> Option<&str> {
    topic.strip_prefix(EXCHANGE_PREFIX)
}

/// Whether a put has made something: not if the name was in use already.
fn was_created<T>(result: Result<(bool, T), BrokerError>) -> Result<bool, MomError> {
    match result {
        Ok((created, _)) => Ok(created),
        Err(BrokerError::ConfigConflict(_) | BrokerError::AlreadyExists { .. }) => Ok(false),
        Err(other) => Err(other.into()),
    }
}

/// Something that has to be new: nothing is declared twice here.
///
/// # Errors
/// `conflict` when its name is in use.
pub fn require_created<T>(
    result: Result<(bool, T), BrokerError>,
    conflict: impl FnOnce() -> MomError,
) -> Result<(), MomError> {
    if was_created(result)? { Ok(()) } else { Err(conflict()) }
}

/// A queue that the caller owns.
///
/// # Errors
/// 400 when there is none of that name.
pub async fn get_owned_queue(
    broker: &Broker,
    caller: &Caller,
    name: &str,
) -> Result<Entry<Queue>, MomError> {
    match broker.objects.get_queue(caller, name).await {
        Ok(entry) if entry.value.owner == caller.user => Ok(entry),
        Ok(_) | Err(BrokerError::QueueNotFound | BrokerError::Forbidden { .. }) => {
            Err(MomError::new(400, format!("No tiene una cola con el nombre {name}.")))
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
    caller: &Caller,
    topic: &str,
    queue: &Entry<Queue>,
) -> Result<(), MomError> {
    let conflict =
        || MomError::new(409, format!("La cola {} ya tiene una asociación.", queue.name));
    if !broker.objects.links_into(queue.record.generation).is_empty() {
        return Err(conflict());
    }
    let deliver_to = Some(queue.name.clone());
    let change = SubscriptionChange { deliver_to, ..SubscriptionChange::default() };
    require_created(
        Box::pin(broker.objects.put_subscription(caller, topic, &queue.name, &change)).await,
        conflict,
    )
}

/// Takes the associations of a queue away, before it goes itself.
///
/// # Errors
/// Whatever keeps the caller from it; what is gone already is fine.
pub async fn dissociate(
    broker: &Broker,
    caller: &Caller,
    queue: &Entry<Queue>,
) -> Result<(), MomError> {
    for (topic, name) in broker.objects.links_into(queue.record.generation) {
        match Box::pin(broker.objects.delete_subscription(caller, &topic, &name, None)).await {
            // Another user's subscription: its owner may delete it, and sees in it that its queue is gone.
            Ok(())
            | Err(
                BrokerError::SubscriptionNotFound
                | BrokerError::TopicNotFound
                | BrokerError::NotOwner { .. }
                | BrokerError::Forbidden { .. },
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
pub async fn ensure_exchange(
    broker: &Broker,
    caller: &Caller,
    exchange: &str,
) -> Result<String, MomError> {
    let topic = exchange_topic(exchange);
    match broker.objects.get_topic(caller, &topic).await {
        // An existing topic has the rights that its owner gave it.
        Ok(_) | Err(BrokerError::Forbidden { .. }) => {}
        Err(BrokerError::TopicNotFound) => {
            let (change, permissions) =
                (TopicChange::default(), [Permission::Publish, Permission::Subscribe]);
            was_created(
                Box::pin(broker.objects.put_public_topic(caller, &topic, change, &permissions))
                    .await,
            )?;
        }
        Err(other) => return Err(other.into()),
    }
    Ok(topic)
}
