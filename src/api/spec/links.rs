//! What may follow an answer: the operations that take what it carries, and from where. Pages show
//! it, and tools that try the API go that way.

use serde_yaml_ng::{Mapping, Value};

/// After an operation has succeeded.
struct OperationLinks {
    from: &'static str,
    to: &'static [&'static str],
    /// Path parameters, and where their values are.
    with: &'static [(&'static str, &'static str)],
}

const QUEUE: (&str, &str) = ("queue", "$request.path.queue");
const TOPIC: (&str, &str) = ("topic", "$request.path.topic");
const SUBSCRIPTION: (&str, &str) = ("subscription", "$request.path.subscription");
const RECEIPT: (&str, &str) = ("receipt", "$response.body#/messages/0/receipt");

static LINKS: &[OperationLinks] = &[
    OperationLinks {
        from: "create_session",
        to: &["delete_session"],
        with: &[("session_id", "$response.body#/session_id")],
    },
    OperationLinks {
        from: "create_api_key",
        to: &["delete_api_key"],
        with: &[("api_key_id", "$response.body#/api_key_id")],
    },
    OperationLinks {
        from: "put_queue",
        to: &["send_messages", "receive_messages"],
        with: &[QUEUE],
    },
    OperationLinks {
        from: "send_messages",
        to: &["get_message", "reschedule_message", "delete_message"],
        with: &[QUEUE, ("message_id", "$response.body#/results/0/id")],
    },
    OperationLinks {
        from: "receive_messages",
        to: &["ack_message", "extend_lease", "release_message"],
        with: &[QUEUE, RECEIPT],
    },
    OperationLinks {
        from: "receive_messages",
        to: &["end_lease"],
        with: &[QUEUE, ("message_id", "$response.body#/messages/0/id")],
    },
    OperationLinks { from: "put_topic", to: &["publish_messages"], with: &[TOPIC] },
    OperationLinks {
        from: "put_subscription",
        to: &["receive_subscription_messages"],
        with: &[TOPIC, SUBSCRIPTION],
    },
    OperationLinks {
        from: "receive_subscription_messages",
        to: &[
            "ack_subscription_message",
            "extend_subscription_lease",
            "release_subscription_message",
        ],
        with: &[TOPIC, SUBSCRIPTION, RECEIPT],
    },
];

/// The links of an operation's answer, by the operation that they lead to.
pub fn after(operation: &str) -> Option<Value> {
    let links = LINKS.iter().find(|links| links.from == operation)?;
    let parameters = links.with.iter().map(|(name, place)| ((*name).into(), (*place).into()));
    let parameters = Value::Mapping(parameters.collect());
    let link = |to: &&str| {
        let mut link = Mapping::new();
        link.insert("operationId".into(), (*to).into());
        link.insert("parameters".into(), parameters.clone());
        (Value::from(*to), Value::Mapping(link))
    };
    Some(Value::Mapping(links.to.iter().map(link).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::operations;

    #[test]
    fn links_lead_to_operations_and_fill_their_paths() {
        for links in LINKS {
            assert!(operations::by_id(links.from).is_some(), "{}", links.from);
            for to in links.to {
                let path = operations::by_id(to).map(|row| row.path).unwrap_or_default();
                let known =
                    links.with.iter().all(|(name, _)| path.contains(&format!("{{{name}}}")));
                assert!(known && path.matches('{').count() == links.with.len(), "{to}: {path}");
            }
        }
    }
}
