//! OpenAPI links, which describe how values in one response become parameters of later operations.
//! Documentation tools display them, and API fuzzers follow them.

use serde_yaml_ng::{Mapping, Value};

/// The operations that can follow a successful call of one operation.
struct OperationLinks {
    from: &'static str,
    to: &'static [&'static str],
    /// The path parameters of the targets, each with the runtime expression that supplies its
    /// value.
    parameters: &'static [(&'static str, &'static str)],
}

const QUEUE: (&str, &str) = ("queue", "$request.path.queue");
const TOPIC: (&str, &str) = ("topic", "$request.path.topic");
const SUBSCRIPTION: (&str, &str) = ("subscription", "$request.path.subscription");
const RECEIPT: (&str, &str) = ("receipt", "$response.body#/messages/0/receipt");

static LINKS: &[OperationLinks] = &[
    OperationLinks {
        from: "create_session",
        to: &["delete_session"],
        parameters: &[("session_id", "$response.body#/session_id")],
    },
    OperationLinks {
        from: "create_api_key",
        to: &["delete_api_key"],
        parameters: &[("api_key_id", "$response.body#/api_key_id")],
    },
    OperationLinks {
        from: "put_queue",
        to: &["send_messages", "receive_messages"],
        parameters: &[QUEUE],
    },
    OperationLinks {
        from: "send_messages",
        to: &["get_message", "reschedule_message", "delete_message"],
        parameters: &[QUEUE, ("message_id", "$response.body#/results/0/id")],
    },
    OperationLinks {
        from: "receive_messages",
        to: &["ack_message", "extend_lease", "release_message"],
        parameters: &[QUEUE, RECEIPT],
    },
    OperationLinks {
        from: "receive_messages",
        to: &["force_release_message"],
        parameters: &[QUEUE, ("message_id", "$response.body#/messages/0/id")],
    },
    OperationLinks {
        from: "start_move_task",
        to: &["cancel_move_task"],
        parameters: &[QUEUE, ("task_id", "$response.body#/task_id")],
    },
    OperationLinks { from: "put_topic", to: &["publish_messages"], parameters: &[TOPIC] },
    OperationLinks {
        from: "put_subscription",
        to: &["receive_subscription_messages"],
        parameters: &[TOPIC, SUBSCRIPTION],
    },
    OperationLinks {
        from: "receive_subscription_messages",
        to: &[
            "ack_subscription_message",
            "extend_subscription_lease",
            "release_subscription_message",
        ],
        parameters: &[TOPIC, SUBSCRIPTION, RECEIPT],
    },
];

/// Returns the links of an operation's success response, keyed by target operation id.
pub fn for_operation(operation: &str) -> Option<Value> {
    let links = LINKS.iter().find(|links| links.from == operation)?;
    let parameters =
        links.parameters.iter().map(|(name, expression)| ((*name).into(), (*expression).into()));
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
    use tertulia_request::operations;

    #[test]
    fn links_target_known_operations_and_set_all_path_parameters() {
        for links in LINKS {
            assert!(operations::by_id(links.from).is_some(), "{}", links.from);
            for to in links.to {
                let path =
                    operations::by_id(to).map(|operation| operation.path).unwrap_or_default();
                let is_in_path =
                    links.parameters.iter().all(|(name, _)| path.contains(&format!("{{{name}}}")));
                assert!(
                    is_in_path && path.matches('{').count() == links.parameters.len(),
                    "{to}: {path}"
                );
            }
        }
    }
}
